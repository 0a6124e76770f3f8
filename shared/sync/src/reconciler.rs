//! Keeps copies as their owner wants them, one resource at a time.
//!
//! It acts after an event from the owner, and after a local change to a copy. Both lead to the same decision, and
//! writes to one resource never overlap.

mod background;
mod gate;
mod write;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kube::api::ObjectMeta;
use parking_lot::Mutex;
use serde_json::Value;
use tiphys_core::process::clock;
use tiphys_core::process::rate_limiter::RateLimiter;
use tiphys_core::process::retry::retry_as_asked;
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::event_recorder::{Event, EventRecorder};
use tiphys_kube::informer::{Change, Stores};
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::{Application, annotation, field};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::NamePattern;
use tiphys_model::resource::{Adoption, Published};
use tiphys_model::{Kind, Object, ResourceKey, SourceUid};
use tiphys_rules::pause::{self, Record};
use tiphys_rules::rollout_pin;
use tiphys_rules::sync::mirror::{Desired, Mirror, Refusal};
use tiphys_rules::sync::ownership::{self, AdoptionPolicy, Decision, Policy};
use tiphys_rules::sync::preserved::PreservedKeys;
use tiphys_rules::sync::resync::digest::Scope;
use tiphys_rules::sync::{annotations, backup, refused};
use tokio::time::Instant;
use tracing::Instrument as _;

pub use self::gate::{Gate, MergeGate};
use super::backend::{Backend, Error};

/// How long `Reconciler::accept` retries a write while the API server is unavailable. It then returns the error, but the change
/// is not lost: the background task goes on trying.
pub const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Rules for the creation of missing namespaces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamespaceCreation {
    /// Only namespaces that match this pattern are created. `None` matches all.
    pub pattern: Option<NamePattern>,
    /// Labels of new namespaces.
    pub labels: BTreeMap<String, String>,
}

/// Why a resource is queued for the reconciler's background task: it was changed, deleted or found missing on this side, or a
/// write is still due.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The object on this side differs from the state that its owner wants, as after a local edit, or exists although it should
    /// not.
    Changed,
    /// A write by this process is due without any local change: of the state that the owner wants, or of the sync windows of
    /// pauses.
    Unwritten,
    /// A copy of the original with this UID was deleted locally.
    Deleted(SourceUid),
    /// The resource was missing when its kind was listed at this time. No watch has reported who deleted it, or why.
    Missing(Instant),
}

/// How the informer's store learns of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recording {
    /// The write is recorded at once, so the watch need not report it.
    InStore,
    /// The watch reports the write as a change, like that of a user.
    ByWatch,
}

/// The settings in which the reconcilers of the principal and of the agents differ.
#[derive(Clone, Debug)]
pub struct Rules {
    /// The part of a resource that follows the owner.
    pub scope: Scope,
    /// Decides about an existing object that has the name of a new original.
    pub policy: Policy,
    /// The annotations and labels that others may add to a copy without being reverted.
    pub preserved: PreservedKeys,
    /// The Kubernetes Event to record when a managed agent turns an object of its cluster into a copy. It is `None` at the
    /// principal. Only if it is set does a write that changes an object's owner return `WriteResult::ChangedOwner`.
    pub on_adoption: Option<(EventRecorder, Event)>,
    /// Records Events about copies that the API server does not store as their owner wants them.
    pub recorder: EventRecorder,
    /// Says which missing namespaces are created. With `None`, none are.
    pub namespaces: Option<NamespaceCreation>,
    /// The operation to start on an Application that is recreated after a local deletion. With `None`, the Application is still
    /// recreated, but without an operation.
    pub on_recreate: Option<Value>,
    /// Delay before a resource that is missing from a list is recreated. It leaves time to learn that another process
    /// deleted the resource on purpose.
    pub missing_delay: Duration,
}

/// A guard that queues a resource for the background task when it is dropped, unless `key` was set to `None`. So an accepted
/// change is still written if the call that accepted it is cancelled or gives up.
struct PendingWrite<'a> {
    reconciler: &'a Reconciler,
    key: Option<ResourceKey>,
}

impl Cause {
    /// Returns true if somebody changed or deleted the resource locally, and false if only a write by this process is due.
    pub fn is_local_change(&self) -> bool {
        *self != Self::Unwritten
    }

