//! Measures pauses of the fleet: how fast all agents confirm one, at rest and during a burst of changes, what a pause
//! costs while nothing changes, and how fast held changes arrive after it.
//!
//! Figures are compared with others of the same run, because machines and API servers differ. Most agents are
//! simulated; real agents with clusters of their own receive the held changes.

mod report;
mod resume;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::api::{Api, PostParams};
use serde_json::json;
use tiphys_admin::pause_log;
use tiphys_core::process::clock;
use tiphys_kube::kinds;
use tiphys_model::{Kind, Object};
use tiphys_rules::pause::{Command, Record};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

pub use self::report::{Delay, Held, Report, Rest, Resumed};
use super::application::{Applications, create};
use super::fleet::{self, Authority, Confirmation, Control, Identities, Login};
use super::latency::Latencies;
use super::procfs;
use crate::installation::realm::ARGOCD;
use crate::installation::{Installation, Servers, figure, until};

/// Time limit of each wait.
const TIMEOUT: Duration = Duration::from_secs(120);
/// ConfigMaps that are created before each pause, for comparison.
const CREATES: usize = 20;
/// Resources that are changed again and again during a pause.
const HELD: usize = 100;
/// Prefix of the simulated agents' names.
const PREFIX: &str = "load-";

#[derive(Clone, Debug)]
pub struct Plan {
    /// Number of simulated agents.
    pub agents: usize,
    /// Number of real agents, each with its own cluster.
    pub clusters: usize,
    /// Number of pauses in each situation.
    pub rounds: usize,
    /// Number of changes in a burst.
    pub changes: usize,
    /// Number of Applications that change before the fleet resumes.
    pub applications: usize,
    /// Time for which requests and messages are counted while nothing changes.
    pub idle: Duration,
}

pub async fn run(plan: &Plan, servers: Servers) -> anyhow::Result<Report> {
    ensure!((1..=10_000).contains(&plan.agents), "between 1 and 10000 agents");
    ensure!((1..=100).contains(&plan.clusters), "between 1 and 100 clusters");
    ensure!((1..=1000).contains(&plan.rounds), "between 1 and 1000 rounds");
    ensure!((1..=100_000).contains(&plan.changes), "between 1 and 100000 changes");
    ensure!((1..=10_000).contains(&plan.applications), "between 1 and 10000 Applications");
    let installation = Installation::start_with(servers, &["--kubernetes-events=false"], |_| {}).await?;
    create_project(&installation.control.client()).await?;
    let (control, confirmations) = Control::new();
    let control = Arc::new(control);
    let per_agent = plan.changes.div_ceil(plan.agents).max(HELD.div_ceil(plan.agents));
    let applications =
        Applications::create(installation.control.client(), PREFIX, plan.agents, per_agent).await?;
    tracing::info!(applications = applications.count(), "connecting the agents");
    let simulated = fleet::Plan {
        control: Some(Arc::clone(&control)),
        ..fleet::Plan::on_loopback(vec![installation.control.address.port()], plan.agents)
    };
    let ca = Arc::clone(&installation.control.ca);
    let authority = Authority::Ca(ca.certificate_pem().into());
    let identities = Identities::new(PREFIX, plan.agents, Login::Mtls(ca), authority)?;
    let commands = Commands { maps: Api::namespaced(installation.control.client(), ARGOCD), newest: 0 };
    let mut bench = Bench { plan, installation, control, confirmations, applications, commands };
    let (leave, left) = oneshot::channel::<()>();
    let measured = async {
        let figures = bench.measure().await?;
        drop(leave);
        anyhow::Ok(figures)
    };
    // The agents disconnect when the sender is dropped.
    let staying = fleet::run(simulated, identities, async { _ = left.await });
    let (agents, (create, at_rest, in_burst, rest, held)) = tokio::try_join!(staying, measured)?;
    ensure!(agents.all_well(), "not every agent connected and stayed: {agents}");
    let Bench { installation, mut commands, .. } = bench;
    let resumed = resume::measure(plan, installation, &mut commands).await?;
    Ok(Report { agents: plan.agents, create, at_rest, in_burst, rest, held, resumed })
}

