//! Cache of the resource trees of Applications on agents' clusters.
//!
//! Argo CD's server reads a tree for each event in each browser, one after the other, and gives up after three seconds.
//! Therefore readers share one request, and a tree is cached until its cluster reports a change. While a slow cluster
//! sends the new tree, readers get the cached one, and are notified when the new one arrives.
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
use tiphys_core::model::argocd::Application;
use tiphys_core::model::cache_key::CacheKey;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Object, resource_tree};
use tiphys_core::process::tasks;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::remote::{self, Failure};
use super::route::application_of;
use super::subscriptions::{Follower, MessageNumber, Subscriptions};
use crate::agents::Agent;
use crate::agents::pending_requests::NoAnswer;

/// For this time after a request for a new tree was sent, readers wait for it. Then they get the outdated one from the cache. If
/// none is cached, they wait until the request ends, unless the agent is silent.
const REFRESH_WAIT: Duration = Duration::from_millis(200);
/// Trees that were not read for this long are dropped, unless their cluster is offline.
const IDLE: Duration = Duration::from_secs(600);
/// Size limit of all cached trees together, in bytes. Beyond it, those that were read least recently are dropped.
const MAX_BYTES: usize = 64 << 20;

/// The value of a key, or `None` if it does not exist. The failure is shared among all readers of one request.
type Answer = Result<Option<Bytes>, Arc<Failure>>;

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
    /// The latest message on `channel` at the time when `value` was requested. It is `None` if the agent was not subscribed
    /// then, and such a tree never counts as current.
    message: Option<MessageNumber>,
    request: Option<TreeRequest>,
    last_read: Instant,
    /// True if a reader may have got an outdated tree, and must be notified when the new one arrives.
    must_notify: bool,
    /// Keeps the agent subscribed to changes of the tree.
    follower: Option<Follower>,
}

/// A running request for a tree, which all readers of that tree share.
#[derive(Clone)]
struct TreeRequest {
    answer: Shared<BoxFuture<'static, Answer>>,
    /// The latest message on the tree's channel at the time when the request was sent.
    message: Option<MessageNumber>,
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
    /// Returns the tree to show while the cluster cannot be asked, for this `cause`. `last` is the last tree that it has sent.
    fn substitute(&self, last: Option<&[u8]>, cause: &str) -> Option<Bytes> {
        let application = Application::of(&self.application);
        resource_tree::substitute(application, last, cause, self.is_compressed).ok().map(Bytes::from)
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

    /// Returns true if a tree is cached, the agent is subscribed to its changes, and `message`, the latest of them, is the
    /// same as when the tree was requested.
    fn is_current(&self, message: Option<MessageNumber>) -> bool {
        self.value.is_some() && message.is_some() && self.message == message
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
    pub(super) async fn get(self: &Arc<Self>, name: &AgentName, key: &str) -> Answer {
        let tree = self.tree_key(key);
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
    async fn get_tree(self: &Arc<Self>, agent: &Arc<Agent>, tree: &TreeKey<'_>) -> Answer {
        match self.look_up(agent, tree) {
            Lookup::Current(value) => Ok(value),
            Lookup::Requested { request, older: None } if !agent.is_silent() => request.answer.await,
            Lookup::Requested { request, older } => {
                if let Ok(answer) = tokio::time::timeout_at(request.until, request.answer).await {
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
    fn look_up(self: &Arc<Self>, agent: &Arc<Agent>, tree: &TreeKey<'_>) -> Lookup {
        let key = tree.key;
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
            message: None,
            request: None,
            last_read: Instant::now(),
            must_notify: false,
            follower: self.subscriptions.follow(&tree.channel),
        });
        entry.last_read = Instant::now();
        if entry.is_current(message) {
            return Lookup::Current(entry.value.clone());
        }

        let request = match &entry.request {
            Some(request) => request.clone(),
            None => self.start_request(agent, key, message),
        };
        // If the tree has changed since the request was sent, the answer may lack that change.
        if request.message != message {
            entry.must_notify = true;
        }
        entry.request = Some(request.clone());
        Lookup::Requested { request, older: entry.value.clone() }
    }

    /// Reads a tree in its own task, because the reader may give up before the tree arrives.
    fn start_request(
        self: &Arc<Self>,
        agent: &Arc<Agent>,
        key: &str,
        message: Option<MessageNumber>,
    ) -> TreeRequest {
        let trees = Arc::clone(self);
        let agent = Arc::clone(agent);
        let key = key.to_owned();
        let task = tasks::spawn(async move {
            let answer = trees.read(&agent, &key).await;
            trees.store(&key, &answer, message);
            answer
        });
        let answer = async { task.await.unwrap_or_else(|_| Err(Arc::new(NoAnswer::Ended.into()))) };
        TreeRequest { answer: answer.boxed().shared(), message, until: Instant::now() + REFRESH_WAIT }
    }

    async fn read(&self, agent: &Agent, key: &str) -> Answer {
        let metrics = &self.subscriptions.principal.metrics;
        metrics.redis_proxy_requests.with_label_values(&[agent.name.as_str(), "get"]).inc();
        let value = remote::get(agent, key).await.map_err(Arc::new)?;
        Ok(value.map(Bytes::from))
    }

    /// Caches the answer to a request for a tree, unless the request has failed. Readers that got an outdated tree are notified
    /// if the new one differs, or if the cluster has reported yet another change. `message` was the latest one when the request
    /// was sent. Other trees are dropped if the cache has become too large.
    fn store(&self, key: &str, answer: &Answer, message: Option<MessageNumber>) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(key) else { return };
        entry.request = None;
        // A failed read does not replace the cached tree. A missing tree is not cached, because it may appear at any
        // time.
        let Ok(value) = answer else { return };

        let has_changed = entry.value != *value;
        entry.value.clone_from(value);
        entry.message = message;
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
