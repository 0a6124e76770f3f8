//! Pods that do not run.

use super::*;
use crate::operator::ApiClient;

async fn add_pod(world: &World, name: &str, arguments: &[&str], status: Value) {
    let spec = workload("Deployment", name, "", arguments)["spec"]["template"]["spec"].take();
    let metadata = json!({"name": name, "labels": {"app.kubernetes.io/name": name}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    world.act(Create(Control, "pod", pod)).await;
    let pods = api(&world.control, "pod", None);
    pods.patch_status(name, &PatchParams::default(), &Patch::Merge(json!({"status": status}))).await.unwrap();
}

fn waiting(reason: &str) -> Value {
    json!({"containerStatuses": [{"name": "main", "state": {"waiting": {"reason": reason}}}]})
}

#[tokio::test]
async fn stuck_pods_of_tiphys_and_argo_cd_are_named() {
    let world = sound().await;
    add_pod(&world, "hub", &PRINCIPAL, waiting("ErrImagePull")).await;
    add_pod(&world, "argocd-redis", &[], waiting("ContainerCreating")).await;
    add_pod(&world, "argocd-server", &[], json!({"phase": "Failed", "reason": "Evicted"})).await;
    add_pod(&world, "stranger", &[], waiting("ErrImagePull")).await;

    let found = world.findings(false).await;
    let found: Vec<_> = found.iter().map(|it| (it.check.id(), it.severity, it.what.as_str())).collect();
    let expected = [
        ("pod-not-running", Severity::Error, "pod argocd/hub does not run: ErrImagePull"),
        ("pod-starting", Severity::Warning, "pod argocd/argocd-redis does not run: ContainerCreating"),
    ];
    assert_eq!(found, expected);
    let failure = ApiClient::of_principals(&world.control).await.err().unwrap();
    assert_eq!(failure.what(), "the principal's pod argocd/hub does not run: ErrImagePull");
}

#[tokio::test]
async fn deployment_whose_pods_are_refused_is_named() {
    let world = sound().await;
    world.act(Create(Control, "deployment", workload("Deployment", "hub", "", &PRINCIPAL))).await;
    let failure = json!({"type": "ReplicaFailure", "status": "True", "reason": "FailedCreate", "message": "exceeded quota"});
    let status = Patch::Merge(json!({"status": {"conditions": [failure]}}));
    api(&world.control, "deployment", None)
        .patch_status("hub", &PatchParams::default(), &status)
        .await
        .unwrap();

    let expected = "Deployment argocd/hub gets no pod: FailedCreate: exceeded quota";
    let found = world.findings(false).await;
    assert!(found.iter().any(|it| (it.severity, it.what.as_str()) == (Severity::Error, expected)));
    assert_eq!(ApiClient::of_principals(&world.control).await.err().unwrap().what(), expected);
}
