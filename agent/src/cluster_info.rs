//! Reports this cluster's statistics, which its Argo CD keeps in Redis, to the control plane.

pub(crate) mod facts;
pub(crate) mod health;

use std::sync::Arc;
use std::time::Duration;

use tiphys_shared::model::argocd::IN_CLUSTER_SERVER;
use tiphys_shared::model::cluster::{ClusterInfo, Compression, Counts};
use tiphys_shared::model::{EventKind, Payload, Target};
use tiphys_shared::process::backoff::{Backoff, Schedule};
use tiphys_shared::redis::{self, Redis};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::connection::principal::Principal;

#[derive(Clone, Debug)]
pub struct ClusterCacheConfig {
    pub redis: redis::Config,
    /// Pause between two reads.
    pub interval: Duration,
}

/// Sends the statistics after each connect and when they change, until cancelled.
pub(crate) async fn run(
    config: ClusterCacheConfig,
    principal: Arc<Principal>,
    connected: watch::Receiver<bool>,
    cancel: CancellationToken,
) {
    _ = cancel.run_until_cancelled(report_changes(config, &principal, connected)).await;
}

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
