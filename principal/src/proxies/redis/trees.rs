//! Cache of the resource trees of Applications on agents' clusters.
//!
//! Argo CD's server reads a tree for each event in each browser, one after the other, and gives up after three seconds.
//! Therefore readers share one request, and a tree is cached until its cluster reports a change. While a slow cluster
//! sends the new tree, readers get the cached one, and are notified when the new one arrives.
//!
//! A tree that was [prefetched](super::prefetch) needs no subscription: for a moment, it counts as current for the version of the
//! Application for which it was requested. The application controller writes a tree before the status that goes with it.
//!
//! While a cluster is offline, readers get a substitute for the tree, in which every health is `Unknown`. All other keys fail
//! then: `argocd app diff` would take old or empty managed resources for proof that nothing differs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tiphys_core::process::tasks;
use tiphys_model::argocd::overlay::split;
use tiphys_model::argocd::{Application, HealthStatus, SyncStatus};
use tiphys_model::cache_key::CacheKey;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Object, resource_tree};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::remote::{self, Failure};
use super::route::application_of;
use super::subscriptions::{Follower, MessageNumber, Subscriptions};
use crate::fleet::sessions::Agent;
use crate::fleet::sessions::pending_requests::NoAnswer;

/// For this time after a request for a new tree was sent, readers wait for it. Then they get the outdated one from the cache. If
/// none is cached, they wait until the request ends, unless the agent is silent.
const REFRESH_WAIT: Duration = Duration::from_millis(200);
/// For this time after its request, a prefetched tree counts as current without a subscription. Pods can change while their
/// Application does not, so it is short.
const PREFETCH_LIFETIME: Duration = Duration::from_secs(5);
/// Trees that were not read for this long are dropped, unless their cluster is offline.
const IDLE: Duration = Duration::from_secs(600);
/// Size limit of all cached trees together, in bytes. Beyond it, those that were read least recently are dropped.
const MAX_BYTES: usize = 64 << 20;

/// The value of a key, or `None` if it does not exist. The failure is shared among all readers of one request.
type RedisReadResult = Result<Option<Bytes>, Arc<Failure>>;

/// The cache of resource trees, by their Redis key.
pub(super) struct Trees {
    entries: Mutex<HashMap<String, CachedTree>>,
    subscriptions: Arc<Subscriptions>,
}

/// The key of a resource tree, with the Application that it belongs to.
struct TreeKey<'a> {
    key: &'a str,
    /// The channel on which the cluster announces changes of the tree.
    channel: String,
    is_compressed: bool,
    application: Arc<Object>,
}

/// The cached resource tree of one Application, and the request for a newer one.
struct CachedTree {
    agent: AgentName,
    /// Cancelled when the agent's session ends. The tree is then good only for a substitute.
    session: Option<CancellationToken>,
    application_uid: String,
    /// The channel on which the cluster announces changes of the tree.
    channel: String,
    value: Option<Bytes>,
    /// The circumstances in which `value` was requested.
    origin: Origin,
    request: Option<TreeRequest>,
    last_read: Instant,
    /// True if a reader may have got an outdated tree, and must be notified when the new one arrives.
    must_notify: bool,
    /// Keeps the agent subscribed to changes of the tree, from the first request that a reader has caused.
    follower: Option<Follower>,
}

/// The circumstances in which a tree was requested, which tell for how long it is current.
#[derive(Clone, Debug, Default)]
struct Origin {
    /// The latest message on the tree's channel at that time, or `None` if the agent was not subscribed.
    message: Option<MessageNumber>,
    /// It is `None` if a reader has caused the request.
    prefetch: Option<Prefetch>,
}

/// The change of an Application for which its tree was prefetched.
#[derive(Clone, Debug)]
struct Prefetch {
    /// The Application's resource version.
    version: String,
    /// The end of [`PREFETCH_LIFETIME`].
    until: Instant,
}

/// The reason for which a tree is looked up: Argo CD reads it, or is expected to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Read,
    Prefetch,
}

/// A running request for a tree, which all readers of that tree share.
#[derive(Clone)]
struct TreeRequest {
    answer: Shared<BoxFuture<'static, RedisReadResult>>,
    origin: Origin,
    /// Until this time, readers wait for the answer even if an older tree is cached.
    until: Instant,
}

