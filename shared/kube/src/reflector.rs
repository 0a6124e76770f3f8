//! Follows objects of one namespace: Tiphys' own ConfigMaps, Leases and rollouts, and Argo CD's settings and cluster Secrets.
//!
//! The same rules hold for all of these objects:
//!
//! - **Not read yet.** Nothing is reported before the first list is complete, so a part of it is never taken for all.
//! - **Forbidden.** The reflector keeps trying, and [`ReadStatus::ready`] returns: a permission that is missing after an upgrade
//!   must not keep agents out.
//! - **Unavailable.** The last known objects stay. Each outage is logged once.
//! - **Lost.** An object that a later list lacks is reported like a deleted one.
//! - **Unparsable.** One object that cannot be parsed makes each list fail, so no changes are reported until it is mended.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::mem;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::client::{api_message, is_forbidden};
use super::informer::ListWatch;

/// The Kubernetes types that a [`Reflector`] can watch. It is implemented for all that qualify.
pub trait Followed: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + 'static {}

impl<K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + 'static> Followed for K {}

/// The objects of a namespace that a [`Reflector`] watches.
#[derive(Clone, Copy, Debug)]
pub enum Select<'a> {
    All,
    Name(&'a str),
    /// The objects that match this label selector.
    Labels(&'a str),
}

/// A change to one object. `old` is `None` if the object is new, and `new` is `None` if it is gone or the reflector's `read`
/// leaves it out. After a list, unchanged objects are reported too, so both can be equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change<V> {
    pub name: String,
    pub old: Option<V>,
    pub new: Option<V>,
}

/// Why the objects cannot be read at the moment.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    message: String,
    /// True if the API server refuses the list for lack of permission, which lasts until an administrator acts.
    pub is_forbidden: bool,
}

#[derive(Clone, Debug, Default)]
struct ReadProgress {
    /// True once the first list has been read.
    is_read: bool,
    /// The last failure, unless a list or a change has arrived since.
    failure: Option<Failure>,
}

/// Tells other tasks whether a [`Reflector`] has read its objects, and whether it is failing. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ReadStatus(watch::Sender<ReadProgress>);

impl ReadStatus {
    /// Returns true once the first list has been read.
    pub fn is_read(&self) -> bool {
        self.0.borrow().is_read
    }

    /// Returns true if the objects have been read, and no request has failed since the last list or change.
    pub fn is_current(&self) -> bool {
        let state = self.0.borrow();
        state.is_read && state.failure.is_none()
    }

    /// Waits until the objects have been read, or the API server has refused them for lack of permission. Meanwhile,
    /// `waiting_for` gets the message of each other failure.
    pub async fn ready(&self, waiting_for: impl Fn(&str)) {
        let is_ready = |progress: &ReadProgress| match &progress.failure {
            Some(failure) if failure.is_forbidden => true,
            Some(failure) => {
                waiting_for(&failure.message);
                progress.is_read
            }
            None => progress.is_read,
        };
        // Waiting only fails if the sender is dropped, and `self` holds it.
        let _ = self.0.subscribe().wait_for(is_ready).await;
    }
}

/// Watches objects of the type `K`, and keeps a value `V` for each: the whole object, or the part that its user needs.
pub struct Reflector<'a, K, V = K> {
    events: BoxStream<'static, watcher::Result<Event<K>>>,
    read: Box<dyn FnMut(K) -> Option<V> + Send + 'a>,
    before_list: Box<dyn FnMut() + Send + 'a>,
    objects: BTreeMap<String, V>,
    /// The objects of the list that is being read. They replace `objects` when the list is complete.
    listed: BTreeMap<String, V>,
    status: ReadStatus,
    /// The words for the watched objects in messages, such as "the Leases".
    subject: String,
    /// The effect that a failure has for users. See [`Self::warning`].
    consequence: Option<&'static str>,
}

