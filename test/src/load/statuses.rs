//! Measures the memory and the CPU time that Applications with ordinary statuses cost a principal and an agent.
//!
//! Both are processes of the built program. This process plays the users and Argo CD.

use std::collections::HashMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::json;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};
use tokio::time::{Instant, sleep, sleep_until};

use super::application::create;
use super::latency::{median, round};
use super::pace::Pace;
use super::principals::process::{Principal, page};
use super::procfs::{self, Sample};
use super::{ordinary, propagation};
use crate::cluster::Cluster;
use crate::installation::realm::{ARGOCD, Realm};
use crate::installation::{ControlPlane, ServedCluster, Servers, until};
use crate::process::{Process, free_port};

const AGENT: &str = "edge";
/// Memory limits in the charts of principal and agent.
const LIMITS_KB: Both<u64> = Both { principal: 512 << 10, agent: 256 << 10 };
/// Own memory for each Application, with room for noise. A status that is kept as a tree takes 74 kB.
const MAX_KB_PER_APPLICATION: f64 = 35.0;
/// With fewer Applications, the buffers of a process count more than they do.
const ENOUGH_APPLICATIONS: usize = 500;
/// Time in which the processes finish their work and free its memory.
const REST: Duration = Duration::from_secs(5);
/// Propagation and direct creates take turns, because the speed of a shared machine changes within seconds.
const ROUNDS: usize = 11;
const BURST: Pace = Pace::Burst { concurrency: 4 };

#[derive(Clone, Debug)]
pub struct Plan {
    /// The program `tiphys`.
    pub tiphys: PathBuf,
    pub mode: Mode,
    pub applications: usize,
    /// Number of resources that each status lists.
    pub resources: usize,
    /// Number of status updates whose CPU time is measured.
    pub updates: usize,
    pub pace: Pace,
}

#[derive(Clone, Copy, Debug, Serialize)]
pub struct Both<T> {
    pub principal: T,
    pub agent: T,
}

impl<T: Copy> Both<T> {
    fn with<U: Copy>(self, other: Both<U>, figure: impl Fn(T, U) -> f64) -> Both<f64> {
        let (principal, agent) = (figure(self.principal, other.principal), figure(self.agent, other.agent));
        Both { principal: round(principal), agent: round(agent) }
    }
}

/// Own memory is the anonymous part of resident memory: not the program's code, which the kernel can drop.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    pub applications: usize,
    pub status_bytes: usize,
    pub idle_own_mb: Both<f64>,
    /// Measured only in managed mode with real API servers.
    pub propagation: Option<Propagation>,
    pub own_kb_per_application: Both<f64>,
    /// Highest resident memory, also after a restart.
    pub peak_mb: Both<f64>,
    pub cpu_ms_per_update: Both<f64>,
    /// How fast the statuses that wait in the agent reach the control plane. It needs at least two of them.
    pub statuses_per_s: Option<f64>,
}

/// The time from a write at the control plane until it is visible on the cluster, at 10 writes per second.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Propagation {
    pub p50_ms: f64,
    /// The median divided by that of a direct create on the cluster.
    pub ratio: f64,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} Applications, statuses of {} bytes; principal / agent",
            self.applications, self.status_bytes
        )?;
        if let Some(Propagation { p50_ms, ratio }) = self.propagation {
            writeln!(
                f,
                "change → visible on the cluster, p50: {p50_ms:.1} ms, {ratio:.2} × a direct create"
            )?;
        }
        let line = |both: Both<f64>| format!("{:.2} / {:.2}", both.principal, both.agent);
        writeln!(f, "own memory when idle: {} MB", line(self.idle_own_mb))?;
        writeln!(f, "own memory for each Application: {} kB", line(self.own_kb_per_application))?;
        writeln!(f, "peak of resident memory: {} MB", line(self.peak_mb))?;
        write!(f, "CPU time of a status update: {} ms", line(self.cpu_ms_per_update))?;
        if let Some(rate) = self.statuses_per_s {
            write!(f, "\nstatuses from one agent's backlog to the control plane: {rate:.0} per second")?;
        }
        Ok(())
    }
}

