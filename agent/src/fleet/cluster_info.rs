//! Reports about this cluster to the control plane: its health, the statistics that its Argo CD keeps in Redis, and its "facts",
//! which are the versions of Kubernetes and Argo CD, the settings and problems of that Argo CD, and the entries of
//! the ConfigMap `tiphys-cluster-facts`.

mod argocd_version;
pub(crate) mod controller;
mod facts;
mod health;
pub(crate) mod options;

use std::sync::Arc;
use std::time::Duration;

use kube::Api;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::readiness::Condition;
use tiphys_kube::informer::Store;
use tiphys_kube::{argocd_installation, kinds};
use tiphys_model::argocd::IN_CLUSTER_SERVER;
use tiphys_model::argocd_installation::ArgoCdInstallation;
use tiphys_model::cluster::{ClusterInfo, Compression, Counts, Health};
use tiphys_model::cluster_facts::ClusterFacts;
use tiphys_model::{EventKind, Kind, Mode, Object, Payload, Target};
use tiphys_sync::redis::{self, Redis};
use tiphys_sync::session::topic::Topic;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::controller::ControllerWatch;
use crate::argocd_problems::ArgoCdProblems;
use crate::component::{Component, Context, ResourceChange, WaitingFor};
use crate::fleet::sessions::principal::Principal;
use crate::fleet::sessions::report::ReportTopic;

/// Tells where and how often the agent reads Argo CD's statistics about this cluster.
#[derive(Clone, Debug)]
pub struct ClusterCacheConfig {
    pub redis: redis::Config,
    /// The time between two reads from Redis.
    pub interval: Duration,
}

/// Where the health that the agent reports comes from: the cluster's API server or, on a machine without Kubernetes, a task that
/// checks whether the machine can run commands.
enum HealthSource {
    /// The agent runs in a cluster, which is healthy while its API server answers.
    ApiServer {
        /// The store of Applications. While its watch is open, the API server works.
        store: Store,
        /// The API that is probed while that watch is interrupted.
        applications: Box<Api<Object>>,
        /// The readiness check that fails during an outage.
        readiness: Arc<Condition>,
    },
    /// The agent runs on a machine without Kubernetes. Another task finds its `problem`, which is reported at each `interval`.
    Machine { problem: watch::Receiver<Option<String>>, interval: Duration },
}

/// The component that reports this cluster's health, statistics and facts (versions and ConfigMap
/// `tiphys-cluster-facts`).
pub(crate) struct ClusterReports {
    client: kube::Client,
    principal: Arc<Principal>,
    facts: Arc<ReportTopic<ClusterFacts>>,
    health: Arc<ReportTopic<Health>>,
    argocd_problems: ArgoCdProblems,
    source: HealthSource,
    /// Adds a stall of Argo CD's application controller to the health. With `None`, the controller is not checked, and its
    /// version is not read.
    controller: Option<ControllerWatch>,
    /// The Redis with Argo CD's record of this cluster, which has its statistics and API versions.
    cache: Option<ClusterCacheConfig>,
    connected: watch::Receiver<bool>,
}

impl ClusterReports {
    /// Creates the component. On a machine without Kubernetes, `machine_health` has the machine's problem and the time between two
    /// reports. Otherwise the health is that of the API server, whose outage also fails `readiness`.
    pub(crate) fn new(
        context: &Context,
        cache: Option<ClusterCacheConfig>,
        machine_health: Option<(watch::Receiver<Option<String>>, Duration)>,
        applications: &Store,
        readiness: Arc<Condition>,
        controller: Option<ControllerWatch>,
    ) -> Self {
        let client = context.client();
        let principal = context.principal();
        let source = match machine_health {
            Some((problem, interval)) => HealthSource::Machine { problem, interval },
            None => {
                let api = kinds::api(&client, Kind::Application, principal.namespaces().of_applications());
                HealthSource::ApiServer {
                    store: applications.clone(),
                    applications: Box::new(api),
                    readiness,
                }
            }
        };
        Self {
            client,
            principal: Arc::clone(principal),
            facts: Arc::new(ReportTopic::new(facts::REPORT, Arc::clone(principal.outbox()))),
            health: Arc::new(ReportTopic::new(health::REPORT, Arc::clone(principal.outbox()))),
            argocd_problems: context.argocd_problems(),
            source,
            controller,
            cache,
            connected: context.connected(),
        }
    }

    /// Keeps the image and the settings of a managed cluster's Argo CD in the report, for the principal to compare them.
    async fn report_argocd(&self) {
        if self.principal.mode() != Mode::Managed {
            return;
        }
        let report = |mut found: Option<ArgoCdInstallation>| {
            if let Some(found) = &mut found {
                found.configuration = found.configuration.to_report();
            }
            self.facts.update(|facts| facts.argocd = found);
        };
        argocd_installation::follow(&self.client, self.principal.namespaces().own(), report).await;
    }
}

