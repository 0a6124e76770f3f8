//! Cache of the resource trees of Applications on agents' clusters.
//!
//! Argo CD's server reads a tree for each event in each browser, one after the other, and gives up after three seconds.
//! Therefore readers share one request, and a tree is cached until its cluster reports a change. While a slow cluster
//! sends the new tree, readers get the cached one, and are notified when the new one arrives.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tiphys_core::model::AgentName;
use tiphys_core::model::cache_key::CacheKey;
use tiphys_core::process::tasks;
use tokio::time::Instant;

use super::remote::{self, Failure};
use super::subscriptions::{Follower, MessageNumber, Subscriptions};
use crate::agents::Agent;
use crate::agents::pending_requests::NoAnswer;

/// For this time after a request for a new tree was sent, readers wait for it. Then they get the outdated one from the cache. If
/// none is cached, they wait until the request ends.
const REFRESH_WAIT: Duration = Duration::from_millis(200);
/// Trees that were not read for this long are dropped.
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

/// The cached resource tree of one Application, and the request for a newer one.
struct CachedTree {
    agent: AgentName,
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
    _follower: Option<Follower>,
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

impl CachedTree {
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

    /// Reads a key from the Redis of an agent's cluster. Resource trees come from the cache while they are current. If the
    /// cluster is slow to send a newer tree, the reader gets the outdated one, and a notification later. If the request fails
    /// quickly, the reader gets the error, even if an outdated tree is cached.
    ///
    /// # Errors
    /// If the agent does not answer, or answers with an error.
    pub(super) async fn get(self: &Arc<Self>, agent: &Arc<Agent>, key: &str) -> Answer {
        let Some(channel) = CacheKey::parse(key).and_then(|key| key.tree_channel()) else {
            return self.read(agent, key).await;
        };
        match self.look_up(agent, key, channel) {
            Lookup::Current(tree) => Ok(tree),
            Lookup::Requested { request, older: None } => request.answer.await,
            Lookup::Requested { request, older } => {
                if let Ok(answer) = tokio::time::timeout_at(request.until, request.answer).await {
                    return answer;
                }
                if let Some(entry) = self.entries.lock().get_mut(key)
                    && entry.request.is_some()
                {
                    entry.must_notify = true;
                }
                Ok(older)
            }
        }
    }

    /// Returns the cached tree if it is current. Otherwise joins the running request for it, or starts one.
    fn look_up(self: &Arc<Self>, agent: &Arc<Agent>, key: &str, channel: String) -> Lookup {
        let message = self.subscriptions.latest_message(&channel);
        let mut entries = self.entries.lock();
        // The Application may have moved to another agent.
        if entries.get(key).is_some_and(|entry| entry.agent != agent.name) {
            entries.remove(key);
        }
        let entry = entries.entry(key.to_owned()).or_insert_with(|| CachedTree {
            agent: agent.name.clone(),
            value: None,
            message: None,
            request: None,
            last_read: Instant::now(),
            must_notify: false,
            _follower: self.subscriptions.follow(&channel),
            channel,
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

    /// Periodically drops the trees that have not been read for [`IDLE`]. Never returns.
    pub(super) async fn run(&self) {
        loop {
            tokio::time::sleep(IDLE / 10).await;
            self.entries.lock().retain(|_, entry| entry.last_read.elapsed() < IDLE);
        }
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
