//! Watches one kind of resource, keeps a copy, and reports each change once.
//!
//! The [`Store`] is updated before a [`Change`] is delivered. Deletions that no watch reported are found by the next
//! list, and delivered as [`Change::Deleted`].

mod list_watch;
mod objects;
mod stores;

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use http::StatusCode;
use kube::Api;
use kube::runtime::watcher::{self, Event};
use parking_lot::RwLock;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::{GROUP, Watched};
use tiphys_model::{Kind, Object, ResourceKey, SourceUid};
use tokio::sync::{Notify, SetOnce, broadcast, watch};
use tokio_util::sync::CancellationToken;

use self::list_watch::WatchStatus;
pub use self::list_watch::{
    COUNTED_VERSIONS, ListWatch, WATCH_SECONDS, current_resource_version, is_restored, number,
};
use self::objects::Objects;
pub use self::stores::{Stores, WatchOptions};
use super::client::CHECK_CREDENTIALS;
use super::event_recorder::{self, EventRecorder, Regarding};
use super::lists::Unreadable;
use super::write_result::WriteResult;

/// How many keys a receiver of [`Store::changed_keys`] may lag behind before it misses the oldest.
const CHANGED_KEYS: usize = 1024;

/// A change to one watched object.
#[derive(Clone, Debug)]
pub enum Change {
    /// The object was created or updated.
    Applied {
        /// The state before the change, or `None` if the object was not in the cache.
        old: Option<Arc<Object>>,
        new: Arc<Object>,
    },
    /// The object was deleted, no longer matches the informer's selectors, or is missing from a new list, as after a restore
    /// of the API server. This is its last known state.
    Deleted(Arc<Object>),
}

impl Change {
    /// Returns the former state of the object if resource versions that were remembered for it are no longer meaningful.
    /// That is so if it was deleted, or if its version did not grow: the API server was then restored, and will give the
    /// same versions to other states.
    pub fn with_void_versions(&self) -> Option<&Arc<Object>> {
        match self {
            Self::Applied { old, new } => old.as_ref().filter(|old| version(new) <= version(old)),
            Self::Deleted(last) => Some(last),
        }
    }

    /// Returns the current state of the object, or its last known state if it was deleted.
    pub fn object(&self) -> &Arc<Object> {
        match self {
            Self::Applied { new, .. } => new,
            Self::Deleted(last) => last,
        }
    }
}

/// The in-memory cache of the resources of one kind that an informer watches. It is empty until the first list, and keeps its
/// objects while the API server is unreachable. Clones share it.
#[derive(Clone, Debug)]
pub struct Store<K = Kind> {
    kind: K,
    content: Arc<RwLock<Content<K>>>,
    /// The outcome of the first list, once it is known. This is not a watch channel, which would wake the waiting tasks in
    /// a random order that no seed of the simulation repeats.
    first_list: Arc<SetOnce<FirstList>>,
    status: Arc<WatchStatus>,
    own_writes: Arc<OnceLock<Observer>>,
    /// The channel of [`Self::changed_keys`], which is created at its first use.
    changed_keys: Arc<OnceLock<broadcast::Sender<ResourceKey<K>>>>,
}

/// How the wait for an informer's first list has ended.
#[derive(Debug, PartialEq, Eq)]
enum FirstList {
    Read,
    /// The informer ended before it could read a list.
    Abandoned,
}

/// Publishes the outcome of an informer's first list. If it is dropped before that list, it reports it as abandoned, so
/// that no task waits for ever.
#[derive(Debug)]
struct FirstListSender(Arc<SetOnce<FirstList>>);

impl FirstListSender {
    fn send(&self, outcome: FirstList) {
        // Only the first outcome counts. Later lists, and the end of the informer after a list, change nothing.
        let _ = self.0.set(outcome);
    }
}

impl Drop for FirstListSender {
    fn drop(&mut self) {
        self.send(FirstList::Abandoned);
    }
}

/// A function that is told about the writes of this process. See [`Store::observe_own_writes`].
struct Observer(Box<dyn Fn(&Change) + Send + Sync>);

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Observer")
    }
}

