//! One run on many agents, some of which come back later. The agents and their API servers are in this process.

use std::fmt;
use std::path::Path;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use serde::Serialize;
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_runs::{State, View};
use tokio::time::Instant;

use super::Stage;
use crate::chaos::proxy::{Climate, Order, Proxy};
use crate::installation::{Servers, until};
use crate::load::latency::round;

#[derive(Debug, Serialize)]
pub struct Report {
    pub agents: usize,
    pub away: usize,
    /// From the request to the last outcome of the connected agents.
    pub seconds: f64,
    pub slowest_command_seconds: f64,
    /// From the connection of an agent to the start of its command.
    pub latest_start_seconds: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { agents, away, seconds, slowest_command_seconds: slowest, latest_start_seconds: latest } =
            self;
        writeln!(
            f,
            "sleep 2 on {agents} agents: {seconds:.2} s, {:.2} × the slowest command",
            seconds / slowest
        )?;
        write!(f, "{away} of them come back later: the latest starts {latest:.2} s after its connection")
    }
}

pub async fn run(tiphys: &Path, agents: usize, away: usize) -> anyhow::Result<Report> {
    ensure!(away < agents && agents <= 1000, "at most 1000 agents, and not all of them away");
    let files = json!({"nap": {"argv": ["sleep", "2"], "readOnly": true}});
    let mut stage = Stage::start(tiphys, Servers::Embedded, &files, &[]).await?;
    let principals: Vec<_> = stage.principals.iter().map(|principal| principal.address).collect();
    let link = Proxy::open(None, Climate::Mild, fastrand::Rng::new()).await?;
    link.lead_to(principals.clone());
    let (mut edges, mut runners) = (Vec::new(), Vec::new());
    for number in 0..agents {
        let name = format!("edge-{number}");
        let socket = stage.runners.socket(&name);
        runners.push(stage.runners.start(&name, &socket)?);
        stage.control.address =
            if number < away { link.address() } else { principals[number % principals.len()] };
        edges.push(stage.control.edge(&name, &[&format!("--runner={socket}")]).await?);
    }
    let operator = &stage.operators[0];
    let until_ready = async |count: usize| {
        let check = json!({"command": "nap", "all": true, "check": true});
        let is_ready = |view: View| {
            view.agents.values().filter(|it| it.state == State::Waiting && it.waits_for.is_none()).count()
                == count
        };
        until("the runners", async || operator.start(&check).await.is_ok_and(is_ready)).await
    };
    until_ready(agents).await?;
    link.lead_to(Vec::new());
    link.order(Order::Cut);
    until_ready(agents - away).await?;

    let began = Instant::now();
    let run = operator
        .start(&json!({"command": "nap", "all": true, "queue_for": "1h", "max_parallel": agents}))
        .await?;
    let id = run.id.as_str();
    let first =
        operator.follow(id, |view| view.counts.get(&State::Finished) == Some(&(agents - away))).await?;
    let seconds = round(began.elapsed().as_secs_f64());

    link.lead_to(principals);
    let connections = edges[..away].iter().map(async |edge| {
        until("the return of an agent", async || edge.witness.is_open())
            .await
            .map(|()| (edge.name(), clock::now()))
    });
    let (connected, last) = tokio::try_join!(try_join_all(connections), operator.follow(id, View::is_final))?;
    ensure!(last.agents.values().all(|outcome| outcome.is_ok()), "not all have succeeded: {:?}", last.counts);
    let mut latest = 0.0_f64;
    for (name, connected) in connected {
        let started = last.agents.get(&name.parse()?).and_then(|outcome| outcome.started);
        latest = latest.max(started.context("there is no start")?.duration_since(connected).as_secs_f64());
    }
    let slowest = first.agents.values().filter_map(|outcome| outcome.seconds).fold(0.0, f64::max);
    Ok(Report {
        agents,
        away,
        seconds,
        slowest_command_seconds: slowest,
        latest_start_seconds: round(latest),
    })
}