/// The result of looking for a tree in the cache: it is current, or a request for it is under way.
enum Lookup {
    /// The cached tree is still the one that the cluster has.
    Current(Option<Bytes>),
    /// The tree is being requested from the cluster. `older` is the outdated one in the cache, if any.
    Requested { request: TreeRequest, older: Option<Bytes> },
}

impl TreeKey<'_> {
    /// Returns true if a reader gets the cached tree at once, because the last status of a sync could arrive while it waits.
    ///
    /// `Server.Watch` of Argo CD 3.4 to 3.6 reads the tree before it subscribes to the Application's changes. It misses those in between,
    /// and `argocd app wait` then hangs.
    fn is_hurried(&self, agent: &Agent) -> bool {
        if !agent.is_far() {
            return false;
        }
        let application = Application::of(&self.application);
        let status = application.status();
        let will_sync = application.sync_status() == Some(SyncStatus::OutOfSync)
            && application.spec().sync_policy().automated().is_some();
        will_sync
            || split(&self.application).1.hold.is_some()
            || application.health_status() == Some(HealthStatus::Progressing)
            || application.has_operation()
            || status.reconciled_at() < status.operation_finished_at()
    }

    /// Returns the tree to show while the cluster cannot be asked, for this `cause`. `last` is the last tree that it has sent.
    fn substitute(&self, last: Option<&[u8]>, cause: &str) -> Option<Bytes> {
        let application = Application::of(&self.application);
        resource_tree::substitute(application, last, cause, self.is_compressed).ok().map(Bytes::from)
    }
}

impl Origin {
    /// Returns true if a tree of this origin is still current. `message` is the latest one on its channel, or `None` without a
    /// subscription, and `version` is the Application's resource version.
    fn is_current(&self, message: Option<MessageNumber>, version: &str, now: Instant) -> bool {
        if message.is_some() {
            return self.message == message;
        }
        self.prefetch.as_ref().is_some_and(|prefetch| prefetch.version == version && now < prefetch.until)
    }
}

impl CachedTree {
    /// Returns false if the Application has moved to another agent, or has been replaced by another one of its name.
    fn belongs_to(&self, agent: &AgentName, tree: &TreeKey<'_>) -> bool {
        self.agent == *agent && self.application_uid == tree.application.uid()
    }

    /// Returns true if the entry's session has ended, and the agent has another one, `present`.
    fn is_of_earlier_session(&self, present: Option<&CancellationToken>) -> bool {
        self.session.as_ref().is_none_or(CancellationToken::is_cancelled)
            && present.is_some_and(|session| !session.is_cancelled())
    }

    fn size(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Trees {
    pub(super) fn new(subscriptions: Arc<Subscriptions>) -> Self {
        Self { entries: Mutex::default(), subscriptions }
    }

    /// Reads a key from the Redis of an agent's cluster. For a resource tree of a disconnected agent, returns a substitute.
    ///
    /// # Errors
    /// If the agent does not answer, or answers with an error. For other keys than trees, also if it is disconnected.
    pub(super) async fn get(self: &Arc<Self>, name: &AgentName, key: &str) -> RedisReadResult {
        let tree = self.tree_key(key);
        let is_hurried =
            self.connected(name).zip(tree.as_ref()).is_some_and(|(agent, tree)| tree.is_hurried(&agent));
        let tree = if is_hurried {
            tree
        } else {
            self.wait_for_outdated_prefetch(key).await;
            self.tree_key(key)
        };
        let answer = match (self.connected(name), &tree) {
            (Some(agent), Some(tree)) => self.get_tree(&agent, tree).await,
            (Some(agent), None) => self.read(&agent, key).await,
            (None, _) => Err(Arc::new(NoAnswer::NotConnected.into())),
        };
        // The agent may also have disconnected during the request.
        if answer.is_err()
            && self.connected(name).is_none()
            && let Some(tree) = &tree
            && let Some(substitute) = self.offline_tree(name, tree)
        {
            return Ok(Some(substitute));
        }
        answer
    }

    /// Fetches the tree with this key into the cache, unless it is current. Returns when the request has ended.
    pub(super) async fn prefetch(self: &Arc<Self>, agent: &Arc<Agent>, key: &str) {
        self.wait_for_outdated_prefetch(key).await;
        let Some(tree) = self.tree_key(key) else { return };
        if let Lookup::Requested { request, .. } = self.look_up(agent, &tree, Purpose::Prefetch) {
            // After a failure, a reader asks again and reports its own.
            let _ = request.answer.await;
        }
    }

    /// Waits for the end of a running prefetch if the Application has changed since it began, so that the caller does not get its
    /// older tree. With a slow cluster it waits no longer than readers do.
    async fn wait_for_outdated_prefetch(&self, key: &str) {
        let running = self.entries.lock().get(key).and_then(|entry| entry.request.clone());
        let Some(TreeRequest { answer, origin, until }) = running else { return };
        let Some(prefetch) = origin.prefetch else { return };
        let is_outdated =
            self.tree_key(key).is_some_and(|tree| tree.application.resource_version() != prefetch.version);
        if is_outdated {
            // The caller looks the tree up afterwards, whatever the outcome.
            let _ = tokio::time::timeout_at(until, answer).await;
        }
    }

    fn connected(&self, name: &AgentName) -> Option<Arc<Agent>> {
        self.subscriptions.principal.agents.get_connected(name)
    }

    /// Returns `None` unless `key` is that of a resource tree, and its Application exists.
    fn tree_key<'a>(&self, key: &'a str) -> Option<TreeKey<'a>> {
        let parsed = CacheKey::parse(key)?;
        let channel = parsed.tree_channel()?;
        let application = application_of(&self.subscriptions.principal, &parsed)?;
        Some(TreeKey { key, channel, is_compressed: parsed.is_compressed(), application })
    }