#[derive(Debug)]
struct Content<K> {
    objects: Objects<K>,
    /// The objects whose current state cannot be parsed, with the reason. `objects` keeps their last readable state, if any.
    unreadable: BTreeMap<ResourceKey<K>, Unreadable>,
    /// The resource for whose creation or update `on_change` is running, with its former state, which is `None` if it is new.
    /// The field is `None` at all other times.
    reporting: Option<(ResourceKey<K>, Option<Arc<Object>>)>,
    /// The resource version of the newest object, deletion or completed list that the informer has seen. Bookmarks do not
    /// advance it, and it starts from 0 with each list.
    watched: u64,
    /// The resource version of the newest object or deletion that the informer has seen. Unlike `watched`, it does not
    /// include the version of a list itself.
    changed: u64,
    /// A counter that grows when a list begins and when it ends, so it is odd while a list is being read.
    lists: u64,
}

impl<K> Default for Content<K> {
    fn default() -> Self {
        Self {
            objects: Objects::default(),
            unreadable: BTreeMap::new(),
            reporting: None,
            watched: 0,
            changed: 0,
            lists: 0,
        }
    }
}

impl<K> Content<K> {
    /// Advances the newest known resource versions to that of `object`.
    fn note_change(&mut self, object: &Object) {
        self.changed = self.changed.max(version(object));
        self.watched = self.watched.max(self.changed);
    }
}

/// Identifies the last list of a [`Store`], to detect another one during a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListGeneration(u64);

impl<K: Watched> Store<K> {
    pub fn get(&self, key: &ResourceKey<K>) -> Option<Arc<Object>> {
        self.content.read().objects.get(key).cloned()
    }

    /// Like [`Self::get`], but while the informer's `on_change` still runs for a creation or update of the object, returns the
    /// state before that change. A deleted object is gone at once.
    pub fn reported(&self, key: &ResourceKey<K>) -> Option<Arc<Object>> {
        let content = self.content.read();
        match &content.reporting {
            Some((changed, former)) if changed == key => former.clone(),
            Some(_) | None => content.objects.get(key).cloned(),
        }
    }

    /// Returns all cached objects, sorted by namespace and name.
    pub fn all(&self) -> Vec<Arc<Object>> {
        self.content.read().objects.all()
    }

    /// Returns the cached objects of one namespace, sorted by name.
    pub fn in_namespace(&self, namespace: &str) -> Vec<Arc<Object>> {
        self.with_prefix(&ResourceKey::new(self.kind, namespace, ""))
    }

    /// Returns the cached objects whose keys [start with](ResourceKey::starts_with) `prefix`, sorted by name.
    pub fn with_prefix(&self, prefix: &ResourceKey<K>) -> Vec<Arc<Object>> {
        self.content.read().objects.with_prefix(prefix)
    }

    /// Keeps an index of the objects by the text that `text_of` returns. A store has only one index, so this replaces another.
    pub fn index_by(&self, text_of: fn(&Object) -> &str) {
        self.content.write().objects.index_by(text_of);
    }

    /// Returns the objects that [`Self::index_by`] has filed under one of `texts`, sorted by namespace and name.
    pub fn indexed(&self, texts: &[&str]) -> Vec<Arc<Object>> {
        self.content.read().objects.indexed(texts)
    }

    /// Returns a number that grows with each change of the cached objects, also with the writes of this process.
    pub fn revision(&self) -> u64 {
        self.content.read().objects.revision()
    }

    /// Returns true if the API server has the object with this UID, or a copy of it, but its current state cannot be parsed.
    /// Such an object was not deleted, even if the other methods of the store do not return it.
    pub fn has_unreadable(&self, uid: &SourceUid) -> bool {
        let content = self.content.read();
        content.unreadable.values().any(|item| item.object.origin_uid() == *uid)
    }

    /// Returns true if the API server has this object, but its current state cannot be parsed.
    pub fn is_unreadable(&self, key: &ResourceKey<K>) -> bool {
        self.content.read().unreadable.contains_key(key)
    }

    pub fn len(&self) -> usize {
        self.content.read().objects.len()
    }

    pub fn is_empty(&self) -> bool {
        self.content.read().objects.is_empty()
    }

    pub fn kind(&self) -> K {
        self.kind
    }

    /// Returns true once the first list has been read. It stays true while the watch is broken, so it does not mean that the
    /// cache is up to date.
    pub fn is_synced(&self) -> bool {
        self.first_list.get() == Some(&FirstList::Read)
    }