#[tonic::async_trait]
impl Component for ClusterReports {
    /// Restores a stall from before the agent's restart, so that its first session reports it.
    async fn ready(&self, _waiting_for: WaitingFor<'_>) {
        if let Some(controller) = &self.controller {
            controller.restore(&self.health).await;
        }
    }

    /// Keeps the reports up to date until `cancel`. A machine without Kubernetes reports no facts, and only a managed agent with
    /// Redis reports statistics.
    async fn run(&self, cancel: CancellationToken) {
        let health_and_facts = async {
            match &self.source {
                HealthSource::Machine { problem, interval } => {
                    health::follow_machine(&self.health, problem.clone(), *interval).await;
                }
                HealthSource::ApiServer { store, applications, readiness } => {
                    let report_problems =
                        |problems| self.facts.update(|facts| facts.argocd_problems = problems);
                    tokio::join!(
                        self.argocd_problems.follow(report_problems),
                        self.report_argocd(),
                        facts::follow(&self.facts, &self.client, self.principal.namespaces().own()),
                        health::follow_api_server(&self.health, store, applications, readiness),
                    );
                }
            }
        };
        let statistics = async {
            if let Some(cache) = self.cache.clone() {
                report_changes(cache, &self.principal, &self.facts, self.connected.clone()).await;
            }
        };
        let stalls_and_version = async {
            if let Some(controller) = &self.controller {
                tokio::join!(
                    controller.follow(&self.health),
                    argocd_version::follow(&self.facts, controller.pods()),
                );
            }
        };
        cancel
            .run_until_cancelled(futures::future::join3(health_and_facts, statistics, stalls_and_version))
            .await;
    }

    fn on_resource(&self, change: &ResourceChange<'_>) {
        if let Some(controller) = &self.controller {
            controller.on_resource(change);
        }
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![self.health.clone(), self.facts.clone()]
    }
}

/// Polls Redis for the statistics and API versions while the agent is connected. Sends them after each connect, and when they change.
async fn report_changes(
    config: ClusterCacheConfig,
    principal: &Principal,
    facts: &ReportTopic<ClusterFacts>,
    mut connected: watch::Receiver<bool>,
) {
    let key = ClusterInfo::key(IN_CLUSTER_SERVER, Compression::Gzip);
    let redis = Redis::new(config.redis);
    let mut backoff = Backoff::random(Schedule::default());
    let mut last_sent = None;
    loop {
        let delay = if *connected.borrow_and_update() {
            match read_info(&redis, &key).await {
                Ok(info) => {
                    backoff.reset();
                    let counts = info.as_ref().map(ClusterInfo::counts);
                    // A controller that has just started has found no APIs yet.
                    if let Some(info) = info.filter(|info| !info.api_versions.is_empty()) {
                        facts.update(|facts| facts.api_versions = info.api_versions);
                    }
                    if let Some(counts) = counts
                        && principal.mode() == Mode::Managed
                        && last_sent != Some(counts)
                    {
                        report(principal, counts);
                        last_sent = Some(counts);
                    }
                    config.interval
                }
                Err(_) => backoff.next_delay(Duration::ZERO).max(config.interval),
            }
        } else {
            Duration::MAX
        };
        match tokio::time::timeout(delay, connected.changed()).await {
            // The connection has changed. The principal may have restarted, so it needs the statistics again.
            Ok(Ok(())) => last_sent = None,
            Ok(Err(_agent_stopped)) => return,
            Err(_delay_elapsed) => {}
        }
    }
}

fn report(principal: &Principal, counts: Counts) {
    match serde_json::to_value(counts) {
        Ok(document) => principal.request(
            "cluster-cache-info",
            Target::ClusterCacheInfo,
            EventKind::ClusterCacheInfoUpdate,
            Payload::Document(document),
        ),
        Err(error) => tracing::error!(%error, "cannot serialise the cluster statistics"),
    }
}

/// Reads Argo CD's record of this cluster from Redis. Returns `None` if the entry is missing or cannot be decoded.
async fn read_info(redis: &Redis, key: &str) -> Result<Option<ClusterInfo>, redis::Error> {
    let Some(entry) = redis.get(key).await? else { return Ok(None) };
    match ClusterInfo::decode(&entry, Compression::Gzip) {
        Ok(info) => Ok(Some(info)),
        Err(error) => {
            tracing::debug!(key, %error, "cannot read argocd's cluster statistics");
            Ok(None)
        }
    }
}
