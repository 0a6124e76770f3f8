//! An Application of ordinary size, and its status as Argo CD writes it after a sync.

use serde_json::{Value, json};

const RESOURCES: usize = 30;
pub(super) const REVISION: &str = "5f1c0e7a9b3d4c2e8f6a1b0d9c7e3f2a4b6d8e01";

pub(super) fn application(name: &str) -> Value {
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
        "metadata": {"name": name, "labels": {"team": "shop"}},
        "spec": {
            "project": "default", "source": source(), "destination": destination(),
            "syncPolicy": {"automated": {"prune": true, "selfHeal": true}},
        },
    })
}

fn source() -> Value {
    json!({"repoURL": "https://git.example.com/shop.git", "path": "deploy", "targetRevision": "main"})
}

fn destination() -> Value {
    json!({"name": "in-cluster", "namespace": "shop"})
}

/// Returns a status that lists this number of resources. Statuses of different turns differ in the message of the health.
pub(super) fn status(turn: usize, resources: usize) -> Value {
    let mut status = status_with_resources(1, resources);
    status["health"]["message"] = json!(turn.to_string());
    status
}

/// Returns the status of a healthy Application. `seed` chooses the names of its resources.
pub(super) fn synced_status(seed: u64) -> Value {
    status_with_resources(seed, RESOURCES)
}

fn status_with_resources(seed: u64, count: usize) -> Value {
    let kinds = [("apps", "Deployment"), ("", "Service"), ("", "ConfigMap"), ("batch", "CronJob")];
    let mut names = fastrand::Rng::with_seed(seed);
    let (mut resources, mut results) = (Vec::new(), Vec::new());
    for (group, kind) in kinds.into_iter().cycle().take(count) {
        let name: String =
            "shop-".chars().chain(std::iter::repeat_with(|| names.lowercase()).take(12)).collect();
        resources.push(json!({
            "group": group, "version": "v1", "kind": kind, "namespace": "shop", "name": name, "status": "Synced",
            "health": {"status": "Healthy"},
        }));
        results.push(json!({
            "group": group, "version": "v1", "kind": kind, "namespace": "shop", "name": name, "status": "Synced",
            "hookPhase": "Running", "syncPhase": "Sync", "message": format!("{}/{name} configured", kind.to_lowercase()),
        }));
    }
    let time = "2026-01-01T12:00:00Z";
    let deployed = |id| json!({"id": id, "revision": REVISION, "deployStartedAt": time, "deployedAt": time, "source": source()});
    json!({
        "health": {"status": "Healthy"},
        "sync": {"status": "Synced", "revision": REVISION, "comparedTo": {"source": source(), "destination": destination()}},
        "resources": resources,
        "history": (0..6).map(deployed).collect::<Value>(),
        "operationState": {
            "operation": {"initiatedBy": {"automated": true}, "retry": {"limit": 5}, "sync": {"prune": true, "revision": REVISION}},
            "phase": "Succeeded", "message": "synced", "startedAt": time, "finishedAt": time,
            "syncResult": {"revision": REVISION, "source": source(), "resources": results},
        },
        "reconciledAt": time, "sourceType": "Directory", "summary": {"images": ["registry.example.com/shop:1.4.2"]},
    })
}
