//! The journeys, by their names on the command line.

mod deletions;
mod destinations;
mod operations;
mod pauses;
mod projects;
mod resources;
mod sets;

use serde_json::{Value, json};

use super::journey::Journey;

/// Names all journeys, and calls the function of a journey by its name.
macro_rules! journeys {
    ($($module:ident: $($name:ident),+;)+) => {
        pub(crate) const NAMES: &[&str] = &[$($(stringify!($name)),+),+];

        pub(crate) async fn walk(journey: &Journey<'_>) -> anyhow::Result<()> {
            match journey.name {
                $($(stringify!($name) => Box::pin($module::$name(journey)).await,)+)+
                other => anyhow::bail!("{other} is no journey"),
            }
        }
    };
}

journeys! {
    pauses: paused;
    operations: automated, hooks, terminated, withdrawn, rollback, failed;
    projects: barred, deserted, frozen, narrowed;
    destinations: moved, url, mistyped, relocated, unreachable;
    deletions: cascade, orphan, confirmed, haunted;
    resources: customized, applied, nested;
    sets: sets;
}

/// The journey that stops all others, and so is walked before them.
pub(crate) const FIRST: &str = "paused";

/// Argo CD's finalizer that deletes the workload with the Application.
const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";

fn automated() -> Value {
    json!({"syncPolicy": {"automated": {"prune": true, "selfHeal": true}}})
}

fn config_map(name: &str, value: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"a": value}})
}

fn annotated(mut manifest: Value, annotations: &[(&str, &str)]) -> Value {
    for (name, value) in annotations {
        manifest["metadata"]["annotations"][format!("argocd.argoproj.io/{name}")] = json!(value);
    }
    manifest
}

/// A hook that runs until somebody sets its phase.
fn hook(name: &str, when: &str) -> Value {
    let spec =
        json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "registry.example.com/x"}]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    annotated(pod, &[("hook", when)])
}

fn text<'a>(application: &'a Value, pointer: &str) -> &'a str {
    application.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn is_compared(application: &Value) -> bool {
    !matches!(text(application, "/status/sync/status"), "" | "Unknown")
}

/// True if this revision was deployed, and nothing is left to do.
fn is_synced_to(revision: &str) -> impl Fn(&Value) -> bool {
    move |it| {
        text(it, "/status/sync/status") == "Synced"
            && text(it, "/status/sync/revision") == revision
            && phase(it) == "Succeeded"
            && it["operation"].is_null()
    }
}

fn phase(application: &Value) -> &str {
    text(application, "/status/operationState/phase")
}

fn has_ended(application: &Value) -> bool {
    matches!(phase(application), "Succeeded" | "Failed" | "Error") && application["operation"].is_null()
}

fn has_condition(kind: &str) -> impl Fn(&Value) -> bool {
    move |it| {
        let conditions = it["status"]["conditions"].as_array();
        conditions.into_iter().flatten().any(|condition| condition["type"] == kind)
    }
}

fn is_gone(application: &Value) -> bool {
    application.is_null()
}
