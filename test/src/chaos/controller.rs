//! Simulated application controller of Argo CD in a cluster: it runs operations, updates the status, handles refresh
//! requests and completes deletions.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use jiff::Timestamp;
use kube::api::PostParams;
use kube::runtime::{WatchStreamExt as _, watcher};
use serde_json::{Value, json};
use tiphys_model::argocd::{annotation, time_text};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tokio_util::sync::CancellationToken;

use super::ledger::Ledger;
use crate::installation::realm::Realm;
use crate::simulation::deletion;

/// The time of the controller's first look, in seconds since 1970. It is after the creation of any Application.
const FIRST_LOOK: i64 = 4_000_000_000;

/// Runs the controller of a realm's cluster until cancelled.
///
/// # Errors
/// If the API server, which is called directly, fails.
pub async fn run(
    realm: Arc<Realm>,
    ledger: Arc<Ledger>,
    mut rng: fastrand::Rng,
    cancel: CancellationToken,
) -> anyhow::Result<()> {
    let api = realm.at_cluster(Kind::Application);
    let mut changes =
        std::pin::pin!(watcher(api.clone(), watcher::Config::default()).default_backoff().applied_objects());
    let mut looks: u64 = 0;
    loop {
        let application = tokio::select! {
            biased;
            () = cancel.cancelled() => return Ok(()),
            change = changes.next() => match change {
                Some(Ok(application)) => application,
                // The watch restarts by itself.
                Some(Err(_)) => continue,
                None => anyhow::bail!("the watch of {} ended", realm.agent),
            },
        };
        if rng.u8(..4) == 0 {
            tokio::time::sleep(Duration::from_millis(rng.u64(1..80))).await;
        }
        looks += 1;
        let application = if application.is_deleting() {
            // The finalizers decide about the workload, and may have changed since the event.
            let Some(application) = api.get_opt(application.name()).await? else { continue };
            ledger.finalize(&realm.agent, &application, deletion::next_step(&application));
            application
        } else {
            ledger.deploy(&realm.agent, &application);
            application
        };
        let (mut next, done) = step(&application, rng.bool(), looks);
        // The watch reports such a write, too, so a few comparisons that find nothing follow some changes.
        if next == application && !application.is_deleting() && rng.bool() {
            next.edit_status(|status| status["reconciledAt"] = json!(time_of(looks)));
        }
        if next == application {
            continue;
        }
        match api.replace(application.name(), &PostParams::default(), &next).await {
            Ok(_) => {
                if let Some(content) = &done.started {
                    ledger.start(content);
                }
                if let Some(content) = &done.finished {
                    ledger.finish(content);
                }
            }
            // The object has changed, so the watch delivers it again.
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
            Err(error) => {
                return Err(error).with_context(|| format!("the controller of {} cannot write", realm.agent));
            }
        }
    }
}

/// Operations that one step started or finished. Recorded only after the step was written.
#[derive(Debug, Default, PartialEq)]
struct Done {
    started: Option<String>,
    finished: Option<String>,
}

/// Next state of an Application. If `quick`, an operation starts and finishes in one step.
fn step(application: &Object, quick: bool, looks: u64) -> (Object, Done) {
    let mut next = application.clone();
    let mut done = Done::default();
    if application.is_deleting() {
        deletion::next_step(application).apply(&mut next);
        return (next, done);
    }
    deletion::set_hook_finalizers(&mut next);
    let mut status = application.field("status").cloned().unwrap_or_else(|| json!({}));
    if let Some(operation) = application.field("operation") {
        let content = content_of(operation);
        let runs = status.pointer("/operationState/phase") == Some(&json!("Running"))
            && status.pointer("/operationState/operation") == Some(operation);
        if !runs {
            done.started = Some(content.clone());
        }
        let phase = if runs || quick { "Succeeded" } else { "Running" };
        put(
            &mut status,
            "operationState",
            json!({
                "operation": operation, "phase": phase, "startedAt": "2026-01-01T00:00:00Z", "message": format!("look {looks}"),
            }),
        );
        if phase == "Succeeded" {
            status["operationState"]["finishedAt"] = json!(time_of(looks));
            next.set_field("operation", None);
            done.finished = Some(content);
        }
    }
    let revision = application.at(&["spec", "source", "targetRevision"]).cloned().unwrap_or_default();
    let refresh = application.annotation(annotation::REFRESH).is_some();
    if refresh || status.pointer("/sync/revision") != Some(&revision) {
        put(&mut status, "sync", json!({"status": "Synced", "revision": revision}));
        put(
            &mut status,
            "health",
            json!({"status": if looks.is_multiple_of(3) { "Progressing" } else { "Healthy" }}),
        );
        put(&mut status, "summary", json!({"images": [format!("image:{looks}")]}));
    }
    if refresh && let Some(annotations) = &mut next.metadata.annotations {
        annotations.remove(annotation::REFRESH);
    }
    if application.field("status") != Some(&status) {
        next.set_field("status", Some(status));
    }
    (next, done)
}

/// Returns the time of a look. Each takes a second, so that all have different times in a status.
fn time_of(look: u64) -> String {
    time_text(Timestamp::from_second(FIRST_LOOK.saturating_add_unsigned(look)).unwrap_or_default())
}

fn put(status: &mut Value, field: &str, value: Value) {
    if let Value::Object(fields) = status {
        fields.insert(field.to_owned(), value);
    }
}

/// Identifies an operation: every operation has a revision of its own.
pub fn content_of(operation: &Value) -> String {
    operation.pointer("/sync/revision").and_then(Value::as_str).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn application(value: Value) -> Object {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn operation_starts_once_and_is_removed_when_finished() {
        let asked = application(
            json!({"metadata": {"name": "a"}, "spec": {}, "operation": {"sync": {"revision": "op-1"}}}),
        );
        let (running, done) = step(&asked, false, 1);
        assert_eq!(done, Done { started: Some("op-1".into()), finished: None });
        assert!(running.field("operation").is_some());
        let (through, done) = step(&running, false, 2);
        assert_eq!(done, Done { started: None, finished: Some("op-1".into()) });
        assert!(through.field("operation").is_none());
        assert_eq!(step(&through, false, 3).1, Done::default());
        let (_, done) = step(&asked, true, 1);
        assert_eq!(done, Done { started: Some("op-1".into()), finished: Some("op-1".into()) });
    }

    #[test]
    fn second_step_changes_nothing() {
        let asked =
            application(json!({"metadata": {"name": "a", "annotations": {annotation::REFRESH: "hard"}},
            "spec": {"source": {"targetRevision": "main"}}}));
        let (looked, _) = step(&asked, true, 1);
        assert_eq!(looked.annotation(annotation::REFRESH), None);
        assert_eq!(looked.at(&["status", "sync", "revision"]), Some(&json!("main")));
        assert_eq!(step(&looked, true, 2).0, looked);
    }
}
