//! Objects of users and of Argo CD, at the control plane and on both clusters.

use std::time::Duration;

use anyhow::ensure;
use k8s_openapi::api::core::v1::{Namespace, Secret};
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tiphys_kube::kinds;
use tiphys_model::Kind;
use tiphys_model::object::ObjectExt as _;
use tokio::time::{Instant, sleep};

use super::sides::{AUTONOMOUS, Fleet, MANAGED, TEAM};
use crate::installation::realm::ARGOCD;

/// Name of the Applications that [`probe`] changes.
pub(super) const PROBE: &str = "probe";
/// Longest wait for a copy to follow. An argocd-agent reconnects with growing pauses.
const FOLLOWS: Duration = Duration::from_secs(120);
/// Number of Applications on each side, without [`PROBE`].
const APPLICATIONS: usize = 4;

fn application(name: &str, namespace: &str, number: usize, destination: &Value) -> Value {
    let project = if number.is_multiple_of(2) { "default" } else { "own" };
    let finalizers = if number < 2 { json!(["resources-finalizer.argocd.argoproj.io"]) } else { json!([]) };
    json!({
        "metadata": {
            "name": name, "namespace": namespace, "labels": {"team": "x"}, "finalizers": finalizers,
            "annotations": {"note": "y", "kubectl.kubernetes.io/last-applied-configuration": "{}"},
        },
        "spec": {
            "project": project, "destination": destination, "syncPolicy": {"automated": {"prune": true}},
            "source": {"repoURL": "https://git.example/x.git", "path": "a", "targetRevision": "main"},
        },
    })
}

fn project(name: &str, destination: &Value) -> Value {
    json!({"metadata": {"name": name, "namespace": ARGOCD}, "spec": {
        "sourceRepos": ["*"], "sourceNamespaces": ["*"], "destinations": [destination],
        "clusterResourceWhitelist": [{"group": "*", "kind": "*"}],
    }})
}

async fn put(fleet: &Fleet, side: usize, kind: Kind, mut object: Value) -> anyhow::Result<()> {
    let resource = kinds::api_resource(kind);
    object["apiVersion"] = json!(resource.api_version);
    object["kind"] = json!(resource.kind);
    let namespace = object.pointer("/metadata/namespace").and_then(Value::as_str).map(str::to_owned);
    let api = kinds::api(fleet.client(side)?, kind, namespace.as_deref());
    api.create(&PostParams::default(), &serde_json::from_value(object)?).await?;
    Ok(())
}

/// Creates the objects of users: Applications and projects on the side that owns them, and a repository.
pub(super) async fn create(fleet: &Fleet, by_destination: bool) -> anyhow::Result<()> {
    for (side, namespace) in [(0, MANAGED), (0, AUTONOMOUS), (0, TEAM), (1, TEAM)] {
        let namespace: Namespace = serde_json::from_value(json!({"metadata": {"name": namespace}}))?;
        Api::all(fleet.client(side)?.clone()).create(&PostParams::default(), &namespace).await?;
    }
    let anywhere = json!({"server": "*", "namespace": "*"});
    let local = json!({"server": "https://kubernetes.default.svc", "namespace": "*"});
    for side in 0..3 {
        put(fleet, side, Kind::AppProject, project("default", &anywhere)).await?;
    }
    put(
        fleet,
        0,
        Kind::AppProject,
        project("own", &json!({"name": MANAGED, "server": "*", "namespace": "*"})),
    )
    .await?;
    put(fleet, 2, Kind::AppProject, project("own", &local)).await?;
    let repository: Secret = serde_json::from_value(json!({
        "metadata": {"name": "repository", "labels": {"argocd.argoproj.io/secret-type": "repository"}},
        "stringData": {"type": "git", "url": "https://git.example/x.git", "project": "own"},
    }))?;
    Api::namespaced(fleet.client(0)?.clone(), ARGOCD).create(&PostParams::default(), &repository).await?;

    let managed = if by_destination { TEAM } else { MANAGED };
    let (there, here) = (json!({"name": MANAGED, "namespace": "guest"}), local_guest());
    for number in 0..=APPLICATIONS {
        let name = name(number);
        put(fleet, 0, Kind::Application, application(&name, managed, number, &there)).await?;
        put(fleet, 2, Kind::Application, application(&name, ARGOCD, number, &here)).await?;
    }
    Ok(())
}

fn local_guest() -> Value {
    json!({"server": "https://kubernetes.default.svc", "namespace": "guest"})
}

fn name(number: usize) -> String {
    if number == APPLICATIONS { PROBE.to_owned() } else { format!("app-{number}") }
}

/// Writes the status that Argo CD's application controller writes after a sync, on both clusters.
pub(super) async fn write_status(fleet: &Fleet) -> anyhow::Result<()> {
    let source = json!({"repoURL": "https://git.example/x.git", "path": "a"});
    let at = "2026-01-01T00:00:00Z";
    let status = json!({"status": {
        "sync": {"status": "Synced", "revision": "abc", "comparedTo": {"source": source, "destination": local_guest()}},
        "health": {"status": "Healthy"}, "reconciledAt": at, "sourceHydrator": {}, "controllerNamespace": ARGOCD,
        "resources": [{"kind": "ConfigMap", "name": "x", "version": "v1", "namespace": "guest", "status": "Synced"}],
        "history": [{"id": 0, "revision": "abc", "deployedAt": at, "deployStartedAt": at, "source": source,
                     "initiatedBy": {}}],
    }});
    for side in [1, 2] {
        for application in
            kinds::api(fleet.client(side)?, Kind::Application, None).list(&Default::default()).await?
        {
            let api =
                kinds::api(fleet.client(side)?, Kind::Application, application.metadata.namespace.as_deref());
            api.patch(application.name(), &PatchParams::default(), &Patch::Merge(&status)).await?;
        }
    }
    Ok(())
}

/// Changes an original at the control plane and one at the autonomous cluster, and waits until both copies follow.
pub(super) async fn probe(fleet: &Fleet, step: usize) -> anyhow::Result<()> {
    let revision = format!("step-{step}");
    let change = json!({"spec": {"source": {"targetRevision": revision}}});
    for (owner, holder) in [(0, 1), (2, 0)] {
        let find = async |side: usize, is_copy: bool| {
            let all =
                kinds::api(fleet.client(side)?, Kind::Application, None).list(&Default::default()).await?;
            let is_it =
                |it: &tiphys_model::Object| it.name() == PROBE && it.source_uid().is_some() == is_copy;
            anyhow::Ok(all.into_iter().find(is_it))
        };
        let original = find(owner, false).await?;
        let namespace = original.as_ref().and_then(|original| original.metadata.namespace.as_deref());
        let api = kinds::api(fleet.client(owner)?, Kind::Application, namespace);
        api.patch(PROBE, &PatchParams::default(), &Patch::Merge(&change)).await?;
        let deadline = Instant::now() + FOLLOWS;
        let follows = |copy: &tiphys_model::Object| {
            copy.at(&["spec", "source", "targetRevision"]).and_then(Value::as_str) == Some(revision.as_str())
        };
        while !find(holder, true).await?.as_ref().is_some_and(follows) {
            ensure!(
                Instant::now() < deadline,
                "a change of an Application does not get from {} to {}: see the logs",
                fleet.name(owner),
                fleet.name(holder)
            );
            sleep(Duration::from_millis(200)).await;
        }
    }
    Ok(())
}
