//! Keeps the new pod of a rolling update from undoing the work of the old one.
//!
//! An agent that has just started takes the copies on its cluster for the desired state, and reverts changes to them. If it cannot
//! connect, as after an upgrade with a wrong address, no principal tells it that another process is connected. It would then revert
//! everything that the old pod delivers, including the rollback of that upgrade. So it looks for the other pod itself.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams, ResourceExt as _};
use tiphys_kube::client::is_forbidden;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, Context, WaitingFor};
use crate::fleet::sessions::principal::Principal;

/// The label of all agents' pods.
const AGENT_PODS: &str = "app.kubernetes.io/component=agent";
/// The label that tells the pods of two agents in one namespace apart.
const NAME_LABEL: &str = "app.kubernetes.io/name";
/// The time between two lists of the pods, until a principal accepts this process.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout of each list. The first one delays the agent's start.
const LIST_TIMEOUT: Duration = Duration::from_secs(4);

/// The component that makes this process passive if another pod of the agent is ready before a principal has accepted this one.
pub(crate) struct Handover {
    pods: Api<Pod>,
    /// The name of the pod in which this process runs.
    own_name: String,
    principal: Arc<Principal>,
}

#[tonic::async_trait]
impl Component for Handover {
    /// Checks once before the reconciler runs.
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        waiting_for("the agent's other pods are not listed yet");
        if let Err(error) = self.check().await {
            tracing::warn!(
                %error,
                "cannot look for another pod of this agent, whose changes this one may revert until it connects: allow it to list pods"
            );
        }
    }

    /// Goes on checking, because the other pod is not ready while the cluster is offline.
    async fn run(&self, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.check_until_decided()).await;
    }
}

impl Handover {
    pub(crate) fn new(context: &Context, own_name: String) -> Self {
        let principal = Arc::clone(context.principal());
        let pods = Api::namespaced(context.client(), principal.namespaces().own());
        Self { pods, own_name, principal }
    }

    /// Returns when this process is accepted or passive, or if it may not list pods.
    async fn check_until_decided(&self) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if self.principal.knows_peer_features() || self.principal.is_passive() {
                return;
            }
            if self.check().await.is_err_and(|error| is_forbidden(&error)) {
                return;
            }
        }
    }

    /// Lists the pods, and yields to a ready one. A list that times out changes nothing.
    async fn check(&self) -> Result<(), kube::Error> {
        let params = ListParams::default().labels(AGENT_PODS);
        let Ok(listed) = tokio::time::timeout(LIST_TIMEOUT, self.pods.list(&params)).await else {
            return Ok(());
        };
        let pods = listed?.items;
        if let Some(other) = other_ready_pod(&pods, &self.own_name)
            && self.principal.yield_unless_accepted()
        {
            tracing::info!(
                pod = other.name_any(),
                "another pod of this agent is ready; this one changes nothing until it connects"
            );
        }
        Ok(())
    }
}

/// Returns a pod of the same agent as the pod `own_name` that is ready, and is not being deleted.
fn other_ready_pod<'a>(pods: &'a [Pod], own_name: &str) -> Option<&'a Pod> {
    let own = pods.iter().find(|pod| pod.name_any() == own_name)?;
    let agent = own.labels().get(NAME_LABEL)?;
    pods.iter().find(|pod| {
        pod.name_any() != own_name
            && pod.labels().get(NAME_LABEL) == Some(agent)
            && pod.metadata.deletion_timestamp.is_none()
            && is_ready(pod)
    })
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, agent: &str, ready: &str, deleted: Option<&str>) -> Pod {
        let pod = json!({
            "metadata": {"name": name, "labels": {NAME_LABEL: agent}, "deletionTimestamp": deleted},
            "status": {"conditions": [{"type": "Initialized", "status": "True"}, {"type": "Ready", "status": ready}]},
        });
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn only_a_ready_pod_of_the_same_agent_counts() {
        for (case, other, counts) in [
            ("connected", pod("old", "edge", "True", None), true),
            ("offline", pod("old", "edge", "False", None), false),
            ("evicted", pod("old", "edge", "True", Some("2026-01-01T00:00:00Z")), false),
            ("another agent", pod("old", "local", "True", None), false),
        ] {
            // The own pod can still be ready from before a restart of its container.
            let pods = [pod("new", "edge", "True", None), other];
            assert_eq!(other_ready_pod(&pods, "new").is_some(), counts, "{case}");
            assert!(other_ready_pod(&pods, "unlisted").is_none(), "{case}");
        }
    }
}