    /// Asks the informer to list the resources again, because another process has seen newer changes. Waiting for the
    /// watch would be slower: it reports a resource version only with the next change, or after up to half a minute.
    /// The new list begins no sooner than five seconds after the previous one.
    pub fn request_list(&self) {
        self.status.outdated.notify_one();
    }

    /// Returns the resource version up to which all changes are in the cache and have been reported. It is 0 before the first
    /// list, and can fall if the API server is restored.
    pub fn reached(&self) -> u64 {
        self.status.reached.load(Ordering::Acquire)
    }

    /// Returns false before the first list, and after the watch was interrupted, until it is certain that the API server was
    /// not restored from a backup meanwhile, or it has been listed again. A restored one reuses resource versions, so a write
    /// that is based on this cache could replace a newer state.
    pub fn is_current(&self) -> bool {
        self.status.is_current.load(Ordering::Acquire)
    }

    /// Returns true if the informer has noticed at any time since it began that the API server was restored from an older
    /// state. It stays true after the resources have been listed again.
    pub fn was_restored(&self) -> bool {
        self.status.was_restored.load(Ordering::Acquire)
    }

    /// Returns true while a list is being read. Resources that are reported as gone meanwhile were not necessarily
    /// deleted: the API server may have been restored from an older state.
    pub fn is_listing(&self) -> bool {
        self.content.read().lists % 2 == 1
    }

    /// Returns the value to take before a write and to pass to [`Self::record_write`] afterwards.
    pub fn list_generation(&self) -> ListGeneration {
        ListGeneration(self.content.read().lists)
    }

    /// Adds a write of this process to the cache, so that the watch does not report it as a change. If the watch was
    /// faster than the response, it has reported the write already, and the reported object is replaced. Only `Created` and
    /// `Updated` are added; the other results are left for the watch to report.
    ///
    /// Nothing is added if the cache differs by more than this write, because changes by others must be reported. Nor is
    /// anything added if a list was read since `began`: the resource may have been deleted before that list, and no watch
    /// would report the deletion.
    pub fn record_write(&self, done: &WriteResult, began: ListGeneration) {
        let mut content = self.content.write();
        let ListGeneration(lists_before) = began;
        let began_during_list = lists_before % 2 == 1;
        if began_during_list || content.lists != lists_before {
            return;
        }
        let (WriteResult::Created(written) | WriteResult::Updated { object: written, .. }) = done else {
            return;
        };

        let key = written.key(self.kind);
        let is_only_difference = match (content.objects.get(&key), done) {
            (Some(known), WriteResult::Updated { from, .. }) => {
                [from, written.resource_version()].contains(&known.resource_version())
            }
            // If the watch is already past the creation, the object is missing because it was deleted since.
            (None, WriteResult::Created(_)) => version(written) > content.watched,
            _ => false,
        };
        if !is_only_difference {
            return;
        }

        let old = content.objects.insert(key, Arc::clone(written));
        drop(content);
        self.announce(written);
        if let Some(Observer(observer)) = self.own_writes.get() {
            observer(&Change::Applied { old, new: Arc::clone(written) });
        }
    }

    /// Calls `observer` for each write that [`Self::record_write`] adds to the cache, since the watch does not report
    /// those. A store has only one observer: further calls are ignored.
    pub fn observe_own_writes(&self, observer: impl Fn(&Change) + Send + Sync + 'static) {
        self.own_writes.get_or_init(|| Observer(Box::new(observer)));
    }

    /// Returns a receiver of the keys of objects that are created or updated from now on, by this process or by others. A slow
    /// receiver misses some, so it suits only work that may be left out.
    pub fn changed_keys(&self) -> broadcast::Receiver<ResourceKey<K>> {
        self.changed_keys.get_or_init(|| broadcast::Sender::new(CHANGED_KEYS)).subscribe()
    }

    fn announce(&self, object: &Object) {
        if let Some(changed_keys) = self.changed_keys.get() {
            // Sending fails only if no receiver is left.
            let _ = changed_keys.send(object.key(self.kind));
        }
    }

    /// Waits until the first list has been read, however long that keeps failing. It also returns if the informer ends
    /// without one, so `is_synced` may still be false.
    pub async fn synced(&self) {
        self.first_list.wait().await;
    }
}

impl Store {
    /// Returns the resource version that another process must have reached to have all changes that this cache has.
    ///
    /// For Applications, which change all the time, it is the version of the last list unless a change is newer. That
    /// also covers deletions which no watch has reported. For the other kinds it is the version of the newest change.
    /// They change rarely, and another process would reach a later version only with its next list.
    pub fn newest_change(&self) -> u64 {
        let content = self.content.read();
        if self.kind == Kind::Application { content.watched } else { content.changed }
    }
}

