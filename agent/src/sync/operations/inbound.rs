//! Starts, withdraws and terminates operations of Argo CD, as users request at the control plane.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::Value;
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry_as_asked;
use tiphys_model::argocd::{Application, Operation, ResourceStatus, annotation, is_application, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey};
use tiphys_rules::late_syncs;
use tiphys_rules::sync::closed_project::is_closed;
use tiphys_rules::sync::mirror::{Desired, Refusal};
use tiphys_rules::sync::operations::WithdrawnState;
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::{annotations, operations, rollout_mark};
use tiphys_sync::backend::Error;
use tiphys_sync::reconciler::{Recording, WRITE_TIMEOUT};
use tiphys_sync::session::topic::Outcome;
use tokio::time::{Instant, sleep};

use crate::sync::SyncTopic;
use crate::sync::inbound::failed;
use crate::sync::inbound::watermark::{POLL_INTERVAL, Watermark};

/// How long one request for a late sync waits for its refresh. A withdrawal of the sync would wait behind it.
const REFRESH_WAIT: Duration = Duration::from_secs(3);
/// For this long, that refresh also counts for the repetitions of the request, which are up to two minutes apart.
const REFRESH_LIFETIME: Duration = Duration::from_mins(3);

/// The reason for which the agent cannot apply a user's request, such as a sync, to an Application. After a temporary one, the
/// principal repeats the event; after a permanent one, the agent normally refuses it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Blocker {
    /// The obstacle will go away, so the principal should repeat the event.
    Temporary(&'static str),
    /// The Application is missing on this cluster, or has another UID. The event is refused, unless the agent has accepted the
    /// principal's Application and has yet to create it here.
    Permanent(&'static str),
}

/// A user has selected a child Application for a sync by a name, and children in several namespaces have this name.
#[derive(Debug, thiserror::Error)]
#[error("several children have the name {0}: sync all, or select one on the cluster")]
struct AmbiguousChild(Value);

impl SyncTopic {
    /// Starts the operation of the Application `object` on this cluster. `request` is the operation's ID, so that a repeated
    /// request does not start it again. If `object` has no operation, the one with this ID is withdrawn.
    pub(crate) async fn start_operation(
        &self,
        object: &Object,
        request: Option<&str>,
        principal_uid: Option<&str>,
    ) -> Outcome {
        let key = match self.key(Kind::Application, object) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        let Some(operation) = Application::of(object).operation() else {
            let Some(request) = request else { return Outcome::Done };
            let state = match object.annotation(annotation::OPERATION_STATE_REMOVED) {
                Some(_) => WithdrawnState::Removed,
                None => WithdrawnState::FailedAt(clock::now()),
            };
            let withdraw = |existing: &Object| Ok(operations::withdraw_operation(existing, request, state));
            let outcome = self.end_operation(&key, object, withdraw).await;
            // The watch does not report this write, and an earlier status may have made the control plane show the operation.
            if outcome == Outcome::Done {
                self.outbound.send_status(&key, None);
            }
            return outcome;
        };
        if let Some((id, age)) = request.zip(age_of_sync(object))
            && let Err(outcome) = self.refresh_for_late_sync(&key, object, operation, id, age).await
        {
            return outcome;
        }
        let start = |existing: &Object| {
            self.decide_start(&key, existing, object, operation.json(), request, principal_uid)
        };
        let superseded = match self.edit_application_returning(&key, object, start).await {
            Ok(superseded) => superseded,
            Err(outcome) => return outcome,
        };
        // The principal repeats a request if it missed the result.
        if let Some(request) = request {
            self.report_finished_operation(&key, request);
        }
        // An automated sync can replace the failure before any status has carried it to the control plane.
        superseded.map_or(Outcome::Done, Outcome::Refused)
    }

    /// Has Argo CD compare an automated Application with Git, if the sync with this ID may name a commit that its branch has left.
    ///
    /// # Errors
    /// The answer for the principal if the refresh has not ended soon. The repeated request then waits for the same refresh.
    async fn refresh_for_late_sync(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        sync: Operation<'_>,
        id: &str,
        age: Duration,
    ) -> Result<(), Outcome> {
        let present = || self.outbound.reconciler.stores.applications().get(key);
        if !present()
            .is_some_and(|it| late_syncs::needs_refresh(&it, sync, age) && !operations::has_taken(&it, id))
        {
            return Ok(());
        }
        self.late_syncs.lock().retain(|_, requested_at| requested_at.elapsed() < REFRESH_LIFETIME);
        let is_requested = self.late_syncs.lock().contains_key(id);
        if !is_requested {
            // A refresh would be outdated when the way is free, and its status would make the principal repeat the request.
            let refresh = |existing: &Object| {
                let translated = self.with_local_children(sync.json(), existing);
                let operation = translated.as_ref().unwrap_or_else(|_| sync.json());
                self.check_way_is_free(key, existing, incoming, operation, Some(id))?;
                Ok((with_refresh(Decision::Nothing, Some(existing)), ()))
            };
            self.edit_application_returning(key, incoming, refresh).await?;
            self.late_syncs.lock().insert(id.to_owned(), Instant::now());
        }
        let deadline = Instant::now() + REFRESH_WAIT;
        while present().is_some_and(|application| annotations::has_refresh(&application)) {
            if Instant::now() >= deadline {
                return Err(Outcome::Retry("a late sync waits for a refresh".to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
        self.late_syncs.lock().remove(id);
        Ok(())
    }

    /// Decides how the local Application `existing` takes the operation that the principal has requested on `incoming`.
    ///
    /// The operation is set, or has to wait, or is written as failed with a reason that the user sees. The second result is
    /// that reason if the operation has come too late.
    fn decide_start(
        &self,
        key: &ResourceKey,
        existing: &Object,
        incoming: &Object,
        operation: &Value,
        request: Option<&str>,
        principal_uid: Option<&str>,
    ) -> Result<(Decision, Option<String>), Blocker> {
        let translated = self.with_local_children(operation, existing);
        let operation = translated.as_ref().unwrap_or(operation);
        self.check_way_is_free(key, existing, incoming, operation, request)?;

        if let Some(age) = age_of_sync(incoming)
            && let Some(why) = late_syncs::superseded(existing, Operation::new(operation), age, clock::now())
        {
            let failed = operations::fail_operation(existing, operation, request, &why, clock::now());
            let is_new = failed != Decision::Nothing;
            // `argocd app sync` returns only after the next comparison (`checkAppWaitConditions`, Argo CD 3.4 to 3.6).
            return Ok((with_refresh(failed, None), is_new.then_some(why)));
        }

        let failure = if let Err(ambiguous) = &translated {
            Some(ambiguous.to_string())
        } else if let Some(refusal) = self.refused_spec(key, existing) {
            Some(format!(
                "the cluster does not accept the present spec of the application: {}",
                refusal.reason
            ))
        } else if self.outbound.principal.mode() == Mode::Managed
            && let Some(outdated) = rollout_mark::refusal(existing, incoming, principal_uid)
        {
            // The operation may name the revision from which the rollout keeps this cluster.
            Some(outdated)
        } else {
            self.closed_project(existing)
        };
        let decision = match failure {
            Some(why) => operations::fail_operation(existing, operation, request, &why, clock::now()),
            None => self.outbound.reconciler.set_operation(key, existing, operation, request),
        };
        Ok((decision, None))
    }

    /// Fails if the operation has to wait for something on the local Application `existing` that will end by itself.
    fn check_way_is_free(
        &self,
        key: &ResourceKey,
        existing: &Object,
        incoming: &Object,
        operation: &Value,
        request: Option<&str>,
    ) -> Result<(), Blocker> {
        if operations::must_wait(existing, operation, request) {
            return Err(Blocker::Temporary(
                "the previous operation has not started yet, or is being terminated",
            ));
        }
        // An operation on the old copy would be deleted with it.
        if existing.is_deleting() && self.is_accepted(key, incoming) {
            return Err(Blocker::Temporary("the application is being replaced by a new one"));
        }
        if self.refused_spec(key, existing).is_some_and(|refusal| !refusal.is_lasting()) {
            return Err(Blocker::Temporary("the present spec of the application is tried again"));
        }
        Ok(())
    }

    /// Returns the operation with this cluster's namespaces for the child Applications that it selects.
    ///
    /// The control plane shows the children of an autonomous app of apps in a namespace with the agent's name, so users select
    /// them there. Their real namespaces are looked up by name in the status of `parent`.
    fn with_local_children(&self, operation: &Value, parent: &Object) -> Result<Value, AmbiguousChild> {
        let principal = &self.outbound.principal;
        let mut operation = operation.clone();
        if principal.mode() == Mode::Autonomous
            && let Some(agent) = principal.agent_name()
            && let Some(Value::Array(selection)) = operation.pointer_mut("/sync/resources")
        {
            let status = Application::of(parent).status();
            for selected in selection {
                if is_application(selected) && selected["namespace"] == *agent {
                    set_child_namespace(selected, status.resources())?;
                }
            }
        }
        Ok(operation)
    }

    /// Returns the API server's refusal, if that is the reason for which `copy` has another spec than its original.
    ///
    /// No operation may start then: Argo CD would deploy its source to the former destination, with the permissions of the former
    /// project.
    fn refused_spec(&self, key: &ResourceKey, copy: &Object) -> Option<Refusal> {
        let mirror = self.outbound.reconciler.mirror.lock();
        let Some(Desired::Present(wanted)) = mirror.get(key) else { return None };
        let refusal = mirror.refusal(key)?;
        if wanted.field("spec") == copy.field("spec") {
            return None;
        }
        Some(refusal.clone())
    }

    /// Returns a message for the user if the Application's AppProject, as the agent has accepted it from the control plane, is
    /// closed: it allows no source repositories, and so no syncs. Argo CD itself notices that only when it next compares the
    /// Application. Returns `None` for all other AppProjects, including the cluster's own.
    fn closed_project(&self, application: &Object) -> Option<String> {
        let name = project_of(application);
        let key = ResourceKey::new(Kind::AppProject, self.outbound.principal.namespaces().own(), name);
        let mirror = self.outbound.reconciler.mirror.lock();
        let Some(Desired::Present(project)) = mirror.get(&key) else { return None };
        if !is_closed(project) {
            return None;
        }
        Some(match mirror.alteration(&key) {
            Some(alteration) if alteration.is_narrowed => {
                format!("AppProject {name}: {}", alteration.message())
            }
            _ => format!(
                "AppProject {name} allows no sources: it was deleted at the control plane, or restricted"
            ),
        })
    }

    /// Terminates the Application's operation that has the ID `request`. Without an ID, it terminates any running operation.
    pub(crate) async fn terminate_operation(&self, object: &Object, request: Option<&str>) -> Outcome {
        let key = match self.key(Kind::Application, object) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        let terminate = |existing: &Object| Ok(operations::terminate_operation(existing, request));
        self.end_operation(&key, object, terminate).await
    }

    /// Like [`Self::edit_application`], for the end of an operation. A copy that is yet to be created has none, and may never be
    /// created. The principal would repeat the event for ever, and the cluster's resume after a pause would wait for it.
    async fn end_operation(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        decide: impl Fn(&Object) -> Result<Decision, Blocker> + Sync,
    ) -> Outcome {
        let existing = self.outbound.reconciler.stores.applications().get(key);
        if self.check_identity(existing.as_deref(), incoming).is_err() && self.is_accepted(key, incoming) {
            return Outcome::Done;
        }
        self.edit_application(key, incoming, decide).await
    }

    /// Writes the decision of `decide` to the local Application, if that is the one that the principal means by `incoming`.
    /// Returns the answer to the principal, which is `Done` only once the informer has seen the write.
    pub(crate) async fn edit_application(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        decide: impl Fn(&Object) -> Result<Decision, Blocker> + Sync,
    ) -> Outcome {
        let edit = |existing: &Object| Ok((decide(existing)?, ()));
        self.edit_application_returning(key, incoming, edit).await.err().unwrap_or(Outcome::Done)
    }

    /// Like [`Self::edit_application`], but returns the second result of `decide` in the place of `Done`.
    async fn edit_application_returning<T: Default + Send>(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        decide: impl Fn(&Object) -> Result<(Decision, T), Blocker> + Sync,
    ) -> Result<T, Outcome> {
        let watermark = Watermark::default();
        let attempt = |existing: Option<&Object>| {
            watermark.read(existing);
            match self.check_identity(existing, incoming).and_then(&decide) {
                Ok((decision, result)) => (decision, (result, None)),
                Err(blocker) => (Decision::Nothing, (T::default(), Some(blocker))),
            }
        };
        let write = || self.outbound.reconciler.apply_returning(key, Recording::InStore, &attempt);
        let (done, (result, blocker)) =
            retry_as_asked(WRITE_TIMEOUT, Error::retry_after, write).await.map_err(|error| failed(&error))?;
        match blocker {
            None => {
                watermark.written(&done);
                watermark.wait(self.outbound.reconciler.stores.applications(), key).await?;
                Ok(result)
            }
            Some(Blocker::Temporary(reason)) => Err(Outcome::Retry(reason.to_owned())),
            // The copy will be created, perhaps after that of an earlier original has been deleted.
            Some(Blocker::Permanent(reason)) if self.is_accepted(key, incoming) => {
                Err(Outcome::Retry(reason.to_owned()))
            }
            Some(Blocker::Permanent(reason)) => Err(Outcome::Refused(reason.to_owned())),
        }
    }

    /// Sends the Application's status if `request` is the ID of its last operation, and that operation has finished.
    fn report_finished_operation(&self, key: &ResourceKey, request: &str) {
        if let Some(application) = self.outbound.reconciler.stores.applications().get(key)
            && !Application::of(&application).has_operation()
            && operations::has_taken(&application, request)
        {
            self.outbound.put_update(key.kind, &application);
        }
    }

    /// Returns true if the agent has accepted the principal's Application `incoming`, even if its copy is not written yet.
    fn is_accepted(&self, key: &ResourceKey, incoming: &Object) -> bool {
        match self.outbound.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(wanted)) => wanted.source_uid() == Some(incoming.origin_uid()),
            _ => false,
        }
    }

    /// Checks by UID that the local Application is the one that the principal means: the copy of `incoming` on a managed cluster,
    /// and its original on an autonomous one. An argocd-agent principal may omit the original's UID, and then any UID matches.
    fn check_identity<'a>(
        &self,
        existing: Option<&'a Object>,
        incoming: &Object,
    ) -> Result<&'a Object, Blocker> {
        let existing =
            existing.ok_or(Blocker::Permanent("the application does not exist on this cluster"))?;
        let is_same = match self.outbound.principal.mode() {
            Mode::Managed => existing.source_uid() == Some(incoming.origin_uid()),
            Mode::Autonomous => incoming.source_uid().is_none_or(|uid| uid.0 == existing.uid()),
        };
        if is_same {
            Ok(existing)
        } else {
            Err(Blocker::Permanent("the application on this cluster has a different uid"))
        }
    }
}

/// Returns for how long the sync in an event has waited, if the principal says that.
fn age_of_sync(incoming: &Object) -> Option<Duration> {
    incoming.annotation(annotation::OPERATION_AGE)?.parse().ok().map(Duration::from_secs)
}

/// Adds the request for a refresh to a decision, unless `existing` has one, which may be for a hard refresh.
fn with_refresh(decision: Decision, existing: Option<&Object>) -> Decision {
    if existing.is_some_and(annotations::has_refresh) {
        return decision;
    }
    annotations::add_requests(decision, existing, &BTreeMap::from([(annotation::REFRESH, "normal")]))
}

/// Gives `selected`, an entry in an operation's list of resources, the namespace of the Application of the same name among
/// `resources`. It stays as it is if no Application has that name.
fn set_child_namespace<'a>(
    selected: &mut Value,
    resources: impl Iterator<Item = ResourceStatus<'a>>,
) -> Result<(), AmbiguousChild> {
    let name = selected["name"].clone();
    // The JSON is compared and copied as it is, so that an absent field does not become an empty string.
    let mut children = resources.filter(|child| child.is_application() && child.json()["name"] == name);
    let Some(child) = children.next() else { return Ok(()) };
    if children.next().is_some() {
        return Err(AmbiguousChild(name));
    }
    selected["namespace"] = child.json()["namespace"].clone();
    Ok(())
}