/// Fails if a process needs more memory than its chart allows, or too much for each Application.
pub async fn run(plan: &Plan, servers: Servers) -> anyhow::Result<Report> {
    ensure!((1..=20_000).contains(&plan.applications), "between 1 and 20000 Applications");
    ensure!((1..=100_000).contains(&plan.updates), "between 1 and 100000 updates");
    let is_real = matches!(servers, Servers::Real(..));
    let control = ControlPlane::start(servers).await?;
    let cluster = control.new_cluster(AGENT).await?;
    control.store_for_agent(&cluster.client(), &control.client_certificate(AGENT)?).await?;
    let realm = Realm {
        agent: AGENT.to_owned(),
        mode: plan.mode,
        control: control.client(),
        cluster: cluster.client(),
    };

    let mut pair = Pair::start(plan, &control, &cluster).await?;
    let idle = pair.at_rest().await?;
    let propagation = match plan.mode {
        Mode::Managed if is_real => measure_propagation(&control.cluster, &cluster).await?,
        Mode::Managed | Mode::Autonomous => None,
    };
    let statuses = Statuses {
        plan,
        realm,
        written: Mutex::default(),
        seen: Mutex::default(),
        arrivals: Mutex::default(),
    };
    let measured = async {
        statuses.fill().await?;
        let full = pair.at_rest().await?;
        eprintln!("updating statuses {} times", plan.updates);
        statuses.write(1, plan.updates, plan.pace).await?;
        let updated = pair.sample()?;
        pair.stop().await?;

        eprintln!("restarting both");
        let mut pair = Pair::start(plan, &control, &cluster).await?;
        statuses.write(1 + plan.updates, 1, BURST).await?;
        let restarted = pair.at_rest().await?;

        eprintln!("sending a backlog of statuses");
        let statuses_per_s = statuses.send_backlog(2 + plan.updates, &mut pair.principal).await?;
        pair.stop().await?;
        anyhow::Ok((full, updated, restarted, statuses_per_s))
    };
    let (full, updated, restarted, statuses_per_s) = tokio::select! {
        failed = statuses.watch() => bail!("the watch at the control plane ended: {failed:?}"),
        measured = measured => measured?,
    };
    let megabytes = |kb: u64| kb as f64 * 1.024 / 1000.0;
    let report = Report {
        applications: plan.applications,
        status_bytes: ordinary::status(0, plan.resources).to_string().len(),
        idle_own_mb: idle.with(idle, |idle, _| megabytes(idle.own_kb)),
        propagation,
        own_kb_per_application: idle.with(updated, |idle, full| {
            megabytes(full.own_kb.saturating_sub(idle.own_kb)) * 1000.0 / plan.applications as f64
        }),
        peak_mb: updated.with(restarted, |first, second| megabytes(first.peak_kb.max(second.peak_kb))),
        cpu_ms_per_update: full.with(updated, |before, after| {
            after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1000.0 / plan.updates as f64
        }),
        statuses_per_s,
    };
    let room = report.peak_mb.with(LIMITS_KB, |peak, limit| megabytes(limit) - peak);
    ensure!(room.principal > 0.0 && room.agent > 0.0, "over the memory limit of a chart:\n{report}");
    let Both { principal, agent } = report.own_kb_per_application;
    ensure!(
        plan.applications < ENOUGH_APPLICATIONS || principal.max(agent) <= MAX_KB_PER_APPLICATION,
        "more than {MAX_KB_PER_APPLICATION} kB for each Application:\n{report}"
    );
    Ok(report)
}