    /// Returns the substitute for a tree of a disconnected agent. It is made from the cached tree, if there is one.
    fn offline_tree(&self, name: &AgentName, tree: &TreeKey<'_>) -> Option<Bytes> {
        let mut last = None;
        if let Some(entry) = self.entries.lock().get_mut(tree.key)
            && entry.belongs_to(name, tree)
        {
            entry.last_read = Instant::now();
            last.clone_from(&entry.value);
        }
        tree.substitute(last.as_deref(), &format!("agent {name} is disconnected"))
    }

    /// Reads a tree of a connected agent, from the cache while it is current. If the cluster is slow to send a newer tree, the
    /// reader gets the outdated one, and a notification later. If the request fails quickly, the reader gets the error, even if
    /// an outdated tree is cached.
    async fn get_tree(self: &Arc<Self>, agent: &Arc<Agent>, tree: &TreeKey<'_>) -> RedisReadResult {
        match self.look_up(agent, tree, Purpose::Read) {
            Lookup::Current(value) => Ok(value),
            Lookup::Requested { request, older: None } if !agent.is_silent() => request.answer.await,
            Lookup::Requested { request, older } => {
                if !tree.is_hurried(agent)
                    && let Ok(answer) = tokio::time::timeout_at(request.until, request.answer).await
                {
                    return answer;
                }
                if let Some(entry) = self.entries.lock().get_mut(tree.key)
                    && entry.request.is_some()
                {
                    entry.must_notify = true;
                }
                Ok(older.or_else(|| tree.substitute(None, &format!("agent {} does not answer", agent.name))))
            }
        }
    }

    /// Returns the cached tree if it is current. Otherwise joins the running request for it, or starts one. A tree from an
    /// earlier session is dropped, because it can be days old.
    fn look_up(self: &Arc<Self>, agent: &Arc<Agent>, tree: &TreeKey<'_>, purpose: Purpose) -> Lookup {
        let key = tree.key;
        let version = tree.application.resource_version();
        let now = Instant::now();
        let message = self.subscriptions.latest_message(&tree.channel);
        let session = agent.session_token();
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get(key)
            && (entry.is_of_earlier_session(session.as_ref()) || !entry.belongs_to(&agent.name, tree))
        {
            entries.remove(key);
        }
        let entry = entries.entry(key.to_owned()).or_insert_with(|| CachedTree {
            agent: agent.name.clone(),
            session,
            application_uid: tree.application.uid().to_owned(),
            channel: tree.channel.clone(),
            value: None,
            origin: Origin::default(),
            request: None,
            last_read: now,
            must_notify: false,
            follower: None,
        });
        if purpose == Purpose::Read {
            entry.last_read = now;
        }
        if entry.value.is_some() && entry.origin.is_current(message, version, now) {
            return Lookup::Current(entry.value.clone());
        }

        let request = match (entry.request.clone(), purpose) {
            (Some(request), _) => request,
            (None, Purpose::Read) => {
                if entry.follower.is_none() {
                    entry.follower = self.subscriptions.follow(&tree.channel);
                }
                self.start_request(agent, key, Origin { message, prefetch: None })
            }
            (None, Purpose::Prefetch) => {
                let prefetch = Prefetch { version: version.to_owned(), until: now + PREFETCH_LIFETIME };
                self.start_request(agent, key, Origin { message, prefetch: Some(prefetch) })
            }
        };
        // If the tree has changed since the request was sent, the answer may lack that change.
        if request.origin.message != message {
            entry.must_notify = true;
        }
        entry.request = Some(request.clone());
        Lookup::Requested { request, older: entry.value.clone() }
    }