    /// Returns the local edit or deletion that the write `done` has reverted. Returns `None` for any other write, also for one
    /// that recreates a resource that was only found `Missing`.
    pub fn reverted(&self, done: &WriteResult) -> Option<Reverted> {
        match (self, done) {
            (Self::Changed, WriteResult::Updated { object, .. }) => {
                Some(Reverted::Change(Arc::clone(object)))
            }
            // A copy with another source UID belongs to a new original, and reverts nothing.
            (Self::Deleted(uid), WriteResult::Created(object)) => {
                (object.source_uid().as_ref() == Some(uid)).then(|| Reverted::Deletion(Arc::clone(object)))
            }
            _ => None,
        }
    }
}

/// A local edit or a local deletion of a copy that the reconciler has undone, with the object as it is now.
#[derive(Clone, Debug, PartialEq)]
pub enum Reverted {
    Change(Arc<Object>),
    Deletion(Arc<Object>),
}

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            self.reconciler.mark(key, Cause::Unwritten);
        }
    }
}

/// Writes copies as their owner wants them, and reverts local changes to them.
#[derive(Debug)]
pub struct Reconciler {
    /// The informers' caches of the resources at this side's API server.
    pub stores: Stores,
    /// The state that the owner of each resource, which is on the other side of the stream, has last reported.
    pub mirror: Mutex<Mirror>,
    pub rules: Rules,
    backend: Backend,
    /// Holds back specs and deletions of Applications. Only a managed agent has it.
    gate: OnceLock<Arc<dyn Gate>>,
    /// Holds back merges of ConfigMaps. Only an agent has it.
    merge_gate: OnceLock<Arc<dyn MergeGate>>,
    /// A lock for each resource that is being written, so that writes to one resource never overlap.
    busy: Mutex<HashMap<ResourceKey, Arc<tokio::sync::Mutex<()>>>>,
    /// Resources to reconcile in the background.
    queue: WorkQueue<ResourceKey, Cause>,
    /// Copies that the API server does not store as their owner wants them. The owner's state is tried again from time to time.
    altered: WorkQueue<ResourceKey, ()>,
    /// Slows down the reverts of a resource that somebody keeps changing.
    limiter: RateLimiter<ResourceKey>,
    /// The pauses that the agent follows. While one is in force, the background task writes only AppProjects.
    pauses: Mutex<Vec<Record>>,
    /// Pauses whose sync windows all AppProjects get. `None` leaves the windows as they are.
    windows: Mutex<Option<Vec<Record>>>,
    /// The annotations that mark an object as a copy, for each copy from which a user has removed them, by its UID. The next
    /// write puts them back.
    stripped: Mutex<HashMap<String, BTreeMap<String, String>>>,
}

impl Reconciler {
    pub fn new(stores: Stores, backend: Backend, rules: Rules) -> Self {
        Self {
            stores,
            mirror: Mutex::default(),
            rules,
            backend,
            gate: OnceLock::new(),
            merge_gate: OnceLock::new(),
            busy: Mutex::default(),
            queue: WorkQueue::default(),
            altered: WorkQueue::default(),
            limiter: RateLimiter::default(),
            pauses: Mutex::default(),
            windows: Mutex::default(),
            stripped: Mutex::default(),
        }
    }

    /// Sets the pauses that the agent follows. While one is in force, the background task neither reverts local changes nor
    /// retries writes, except for AppProjects. Calls of `accept` and `apply` are not affected.
    pub fn set_pauses(&self, pauses: Vec<Record>) {
        *self.pauses.lock() = pauses;
    }

    /// Queues writes that give all AppProjects the sync windows of these pauses, also those that are no copies, and take the
    /// windows of other pauses away. The background task carries them out later.
    pub fn set_windows(&self, pauses: Vec<Record>) {
        if self.windows.lock().replace(pauses.clone()).is_none_or(|former| former != pauses) {
            for project in self.stores.of(Kind::AppProject).all() {
                self.check_windows(&project.key(Kind::AppProject), &project);
            }
        }
    }

