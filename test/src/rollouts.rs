//! The objects of gated rollouts, and a stand-in for Argo CD's comparison and automated sync.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Client;
use kube::api::{Api, PostParams};
use serde_json::{Value, json};
use tiphys_core::process::clock;
use tiphys_kube::kinds;
use tiphys_model::Object;
use tiphys_model::argocd::label;
use tiphys_rules::rollouts::{CRDS, RECORDS, ROLLOUTS};

/// Of the rollout, of its Applications, and of their label `app`.
pub const NAME: &str = "shop";
pub const BRANCH: &str = "main";

pub async fn install_crds(client: &Client) -> anyhow::Result<()> {
    for crd in CRDS {
        let crd: CustomResourceDefinition = serde_saphyr::from_str(crd)?;
        Api::all(client.clone()).create(&PostParams::default(), &crd).await?;
    }
    Ok(())
}

pub fn rollouts(client: &Client, namespace: &str) -> Api<Object> {
    Api::namespaced_with(client.clone(), namespace, &kinds::resource(ROLLOUTS))
}

pub fn records(client: &Client, namespace: &str) -> Api<Object> {
    Api::namespaced_with(client.clone(), namespace, &kinds::resource(RECORDS))
}

/// Selects the Applications whose label `app` is its name.
pub fn rollout(name: &str, mut spec: Value) -> Object {
    spec["applications"] = json!({"matchLabels": {"app": name}});
    let mut rollout = Object::new(name, &kinds::resource(ROLLOUTS));
    rollout.data = json!({ "spec": spec });
    rollout
}

/// The agents need cluster Secrets.
pub fn wave(name: &str, agents: &[&str]) -> Value {
    json!({"name": name, "agents": {"matchExpressions": [{"key": label::AGENT_NAME, "operator": "In", "values": agents}]}})
}

/// Follows [`BRANCH`] with automated sync.
pub fn application(cluster: &str) -> serde_json::Result<Object> {
    serde_json::from_value(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application", "metadata": {"name": NAME, "labels": {"app": NAME}},
        "spec": {
            "project": "default",
            "source": {"repoURL": "https://git.example.com/shop.git", "path": "deploy", "targetRevision": BRANCH},
            "destination": {"name": cluster, "namespace": NAME},
            "syncPolicy": {"automated": {}},
        },
    }))
}

pub fn commit(number: u32) -> String {
    format!("{number:07}{}", "c".repeat(33))
}

/// The number of a [`commit`], or `None` for a branch.
pub fn number_of(revision: &str) -> Option<u32> {
    revision.get(..7)?.parse().ok()
}

/// The number of the commit that a spec is pinned to.
pub fn pin(spec: &Value) -> Option<u32> {
    number_of(spec["source"]["targetRevision"].as_str()?)
}

/// The commit that Argo CD would deploy by itself, if the branch is at `head`.
pub fn due(spec: &Value, head: u32) -> Option<u32> {
    spec["syncPolicy"]["automated"].is_object().then(|| pin(spec).unwrap_or(head))
}

/// The status of an Application on a cluster that has deployed the commit `runs`.
pub fn status(spec: &Value, head: u32, runs: Option<u32>, health: &str) -> Value {
    let wanted = pin(spec).unwrap_or(head);
    let deployed = |runs| json!({"id": 0, "deployedAt": "2026-01-01T00:00:00Z", "source": spec["source"], "revision": commit(runs)});
    json!({
        "sync": {
            "status": if runs == Some(wanted) { "Synced" } else { "OutOfSync" },
            "revision": commit(wanted),
            "comparedTo": {"source": spec["source"], "destination": spec["destination"]},
        },
        "health": {"status": health},
        "history": Vec::from_iter(runs.map(deployed)),
        "reconciledAt": format!("{:.0}", clock::now()),
    })
}