impl<K: Followed> Reflector<'_, K> {
    /// Makes a reflector that watches the one object with this name, and keeps all of it.
    pub fn one(api: Api<K>, name: &str) -> Self {
        Self::new(api, Select::Name(name), Some)
    }

    /// Waits for the next change of the object or the next list, and returns the object, or `None` if it does not exist.
    /// After a list, the result can equal the previous one. Cancel safe.
    ///
    /// # Errors
    /// See [`Self::changed`].
    pub async fn next_state(&mut self) -> Result<Option<K>, Failure> {
        self.changed().await?;
        Ok(self.objects.values().next().cloned())
    }
}

impl<'a, K: Followed, V: Clone> Reflector<'a, K, V> {
    /// Makes a reflector for the selected objects. `read` gets each state of an object as it arrives, and returns the
    /// part to keep, or `None` to leave the object out.
    pub fn new(api: Api<K>, select: Select<'_>, read: impl FnMut(K) -> Option<V> + Send + 'a) -> Self {
        let kind = K::kind(&()).into_owned();
        let (subject, labels, fields) = match select {
            Select::All => (format!("the {kind}s"), None, None),
            Select::Name(name) => (format!("{kind} {name}"), None, Some(format!("metadata.name={name}"))),
            Select::Labels(labels) => (format!("the {kind}s with {labels}"), Some(labels.to_owned()), None),
        };
        Self::of_events(ListWatch::new(api, kind, labels, fields).into_stream(), subject, read)
    }

    fn of_events(
        events: BoxStream<'static, watcher::Result<Event<K>>>,
        subject: String,
        read: impl FnMut(K) -> Option<V> + Send + 'a,
    ) -> Self {
        Self {
            events,
            read: Box::new(read),
            before_list: Box::new(|| {}),
            objects: BTreeMap::new(),
            listed: BTreeMap::new(),
            status: ReadStatus::default(),
            subject,
            consequence: None,
        }
    }

    /// Logs the first failure of each outage as a warning, with `consequence` as its effect for users. Without this,
    /// failures are only logged for debugging.
    #[must_use]
    pub fn warning(self, consequence: &'static str) -> Self {
        Self { consequence: Some(consequence), ..self }
    }

    /// Publishes in `status` whether the objects have been read.
    #[must_use]
    pub fn reporting_to(self, status: &ReadStatus) -> Self {
        Self { status: status.clone(), ..self }
    }

    /// Runs `call` before each list, so that the user can forget resource versions: the list may come from a restored
    /// API server, whose versions are lower than those that were seen.
    #[must_use]
    pub fn before_list(self, call: impl FnMut() + Send + 'a) -> Self {
        Self { before_list: Box::new(call), ..self }
    }

    /// Returns the kept value of each object, by the name of the object.
    pub fn objects(&self) -> &BTreeMap<String, V> {
        &self.objects
    }

    /// Waits for the next change, or for the next list. After a list, it returns a change for each object that exists, even
    /// if it is unchanged, and for each that the list no longer has. Cancel safe.
    ///
    /// # Errors
    /// Fails for each request that fails. It can be called again at once, because it backs off by itself.
    pub async fn changed(&mut self) -> Result<Vec<Change<V>>, Failure> {
        loop {
            let Some(event) = self.events.next().await else { return std::future::pending().await };
            let changes = match event.map_err(|error| self.fail(&error))? {
                Event::Init => {
                    self.listed.clear();
                    (self.before_list)();
                    continue;
                }
                Event::InitApply(object) => {
                    let name = object.name_any();
                    if let Some(value) = (self.read)(object) {
                        self.listed.insert(name, value);
                    }
                    continue;
                }
                Event::InitDone => self.finish_list(),
                Event::Apply(object) => {
                    let name = object.name_any();
                    let new = (self.read)(object);
                    vec![self.set(name, new)]
                }
                Event::Delete(object) => vec![self.set(object.name_any(), None)],
            };
            self.status.0.send_replace(ReadProgress { is_read: true, failure: None });
            return Ok(changes);
        }
    }

    fn set(&mut self, name: String, new: Option<V>) -> Change<V> {
        let old = match &new {
            Some(value) => self.objects.insert(name.clone(), value.clone()),
            None => self.objects.remove(&name),
        };
        Change { name, old, new }
    }