    /// Queues an AppProject for a write unless it has exactly the windows of the present pauses. Call this for each new
    /// state of an AppProject.
    pub fn check_windows(&self, key: &ResourceKey, project: &Object) {
        if !self.has_present_windows(key, project) {
            self.queue.enqueue_now(key.clone(), Cause::Unwritten);
        }
    }

    /// Returns true if an AppProject has exactly the windows of the present pauses, or if windows are left as they are.
    pub fn has_present_windows(&self, key: &ResourceKey, project: &Object) -> bool {
        self.with_windows(key, Decision::Nothing, Some(project)) == Decision::Nothing
    }

    fn with_windows(&self, key: &ResourceKey, decision: Decision, existing: Option<&Object>) -> Decision {
        match self.windows_of(key.kind) {
            Some(pauses) => pause::with_windows(decision, existing, &pauses),
            None => decision,
        }
    }

    /// Returns the pauses whose sync windows objects of this kind get, or `None` if their windows are left alone.
    fn windows_of(&self, kind: Kind) -> Option<Vec<Record>> {
        match kind {
            Kind::AppProject => self.windows.lock().clone(),
            Kind::Application
            | Kind::Repository
            | Kind::GpgKey
            | Kind::FleetKeys
            | Kind::KnownHosts
            | Kind::TlsCerts
            | Kind::Settings => None,
        }
    }

    /// Returns true while one of the pauses from [`Self::set_pauses`] is in force.
    pub fn is_paused(&self) -> bool {
        let now = clock::now();
        self.pauses.lock().iter().any(|pause| pause.is_paused(now))
    }

    /// Remembers the annotations that mark an object as a copy if a user removes them, so that the next write puts them back.
    /// Call this for each change of a managed agent's copies. It queues no write itself.
    ///
    /// Such an object has to stay a copy. Otherwise it would be taken for one of the cluster itself, and kept when its
    /// original is gone.
    pub fn copy_changed(&self, key: &ResourceKey, change: &Change) {
        // If the original is gone, the copy may have lost its annotations rightly, by being released to the cluster.
        let wanted = match self.mirror.lock().get(key) {
            Some(Desired::Present(wanted)) if wanted.source_uid().is_some() => Some(Arc::clone(wanted)),
            _ => None,
        };
        let mut stripped = self.stripped.lock();
        match (change, wanted) {
            (Change::Applied { old, new }, Some(wanted)) if !backup::is_copy(new) => {
                // An AppProject is released, too, if its original is closed for this cluster.
                if let Some(old) = old
                    && old.uid() == new.uid()
                    && old.source_uid() == wanted.source_uid()
                    && !ownership::keeps_own_project(Some(old), &wanted)
                    && let Some(annotations) = &old.metadata.annotations
                {
                    let mut removed = annotations.clone();
                    removed.retain(|key, _| backup::COPY_ANNOTATIONS.contains(&key.as_str()));
                    stripped.insert(new.uid().to_owned(), removed);
                }
            }
            (Change::Applied { .. } | Change::Deleted(_), _) => {
                stripped.remove(change.object().uid());
            }
        }
    }

    /// Returns the copy with the annotations that a user has removed from it, or `None` if there is nothing to restore.
    fn with_annotations(&self, key: &ResourceKey, existing: &Object) -> Option<Object> {
        let annotations = self.stripped.lock().get(existing.uid()).cloned()?;
        if !matches!(self.mirror.lock().get(key), Some(Desired::Present(_))) {
            return None;
        }
        let mut copy = existing.clone();
        copy.metadata.annotations.get_or_insert_default().extend(annotations);
        Some(copy)
    }

    /// Decides which write gives a resource the state that its owner wants, and the sync windows of the present pauses.
    /// `existing` is its current state, whose preserved annotations and labels stay.
    pub fn decide(&self, key: &ResourceKey, existing: Option<&Object>) -> Decision {
        self.rules.preserved.decide(existing, |visible| {
            let decision = match visible.and_then(|visible| self.with_annotations(key, visible)) {
                None => self.with_backup(key, self.decide_about(key, visible), existing),
                Some(copy) => match self.decide_about(key, Some(&copy)) {
                    Decision::Nothing => Decision::Replace(Box::new(copy)),
                    decision => decision,
                },
            };
            self.with_windows(key, self.with_recreate_operation(key, decision), visible)
        })
    }

