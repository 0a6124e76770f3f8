//! Measures what agents notice of their principals when these are replaced one after the other, and when one freezes.
//!
//! The principals are processes. The agents run in this process, with a cluster each, and reach the principals through a
//! proxy that chooses one at random for each connection, as a Service does.

pub mod process;

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::process::Principal;
use super::changes::{self, Changes};
use super::latency::{Latencies, Summary, round};
use crate::chaos::proxy::{Climate, Proxy};
use crate::installation::{ControlPlane, Edge, Servers, until};

/// Time for which users make changes before and after the update.
const AROUND: Duration = Duration::from_secs(5);
/// Time between the replacements: Kubernetes checks every five seconds whether a new principal is ready.
const PAUSE: Duration = Duration::from_secs(5);
/// Time for which a Service leads connections to a principal that has been asked to end.
const LAG: Duration = Duration::from_secs(1);

#[derive(Clone, Debug)]
pub struct Plan {
    /// The program `tiphys`.
    pub tiphys: PathBuf,
    /// Number of agents, each with its own cluster.
    pub agents: usize,
    pub principals: usize,
    /// Changes to Applications per second during the update.
    pub rate: f64,
    /// Seed of the users' random choices.
    pub seed: u64,
    /// The agents connect over WebSocket.
    pub websocket: bool,
}

impl Plan {
    /// Additional options of both sides.
    fn extra(&self) -> &'static [&'static str] {
        if self.websocket { &["--enable-websocket=true"] } else { &[] }
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub agents: usize,
    pub principals: usize,
    pub update: Update,
    /// Time from the moment when a principal freezes until each of its agents is connected to another one.
    pub frozen: Summary,
}

/// Replacement of all principals, one after the other.
#[derive(Clone, Debug, Serialize)]
pub struct Update {
    pub took_ms: f64,
    /// Longest time for which an agent had no stream.
    pub longest_cut_ms: f64,
    pub changes: changes::Report,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { agents, principals, update: Update { took_ms, longest_cut_ms, changes }, frozen } = self;
        writeln!(f, "{principals} principals with {agents} agents")?;
        writeln!(
            f,
            "each principal replaced, in {:.1} s: longest cut {longest_cut_ms:.0} ms",
            took_ms / 1000.0
        )?;
        writeln!(f, "{changes}")?;
        write!(f, "one principal frozen, until its agents are connected to others:\n  {frozen}")
    }
}

pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    ensure!((2..=10).contains(&plan.principals), "between 2 and 10 principals");
    ensure!((1..=1000).contains(&plan.agents), "between 1 and 1000 agents");
    let mut control = ControlPlane::start(Servers::Embedded).await?;
    let mut fleet = Fleet { principals: Vec::new(), started: 0, plan };
    for _ in 0..plan.principals {
        let principal = fleet.start(&control).await?;
        fleet.principals.push(principal);
    }
    let service = Proxy::open(None, Climate::Mild, fastrand::Rng::with_seed(plan.seed)).await?;
    service.lead_to(fleet.addresses());
    control.address = service.address();
    let edges = control.edges(plan.agents, plan.extra()).await?;

    let realms = edges.iter().map(|edge| control.realm(edge)).collect();
    let changes = Changes::begin(realms, plan.rate, plan.seed)?;
    sleep(AROUND).await;
    for edge in &edges {
        edge.witness.forget_longest();
    }
    let began = Instant::now();
    fleet.replace_all(&control, &service).await?;
    let took_ms = round(began.elapsed().as_secs_f64() * 1000.0);
    sleep(AROUND).await;
    until("all agents", async || edges.iter().all(|edge| edge.witness.is_open())).await?;
    let longest = edges.iter().map(|edge| edge.witness.look().longest).max().unwrap_or_default();
    let longest_cut_ms = round(longest.as_secs_f64() * 1000.0);
    let update = Update { took_ms, longest_cut_ms, changes: changes.end().await? };

    let frozen = fleet.freeze_one(&edges).await?;
    for principal in &mut fleet.principals {
        principal.process.kill().await?;
    }
    control.end(edges).await?;
    Ok(Report { agents: plan.agents, principals: plan.principals, update, frozen })
}

struct Fleet<'a> {
    principals: Vec<Principal>,
    /// Number of principals that were started so far.
    started: usize,
    plan: &'a Plan,
}

impl Fleet<'_> {
    async fn start(&mut self, control: &ControlPlane) -> anyhow::Result<Principal> {
        let name = format!("principal-{}", self.started);
        self.started += 1;
        Principal::start(&name, &self.plan.tiphys, control, self.plan.extra()).await
    }

    fn addresses(&self) -> Vec<std::net::SocketAddr> {
        self.principals.iter().map(|principal| principal.address).collect()
    }

    /// Does what a Deployment does: each principal ends when its replacement is ready.
    async fn replace_all(&mut self, control: &ControlPlane, service: &Proxy) -> anyhow::Result<()> {
        for number in 0..self.principals.len() {
            let next = self.start(control).await?;
            sleep(PAUSE).await;
            let before = self.addresses();
            let mut old = std::mem::replace(&mut self.principals[number], next);
            service.lead_to([before, self.addresses()].concat());
            let removed = async {
                sleep(LAG).await;
                service.lead_to(self.addresses());
            };
            let (ended, ()) = tokio::join!(old.process.terminate(), removed);
            ended?;
        }
        Ok(())
    }

    /// Stops a principal without closing its connections. The service does not notice this.
    async fn freeze_one(&mut self, edges: &[Edge]) -> anyhow::Result<Summary> {
        // By now, the metrics of the principals are up to date.
        sleep(AROUND).await;
        let victim = self.principals.first_mut().context("there is no principal")?;
        let affected = victim.agents().await?;
        ensure!(affected > 0, "the principal to freeze has no agents");
        let mut waiting: Vec<_> = edges.iter().map(|edge| (edge, edge.witness.look().opened)).collect();
        victim.process.freeze()?;
        let frozen = Instant::now();
        let mut back = Latencies::new()?;
        until("the agents of the frozen principal", async || {
            for _ in waiting.extract_if(.., |(edge, opened)| edge.witness.look().opened > *opened) {
                back.record(frozen.elapsed());
            }
            edges.len() - waiting.len() >= affected
        })
        .await?;
        victim.process.kill().await?;
        sleep(AROUND).await;
        let left = waiting.iter().filter(|(edge, opened)| edge.witness.look().opened > *opened).count();
        ensure!(left == 0, "{left} agents had stayed at the frozen principal");
        back.summary().context("no agent has come back")
    }
}
