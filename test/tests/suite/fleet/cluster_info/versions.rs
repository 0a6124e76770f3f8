//! The versions of agent, Argo CD and Kubernetes on each cluster.

use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Pod};
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_admin::agent_registry;
use tiphys_model::AgentName;
use tiphys_principal::Access;
use tiphys_test::installation::figure;

use crate::api::{ask, register};
use crate::harness::fleet::Fleet;

const EDGE: &str = "edge";
const AGENT: &str = env!("CARGO_PKG_VERSION");
const ARGOCD: &str = "v3.4.3";

async fn create_controller_pod(fleet: &Fleet) {
    let pods: Api<Pod> = Api::namespaced(fleet.cluster(EDGE).client(), fleet.namespace());
    let pod = json!({
        "metadata": {"name": "controller-0", "labels": {"app.kubernetes.io/name": "argocd-application-controller"}},
        "spec": {"containers": [{"name": "main", "image": format!("quay.io/argoproj/argocd:{ARGOCD}")}]},
    });
    pods.create(&PostParams::default(), &serde_json::from_value(pod).unwrap()).await.unwrap();
    let running = Patch::Merge(json!({"status": {"phase": "Running"}}));
    pods.patch_status("controller-0", &PatchParams::default(), &running).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_of_offline_cluster_survive_a_restart() {
    let mut fleet = Fleet::embedded(&[EDGE]).await;
    register(&fleet, EDGE).await;
    create_controller_pod(&fleet).await;
    fleet.controller_timeout = Some(Duration::from_secs(3600));
    fleet.kill_agent(EDGE);
    fleet.start_agent(EDGE);

    let maps: Api<ConfigMap> = Api::namespaced(fleet.control_client(), fleet.namespace());
    let name = AgentName::new(EDGE).unwrap();
    let stored = Fleet::until("the stored versions", async || {
        let versions = agent_registry::read(&maps, &name).await.unwrap().versions;
        (versions.argocd == ARGOCD && !versions.kubernetes.is_empty()).then_some(versions)
    })
    .await;

    fleet.kill_agent(EDGE);
    fleet.kill_principal();
    fleet.viewers = Some(Access::everybody());
    fleet.start_principal().await;
    let labels =
        [("version", AGENT), ("argocd_version", ARGOCD), ("kubernetes_version", stored.kubernetes.as_str())];
    let is_exported = || figure(&fleet.figures, "tiphys_principal_agent_info", &labels) > 0.0;
    Fleet::until("the metric", async || is_exported().then_some(())).await;
    let shown = ask(&fleet, "GET", "/api/agents/edge", "").await.json();
    assert_eq!(shown["agent"]["state"], "away");
    for (field, version) in labels {
        assert_eq!(shown["agent"][field], version, "{field}");
    }
}