    /// Adds the operation of [`Rules::on_recreate`] to a decision that creates the copy of an Application once more.
    ///
    /// Any write may be the one that does so: a change by the owner can come before the watch has reported the deletion.
    fn with_recreate_operation(&self, key: &ResourceKey, mut decision: Decision) -> Decision {
        if let Decision::Create(copy) = &mut decision
            && let Some(operation) = &self.rules.on_recreate
            && key.kind == Kind::Application
            && !rollout_pin::is_look(copy)
            && self.mirror.lock().has_had_copy(key)
        {
            copy.set_field(field::OPERATION, Some(operation.clone()));
        }
        decision
    }

    /// Returns true if the object differs from the state that its owner wants, in more than the windows of pauses and the
    /// preserved annotations and labels.
    pub fn is_changed(&self, key: &ResourceKey, object: &Object) -> bool {
        let visible = self.rules.preserved.hide(object);
        self.decide(key, Some(&*visible)) != self.with_windows(key, Decision::Nothing, Some(&*visible))
    }

    /// Decides about a resource from the mirror and the gate alone, without regard to pauses or to removed annotations.
    fn decide_about(&self, key: &ResourceKey, existing: Option<&Object>) -> Decision {
        // A user may have replaced a copy by an original, which the watch has not reported yet. That must not be overwritten.
        let is_new = |existing: &Object| {
            existing.source_uid().is_none()
                && self.stores.of(key.kind).get(key).is_none_or(|known| known.uid() != existing.uid())
        };
        if self.rules.scope == Scope::Whole && existing.is_some_and(is_new) {
            return Decision::Nothing;
        }
        let wanted = self.allowed(key, existing);
        let policy = self.policy(key.kind);
        let is_used = || self.is_used(key);
        let decision =
            ownership::decide(key.kind, self.rules.scope, existing, wanted.as_ref(), policy, &is_used);
        match self.rules.scope {
            Scope::Spec => rollout_pin::with_open_sync_pinned(decision, existing),
            Scope::Status | Scope::Whole => decision,
        }
    }

    /// Adds a backup of `existing` to a managed agent's decision that turns this object into a copy.
    fn with_backup(&self, key: &ResourceKey, decision: Decision, existing: Option<&Object>) -> Decision {
        match self.rules.scope {
            Scope::Spec => backup::add_backup(key.kind, decision, existing, clock::now()),
            Scope::Status | Scope::Whole => decision,
        }
    }

    /// Returns true if an Application that is not a copy names this AppProject.
    fn is_used(&self, key: &ResourceKey) -> bool {
        let names_project = |application: &Arc<Object>| {
            // This reads raw JSON, because an Application without the field does not name the default project.
            !backup::is_copy(application) && Application::of(application).spec().json()["project"] == key.name
        };
        self.stores.applications().all().iter().any(names_project)
    }

    /// Returns the policy for an existing object of this kind that has the name of a new original. It is the configured one, but
    /// with `AdoptionPolicy::Never` for kinds whose objects must not be adopted.
    pub fn policy(&self, kind: Kind) -> Policy {
        let is_adopted = match self.rules.scope {
            Scope::Spec | Scope::Status => {
                matches!(kind.info().adoption, Adoption::ByPolicy | Adoption::Merge(_))
            }
            Scope::Whole => kind.info().published == Published::MayReplaceOriginals,
        };
        let adoption = if is_adopted { self.rules.policy.adoption } else { AdoptionPolicy::Never };
        Policy { adoption, ..self.rules.policy }
    }

    /// Creates, updates or deletes the resource now, if it differs from the state that its owner wants. Unlike `accept`, it
    /// does not queue a retry after a failure.
    pub async fn reconcile(&self, key: &ResourceKey) -> Result<WriteResult, Error> {
        self.apply(key, |existing| self.decide(key, existing)).await
    }