/// For each kind whose first list has failed and not succeeded since, the latest error. A kind that is still at its first
/// attempt has no entry, and failures after the first list are not recorded.
pub type ListErrors<K = Kind> = BTreeMap<K, ListError>;

/// Why the first list of a kind has failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListError {
    /// The message for administrators, with a remedy if one is known.
    pub reason: String,
    /// True if this process lacks the permission to list or watch the kind.
    pub is_forbidden: bool,
    /// True if the API server does not know the kind, because its CRD is not installed.
    pub is_undefined: bool,
}

/// The resources that one informer watches.
#[derive(Clone, Debug)]
pub struct Scope<K = Kind> {
    pub kind: K,
    /// The namespace to watch, or `None` for all namespaces.
    pub namespace: Option<String>,
    /// A label selector in Kubernetes' syntax, which limits the watched objects.
    pub labels: Option<String>,
    /// A field selector in Kubernetes' syntax, which limits the watched objects.
    pub fields: Option<String>,
}

/// Lists and watches one kind of resource, and keeps its [`Store`] up to date.
#[derive(Debug)]
pub struct Informer<K = Kind> {
    api: Api<Object>,
    scope: Scope<K>,
    store: Store<K>,
    first_list: FirstListSender,
    /// Is notified after each completed list. Only one waiting task is woken.
    pub relisted: Arc<Notify>,
    /// Publishes why the first list fails, until it succeeds.
    pub list_errors: watch::Sender<ListErrors<K>>,
    /// Records a Kubernetes Event about each object that cannot be parsed. The default recorder drops them.
    pub recorder: EventRecorder,
}

impl<K: Watched> Informer<K> {
    pub fn new(client: &kube::Client, scope: Scope<K>) -> Self {
        let store = Store {
            kind: scope.kind,
            content: Arc::default(),
            first_list: Arc::default(),
            status: Arc::default(),
            own_writes: Arc::default(),
            changed_keys: Arc::default(),
        };
        let api = super::kinds::api(client, scope.kind, scope.namespace.as_deref());
        Self {
            api,
            scope,
            first_list: FirstListSender(Arc::clone(&store.first_list)),
            store,
            relisted: Arc::default(),
            list_errors: watch::Sender::default(),
            recorder: EventRecorder::default(),
        }
    }

    pub fn store(&self) -> Store<K> {
        self.store.clone()
    }

