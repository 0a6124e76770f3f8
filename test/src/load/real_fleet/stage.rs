//! A control plane with its fleet, and the phases that are measured on them.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tiphys_apiserver::{ApiServer, Options};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::agents::Agents;
use super::controllers::Controllers;
use super::hub::Hub;
use super::objects::{self, Size};
use super::originals::Originals;
use super::person::Person;
use super::report::{Details, Measurement, Reading, seconds};
use super::{Candidate, Phase, Plan, Trigger, queries};
use crate::installation::realm::ARGOCD;
use crate::installation::{Cluster, create_namespace, with_definitions};
use crate::load::application::{create, each};

/// The time between two checks of a condition that concerns the whole fleet.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The fleet is calm once no Application has been written for this long.
const CALM: Duration = Duration::from_secs(2);
/// The time that all sides get for a change of the CRD, or of all AppProjects.
const SETTLE: Duration = Duration::from_secs(15);
/// The number of seconds between two lines of progress.
const PROGRESS_SECONDS: u64 = 10;

pub(super) struct Stage<'a> {
    plan: &'a Plan,
    hub: Hub,
    controllers: Arc<Controllers>,
    originals: Arc<Originals>,
    agents: Agents,
    /// The agents and the watches. None of them should end.
    tasks: Mutex<JoinSet<anyhow::Result<()>>>,
}

impl<'a> Stage<'a> {
    /// Creates all objects, and starts everything but a principal.
    pub(super) async fn set_up(plan: &'a Plan, logs: &Path) -> anyhow::Result<Self> {
        let size = plan.size;
        eprintln!(
            "set-up: creating {} clusters and {} AppProjects, and starting Argo CD",
            size.agents, size.projects
        );
        let hub = Hub::start(size, &plan.principal_options, logs).await?;
        let mut tasks = JoinSet::new();
        let originals = Arc::new(Originals::new(size.applications));
        tasks.spawn(Arc::clone(&originals).follow(hub.control.client()));

        eprintln!("set-up: creating {} Applications", size.applications);
        let clusters = new_clusters(size).await?;
        let controllers = Arc::new(Controllers::new(size, &clusters));
        each(size.applications, |number| create_application(&hub, &controllers, size, number)).await?;
        // A watch that has fallen behind would expire during the start, and its new list would count for that phase.
        wait_until(|| originals.writes() >= size.applications as u64).await;

        // The agents start before any principal, which would otherwise mark their Applications as unknown.
        eprintln!("set-up: starting {} agents", size.agents);
        for agent in 0..size.agents {
            tasks.spawn(Arc::clone(&controllers).serve(agent));
        }
        let agents = Agents::start(&hub, size, &clusters, &plan.agent_options, &mut tasks).await?;
        Ok(Self { plan, hub, controllers, originals, agents, tasks: Mutex::new(tasks) })
    }

    pub(super) async fn measure(
        &self,
        candidate: Candidate<'_>,
        phase: Phase,
    ) -> anyhow::Result<Measurement> {
        let step = format!("{}, {}", candidate.name, phase.name());
        let work = async {
            if matches!(phase, Phase::Start | Phase::Restart) {
                self.hub.stop_principal().await?;
                wait_until(|| self.agents.connected() == 0).await;
            }
            if phase == Phase::PlainRest {
                self.hub.rewrite_projects(|number| objects::plain_project(self.plan.size, number)).await?;
                sleep(SETTLE).await;
            }
            let before = self.read().await?;
            let details = self.run(candidate, phase).await?;
            let after = self.read().await?;
            if phase == Phase::PlainRest {
                self.hub.rewrite_projects(objects::project).await?;
                sleep(SETTLE).await;
            }
            let agents = self.plan.size.agents;
            anyhow::Ok(Measurement::between(candidate.name, phase, agents, &before, &after, details))
        };
        self.supervise(&step, work).await
    }

