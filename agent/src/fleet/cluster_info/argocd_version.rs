//! Reads the version of this cluster's Argo CD from the pods of its application controller, which every cluster runs.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::Api;
use tiphys_model::cluster_facts::ClusterFacts;
use tiphys_model::versions::{MinorVersion, argocd_version};

use super::controller::controller_pods;
use crate::fleet::sessions::report::ReportTopic;

/// How often the pods are listed. The agent's Role does not allow a watch, and an upgrade of Argo CD does not restart the agent.
const INTERVAL: Duration = Duration::from_mins(1);

/// Reads the version into the report periodically. Never returns.
pub(super) async fn follow(topic: &ReportTopic<ClusterFacts>, pods: &Api<Pod>) {
    loop {
        match controller_pods(pods).await {
            Ok(list) => {
                if let Some(version) = running_version(&list) {
                    topic.update(|known| known.argocd_version = Some(version.to_owned()));
                }
            }
            // This is no warning, because roles of earlier releases lack the permission.
            Err(error) => tracing::debug!(%error, "cannot read the version of Argo CD"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns the oldest minor version among the pods that run, or an empty text if their images name none. Returns `None` if no pod
/// runs, as during a restart of the controller, or while its new image cannot be pulled.
fn running_version(pods: &[Pod]) -> Option<&str> {
    let running: Vec<&Pod> = pods.iter().filter(|pod| is_running(pod)).collect();
    if running.is_empty() {
        return None;
    }
    let containers =
        running.into_iter().filter_map(|pod| pod.spec.as_ref()).flat_map(|spec| &spec.containers);
    let versions = containers.filter_map(|container| argocd_version(container.image.as_deref()?));
    Some(versions.min_by_key(|version| MinorVersion::parse(version)).unwrap_or_default())
}

fn is_running(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Running"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(phase: &str, tag: &str) -> Pod {
        let containers = json!([
            {"name": "sidecar", "image": "example.com/proxy:v1.2.3"},
            {"name": "main", "image": format!("quay.io/argoproj/argocd:{tag}")},
        ]);
        let pod = json!({"metadata": {}, "spec": {"containers": containers}, "status": {"phase": phase}});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn version_is_the_oldest_among_running_pods() {
        let cases = [
            (vec![], None),
            (vec![pod("Pending", "v3.5.1")], None),
            (vec![pod("Failed", "v3.3.2"), pod("Running", "v3.4.3")], Some("v3.4.3")),
            (vec![pod("Running", "v3.10.0"), pod("Running", "v3.9.1")], Some("v3.9.1")),
            (vec![pod("Running", "latest")], Some("")),
        ];
        for (pods, expected) in cases {
            assert_eq!(running_version(&pods), expected, "{pods:?}");
        }
    }
}