/// Argo CD always has a project, whose sync windows a pause closes on every cluster.
async fn create_project(client: &Client) -> anyhow::Result<()> {
    let project: Object = serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject", "metadata": {"name": "default"},
        "spec": {"destinations": [{"name": "*", "namespace": "*"}], "sourceNamespaces": ["*"], "sourceRepos": ["*"]},
    }))?;
    kinds::api(client, Kind::AppProject, Some(ARGOCD)).create(&PostParams::default(), &project).await?;
    Ok(())
}

/// Writes commands to the fleet's log, as the principal and the command line do.
struct Commands {
    maps: Api<ConfigMap>,
    newest: u64,
}

impl Commands {
    /// Returns the version of the command, and the time at which it was accepted.
    async fn give(&mut self, command: Command) -> anyhow::Result<(u64, Instant)> {
        let record = Record {
            version: self.newest,
            reason: "registry serves bad images".to_owned(),
            updated_by: "load".to_owned(),
            ..Record::new(command, clock::now())
        };
        self.newest = pause_log::append(&self.maps, record, pause_log::Position::End).await?.version;
        Ok((self.newest, Instant::now()))
    }
}

struct Bench<'a> {
    plan: &'a Plan,
    installation: Installation,
    control: Arc<Control>,
    confirmations: mpsc::UnboundedReceiver<Confirmation>,
    applications: Applications,
    commands: Commands,
}

/// Times until agents confirmed pauses: of all agents, and of the last one of each pause.
struct Delays {
    each: Latencies,
    last: Latencies,
}

impl Delays {
    fn new() -> anyhow::Result<Self> {
        Ok(Self { each: Latencies::new()?, last: Latencies::new()? })
    }

    fn summary(&self) -> anyhow::Result<Delay> {
        let summary = |latencies: &Latencies| latencies.summary().context("nothing was measured");
        Ok(Delay { each: summary(&self.each)?, last: summary(&self.last)? })
    }
}

type Figures = (super::latency::Summary, Delay, Delay, Rest, Held);