    /// Watches until `cancel`, and calls `on_change` for each change in order. Failures are logged and retried after
    /// growing delays, also if the API server is unreachable or refuses the watch.
    pub async fn run(self, cancel: CancellationToken, mut on_change: impl FnMut(Change) + Send) {
        let Scope { kind, labels, fields, .. } = self.scope.clone();
        let mut source = ListWatch::of_objects(self.api.clone(), kind.to_string(), labels, fields);
        source.status = Arc::clone(&self.store.status);
        // The keys of all objects that the current list has returned so far.
        let mut listed = HashSet::new();
        loop {
            let event = tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                event = source.next_event() => event,
            };
            match event {
                Ok(Event::Init) => {
                    listed.clear();
                    self.begin_list();
                }
                Ok(Event::InitApply(Ok(object))) => {
                    let key = object.key(kind);
                    if self.has_newer_version(&key, &object) {
                        source.note_restored();
                    }
                    listed.insert(key);
                    // A list is newer than the cache, to which no writes are added meanwhile. Contents are compared,
                    // because after a restore its versions can still be lower.
                    self.apply(object, has_same_content, &mut on_change);
                }
                Ok(Event::InitApply(Err(unreadable))) => {
                    listed.insert(unreadable.object.key(kind));
                    self.record_unreadable(unreadable, &mut on_change);
                }
                Ok(Event::InitDone) => {
                    self.forget_unlisted(&std::mem::take(&mut listed), &mut on_change);
                    self.finish_list(source.version());
                }
                Ok(Event::Apply(Ok(object))) => {
                    // The cache may already have this or a later write of this process.
                    let is_up_to_date = |cached: &Object, new: &Object| version(cached) >= version(new);
                    self.apply(object, is_up_to_date, &mut on_change);
                }
                Ok(Event::Apply(Err(unreadable))) => self.record_unreadable(unreadable, &mut on_change),
                Ok(Event::Delete(item)) => self.delete(item, &mut on_change),
                Err(error) => self.report_failure(&error),
            }
        }
    }

    fn begin_list(&self) {
        let mut content = self.store.content.write();
        // The counter becomes odd. It is odd already if the previous list failed halfway.
        content.lists |= 1;
        // The versions start afresh, because a restored API server counts from a lower one.
        content.watched = 0;
        content.changed = 0;
    }

    /// Records the resource version of a completed list, and wakes the tasks that wait for a list.
    fn finish_list(&self, list_version: u64) {
        {
            let mut content = self.store.content.write();
            content.watched = content.watched.max(list_version);
        }
        self.first_list.send(FirstList::Read);
        self.list_errors.send_if_modified(|list_errors| list_errors.remove(&self.scope.kind).is_some());
        self.relisted.notify_one();
    }

    /// Returns true if the cache has a later version of a listed object, which means that the API server was restored.
    fn has_newer_version(&self, key: &ResourceKey<K>, listed: &Object) -> bool {
        self.store
            .get(key)
            .is_some_and(|cached| cached.uid() == listed.uid() && version(&cached) > version(listed))
    }

    /// Removes an object that the watch reports as deleted, and reports the deletion if the object was cached.
    fn delete(&self, item: Result<Object, Unreadable>, on_change: &mut impl FnMut(Change)) {
        let object = match &item {
            Ok(object) => object,
            Err(unreadable) => &unreadable.object,
        };
        let key = object.key(self.scope.kind);
        let cached = {
            let mut content = self.store.content.write();
            content.note_change(object);
            content.unreadable.remove(&key);
            content.objects.remove(&key)
        };
        let Some(cached) = cached else { return };
        // If the final state cannot be parsed, the last readable one is reported.
        let last = item.map_or(cached, Arc::new);
        on_change(Change::Deleted(last));
    }

    /// Logs a failed list or watch. Until the first list has succeeded, the reason is also published in `list_errors`.
    fn report_failure(&self, error: &watcher::Error) {
        let kind = self.scope.kind;
        let remedy = remedy(kind, error);
        match remedy {
            Some(remedy) => {
                tracing::warn!(%kind, %error, remedy, "cannot watch these resources; trying again");
            }
            None => tracing::warn!(%kind, %error, "watch failed; trying again"),
        }
        if self.store.is_synced() {
            return;
        }

        let code = refusal_code(error);
        let list_error = ListError {
            reason: format!("{kind} cannot be read: {}", remedy.unwrap_or(&error.to_string())),
            is_forbidden: code == Some(StatusCode::FORBIDDEN),
            is_undefined: code == Some(StatusCode::NOT_FOUND),
        };
        self.list_errors.send_if_modified(|list_errors| {
            let previous = list_errors.insert(kind, list_error.clone());
            previous != Some(list_error)
        });
    }

    /// Records that the current state of an object cannot be parsed, and warns once about it. The cache keeps the last
    /// readable state, unless that belongs to an earlier object of the same name, which is then reported as deleted.
    fn record_unreadable(&self, unreadable: Unreadable, on_change: &mut impl FnMut(Change)) {
        let kind = self.scope.kind;
        let Unreadable { object, reason } = &unreadable;
        let key = object.key(kind);

        let mut content = self.store.content.write();
        content.note_change(object);
        let previous = content.unreadable.insert(key.clone(), unreadable.clone());
        let is_replaced = content.objects.get(&key).is_some_and(|cached| cached.uid() != object.uid());
        let replaced = if is_replaced { content.objects.remove(&key) } else { None };
        drop(content);

        let is_first_time = previous.is_none_or(|previous| previous.object.uid() != object.uid());
        if is_first_time {
            tracing::warn!(%key, reason, "a resource cannot be read; its copies are neither updated nor deleted");
            let note =
                format!("{reason}, so its copies are neither updated nor deleted: shorten or flatten it");
            self.recorder.record(
                Regarding::object(kind, object),
                event_recorder::Event::warning("Unreadable", "Synchronize", &note),
            );
        }
        if let Some(replaced) = replaced {
            on_change(Change::Deleted(replaced));
        }
    }

    /// Caches an object and reports the change. Nothing is reported if the cache has an object with the same UID, and
    /// `is_up_to_date(cached, new)` returns true.
    fn apply(
        &self,
        object: Object,
        is_up_to_date: impl Fn(&Object, &Object) -> bool,
        on_change: &mut impl FnMut(Change),
    ) {
        let new = Arc::new(object);
        let key = new.key(self.scope.kind);
        let old = {
            let mut content = self.store.content.write();
            content.note_change(&new);
            content.unreadable.remove(&key);
            let cached = content.objects.get(&key).filter(|cached| cached.uid() == new.uid());
            if cached.is_some_and(|cached| is_up_to_date(cached, &new)) {
                return;
            }
            let old = content.objects.insert(key.clone(), Arc::clone(&new));
            content.reporting = Some((key, old.clone()));
            old
        };
        self.store.announce(&new);

        match old {
            // Another object took the name while no watch ran. The deletion of the old one is reported first.
            Some(old) if old.uid() != new.uid() => {
                on_change(Change::Deleted(old));
                on_change(Change::Applied { old: None, new });
            }
            old => on_change(Change::Applied { old, new }),
        }
        self.store.content.write().reporting = None;
    }

    /// Removes the cached objects that a completed list lacks, reports them as deleted, and marks the list as ended.
    fn forget_unlisted(&self, listed: &HashSet<ResourceKey<K>>, on_change: &mut impl FnMut(Change)) {
        let gone: Vec<Arc<Object>> = {
            let mut content = self.store.content.write();
            content.unreadable.retain(|key, _| listed.contains(key));
            // This removes no new object of this process: writes are not added to the cache while a list is read.
            content.objects.remove_matching(|key| !listed.contains(key))
        };
        for last in gone {
            on_change(Change::Deleted(last));
        }
        self.store.content.write().lists += 1;
    }
}