async fn measure_propagation(
    from: &ServedCluster,
    to: &ServedCluster,
) -> anyhow::Result<Option<Propagation>> {
    let cluster = |name: &str, it: &ServedCluster| Cluster {
        context: name.to_owned(),
        server: it.url().to_owned(),
        client: it.client(),
    };
    let plan = |round| propagation::Plan {
        from: cluster("control", from),
        from_namespace: AGENT.to_owned(),
        to: cluster(AGENT, to),
        to_namespace: ARGOCD.to_owned(),
        direct_namespace: "default".to_owned(),
        count: 15,
        pace: Pace::Rate(10.0),
        warm_up: if round == 0 { 10 } else { 0 },
        timeout: Duration::from_secs(120),
        run: format!("statuses-{round}"),
        project: "default".to_owned(),
        destination: AGENT.to_owned(),
    };
    eprintln!("measuring propagation");
    let mut times = Vec::new();
    let mut ratios = Vec::new();
    for round in 0..ROUNDS {
        let report = propagation::run(&plan(round), std::future::pending()).await?;
        times.extend(report.propagation.map(|summary| summary.p50_ms));
        ratios.extend(report.ratios.p50);
    }
    Ok(median(times).zip(median(ratios)).map(|(p50_ms, ratio)| Propagation { p50_ms, ratio }))
}

struct Pair {
    principal: Process,
    agent: Process,
}

impl Pair {
    /// Waits until the agent is connected.
    async fn start(plan: &Plan, control: &ControlPlane, cluster: &ServedCluster) -> anyhow::Result<Self> {
        // With a fixed port, the agent finds the principal again after that has restarted.
        let port = format!("--listen-port={}", free_port()?);
        let principal = Principal::start("principal", &plan.tiphys, control, &[port.as_str()]).await?;
        let health = free_port()?;
        let fixed = ["agent", "--server-address=127.0.0.1", "--creds=mtls:any", "--redis-addr=none"];
        let own = [
            format!("--agent-mode={}", plan.mode),
            format!("--server-port={}", principal.address.port()),
            format!("--metrics-port={}", free_port()?),
            format!("--healthz-port={health}"),
        ];
        let arguments = fixed.map(str::to_owned).into_iter().chain(own).chain(cluster.named());
        let agent = Process::new(AGENT, &plan.tiphys, arguments.collect(), control.folder())?;
        // No Argo CD runs here. The program may be an earlier release, which would refuse the flag.
        let mut agent = agent.with_environment(vec![("TIPHYS_AGENT_CONTROLLER_TIMEOUT", "0".to_owned())]);
        agent.start()?;
        let ready = until("an agent that is ready", async || page(health, "/readyz").await.is_ok());
        ready.await.with_context(|| std::fs::read_to_string(agent.log()).unwrap_or_default())?;
        Ok(Self { principal: principal.process, agent })
    }

    fn sample(&self) -> anyhow::Result<Both<Sample>> {
        let sample = |process: &Process| procfs::sample(process.id().context("the process has ended")?);
        Ok(Both { principal: sample(&self.principal)?, agent: sample(&self.agent)? })
    }

    async fn at_rest(&self) -> anyhow::Result<Both<Sample>> {
        sleep(REST).await;
        self.sample()
    }

    async fn stop(&mut self) -> anyhow::Result<()> {
        self.agent.terminate().await?;
        self.principal.terminate().await
    }
}

/// The turn of each Application's status, by name.
type Turns = Mutex<HashMap<String, String>>;

struct Statuses<'a> {
    plan: &'a Plan,
    realm: Realm,
    /// On the cluster.
    written: Turns,
    /// At the control plane.
    seen: Turns,
    /// When each new status was seen at the control plane.
    arrivals: Mutex<Vec<Instant>>,
}

