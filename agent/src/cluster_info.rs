//! Reports this cluster's statistics, which its Argo CD keeps in Redis, to the control plane.

pub(crate) mod facts;
pub(crate) mod health;

use std::sync::Arc;
use std::time::Duration;

use kube::Api;
use tiphys_core::model::argocd::IN_CLUSTER_SERVER;
use tiphys_core::model::cluster::{ClusterInfo, Compression, Counts};
use tiphys_core::model::{EventKind, Mode, Object, Payload, Target};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::readiness::Condition;
use tiphys_kube::informer::Store;
use tiphys_sync::redis::{self, Redis};
use tiphys_sync::session::topic::Topic;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::facts::FactsTopic;
use self::health::HealthTopic;
use crate::component::Component;
use crate::connection::principal::Principal;

#[derive(Clone, Debug)]
pub struct ClusterCacheConfig {
    pub redis: redis::Config,
    /// Pause between two reads.
    pub interval: Duration,
}

/// The source of the reports about the cluster's health.
pub(crate) enum HealthSource {
    /// With the store of Applications, the API that fills it, and the readiness that follows it.
    ApiServer(Store, Box<Api<Object>>, Arc<Condition>),
    /// The problem of a machine without Kubernetes, and the time between reports.
    Machine(watch::Receiver<Option<String>>, Duration),
}

/// Reports facts, health and statistics of this cluster.
pub(crate) struct ClusterReports {
    pub(crate) client: kube::Client,
    pub(crate) principal: Arc<Principal>,
    pub(crate) facts: Arc<FactsTopic>,
    pub(crate) health: Arc<HealthTopic>,
    pub(crate) source: HealthSource,
    /// Source of the statistics, which only managed agents report.
    pub(crate) cache: Option<ClusterCacheConfig>,
    pub(crate) connected: watch::Receiver<bool>,
}

#[tonic::async_trait]
impl Component for ClusterReports {
    async fn run(&self, cancel: CancellationToken) {
        let health = async {
            match &self.source {
                HealthSource::Machine(problem, interval) => {
                    self.health.relay(problem.clone(), *interval).await
                }
                HealthSource::ApiServer(store, api, readiness) => {
                    let facts = Arc::clone(&self.facts)
                        .follow(self.client.clone(), self.principal.namespaces.own.clone());
                    tokio::join!(facts, self.health.follow(store.clone(), Api::clone(api), readiness));
                }
            }
        };
        let statistics = async {
            if let Some(cache) = self.cache.clone().filter(|_| self.principal.mode == Mode::Managed) {
                report_changes(cache, &self.principal, self.connected.clone()).await;
            }
        };
        cancel.run_until_cancelled(futures::future::join(health, statistics)).await;
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![self.health.clone(), self.facts.clone()]
    }
}

/// Sends the statistics after each connect and when they change, until cancelled.
async fn report_changes(
    config: ClusterCacheConfig,
    principal: &Principal,
    mut connected: watch::Receiver<bool>,
) {
    let key = ClusterInfo::key(IN_CLUSTER_SERVER, Compression::Gzip);
    let redis = Redis::new(config.redis);
    let mut backoff = Backoff::random(Schedule::default());
    let mut last_sent = None;
    loop {
        let pause = if *connected.borrow_and_update() {
            match read_counts(&redis, &key).await {
                Ok(counts) => {
                    backoff.reset();
                    if let Some(counts) = counts.filter(|counts| last_sent != Some(*counts)) {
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
        match tokio::time::timeout(pause, connected.changed()).await {
            // The principal may have restarted: send them again.
            Ok(Ok(())) => last_sent = None,
            Ok(Err(_)) => return,
            Err(_) => {}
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

async fn read_counts(redis: &Redis, key: &str) -> Result<Option<Counts>, redis::Error> {
    let Some(entry) = redis.get(key).await? else { return Ok(None) };
    match ClusterInfo::decode(&entry, Compression::Gzip) {
        Ok(info) => Ok(Some(info.counts())),
        Err(error) => {
            tracing::debug!(key, %error, "cannot read argocd's cluster statistics");
            Ok(None)
        }
    }
}
