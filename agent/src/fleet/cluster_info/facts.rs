//! Reports the cluster's facts to the control plane: the version of Kubernetes, and the entries of the ConfigMap
//! `tiphys-cluster-facts`, which templates there can use.

use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use serde_json::json;
use tiphys_kube::reflector::Reflector;
use tiphys_model::cluster_facts::{self, ClusterFacts};
use tiphys_model::{EventKind, Target};
use tiphys_sync::session::features::Feature;

use crate::fleet::sessions::report::{Report, ReportTopic};

/// How often the version of Kubernetes is read. It cannot be watched, and an upgrade does not restart the agent.
const VERSION_INTERVAL: Duration = Duration::from_mins(10);
/// The delay after a failed attempt to read the version of Kubernetes.
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The report of the cluster's facts. It is sent in each session and after each change, once any fact is known.
pub(super) const REPORT: Report<ClusterFacts> = Report {
    target: &[Target::ClusterFacts],
    kind: EventKind::StatusUpdate,
    name: "facts",
    feature: Feature::ClusterFacts,
    is_due: |facts, occasion| occasion.is_supported && *facts != ClusterFacts::default(),
    document: |facts| Some(json!(facts)),
};

/// Keeps the report up to date with the version of Kubernetes and the ConfigMap of facts in `namespace`. Never returns.
pub(super) async fn follow(topic: &ReportTopic<ClusterFacts>, client: &kube::Client, namespace: &str) {
    let maps = Api::namespaced(client.clone(), namespace);
    tokio::join!(poll_version(topic, client), watch_config_map(topic, maps));
}

/// Reads the version of Kubernetes into the report periodically. Never returns.
async fn poll_version(topic: &ReportTopic<ClusterFacts>, client: &kube::Client) {
    loop {
        let delay = match client.apiserver_version().await {
            Ok(version) => {
                topic.update(|known| {
                    known.kubernetes_version = cluster_facts::plain_version(&version.git_version);
                });
                VERSION_INTERVAL
            }
            Err(error) => {
                tracing::debug!(%error, "cannot read the version of Kubernetes");
                RETRY_DELAY
            }
        };
        tokio::time::sleep(delay).await;
    }
}

/// Copies the valid entries of the ConfigMap of facts into the report whenever it changes. Never returns.
async fn watch_config_map(topic: &ReportTopic<ClusterFacts>, maps: Api<ConfigMap>) {
    let mut states =
        Reflector::one(maps, cluster_facts::CONFIG_MAP).warning("the cluster's facts are not reported");
    loop {
        let Ok(map) = states.next_state().await else { continue };
        topic.update(|known| {
            known.facts = map.map(|map| map.data.unwrap_or_default());
            let keys = known.drop_invalid();
            if !keys.is_empty() {
                tracing::warn!(?keys, "facts are left out: {}", cluster_facts::LIMITS);
            }
        });
    }
}
