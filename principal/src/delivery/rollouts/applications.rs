//! Requests to Argo CD, made at the control plane as a user would make them: refresh, sync and terminate. Specs are never written.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;
use tiphys_kube::informer::version;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::{Application, OperationPhase, annotation, field};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::pinning::Spec;
use tiphys_rules::rollouts::plan::{Action, Request, key_of};
use tiphys_rules::rollouts::report::Report;
use tiphys_rules::sync::ownership::Decision;
use tokio::time::{Instant, sleep};

use super::writer::Writer;
use super::{Error, Rollouts};

/// A request to Argo CD that has had no effect is repeated after this time.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
/// The number of requests that one rollout makes before the planner runs again.
const BATCH: usize = 16;
/// How often a refresh checks whether the watch has reported its write.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a refresh waits in all for the watch to report its writes.
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);

impl Writer<'_> {
    /// Makes the requests of a plan to Argo CD. It makes up to [`BATCH`] requests, and skips those that it
    /// has made within the last [`REPEAT_AFTER`].
    pub(super) async fn ask_argocd(&mut self, requests: &[Request]) {
        self.requested.retain(|_, time| time.elapsed() < REPEAT_AFTER);
        let is_due = |request: &&Request| !self.requested.contains_key(&request_id(request));
        let due: Vec<_> = requests.iter().filter(is_due).take(BATCH).collect();
        for request in due {
            self.requested.insert(request_id(request), Instant::now());
            let object = &request.application.object;
            let key = object.key(Kind::Application);
            let decide = |existing: Option<&Object>| match existing {
                Some(existing) => decide(request, existing),
                None => Decision::Nothing,
            };
            match self.rollouts.backend.reconcile(&key, Some(Arc::clone(object)), decide).await {
                Ok(WriteResult::Unchanged) => {}
                Ok(_) => match request.action {
                    Action::Terminate => {
                        tracing::info!(%key, "a rollout terminates the sync of a rejected change");
                    }
                    Action::Sync(_) => {
                        tracing::info!(%key, "a rollout syncs an Application whose last sync has failed");
                    }
                    Action::Refresh(_) => tracing::debug!(%key, "a rollout refreshes an Application"),
                },
                Err(error) => {
                    tracing::warn!(%key, %error, "a rollout cannot make its request to Argo CD; retrying");
                }
            }
        }
    }
}

/// Identifies a request by its Application and by the operation or the time that it responds to.
fn request_id(request: &Request) -> String {
    let key = key_of(&request.application.object);
    match request.action {
        Action::Refresh(after) => format!("{key} refresh {after}"),
        Action::Sync(_) | Action::Terminate => format!("{key} {}", request.last_started),
    }
}

/// Decides how to write a request into an Application: a sync as its `operation`, and a termination as the phase of the
/// running operation. Nothing is written if another operation has started since the request was planned.
fn decide(request: &Request, existing: &Object) -> Decision {
    let application = Application::of(existing);
    let is_outdated = application.operation_started_at() != Some(&request.last_started);
    let mut next = existing.clone();
    match &request.action {
        Action::Refresh(_) => return decide_refresh(Some(existing)),
        Action::Sync(_) | Action::Terminate if is_outdated => return Decision::Nothing,
        Action::Sync(spec) if !application.has_operation() => {
            next.set_field(field::OPERATION, Some(spec.sync_operation()));
        }
        Action::Terminate if application.operation_phase() == Some(OperationPhase::Running) => {
            next.edit_status(|status| {
                status[field::OPERATION_STATE]["phase"] = json!(OperationPhase::Terminating);
            });
        }
        Action::Sync(_) | Action::Terminate => return Decision::Nothing,
    }
    Decision::Replace(Box::new(next))
}

/// Decides to add the annotation that requests a refresh, unless the Application is gone or has it already.
fn decide_refresh(existing: Option<&Object>) -> Decision {
    let Some(existing) = existing else { return Decision::Nothing };
    if existing.annotation(annotation::REFRESH).is_some() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    next.annotate(annotation::REFRESH, "normal");
    Decision::Replace(Box::new(next))
}

impl Rollouts {
    /// Asks Argo CD to refresh the rollout's scouts, the Applications that follow Git directly, so that they find new
    /// commits. Returns a report that already shows the rollout as waiting for them.
    pub(crate) async fn refresh(&self, name: &str) -> Result<Report, Error> {
        let scouts = self.scouts_of(&self.report(name).await?);
        let store = &self.applications.store;
        let deadline = Instant::now() + WATCH_TIMEOUT;
        for key in scouts {
            let written = self.backend.reconcile(&key, store.get(&key), decide_refresh).await?;
            let WriteResult::Updated { object, .. } = written else { continue };
            // The report is planned from the store, so the store must have the annotation first.
            let is_store_behind =
                || store.get(&key).is_some_and(|stored| version(&stored) < version(&object));
            while is_store_behind() && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
            }
        }
        self.report(name).await
    }

    /// Returns the Applications that follow a branch on the scouts of a rollout. During a change they are pinned, and their
    /// refresh makes the planner let them look.
    fn scouts_of(&self, report: &Report) -> Vec<ResourceKey> {
        let records = self.holds.stored.read().records.clone();
        let clusters = report.waves.iter().flat_map(|wave| &wave.clusters);
        let entries = clusters.filter(|it| it.is_scout).filter_map(|it| records.entries.get(&it.agent));
        let mut scouts = Vec::new();
        for (key, entry) in entries.flat_map(|entries| entries.iter()) {
            let Some((namespace, name)) = key.split_once('/') else { continue };
            let key = ResourceKey::new(Kind::Application, namespace, name);
            let Some(original) = self.applications.store.get(&key) else { continue };
            let follows_branch = Spec::of_application(&original).floats();
            if entry.rollout == report.name && entry.is_held() && follows_branch {
                scouts.push(key);
            }
        }
        scouts
    }
}
