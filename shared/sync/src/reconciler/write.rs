//! One write of a copy, to an API server that may drop or change some of its fields.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use tiphys_kube::event_recorder::{Event, Regarding};
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::Part;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::pause;
use tiphys_rules::sync::mirror::Desired;
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::resync::digest::{self, Scope};
use tiphys_rules::sync::{backup, stored_form};

use super::{Cause, Reconciler};
use crate::backend::{Decide, Error};

/// Maximum number of dry runs before a write. One may not be enough, because the API server can alter the altered form again.
const DRY_RUNS: usize = 3;

impl Reconciler {
    /// Writes the resource as `decide` says, and copes with an API server that stores something else than it was sent.
    ///
    /// Where that could do harm, a dry run comes first. The form that the API server stores becomes the desired one. A missing
    /// namespace is created if the rules allow it. The caller must hold the resource's lock.
    pub(super) async fn write(&self, key: &ResourceKey, decide: Decide<'_>) -> Result<WriteResult, Error> {
        let store = self.stores.of(key.kind);
        let known = if store.is_current() { store.get(key) } else { self.read(key).await? };
        let decider = Decider { kind: key.kind, decide, sent: Mutex::default() };
        let Written { mut result, was_altered_in_dry_run } =
            self.write_with_precaution(key, known, &decider).await?;

        if let WriteResult::Created(stored) | WriteResult::Updated { object: stored, .. } = &mut result {
            let sent = decider.take_sent();
            let is_altered = self.accept_stored_form(key, sent.content.as_ref(), stored);
            if is_altered {
                *stored = self.write_again(key, Arc::clone(stored), &decider).await?;
            }
            if is_altered || was_altered_in_dry_run {
                self.report_alteration(key, stored);
            }
            if sent.changes_owner
                && let Some((recorder, event)) = &self.rules.on_adoption
            {
                if stored.annotation(annotation::REPLACED).is_some() {
                    recorder.record(Regarding::object(key.kind, stored), event.clone());
                }
                // With this result the store stays as it is, so that the watch reports the write as a change.
                return Ok(WriteResult::ChangedOwner);
            }
        }
        Ok(self.finish_write(key, result))
    }

    /// Writes the resource with the [`Precaution`] that it needs. `known` is its present state, which may be outdated.
    async fn write_with_precaution(
        &self,
        key: &ResourceKey,
        known: Option<Arc<Object>>,
        decider: &Decider<'_>,
    ) -> Result<Written, Error> {
        let needs_dry_run = match self.precaution(key, known.as_deref()) {
            None => false,
            Some(Precaution::DryRun) => true,
            Some(Precaution::StrictWrite) => {
                let decide = |existing: Option<&Object>| decider.decide(existing);
                match self.backend.reconcile_strictly(key, known.clone(), decide).await {
                    Err(error) if error.is_bad_request() || self.needs_namespace(key, &error) => true,
                    outcome => return Ok(Written { result: outcome?, was_altered_in_dry_run: false }),
                }
            }
        };
        let was_altered_in_dry_run =
            needs_dry_run && self.find_stored_form(key, known.as_ref(), decider).await?;
        let result = self.write_creating_namespace(key, known, decider).await?;
        Ok(Written { result, was_altered_in_dry_run })
    }

    /// Returns the precaution that a write of the resource needs, or `None` if it is simply written.
    fn precaution(&self, key: &ResourceKey, known: Option<&Object>) -> Option<Precaution> {
        // An AppProject must not allow more than its owner wants, not even for a moment. And a copy that was altered before would
        // be written twice.
        if self.is_managed(key, Kind::AppProject) || known.is_some_and(digest::is_altered) {
            return Some(Precaution::DryRun);
        }
        // Argo CD must not see an Application without a part of its source.
        self.may_drop_sources(key, known).then_some(Precaution::StrictWrite)
    }

