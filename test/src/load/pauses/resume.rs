//! Compares the end of a pause with a burst of the same changes without a pause, with real agents.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _};
use kube::runtime::watcher::{self, Event};
use parking_lot::Mutex;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tiphys_rules::pause::Command;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::report::Resumed;
use super::{Commands, Plan, TIMEOUT};
use crate::installation::realm::Realm;
use crate::installation::{Installation, figure, until};
use crate::load::application::Applications;
use crate::load::latency::{median, round};

/// Pause between two checks of the clusters. It limits the precision.
const LOOK: Duration = Duration::from_millis(2);

/// Starts the real agents, measures, and ends the installation.
pub(super) async fn measure(
    plan: &Plan,
    installation: Installation,
    commands: &mut Commands,
) -> anyhow::Result<Resumed> {
    let edges = installation.control.edges(plan.clusters, &[]).await?;
    let namespaces = edges.iter().map(|edge| edge.name().to_owned()).collect();
    let per_agent = plan.applications.div_ceil(plan.clusters);
    let applications = Applications::new(installation.control.client(), namespaces, per_agent);
    let clusters = Arc::new(Clusters::default());
    let mut watches = JoinSet::new();
    for edge in &edges {
        let (clusters, realm) = (Arc::clone(&clusters), installation.control.realm(edge));
        watches.spawn(async move { clusters.watch(&realm).await });
    }
    applications.fill().await?;
    let count = applications.count();
    clusters.show(count, "main").await?;
    let (mut bursts, mut resumes) = (Vec::new(), Vec::new());
    for round in 0..plan.rounds {
        until_outboxes(&installation, 0).await?;
        let turn = format!("burst-{round}");
        let began = Instant::now();
        applications.clone().change(count, count, turn.clone(), Arc::new(AtomicUsize::new(0))).await?;
        clusters.show(count, &format!("{turn}-")).await?;
        bursts.push(began.elapsed().as_secs_f64() * 1000.0);

        until_outboxes(&installation, 0).await?;
        let until_paused = async |number: usize| {
            until("the pause", async || {
                let paused =
                    figure(&installation.principal.figures, "tiphys_fleet_agents", &[("state", "paused")]);
                paused as usize == number
            })
            .await
        };
        // The metric is updated every five seconds, so it may still show the last pause.
        until_paused(0).await?;
        commands.give(Command::Pause).await?;
        until_paused(plan.clusters).await?;
        let turn = format!("held-{round}");
        applications.clone().change(count, count, turn.clone(), Arc::new(AtomicUsize::new(0))).await?;
        until_outboxes(&installation, count).await?;
        let (_, accepted) = commands.give(Command::Running).await?;
        clusters.show(count, &format!("{turn}-")).await?;
        resumes.push(accepted.elapsed().as_secs_f64() * 1000.0);
        tracing::info!(round, burst_ms = bursts.last(), resume_ms = resumes.last(), "resumed");
    }
    watches.shutdown().await;
    installation.end(edges).await?;
    let [burst_ms, resume_ms] = [bursts, resumes].map(|times| median(times).map_or(0.0, round));
    Ok(Resumed { applications: count, burst_ms, resume_ms })
}

/// Waits until the outboxes of connected agents have this number of entries.
async fn until_outboxes(installation: &Installation, entries: usize) -> anyhow::Result<()> {
    until(&format!("{entries} outbox entries"), async || {
        let agents = installation.principal.handle.agents();
        let connected = agents.iter().filter(|agent| agent.connected_since.is_some());
        connected.map(|agent| agent.outbox).sum::<usize>() == entries
    })
    .await
}

/// The target revisions that the clusters show, by agent and Application.
#[derive(Default)]
struct Clusters(Mutex<BTreeMap<(String, String), String>>);

impl Clusters {
    async fn watch(&self, realm: &Realm) -> anyhow::Result<()> {
        let api: kube::Api<Object> = realm.at_cluster(Kind::Application);
        let events = watcher::watcher(api, watcher::Config::default());
        events
            .map(|event| event.context("cannot watch the cluster"))
            .try_for_each(async |event| {
                if let Event::Apply(it) | Event::InitApply(it) = event {
                    let revision = it.data["spec"]["source"]["targetRevision"].as_str().unwrap_or_default();
                    self.0.lock().insert((realm.agent.clone(), it.name().to_owned()), revision.to_owned());
                }
                Ok(())
            })
            .await
    }

    /// Waits until this number of Applications show a revision with this prefix.
    async fn show(&self, count: usize, prefix: &str) -> anyhow::Result<()> {
        let shown = async {
            while self.0.lock().values().filter(|revision| revision.starts_with(prefix)).count() < count {
                sleep(LOOK).await;
            }
        };
        timeout(TIMEOUT, shown).await.with_context(|| format!("the clusters never showed {prefix}"))
    }
}