impl Bench<'_> {
    async fn measure(&mut self) -> anyhow::Result<Figures> {
        // Each agent learns when it connects that no pause is in force.
        self.confirmed(0, Instant::now(), None).await.context("the agents connect")?;
        self.until_quiet().await?;
        let (mut creates, mut at_rest, mut in_burst) = (Latencies::new()?, Delays::new()?, Delays::new()?);
        for round in 0..self.plan.rounds {
            self.create(round, &mut creates).await?;
            self.pause(&mut at_rest).await?;
            self.resume().await?;
            let done = Arc::new(AtomicUsize::new(0));
            let burst = self.applications.clone().change(
                self.plan.changes,
                self.applications.count(),
                format!("burst-{round}"),
                Arc::clone(&done),
            );
            let burst = tokio::spawn(burst);
            until("the burst", async || done.load(Ordering::Relaxed) >= self.plan.changes / 10).await?;
            self.pause(&mut in_burst).await?;
            tracing::info!(round, written = done.load(Ordering::Relaxed), "paused during a burst");
            burst.await??;
            self.resume().await?;
        }
        self.commands.give(Command::Pause).await?;
        self.confirmed(self.commands.newest, Instant::now(), None).await?;
        self.until_quiet().await?;
        tracing::info!("counting requests and messages");
        let (rest, held) = (self.rest().await?, self.hold().await?);
        self.resume().await?;
        let create = creates.summary().context("nothing was created")?;
        Ok((create, at_rest.summary()?, in_burst.summary()?, rest, held))
    }

    /// Creates ConfigMaps of the size of a command that nobody watches.
    async fn create(&self, round: usize, creates: &mut Latencies) -> anyhow::Result<()> {
        for number in 0..CREATES {
            let map = json!({
                "metadata": {"name": format!("load-{round}-{number}"), "labels": {"tiphys.io/load": "true"}},
                "immutable": true,
                "data": {
                    "command": "pause", "depth": "syncs", "name": "global", "reason": "registry serves bad images",
                    "timestamp": clock::now().to_string(), "updated_by": "load", "version": number.to_string(),
                },
            });
            let began = Instant::now();
            create(&self.commands.maps, map).await?;
            creates.record(began.elapsed());
        }
        Ok(())
    }

    async fn pause(&mut self, delays: &mut Delays) -> anyhow::Result<()> {
        let (version, accepted) = self.commands.give(Command::Pause).await?;
        self.confirmed(version, accepted, Some(delays)).await
    }

    async fn resume(&mut self) -> anyhow::Result<()> {
        let (_, accepted) = self.commands.give(Command::Running).await?;
        self.confirmed(0, accepted, None).await?;
        self.until_quiet().await
    }

    async fn until_quiet(&self) -> anyhow::Result<()> {
        self.installation.until_quiet(&[]).await
    }

    /// Waits until all agents have confirmed this version.
    async fn confirmed(
        &mut self,
        version: u64,
        accepted: Instant,
        delays: Option<&mut Delays>,
    ) -> anyhow::Result<()> {
        let mut missing: BTreeSet<usize> = (0..self.plan.agents).collect();
        let (mut times, mut received) = (Vec::with_capacity(self.plan.agents), accepted);
        let before = procfs::sample_self()?.cpu;
        while !missing.is_empty() {
            let next = timeout(TIMEOUT, self.confirmations.recv()).await;
            let next = next.with_context(|| format!("{} agents confirm no pause", missing.len()))?;
            let next = next.context("the agents are gone")?;
            if next.version == version && missing.remove(&next.agent) {
                received = received.max(next.received);
                times.push(next.at.saturating_duration_since(accepted));
            }
        }
        // Shows whether the processors or a wait took the time.
        tracing::info!(
            version,
            confirmed = ?accepted.elapsed(),
            received = ?(received - accepted),
            cpu = ?procfs::sample_self()?.cpu.saturating_sub(before),
            "all agents have confirmed their pauses"
        );
        if let Some(delays) = delays {
            delays.last.record(times.iter().max().copied().unwrap_or_default());
            for time in times {
                delays.each.record(time);
            }
        }
        Ok(())
    }

    /// Counts requests and messages during a pause in which nothing changes.
    async fn rest(&self) -> anyhow::Result<Rest> {
        let requests = || figure(&self.installation.principal.figures, "rest_client_requests_total", &[]);
        let (before, (messages, bytes)) = (requests(), self.control.traffic());
        sleep(self.plan.idle).await;
        let traffic = self.control.traffic();
        Ok(Rest {
            seconds: self.plan.idle.as_secs_f64(),
            requests: requests() - before,
            messages: traffic.0 - messages,
            bytes: traffic.1 - bytes,
        })
    }

    /// Changes some resources many times during a pause, and returns the largest number of outbox entries.
    async fn hold(&self) -> anyhow::Result<Held> {
        let resources = HELD.min(self.applications.count());
        let done = Arc::new(AtomicUsize::new(0));
        let changes = self.applications.clone().change(
            self.plan.changes,
            resources,
            "held".to_owned(),
            Arc::clone(&done),
        );
        let changes = tokio::spawn(changes);
        let mut entries = 0;
        let mut last = Instant::now();
        // The principal may see the last changes a little later.
        while last.elapsed() < Duration::from_secs(1) {
            if !changes.is_finished() {
                last = Instant::now();
            }
            entries = entries
                .max(self.installation.principal.handle.agents().iter().map(|agent| agent.outbox).sum());
            sleep(Duration::from_millis(20)).await;
        }
        changes.await??;
        Ok(Held { changes: done.load(Ordering::Relaxed), resources, entries })
    }
}