    /// Writes the resource. If its namespace is missing and the rules allow it, this creates the namespace and tries once more.
    async fn write_creating_namespace(
        &self,
        key: &ResourceKey,
        known: Option<Arc<Object>>,
        decider: &Decider<'_>,
    ) -> Result<WriteResult, Error> {
        let decide = |existing: Option<&Object>| decider.decide(existing);
        match self.backend.reconcile(key, known, decide).await {
            Err(error) if self.needs_namespace(key, &error) => {
                self.create_namespace(key).await?;
                let present = self.stores.of(key.kind).get(key);
                self.backend.reconcile(key, present, decide).await
            }
            outcome => outcome,
        }
    }

    /// Decides and writes once more, after the form in which the copy was `stored` has become the desired one. Returns the updated
    /// copy, or `stored` if this was no update.
    async fn write_again(
        &self,
        key: &ResourceKey,
        stored: Arc<Object>,
        decider: &Decider<'_>,
    ) -> Result<Arc<Object>, Error> {
        let known = Some(Arc::clone(&stored));
        let result = self.backend.reconcile(key, known, |existing| decider.decide(existing)).await?;
        if let WriteResult::Updated { object, .. } = result { Ok(object) } else { Ok(stored) }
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
        decider: &Decider<'_>,
    ) -> Result<bool, Error> {
        let decide = |existing: Option<&Object>| decider.decide(existing);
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
            let dropped = self.dropped_sources(key, decider.sent.lock().content.as_ref(), stored);
            if !dropped.is_empty() {
                return Err(Error::Incomplete { key: key.to_string(), fields: stored_form::list(&dropped) });
            }
            if !self.accept_stored_form(key, decider.sent.lock().content.as_ref(), stored) {
                break;
            }
            is_altered = true;
        }
        Ok(is_altered)
    }

    /// Records a warning Event on a copy if the API server has dropped or changed some of its fields. Fields that it has only
    /// added are not reported.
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

/// A way to find out that the API server would store something else than it is sent, before Argo CD can see the result: dry runs,
/// or a write with strict field validation.
enum Precaution {
    /// Dry runs come before the write.
    DryRun,
    /// The write fails if the CRD lacks one of its fields. Only then do dry runs follow, which tell the fields.
    StrictWrite,
}

/// The result of a write that has succeeded, and whether a dry run before it showed that the API server alters the content.
struct Written {
    result: WriteResult,
    /// True if a dry run has shown that the API server alters the owner's state, so that the altered form was written.
    was_altered_in_dry_run: bool,
}

/// The content of the last object that was sent to the API server, for comparison with the stored one, and whether that write
/// changes the object's owner.
#[derive(Default)]
struct SentWrite {
    /// The object's spec or data.
    content: Option<Value>,
    /// True if the write turns an object of the cluster into a copy, or a copy into such an object.
    changes_owner: bool,
}

/// Makes the decisions of one write, and remembers the object of the last one. The backend decides again after each conflict, and
/// returns only the stored object, which has to be compared with the one that was sent.
struct Decider<'a> {
    kind: Kind,
    decide: Decide<'a>,
    /// This is a mutex because the backend calls [`Self::decide`] through a shared reference.
    sent: Mutex<SentWrite>,
}

impl Decider<'_> {
    /// Returns the caller's decision, and notes which object it writes. A write that would only renew the checksums of an altered
    /// copy is dropped, because a policy may change the content again at each write.
    fn decide(&self, existing: Option<&Object>) -> Decision {
        let decision = (self.decide)(existing);
        if let (Decision::Replace(next), Some(existing)) = (&decision, existing)
            && digest::is_altered_as_before(existing, next)
        {
            return Decision::Nothing;
        }
        if let Decision::Create(next) | Decision::Replace(next) = &decision {
            let changes_owner =
                existing.is_some_and(|existing| backup::is_copy(existing) != backup::is_copy(next));
            let content = next.field(self.kind.content_field()).cloned();
            *self.sent.lock() = SentWrite { content, changes_owner };
        }
        decision
    }

    fn take_sent(&self) -> SentWrite {
        std::mem::take(&mut *self.sent.lock())
    }
}
