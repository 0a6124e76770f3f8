//! One write of a copy, to an API server that may drop or change some of its fields.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use tiphys_core::model::argocd::{Application, annotation};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::Part;
use tiphys_core::model::{Kind, Object, ResourceKey};
use tiphys_kube::event_recorder::{Event, Regarding};
use tiphys_kube::write_result::WriteResult;

use super::{Cause, Reconciler};
use crate::backend::{Decide, Error};
use crate::pause;
use crate::protocol::mirror::Desired;
use crate::protocol::ownership::Decision;
use crate::protocol::resync::digest::{self, Scope};
use crate::protocol::{backup, stored_form};

/// Maximum number of dry runs before a write. One may not be enough, because the API server can alter the altered form again.
const DRY_RUNS: usize = 3;

impl Reconciler {
    /// Writes the resource as `decide` says, and copes with an API server that stores something else than it was sent.
    ///
    /// Where that could do harm, a dry run comes first. The form that the API server stores becomes the desired one. A missing
    /// namespace is created if the rules allow it. The caller must hold the resource's lock.
    pub(super) async fn write(&self, key: &ResourceKey, decide: Decide<'_>) -> Result<WriteResult, Error> {
        let store = self.stores.of(key.kind);
        let sent = Mutex::new(SentWrite::default());
        let decide = |existing: Option<&Object>| note_sent(key.kind, decide(existing), existing, &sent);
        let known = if store.is_current() { store.get(key) } else { self.read(key).await? };

        // An AppProject must not allow more than its owner wants, not even for a moment. And a copy that was altered before would
        // be written twice.
        let mut needs_dry_run = self.is_managed(key, Kind::AppProject)
            || known.as_ref().is_some_and(|known| digest::is_altered(known));
        // Argo CD must not see an Application without a part of its source. A strict write fails if the CRD lacks a field, and
        // the dry run then tells which.
        let mut written_strictly = None;
        if !needs_dry_run && self.may_drop_sources(key, known.as_deref()) {
            match self.backend.reconcile_strictly(key, known.clone(), &decide).await {
                Err(error) if error.is_bad_request() || self.needs_namespace(key, &error) => {
                    needs_dry_run = true;
                }
                outcome => written_strictly = Some(outcome),
            }
        }
        let mut is_altered = false;
        if needs_dry_run {
            is_altered = self.find_stored_form(key, known.as_ref(), &decide, &sent).await?;
        }

        let written = match written_strictly {
            Some(outcome) => outcome,
            None => self.backend.reconcile(key, known, &decide).await,
        };
        let mut done = match written {
            Err(error) if self.needs_namespace(key, &error) => {
                self.create_namespace(key).await?;
                self.backend.reconcile(key, store.get(key), &decide).await?
            }
            outcome => outcome?,
        };

        if let WriteResult::Created(stored) | WriteResult::Updated { object: stored, .. } = &mut done {
            let last_sent = std::mem::take(&mut *sent.lock());
            if self.accept_stored_form(key, last_sent.content.as_ref(), stored) {
                is_altered = true;
                let rewritten = self.backend.reconcile(key, Some(Arc::clone(stored)), &decide).await?;
                if let WriteResult::Updated { object, .. } = rewritten {
                    *stored = object;
                }
            }
            if is_altered {
                self.report_alteration(key, stored);
            }
            if last_sent.changes_owner
                && let Some((recorder, event)) = &self.rules.on_adoption
            {
                if stored.annotation(annotation::REPLACED).is_some() {
                    recorder.record(Regarding::object(key.kind, stored), event.clone());
                }
                // With this result the store stays as it is, so that the watch reports the write as a change.
                return Ok(WriteResult::ChangedOwner);
            }
        }
        Ok(self.finish_write(key, done))
    }

    /// Returns true if the resource is a managed agent's copy of this kind.
    fn is_managed(&self, key: &ResourceKey, kind: Kind) -> bool {
        key.kind == kind && self.rules.scope == Scope::Spec
    }

    /// Returns true if the owner adds a field to the sources of a managed Application that the cluster's CRD may lack.
    fn may_drop_sources(&self, key: &ResourceKey, known: Option<&Object>) -> bool {
        if !self.is_managed(key, Kind::Application) {
            return false;
        }
        let mirror = self.mirror.lock();
        let Some(Desired::Present(wanted)) = mirror.get(key) else { return false };
        let stored = known.and_then(|known| known.field("spec"));
        wanted.field("spec").is_some_and(|spec| stored_form::may_drop_sources(spec, stored))
    }

