//! Compares changes through NATS with direct ones, and restarts the broker under load.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::brokers::Nats;
use crate::installation::{ControlPlane, Edge, Servers, until};
use crate::load::application::Applications;
use crate::load::changes::{self, Changes};
use crate::load::fleet::{self, Authority, Identities, Login, Reconnects};
use crate::load::latency::{round, show};
use crate::load::principals::process::Principal;
use crate::load::procfs;

const PREFIX: &str = "load-";
const APPLICATIONS_PER_AGENT: usize = 10;
/// Time for which the broker stays down.
const DOWN: Duration = Duration::from_secs(2);

pub struct Plan {
    pub tiphys: PathBuf,
    /// Real agents for each of the two ways.
    pub agents: usize,
    /// Changes per second for each way.
    pub rate: f64,
    pub duration: Duration,
    /// Simulated agents that return at once.
    pub returning: usize,
    pub seed: u64,
}

#[derive(Serialize)]
pub struct Report {
    /// These two are measured at the same time.
    pub direct: changes::Report,
    pub through_nats: changes::Report,
    pub with_restart: changes::Report,
    /// From the broker's return until the last agent has a stream.
    pub back_s: f64,
    pub returning: usize,
    pub returned_s: f64,
    pub principal_mb: f64,
    pub slow_consumers: usize,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            direct,
            through_nats,
            with_restart,
            back_s,
            returning,
            returned_s,
            principal_mb,
            slow_consumers,
        } = self;
        writeln!(f, "change, direct:       {}", show(direct.arrivals.as_ref()))?;
        writeln!(f, "change, through NATS: {}", show(through_nats.arrivals.as_ref()))?;
        let (lost, made) = (with_restart.lost.len(), with_restart.made);
        writeln!(
            f,
            "broker killed and restarted: {lost} of {made} changes lost; all agents back {back_s} s after it"
        )?;
        write!(
            f,
            "{returning} agents back {returned_s} s after a restart; {slow_consumers} slow consumers; principal {principal_mb} MB"
        )
    }
}

impl Report {
    pub fn is_good(&self) -> bool {
        let runs = [&self.direct, &self.through_nats, &self.with_restart];
        runs.iter().all(|run| run.lost.is_empty()) && self.slow_consumers == 0
    }
}

pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    ensure!((1..=200).contains(&plan.agents), "between 1 and 200 agents");
    let (mut nats, mut control) = (Nats::start("").await?, ControlPlane::start(Servers::Embedded).await?);
    let bus = format!("--bus={}", nats.url());
    let principal = Principal::start("principal", &plan.tiphys, &control, &[&bus]).await?;
    control.address = principal.address;
    let (direct, mut on_bus) = (control.edges(plan.agents, &[]).await?, Vec::new());
    // Half of them for the restart: each run of changes needs clusters without Applications.
    for index in 0..2 * plan.agents {
        on_bus.push(control.edge(&format!("bus-{index}"), &["--proxy-policy=all", &bus]).await?);
    }
    let all_back =
        async || until("the agents", async || on_bus.iter().all(|edge| edge.witness.is_open())).await;
    all_back().await?;
    let change = |edges: &[Edge], seed| {
        Changes::begin(edges.iter().map(|it| control.realm(it)).collect(), plan.rate, seed)
    };

    let running = (change(&direct, plan.seed)?, change(&on_bus[..plan.agents], plan.seed.wrapping_add(1))?);
    sleep(plan.duration).await;
    let (direct_report, through_nats) = tokio::try_join!(running.0.end(), running.1.end())?;

    let running = change(&on_bus[plan.agents..], plan.seed.wrapping_add(2))?;
    sleep(DOWN).await;
    let returned = restart(&mut nats).await?;
    all_back().await?;
    let back_s = round(returned.elapsed().as_secs_f64());
    let with_restart = running.end().await?;

    let returned_s = return_at_once(plan.returning, &control, &principal, &mut nats).await?;
    let report = Report {
        direct: direct_report,
        through_nats,
        with_restart,
        back_s,
        returning: plan.returning,
        returned_s: returned_s.0,
        principal_mb: returned_s.1,
        slow_consumers: std::fs::read_to_string(nats.process.log())?.matches("Slow Consumer").count(),
    };
    control.end(direct.into_iter().chain(on_bus).collect()).await?;
    Ok(report)
}

/// Returns when the broker was back.
async fn restart(nats: &mut Nats) -> anyhow::Result<Instant> {
    nats.process.kill().await?;
    sleep(DOWN).await;
    nats.restart().await?;
    Ok(Instant::now())
}

/// Returns the seconds that it took, and the principal's megabytes.
async fn return_at_once(
    count: usize,
    control: &ControlPlane,
    principal: &Principal,
    nats: &mut Nats,
) -> anyhow::Result<(f64, f64)> {
    Applications::create(control.client(), PREFIX, count, APPLICATIONS_PER_AGENT).await?;
    let authority = Authority::Ca(control.ca.certificate_pem().into());
    let identities = Identities::new(PREFIX, count, Login::Mtls(Arc::clone(&control.ca)), authority)?;
    let reconnects = Arc::new(Reconnects::new()?);
    let (bus, observed) = (Some(nats.bus()?), Some(Arc::clone(&reconnects)));
    let plan = fleet::Plan {
        bus,
        reconnects: observed,
        ..fleet::Plan::on_loopback(vec![principal.address.port()], count)
    };
    let (leave, left) = oneshot::channel::<()>();
    let agents = tokio::spawn(fleet::run(plan, identities, async { _ = left.await }));
    let all_present = async || until("all agents", async || reconnects.present() == count).await;
    all_present().await?;
    let returned = restart(nats).await?;
    all_present().await?;
    let took = round(returned.elapsed().as_secs_f64());
    let memory = procfs::sample(principal.process.id().context("the principal has ended")?)?;
    drop(leave);
    agents.await??;
    Ok((took, round(memory.resident_kb as f64 / 1024.0)))
}