    /// Waits until the fleet is calm, between two phases.
    pub(super) async fn settle(&self) -> anyhow::Result<()> {
        let work = async {
            self.until_calm().await;
            anyhow::Ok(())
        };
        self.supervise("waiting for calm", work).await
    }

    async fn run(&self, candidate: Candidate<'_>, phase: Phase) -> anyhow::Result<Details> {
        match phase {
            Phase::Start => {
                let details = self.start_principal(candidate, phase).await?;
                wait_until(|| self.controllers.copies() == self.plan.size.applications).await;
                self.until_calm().await;
                Ok(details)
            }
            Phase::WarmUp => {
                self.controllers.compare_all().await?;
                self.until_calm().await;
                Ok(Details::default())
            }
            Phase::Rest | Phase::PlainRest => {
                self.while_polling(sleep(self.plan.rest)).await?;
                Ok(Details::default())
            }
            Phase::Commit => self.while_polling(self.commit()).await?,
            Phase::Deploy => {
                self.deploy().await?;
                self.until_calm().await;
                Ok(Details::default())
            }
            Phase::PatchCrd => {
                self.hub.patch_crd().await?;
                // The API server ends all watches of a changed CRD, and their clients may list again.
                sleep(SETTLE).await;
                self.until_calm().await;
                Ok(Details::default())
            }
            Phase::Queries => {
                let queries = self.while_polling(queries::ask(&self.hub, candidate.program)).await??;
                Ok(Details { queries, ..Details::default() })
            }
            Phase::Restart => {
                let details = self.while_polling(self.start_principal(candidate, phase)).await??;
                self.until_calm().await;
                Ok(details)
            }
        }
    }

    /// Starts a principal, and waits until all agents are connected.
    async fn start_principal(&self, candidate: Candidate<'_>, phase: Phase) -> anyhow::Result<Details> {
        let start = Instant::now();
        self.hub.start_principal(&format!("{}-{}", candidate.name, phase.name()), candidate.program)?;
        wait_until(|| self.agents.connected() == self.plan.size.agents).await;
        Ok(Details { connected_s: Some(seconds(start.elapsed())), ..Details::default() })
    }

    /// Makes a commit, and lets a person work until the control plane shows it for all Applications.
    async fn commit(&self) -> anyhow::Result<Details> {
        let applications = self.plan.size.applications;
        let start = Instant::now();
        let revision = self.controllers.commit().await;
        let is_shown = CancellationToken::new();
        let spread = async {
            if self.plan.trigger == Trigger::Webhook {
                self.controllers.compare_all().await?;
            }
            wait_until(|| self.originals.count_at(&revision) == applications).await;
            is_shown.cancel();
            anyhow::Ok(start.elapsed())
        };
        let person = Person {
            hub: &self.hub,
            controllers: &self.controllers,
            originals: &self.originals,
            revision: &revision,
        };
        let (shown, waits) = tokio::try_join!(spread, person.work(applications, self.plan.syncs, &is_shown))?;
        Ok(Details { shown_s: Some(seconds(shown)), waits: Some(waits), ..Details::default() })
    }

    /// Makes a commit that changes the manifests of all Applications, and deploys it at the pace of a person's syncs.
    async fn deploy(&self) -> anyhow::Result<()> {
        let revision = &self.controllers.commit().await;
        let start = Instant::now();
        let deploy = |application: usize| async move {
            sleep_until(self.plan.syncs.due(start, application).unwrap_or(start)).await;
            self.controllers.deploy(application, revision).await
        };
        let applications = stream::iter(0..self.plan.size.applications).map(Ok);
        applications.try_for_each_concurrent(self.plan.syncs.in_flight(), deploy).await
    }

    /// Lets Argo CD make its periodic comparisons, and Prometheus its scrapes, for as long as `work` takes.
    async fn while_polling<T>(&self, work: impl Future<Output = T>) -> anyhow::Result<T> {
        tokio::select! {
            done = work => Ok(done),
            Err(error) = self.controllers.poll(self.plan.polling) => Err(error),
            never = self.hub.scrape() => match never {},
        }
    }

