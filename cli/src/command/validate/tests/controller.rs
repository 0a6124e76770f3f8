//! A control plane that keeps its application controller.

use tiphys_model::argocd::annotation::SKIP_RECONCILE;
use tiphys_model::argocd::{DUPLICATE_CONTROLLER, IN_CLUSTER, IN_CLUSTER_SERVER};

use super::*;

const CONTROLLER: &str = "argocd-application-controller";

/// Returns a valid installation with a controller that reads the namespaces of agents, as Argo CD's manifests make it.
async fn with_controller() -> World {
    let world = sound().await;
    let controller = workload("StatefulSet", CONTROLLER, "application-controller", &[]);
    world.act(Create(Control, "statefulset", controller)).await;
    world.act(run_controller("v3.4.3", &[])).await;
    world
}

fn run_controller(version: &str, arguments: &[&str]) -> Act {
    let reference = json!({"name": "argocd-cmd-params-cm", "key": "application.namespaces"});
    let container = json!({
        "name": "main",
        "image": format!("quay.io/argoproj/argocd:{version}"),
        "args": arguments,
        "env": [{"name": "ARGOCD_APPLICATION_NAMESPACES", "valueFrom": {"configMapKeyRef": reference}}],
    });
    let patch = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
    Change(Control, "statefulset", CONTROLLER, patch)
}

fn application_in(namespace: &str, destination: &Value) -> Value {
    let mut object = application(json!({}));
    object["metadata"]["namespace"] = json!(namespace);
    object["spec"]["destination"] = destination.clone();
    object
}

/// Returns the findings at the control plane, each as its severity and its check.
async fn checks(world: &World) -> Vec<String> {
    let found = world.findings(false).await;
    let at_control_plane = found.iter().filter(|finding| finding.side == "control plane");
    at_control_plane.map(|finding| format!("{:?} {}", finding.severity, finding.check.id())).collect()
}

#[tokio::test]
async fn app_of_apps_has_no_findings_in_both_mappings() {
    for (options, namespace) in [(&[][..], "edge-1"), (&["--destination-based-mapping"][..], "argocd")] {
        let world = with_controller().await;
        let principal = with_options(options, &PRINCIPAL);
        world.act(Change(Control, "deployment", "argocd-agent-principal", principal)).await;
        let mut root = application_in("argocd", &json!({"server": IN_CLUSTER_SERVER}));
        root["metadata"]["name"] = json!("root");
        for object in [root, application_in(namespace, &json!({"name": "edge-1"}))] {
            world.act(Create(Control, "application", object)).await;
        }
        assert_eq!(checks(&world).await, [""; 0], "{options:?}");
    }
}

#[tokio::test]
async fn root_without_controller_belongs_to_nobody() {
    let world = sound().await;
    world.act(Create(Control, "application", application_in("argocd", &json!({"name": IN_CLUSTER})))).await;
    assert_eq!(checks(&world).await, ["Warning applications-of-nobody"]);
}

#[tokio::test]
async fn in_cluster_is_error_only_if_controller_reads_it() {
    let world = with_controller().await;
    let shop = application_in("edge-1", &json!({"server": IN_CLUSTER_SERVER}));
    world.act(Create(Control, "application", shop)).await;
    let once = &["Warning destination-ignored"][..];
    let twice = &["Error applications-of-two", "Warning destination-ignored"][..];
    for (act, expected) in [
        (run_controller("v3.4.3", &[]), twice),
        (run_controller("v3.4.3", &["--application-namespaces=argocd"]), once),
        (run_controller("v3.4.3", &["--application-namespaces", "team, edge-?"]), twice),
        (Change(Control, "statefulset", CONTROLLER, json!({"spec": {"replicas": 0}})), once),
    ] {
        world.act(act).await;
        assert_eq!(checks(&world).await, expected);
    }
}

#[tokio::test]
async fn cluster_that_controller_does_not_skip_is_error() {
    let skip = |value: &str| {
        let patch = json!({"metadata": {"annotations": {SKIP_RECONCILE: value}}});
        Change(Control, "secret", "cluster-edge-1", patch)
    };
    let renamed = Change(Control, "secret", "cluster-edge-1", json!({"data": {"name": b64(b"Edge One")}}));
    let world = with_controller().await;
    world.act(Create(Control, "application", application_in("edge-1", &json!({"name": "edge-1"})))).await;
    for (act, expected) in [
        (skip("false"), &["Error applications-of-two", "Warning cluster-reconciled"][..]),
        (skip("True"), &[][..]),
        (run_controller("v3.3.2", &[]), &["Error application-controller"][..]),
        (run_controller("latest", &[]), &[][..]),
        (renamed, &["Warning applications-of-two"][..]),
    ] {
        world.act(act).await;
        assert_eq!(checks(&world).await, expected);
    }
}

#[tokio::test]
async fn condition_counts_if_argo_cd_runs_outside_pods() {
    let world = sound().await;
    let mut shop = application_in("edge-1", &json!({"name": IN_CLUSTER}));
    shop["status"] = json!({"conditions": [{"type": DUPLICATE_CONTROLLER, "message": "twice"}]});
    world.act(Create(Control, "application", shop)).await;
    assert_eq!(checks(&world).await, ["Warning destination-ignored"]);

    for name in ["argocd-server", "argocd-repo-server"] {
        world.act(Delete(Control, "deployment", name)).await;
    }
    assert_eq!(checks(&world).await, ["Error applications-of-two", "Warning destination-ignored"]);
}