    /// Writes the resource as `decide` says, and records the result in the store. Calls for the same resource run one after
    /// another.
    ///
    /// If the API server refuses the write, two more may follow. A deletion is tried again with a simpler spec. And a managed
    /// agent restricts its present copy to allow no more than the owner wants, but still returns the error.
    pub async fn apply(
        &self,
        key: &ResourceKey,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Result<WriteResult, Error> {
        let writing = async {
            let store = self.stores.of(key.kind);
            let generation = store.list_generation();
            let former_windows = self.windows_of(key.kind);

            let mut done = self.write(key, &decide).await;
            // A deletion must not fail because the API server refuses the original's last spec. It is repeated without that.
            if done.as_ref().is_err_and(|error| !error.is_unavailable())
                && store.get(key).is_some_and(|copy| self.mirror.lock().refuse_last_spec(key, &copy))
            {
                done = self.write(key, &decide).await;
            }
            if let Ok(WriteResult::Created(copy) | WriteResult::Updated { object: copy, .. }) = &done {
                self.mirror.lock().record_copy(key, copy);
            }
            match &done {
                Ok(done) => store.record_write(done, generation),
                Err(error) if self.rules.scope != Scope::Spec || error.is_unavailable() => {}
                Err(_) => match self.restrict(key).await {
                    Ok(done) => store.record_write(&done, generation),
                    Err(error) => {
                        tracing::warn!(%key, %error, "cannot restrict the former copy of a refused resource");
                    }
                },
            }

            // If the pauses have changed meanwhile, `set_windows` has checked the state from before this write. The watch does
            // not report this process's own writes, so the new state is checked here.
            if self.windows_of(key.kind) != former_windows
                && let Some(written) = store.get(key)
            {
                self.check_windows(key, &written);
            }
            done
        };
        self.with_lock(key, writing.instrument(resource_span(key))).await
    }

    /// After the API server has refused a write, makes the former copy allow no more than its owner wants. See [`refused`].
    async fn restrict(&self, key: &ResourceKey) -> Result<WriteResult, Error> {
        let decide = |existing: Option<&Object>| {
            let decision = match (existing, self.mirror.lock().get(key)) {
                (Some(existing), Some(Desired::Present(wanted))) => {
                    refused::restrict(key.kind, existing, wanted)
                }
                (None, _) | (_, Some(Desired::Absent(_)) | None) => return Decision::Nothing,
            };
            self.with_windows(key, decision, existing)
        };
        self.backend.reconcile(key, self.stores.of(key.kind).get(key), decide).await
    }

    /// Asks Argo CD to refresh an Application. A failure is only logged, because Argo CD refreshes by itself within minutes.
    pub async fn request_refresh(&self, key: &ResourceKey) {
        let refresh = BTreeMap::from([(annotation::REFRESH, "normal")]);
        let decide = |existing: Option<&Object>| match existing {
            Some(_) => annotations::add_requests(Decision::Nothing, existing, &refresh),
            None => Decision::Nothing,
        };
        if let Err(error) = self.apply(key, decide).await {
            tracing::warn!(%key, %error, "cannot request a refresh");
        }
    }

    /// Like [`Self::apply`], but leaves the store unchanged, so that the watch reports the write as a change.
    pub async fn apply_unrecorded(
        &self,
        key: &ResourceKey,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Result<WriteResult, Error> {
        self.with_lock(key, self.write(key, &decide).instrument(resource_span(key))).await
    }

    /// Like [`Self::apply`] or [`Self::apply_unrecorded`], but also returns the second result of `decide`. After each conflict,
    /// `decide` is called again, so this is the result of its last call.
    pub async fn apply_returning<T: Default + Send>(
        &self,
        key: &ResourceKey,
        recording: Recording,
        decide: impl Fn(Option<&Object>) -> (Decision, T) + Sync,
    ) -> Result<(WriteResult, T), Error> {
        let last = Mutex::new(T::default());
        let attempt = |existing: Option<&Object>| {
            let (decision, result) = decide(existing);
            *last.lock() = result;
            decision
        };
        let written = match recording {
            Recording::InStore => self.apply(key, attempt).await?,
            Recording::ByWatch => self.apply_unrecorded(key, attempt).await?,
        };
        Ok((written, last.into_inner()))
    }

    /// Returns true if a copy of the original with this UID exists. Asks the API server, because the store may be outdated.
    pub async fn has_copy(&self, key: &ResourceKey, uid: &SourceUid) -> Result<bool, Error> {
        Ok(self.read(key).await?.is_some_and(|object| object.source_uid().as_ref() == Some(uid)))
    }

    /// Reads the resource from the API server, because the store may be outdated or exclude it.
    pub async fn read(&self, key: &ResourceKey) -> Result<Option<Arc<Object>>, Error> {
        self.backend.get(key).await
    }

    /// Reads the resource's metadata from the API server, because the store has no `managedFields`.
    pub async fn read_metadata(&self, key: &ResourceKey) -> Result<Option<ObjectMeta>, Error> {
        self.backend.get_metadata(key).await
    }

    /// Returns true if `object`, which the watch has reported, is still the newest known state and was not written by this
    /// process. Waits for a write under way, because the watch can be faster than that write's response.
    pub async fn is_written_elsewhere(&self, key: &ResourceKey, object: &Arc<Object>) -> bool {
        let known = self.with_lock(key, async { self.stores.of(key.kind).get(key) }).await;
        known.is_some_and(|known| Arc::ptr_eq(&known, object))
    }

    /// Runs `act` while no other call holds the lock of this resource. The lock is dropped when no call waits for it.
    async fn with_lock<T>(&self, key: &ResourceKey, act: impl Future<Output = T>) -> T {
        let turn = Arc::clone(self.busy.lock().entry(key.clone()).or_default());
        let outcome = {
            let _mine = turn.lock().await;
            act.await
        };
        drop(turn);
        let mut busy = self.busy.lock();
        if busy.get(key).is_some_and(|turn| Arc::strong_count(turn) == 1) {
            busy.remove(key);
        }
        outcome
    }

    /// Stores a change by the owner in the mirror, and writes the resource as `decide` says.
    ///
    /// An unavailable API server is waited for up to `WRITE_TIMEOUT`, and then a background task goes on trying. If the API
    /// server refuses the resource, this returns at once, and that task tries again after growing delays, unless the refusal is
    /// final. A newer change replaces the refused one. The background task also writes the change if the caller is cancelled,
    /// because the owner relies on accepted changes.
    pub async fn accept(
        &self,
        key: &ResourceKey,
        accept: impl FnOnce(&mut Mirror),
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Result<WriteResult, Error> {
        accept(&mut self.mirror.lock());
        let mut pending = PendingWrite { reconciler: self, key: Some(key.clone()) };
        let done = retry_as_asked(WRITE_TIMEOUT, Error::retry_after, || self.apply(key, &decide)).await;
        match &done {
            Ok(_) => {
                pending.key = None;
                if self.mirror.lock().end_refusal(key) {
                    // The earlier refusal may have left the resource in the queue with a long backoff, which ends here.
                    self.queue.enqueue_now(key.clone(), Cause::Unwritten);
                }
            }
            // `pending` keeps the key, so the background task goes on trying.
            Err(error) if error.is_unavailable() => {}
            Err(error) => {
                pending.key = None;
                self.note_refusal(key, error);
                if error.is_transient() {
                    self.queue.enqueue_failed(key.clone(), Cause::Unwritten);
                }
            }
        }
        done
    }

    /// Returns the API server's refusal of this very state, if it has refused it before. The state is then tried again in the
    /// background, so that a resync that repeats many refused resources delays no others.
    pub fn refused_before(&self, key: &ResourceKey, wanted: &Arc<Object>) -> Option<Refusal> {
        let refusal = {
            let mirror = self.mirror.lock();
            let is_same = matches!(mirror.get(key), Some(Desired::Present(known)) if known == wanted);
            if !is_same {
                return None;
            }
            mirror.refusal(key)?.clone()
        };
        self.mark(key.clone(), Cause::Unwritten);
        Some(refusal)
    }

    /// Records in the mirror that the API server refused the resource. Returns true if the reason should be reported to users now.
    fn note_refusal(&self, key: &ResourceKey, error: &Error) -> bool {
        self.mirror.lock().refuse(key, error.to_string(), !error.is_transient(), clock::now())
    }

    /// Queues the resource for the background task, which gives it the state that its owner wants. During a pause, or if somebody
    /// keeps changing the resource, that task may delay the write.
    pub fn mark(&self, key: ResourceKey, cause: Cause) {
        self.queue.enqueue(key, cause);
    }
}

/// Returns the span of a write. With this level, it names the resource on the log lines of every level.
fn resource_span(key: &ResourceKey) -> tracing::Span {
    tracing::error_span!("resource", %key)
}