    /// Replaces the kept objects by those of the completed list. Returns a change for each lost object, and then one for
    /// each listed object.
    fn finish_list(&mut self) -> Vec<Change<V>> {
        let listed = mem::take(&mut self.listed);
        let lost: Vec<_> = self.objects.keys().filter(|name| !listed.contains_key(*name)).cloned().collect();
        let mut changes = Vec::with_capacity(lost.len() + listed.len());
        for name in lost {
            changes.push(self.set(name, None));
        }
        for (name, value) in listed {
            changes.push(self.set(name, Some(value)));
        }
        changes
    }

    /// Logs a failed request, publishes it in the [`ReadStatus`], and returns it as a [`Failure`].
    fn fail(&self, error: &watcher::Error) -> Failure {
        let subject = &self.subject;
        let failure = match error {
            watcher::Error::InitialListFailed(error) if is_forbidden(error) => Failure {
                message: format!(
                    "cannot read {subject}: {}; allow this process to list and watch in its namespace",
                    api_message(error)
                ),
                is_forbidden: true,
            },
            error => Failure { message: format!("cannot read {subject}: {error}"), is_forbidden: false },
        };

        // An outage is warned about once, and again if it changes between "forbidden" and any other cause.
        let was_forbidden = self.status.0.borrow().failure.as_ref().map(|known| known.is_forbidden);
        let is_new_outage = was_forbidden != Some(failure.is_forbidden);
        match self.consequence {
            Some(consequence) if is_new_outage => {
                tracing::warn!(error = failure.message, "{consequence}; retrying");
            }
            _ => tracing::debug!(error = failure.message, "a watch failed; retrying"),
        }
        self.status.0.send_modify(|state| state.failure = Some(failure.clone()));
        failure
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::core::Status;

    use super::*;

    type Item = watcher::Result<Event<ConfigMap>>;

    fn map(name: &str) -> ConfigMap {
        let mut map = ConfigMap::default();
        map.metadata.name = Some(name.to_owned());
        map
    }

    fn list(names: &[&str]) -> Vec<Item> {
        let objects = names.iter().map(|name| Event::InitApply(map(name)));
        [Event::Init].into_iter().chain(objects).chain([Event::InitDone]).map(Ok).collect()
    }

    fn refusal(code: u16) -> Item {
        let status = Status { code, ..Status::default() };
        Err(watcher::Error::InitialListFailed(kube::Error::Api(Box::new(status))))
    }

    fn reflector(events: impl IntoIterator<Item = Vec<Item>>) -> Reflector<'static, ConfigMap, ()> {
        let events: Vec<Item> = events.into_iter().flatten().collect();
        Reflector::of_events(futures::stream::iter(events).boxed(), "maps".to_owned(), |_| Some(()))
    }

    #[tokio::test]
    async fn object_missing_in_later_list_is_lost() {
        let mut maps = reflector([list(&["a", "b"]), list(&["b"])]);
        assert_eq!(maps.changed().await.unwrap().len(), 2);
        let change = |name: &str, new| Change { name: name.to_owned(), old: Some(()), new };
        assert_eq!(maps.changed().await.unwrap(), [change("a", None), change("b", Some(()))]);
    }

    #[tokio::test]
    async fn interrupted_list_changes_nothing() {
        let broken = vec![Ok(Event::Init), Ok(Event::InitApply(map("c"))), refusal(503)];
        let mut maps = reflector([list(&["a"]), broken, list(&["a"])]);
        maps.changed().await.unwrap();
        maps.changed().await.unwrap_err();
        assert!(maps.status.is_read() && !maps.status.is_current());
        maps.changed().await.unwrap();
        assert_eq!(Vec::from_iter(maps.objects().keys()), ["a"]);
    }

    #[tokio::test]
    async fn ready_when_forbidden_but_not_when_unavailable() {
        for (code, is_ready) in [(403, true), (401, false), (410, false), (429, false), (503, false)] {
            let mut maps = reflector([vec![refusal(code)]]);
            maps.changed().await.unwrap_err();
            assert_eq!(maps.status.ready(|_| {}).now_or_never().is_some(), is_ready, "{code}");
            assert!(!maps.status.is_read());
        }
    }
}
