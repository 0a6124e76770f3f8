//! Starts, withdraws and terminates operations of Argo CD, as users request at the control plane.

use serde_json::Value;
use tiphys_core::model::argocd::is_application;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Mode, Object, ResourceKey};
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry;
use tiphys_sync::backend::Error;
use tiphys_sync::protocol::closed_project::is_closed;
use tiphys_sync::protocol::mirror::{Desired, Refusal};
use tiphys_sync::protocol::ownership::Decision;
use tiphys_sync::protocol::{operations, rollout_mark};
use tiphys_sync::reconciler::WRITE_TIMEOUT;
use tiphys_sync::session::topic::Outcome;

use super::failed;
use super::watermark::Watermark;
use crate::sync::SyncTopic;

/// Why an action on an Application is impossible now.
#[derive(Clone, Copy, Debug)]
pub(super) enum Blocker {
    /// Retrying helps.
    Temporary(&'static str),
    /// Retrying helps only if the principal's Application has yet to be created here.
    Permanent(&'static str),
}

impl SyncTopic {
    /// Starts an operation. A repeated request does not start it again. A request without an operation withdraws the one
    /// that it names.
    pub(super) async fn start_operation(
        &self,
        object: &Object,
        request: Option<&str>,
        principal_uid: Option<&str>,
    ) -> Outcome {
        let key = match self.key(Kind::Application, object) {
            Ok(key) => key,
            Err(outcome) => return outcome,
        };
        let Some(operation) = object.field("operation") else {
            let Some(name) = request else { return Outcome::Done };
            return self
                .act(&key, object, |existing| Ok(operations::withdraw_operation(existing, name)))
                .await;
        };
        let outcome = self
            .act(&key, object, |existing| {
                let local = self.with_local_children(operation, existing);
                let operation = local.as_ref().unwrap_or(operation);
                if operations::must_wait(existing, operation, request) {
                    return Err(Blocker::Temporary(
                        "the previous operation has not started yet, or is being terminated",
                    ));
                }
                // An operation on the old copy would be deleted with it.
                if existing.is_deleting() && self.is_accepted(&key, object) {
                    return Err(Blocker::Temporary("the application is being replaced by a new one"));
                }
                let refusal = self.refused_spec(&key, existing);
                if refusal.as_ref().is_some_and(|refusal| !refusal.is_lasting()) {
                    return Err(Blocker::Temporary("the present spec of the application is tried again"));
                }
                let refused = refusal.map(|refusal| {
                    format!(
                        "the cluster does not accept the present spec of the application: {}",
                        refusal.reason
                    )
                });
                // The operation may name the revision from which the rollout keeps this cluster.
                let outdated = rollout_mark::refusal(existing, object, principal_uid)
                    .filter(|_| self.outbound.principal.mode == Mode::Managed);
                let blocker = local.as_ref().err().cloned().or(refused).or(outdated);
                match blocker.or_else(|| self.closed_project(existing)) {
                    Some(why) => {
                        Ok(operations::fail_operation(existing, operation, request, &why, clock::now()))
                    }
                    None => Ok(operations::set_operation(existing, operation, request)),
                }
            })
            .await;
        // The principal repeats a request if it missed the result.
        if let (Outcome::Done, Some(request)) = (&outcome, request) {
            self.report_finished_operation(&key, request);
        }
        outcome
    }

    /// The control plane shows the children of an autonomous app of apps in the agent's namespace, so that users select them
    /// there for a sync. Fails if it is unclear which one is meant.
    fn with_local_children(&self, operation: &Value, parent: &Object) -> Result<Value, String> {
        let (principal, mut operation) = (&self.outbound.principal, operation.clone());
        let Some(agent) = principal.agent_name.get().filter(|_| principal.mode == Mode::Autonomous) else {
            return Ok(operation);
        };
        let listed = parent.parse_status(&["resources"]);
        let listed = listed.as_ref().and_then(Value::as_array);
        let selected =
            operation.pointer_mut("/sync/resources").and_then(Value::as_array_mut).into_iter().flatten();
        for selected in selected.filter(|it| is_application(it) && it["namespace"] == *agent) {
            let name = selected["name"].clone();
            let mut children =
                listed.into_iter().flatten().filter(|it| is_application(it) && it["name"] == name);
            match (children.next(), children.next()) {
                (None, _) => {}
                (Some(child), None) => selected["namespace"] = child["namespace"].clone(),
                (Some(_), Some(_)) => {
                    return Err(format!(
                        "several children have the name {name}: sync all, or select one on the cluster"
                    ));
                }
            }
        }
        Ok(operation)
    }

    /// Why a copy has another spec than its original. Argo CD would deploy the source in the operation to the former
    /// destination, with the rights of the former project.
    fn refused_spec(&self, key: &ResourceKey, copy: &Object) -> Option<Refusal> {
        let mirror = self.outbound.reconciler.mirror.lock();
        let Some(Desired::Present(wanted)) = mirror.get(key) else { return None };
        mirror.refusal(key).filter(|_| wanted.field("spec") != copy.field("spec")).cloned()
    }

    /// Why the AppProject of a copy allows no syncs. Argo CD only knows it after its next look at the Application.
    fn closed_project(&self, application: &Object) -> Option<String> {
        let name = application.at(&["spec", "project"]).and_then(Value::as_str)?;
        let key = ResourceKey::new(Kind::AppProject, &self.outbound.principal.namespaces.own, name);
        let mirror = self.outbound.reconciler.mirror.lock();
        let Some(Desired::Present(project)) = mirror.get(&key) else { return None };
        is_closed(project).then(|| match mirror.alteration(&key).filter(|it| it.is_narrowed) {
            Some(alteration) => format!("AppProject {name}: {}", alteration.message()),
            None => format!(
                "AppProject {name} allows no sources: it was deleted at the control plane, or restricted"
            ),
        })
    }

    /// Terminates the operation of this name; any that runs if the principal sends no name.
    pub(super) async fn terminate_operation(&self, object: &Object, name: Option<&str>) -> Outcome {
        match self.key(Kind::Application, object) {
            Ok(key) => {
                self.act(&key, object, |existing| Ok(operations::terminate_operation(existing, name))).await
            }
            Err(outcome) => outcome,
        }
    }

    /// Writes the decision about an Application, if it is the one that the principal means.
    pub(super) async fn act(
        &self,
        key: &ResourceKey,
        of: &Object,
        decide: impl Fn(&Object) -> Result<Decision, Blocker> + Sync,
    ) -> Outcome {
        let (blocker, watermark) = (parking_lot::Mutex::new(None), Watermark::default());
        let done = retry(WRITE_TIMEOUT, Error::is_unavailable, || {
            self.outbound.reconciler.apply(key, |existing| {
                watermark.read(existing);
                let decision = self.check_identity(existing, of).and_then(&decide);
                *blocker.lock() = decision.as_ref().err().copied();
                decision.unwrap_or(Decision::Nothing)
            })
        })
        .await;
        match (done, blocker.into_inner()) {
            (Err(error), _) => failed(&error),
            (Ok(done), None) => {
                watermark.written(&done);
                let caught_up = watermark.wait(self.outbound.reconciler.stores.applications(), key).await;
                caught_up.err().unwrap_or(Outcome::Done)
            }
            (Ok(_), Some(Blocker::Temporary(reason))) => Outcome::Retry(reason.to_owned()),
            // A copy of an earlier original must be deleted first.
            (Ok(_), Some(Blocker::Permanent(reason))) if self.is_accepted(key, of) => {
                Outcome::Retry(reason.to_owned())
            }
            (Ok(_), Some(Blocker::Permanent(reason))) => Outcome::Refused(reason.to_owned()),
        }
    }

    /// Sends the Application's status if this request was its last operation and is finished.
    fn report_finished_operation(&self, key: &ResourceKey, request: &str) {
        let is_over = |application: &Object| {
            application.field("operation").is_none() && operations::has_taken(application, request)
        };
        if let Some(application) = self.outbound.reconciler.stores.applications().get(key)
            && is_over(&application)
        {
            self.outbound.put(key.kind, &application, false);
        }
    }

    /// The principal's Application has been accepted, but may not have been written yet.
    fn is_accepted(&self, key: &ResourceKey, of: &Object) -> bool {
        match self.outbound.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(wanted)) => wanted.source_uid() == Some(of.origin_uid()),
            _ => false,
        }
    }

    /// Checks by UID that the local Application is the one that the principal means: its copy on a managed cluster, its
    /// original on an autonomous one. Copies of argocd-agent principals may lack the original's UID.
    fn check_identity<'a>(&self, existing: Option<&'a Object>, of: &Object) -> Result<&'a Object, Blocker> {
        let existing =
            existing.ok_or(Blocker::Permanent("the application does not exist on this cluster"))?;
        let same = match self.outbound.principal.mode {
            Mode::Managed => existing.source_uid() == Some(of.origin_uid()),
            Mode::Autonomous => of.source_uid().is_none_or(|uid| uid.0 == existing.uid()),
        };
        if same {
            Ok(existing)
        } else {
            Err(Blocker::Permanent("the application on this cluster has a different uid"))
        }
    }
}