    /// Reads a tree in its own task, because the reader may give up before the tree arrives.
    fn start_request(self: &Arc<Self>, agent: &Arc<Agent>, key: &str, origin: Origin) -> TreeRequest {
        let trees = Arc::clone(self);
        let agent = Arc::clone(agent);
        let key = key.to_owned();
        let stored_origin = origin.clone();
        let task = tasks::spawn(async move {
            let answer = trees.read(&agent, &key).await;
            trees.store(&key, &answer, stored_origin);
            answer
        });
        let answer = async { task.await.unwrap_or_else(|_| Err(Arc::new(NoAnswer::Ended.into()))) };
        TreeRequest { answer: answer.boxed().shared(), origin, until: Instant::now() + REFRESH_WAIT }
    }

    async fn read(&self, agent: &Agent, key: &str) -> RedisReadResult {
        let metrics = &self.subscriptions.principal.metrics;
        metrics.redis_proxy_requests.with_label_values(&[agent.name.as_str(), "get"]).inc();
        let value = remote::get(agent, key).await.map_err(Arc::new)?;
        Ok(value.map(Bytes::from))
    }

    /// Caches the answer to a request for a tree, unless the request has failed. Readers that got an outdated tree are notified
    /// if the new one differs, or if the cluster has reported yet another change. Other trees are dropped if the cache has become
    /// too large.
    fn store(&self, key: &str, answer: &RedisReadResult, origin: Origin) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(key) else { return };
        entry.request = None;
        // A failed read does not replace the cached tree. A missing tree is not cached, because it may appear at any
        // time.
        let Ok(value) = answer else { return };

        let has_changed = entry.value != *value;
        entry.value.clone_from(value);
        let message = origin.message;
        entry.origin = origin;
        let must_notify = std::mem::take(&mut entry.must_notify);
        if must_notify && (has_changed || self.subscriptions.latest_message(&entry.channel) != message) {
            self.subscriptions.notify(&entry.channel);
        }
        evict_least_recently_read(&mut entries);
    }

    /// Periodically drops the trees that have not been read for [`IDLE`], except those of offline clusters. Never returns.
    pub(super) async fn run(&self) {
        loop {
            tokio::time::sleep(IDLE / 10).await;
            self.entries.lock().retain(|key, entry| {
                if entry.last_read.elapsed() < IDLE {
                    return true;
                }
                // The number of channels is limited, and connected clusters need them.
                drop(entry.follower.take());
                self.is_last_of_offline_cluster(key, entry)
            });
        }
    }

    /// Returns true if an entry has the last tree of an existing Application, whose agent is disconnected.
    fn is_last_of_offline_cluster(&self, key: &str, entry: &CachedTree) -> bool {
        entry.value.is_some()
            && self.connected(&entry.agent).is_none()
            && self.tree_key(key).is_some_and(|tree| entry.belongs_to(&entry.agent, &tree))
    }
}

/// Drops trees, the least recently read first, until all together take at most [`MAX_BYTES`].
fn evict_least_recently_read(entries: &mut HashMap<String, CachedTree>) {
    let mut size: usize = entries.values().map(CachedTree::size).sum();
    while size > MAX_BYTES {
        let with_tree = entries.iter().filter(|(_, entry)| entry.size() > 0);
        let Some((key, oldest)) = with_tree.min_by_key(|(_, entry)| entry.last_read) else { return };
        size -= oldest.size();
        let key = key.clone();
        entries.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetched_tree_is_current_briefly_and_for_one_version() {
        let now = Instant::now();
        let until = now + PREFETCH_LIFETIME;
        let origin = Origin { message: None, prefetch: Some(Prefetch { version: "7".to_owned(), until }) };
        assert!(origin.is_current(None, "7", now));
        assert!(!origin.is_current(None, "8", now));
        assert!(!origin.is_current(None, "7", until));
        assert!(!Origin::default().is_current(None, "7", now));
    }
}