fn has_same_content(one: &Object, other: &Object) -> bool {
    one.metadata == other.metadata && one.data == other.data && one.status == other.status
}

/// Returns the HTTP status with which the API server refused a list or a watch, or `None` for other errors.
fn refusal_code(error: &watcher::Error) -> Option<StatusCode> {
    match error {
        watcher::Error::InitialListFailed(kube::Error::Api(status))
        | watcher::Error::WatchStartFailed(kube::Error::Api(status)) => {
            StatusCode::from_u16(status.code).ok()
        }
        _ => None,
    }
}

/// Returns the remedy for an error that lasts until an administrator acts, or `None` for other errors.
fn remedy(kind: impl Watched, error: &watcher::Error) -> Option<&'static str> {
    let (group, ..) = kind.api();
    match refusal_code(error)? {
        StatusCode::NOT_FOUND if group == GROUP => Some(
            "the API server does not know argoproj.io: install Argo CD, or run kubectl apply --server-side -f manifests/crds",
        ),
        StatusCode::UNAUTHORIZED => Some(CHECK_CREDENTIALS),
        StatusCode::FORBIDDEN => Some(
            "give this process permission to get, list and watch them; `tiphys validate` says which are missing",
        ),
        _ => None,
    }
}

/// Returns the object's resource version as a number, or 0 if it is none.
pub fn version(object: &Object) -> u64 {
    number(object.resource_version())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn remedy_for_401_names_credentials_not_permissions() {
        let remedy_for = |code| {
            let status = kube::core::Status::failure("refused", "").with_code(code).boxed();
            remedy(Kind::Application, &watcher::Error::InitialListFailed(kube::Error::Api(status)))
        };
        assert_eq!(remedy_for(401), Some(CHECK_CREDENTIALS));
        assert!(remedy_for(403).unwrap().contains("permission to get, list and watch"));
        assert_eq!(remedy_for(500), None);
    }

    #[test]
    fn versions_are_void_unless_they_grow() {
        let at = |version: &str| {
            let object = json!({"metadata": {"name": "shop", "resourceVersion": version}});
            Arc::new(serde_json::from_value::<Object>(object).unwrap())
        };
        for (old, new, is_void) in
            [(None, "9", false), (Some("9"), "10", false), (Some("9"), "9", true), (Some("10"), "9", true)]
        {
            let change = Change::Applied { old: old.map(at), new: at(new) };
            assert_eq!(change.with_void_versions().is_some(), is_void, "{old:?} to {new}");
        }
        assert!(Change::Deleted(at("9")).with_void_versions().is_some());
    }
}