    /// Finds out by dry runs in which form the API server would store the resource, and makes that form the desired one.
    /// Returns true if it differs from the owner's state.
    ///
    /// # Errors
    /// If the API server is unavailable, refuses to create the namespace, or would drop a part of an Application's source.
    async fn find_stored_form(
        &self,
        key: &ResourceKey,
        known: Option<&Arc<Object>>,
        decide: Decide<'_>,
        sent: &Mutex<SentWrite>,
    ) -> Result<bool, Error> {
        let mut is_altered = false;
        for _ in 0..DRY_RUNS {
            let checked = match self.backend.dry_run(key, known.cloned(), decide).await {
                Err(error) if self.needs_namespace(key, &error) => {
                    self.create_namespace(key).await?;
                    continue;
                }
                // Kubernetes refuses dry runs where a webhook does not declare that it supports them. If the resource
                // itself is refused, the real write will be, too.
                Err(error) if !error.is_unavailable() => {
                    tracing::info!(%key, %error, "writing without a dry run");
                    break;
                }
                checked => checked?,
            };
            let (WriteResult::Created(stored) | WriteResult::Updated { object: stored, .. }) = &checked
            else {
                break;
            };
            let dropped = self.dropped_sources(key, sent.lock().content.as_ref(), stored);
            if !dropped.is_empty() {
                return Err(Error::Incomplete { key: key.to_string(), fields: stored_form::list(&dropped) });
            }
            if !self.accept_stored_form(key, sent.lock().content.as_ref(), stored) {
                break;
            }
            is_altered = true;
        }
        Ok(is_altered)
    }

    /// Records a warning Event on a copy if the API server has dropped or changed some of its fields.
    fn report_alteration(&self, key: &ResourceKey, stored: &Object) {
        if let Some(alteration) = self.mirror.lock().alteration(key)
            && !alteration.lost.is_empty()
        {
            let event = Event::warning("StoredDifferently", "Synchronize", &alteration.message());
            self.rules.recorder.record(Regarding::object(key.kind, stored), event);
        }
    }

    /// Returns the result to report for a write: `Unchanged` for an update that left the resource version as it was. If the
    /// write deleted an object whose name the owner wants for a copy, the resource is queued again, so that the copy is
    /// created.
    fn finish_write(&self, key: &ResourceKey, done: WriteResult) -> WriteResult {
        if matches!(&done, WriteResult::Updated { from, object } if from == object.resource_version()) {
            return WriteResult::Unchanged;
        }
        // Another object had the name and was deleted. The watch does not report that if the label selector excludes
        // the object.
        if done == WriteResult::Deleted && matches!(self.mirror.lock().get(key), Some(Desired::Present(_))) {
            self.mark(key.clone(), Cause::Unwritten);
        }
        done
    }

    /// Makes the content that the API server has `stored` the desired one if it differs from the one that was `sent`, and
    /// returns true in that case. The owner's state is tried again later.
    fn accept_stored_form(&self, key: &ResourceKey, sent: Option<&Value>, stored: &Object) -> bool {
        let scope = self.rules.scope;
        let is_altered = if self.windows_of(key.kind).is_some() {
            // The owner does not know of the windows that this side adds, so they are left out of the comparison.
            let mut project = stored.clone();
            project.set_field("spec", stored.field("spec").map(pause::without_agents_windows));
            let sent = sent.map(pause::without_agents_windows);
            self.mirror.lock().accept_stored_form(key, scope, sent.as_ref(), &project)
        } else {
            self.mirror.lock().accept_stored_form(key, scope, sent, stored)
        };
        if is_altered {
            self.altered.enqueue_failed(key.clone(), ());
        }
        is_altered
    }

    /// Returns the paths of the fields in a managed Application's sources that were `sent`, and that the `stored` copy lacks.
    fn dropped_sources(&self, key: &ResourceKey, sent: Option<&Value>, stored: &Object) -> Vec<String> {
        match sent {
            Some(sent) if self.is_managed(key, Kind::Application) => {
                stored_form::dropped_sources(sent, Application::of(stored).spec().json())
            }
            Some(_) | None => Vec::new(),
        }
    }

    async fn create_namespace(&self, key: &ResourceKey) -> Result<(), Error> {
        let labels = self.rules.namespaces.as_ref().map(|creation| creation.labels.clone());
        self.backend.create_namespace(key, &labels.unwrap_or_default()).await?;
        tracing::info!(namespace = key.namespace, "created a namespace");
        Ok(())
    }

    /// Returns true if a write failed because its namespace is missing, and the rules allow creating that.
    fn needs_namespace(&self, key: &ResourceKey, error: &Error) -> bool {
        error.is_missing_namespace()
            && key.kind.info().part == Part::ArgoCd
            && self.rules.namespaces.as_ref().is_some_and(|creation| {
                creation.pattern.as_ref().is_none_or(|pattern| pattern.matches(&key.namespace))
            })
    }
}

/// Facts about the last object that was sent to the API server.
#[derive(Default)]
struct SentWrite {
    /// The object's spec or data.
    content: Option<Value>,
    /// True if the write turns an object of the cluster into a copy, or a copy into such an object.
    changes_owner: bool,
}

/// Notes in `sent` which object a decision writes, and returns the decision. A write that would only renew the checksums of an
/// altered copy is dropped, because a policy may change the content again at each write.
fn note_sent(kind: Kind, decision: Decision, existing: Option<&Object>, sent: &Mutex<SentWrite>) -> Decision {
    if let (Decision::Replace(next), Some(existing)) = (&decision, existing)
        && digest::is_altered_as_before(existing, next)
    {
        return Decision::Nothing;
    }
    if let Decision::Create(next) | Decision::Replace(next) = &decision {
        let changes_owner =
            existing.is_some_and(|existing| backup::is_copy(existing) != backup::is_copy(next));
        *sent.lock() = SentWrite { content: next.field(kind.content_field()).cloned(), changes_owner };
    }
    decision
}