    /// Waits until all agents are connected with empty outboxes, and the writes have stopped. Argo CD must not poll meanwhile,
    /// because a principal that writes every status would never stop.
    async fn until_calm(&self) {
        loop {
            let writes = self.originals.writes();
            sleep(CALM).await;
            wait_until(|| {
                self.agents.connected() == self.plan.size.agents && self.agents.unacknowledged() == 0
            })
            .await;
            if self.originals.writes() == writes && !self.originals.is_listing() {
                return;
            }
        }
    }

    async fn read(&self) -> anyhow::Result<Reading> {
        let etcd = self.hub.etcd().await?;
        let sessions = self.agents.sessions();
        Ok(Reading {
            at: Instant::now(),
            processes: self.hub.sample()?,
            etcd,
            comparisons: self.controllers.comparisons(),
            application_writes: self.originals.writes(),
            link_bytes: self.hub.link.bytes(),
            sessions,
            unacknowledged: self.agents.unacknowledged(),
        })
    }

    /// Reports the progress of `work`. Fails if that takes too long, or if a process or a task ends.
    async fn supervise<T>(
        &self,
        step: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        eprintln!("{step}: begun");
        let outcome = tokio::select! {
            outcome = work => outcome,
            Err(error) = self.watch_over(step) => Err(error),
        };
        outcome.with_context(|| step.to_owned())
    }

    /// Prints the progress of `step` until a process or a task ends, or the time is up. It returns only with an error.
    async fn watch_over(&self, step: &str) -> anyhow::Result<()> {
        let start = Instant::now();
        let first_writes = self.originals.writes();
        let mut checks: u64 = 0;
        while start.elapsed() < self.plan.timeout {
            sleep(Duration::from_secs(1)).await;
            self.check_alive()?;
            checks += 1;
            if checks.is_multiple_of(PROGRESS_SECONDS) {
                let head = self.controllers.head().await;
                eprintln!(
                    "{step}: {:.0?}; {} agents connected, {} copies, {} messages unacknowledged, {} writes, {} Applications show \
                     the last commit",
                    start.elapsed(),
                    self.agents.connected(),
                    self.controllers.copies(),
                    self.agents.unacknowledged(),
                    self.originals.writes() - first_writes,
                    self.originals.count_at(&head),
                );
            }
        }
        bail!("it has not ended in {:?}: choose a smaller fleet, or raise --timeout", self.plan.timeout)
    }

    fn check_alive(&self) -> anyhow::Result<()> {
        self.hub.check_alive()?;
        let Some(ended) = self.tasks.lock().try_join_next() else { return Ok(()) };
        ended??;
        bail!("an agent has ended")
    }
}

/// Waits until a condition holds. The time limit is that of [`Stage::supervise`].
async fn wait_until(is_so: impl Fn() -> bool) {
    while !is_so() {
        sleep(CHECK_INTERVAL).await;
    }
}

async fn new_clusters(size: Size) -> anyhow::Result<Vec<Cluster>> {
    // By default, each server would keep 4 MiB of former states for its watches.
    let window = 2 * size.applications.div_ceil(size.agents) + 16;
    let mut clusters = Vec::new();
    for _ in 0..size.agents {
        let cluster = Cluster::Embedded(ApiServer::new(Options { window, ..with_definitions() }));
        create_namespace(&cluster.client(), ARGOCD).await?;
        clusters.push(cluster);
    }
    Ok(clusters)
}

/// Creates an Application with the same status on both sides. Its agent will adopt the one on the cluster, so the control plane
/// needs only this one write.
async fn create_application(
    hub: &Hub,
    controllers: &Controllers,
    size: Size,
    number: usize,
) -> anyhow::Result<()> {
    let application = size.application(number);
    create(controllers.api_of(number), application.clone()).await?;
    create(&hub.api_of(number), application).await?;
    if (number + 1).is_multiple_of(1000) {
        eprintln!("set-up: {} Applications", number + 1);
    }
    Ok(())
}