impl Statuses<'_> {
    /// Creates the Applications, and gives each a status.
    async fn fill(&self) -> anyhow::Result<()> {
        let (count, owner) = (self.plan.applications, self.realm.at_owner(Kind::Application));
        eprintln!("creating {count} Applications");
        paced(count, BURST, async |number| create(&owner, ordinary::application(&self.name(number))).await)
            .await?;
        self.write(0, count, BURST).await
    }

    fn name(&self, number: usize) -> String {
        self.realm.name(Kind::Application, number % self.plan.applications)
    }

    /// Writes statuses for one Application after the other, and waits until the control plane has them.
    async fn write(&self, first_turn: usize, count: usize, pace: Pace) -> anyhow::Result<()> {
        self.write_on_cluster(first_turn, count, pace).await?;
        self.until_seen().await
    }

    /// Returns how many statuses the agent delivers per second. They are written while the principal is stopped, so that the
    /// speed of the cluster's API server does not count.
    async fn send_backlog(&self, first_turn: usize, principal: &mut Process) -> anyhow::Result<Option<f64>> {
        principal.terminate().await?;
        // An agent keeps only the newest status of an Application.
        let count = self.plan.updates.min(self.plan.applications);
        self.write_on_cluster(first_turn, count, BURST).await?;
        self.arrivals.lock().clear();
        principal.start()?;
        self.until_seen().await?;
        Ok(per_second(&self.arrivals.lock()))
    }

    async fn write_on_cluster(&self, first_turn: usize, count: usize, pace: Pace) -> anyhow::Result<()> {
        let api: Api<Object> = self.realm.at_cluster(Kind::Application);
        let write = async |number| {
            let (name, turn) = (self.name(number), first_turn + number);
            let patch = Patch::Merge(json!({"status": ordinary::status(turn, self.plan.resources)}));
            // The copy may not have arrived yet.
            let mut outcome = Ok(());
            let has_arrived = async || {
                outcome = api.patch(&name, &PatchParams::default(), &patch).await.map(drop);
                !matches!(&outcome, Err(kube::Error::Api(status)) if status.code == 404)
            };
            until(&name, has_arrived).await?;
            outcome.with_context(|| format!("cannot write the status of {name}"))?;
            self.written.lock().insert(name, turn.to_string());
            Ok(())
        };
        paced(count, pace, write).await
    }

    async fn until_seen(&self) -> anyhow::Result<()> {
        until("all statuses", async || *self.written.lock() == *self.seen.lock()).await
    }

    async fn watch(&self) -> Result<(), watcher::Error> {
        let events = watcher::watcher(self.realm.at_control(Kind::Application), watcher::Config::default());
        let note = async |event| {
            if let Event::Apply(application) | Event::InitApply(application) = event
                && let Some(turn) =
                    Object::at(&application, &["status", "health", "message"]).and_then(|it| it.as_str())
            {
                let former = self.seen.lock().insert(application.name().to_owned(), turn.to_owned());
                if former.as_deref() != Some(turn) {
                    self.arrivals.lock().push(Instant::now());
                }
            }
            Ok(())
        };
        events.try_for_each(note).await
    }
}

/// Returns the rate of events between the first and the last of them, or `None` if no time lies between these.
fn per_second(events: &[Instant]) -> Option<f64> {
    let time = *events.last()? - *events.first()?;
    (!time.is_zero()).then(|| round((events.len() - 1) as f64 / time.as_secs_f64()))
}

async fn paced(
    count: usize,
    pace: Pace,
    act: impl AsyncFn(usize) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let start = Instant::now();
    let when_due = async |number| {
        sleep_until(pace.due(start, number).unwrap_or(start)).await;
        act(number).await
    };
    stream::iter(0..count).map(when_due).buffer_unordered(pace.in_flight()).try_collect().await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_counts_the_gaps_between_events() {
        let start = Instant::now();
        let events = [0, 100, 500].map(|millis| start + Duration::from_millis(millis));
        assert_eq!(per_second(&events), Some(4.0));
        assert_eq!(per_second(&events[..1]), None);
        assert_eq!(per_second(&[]), None);
    }
}
