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

/// How long readers wait for a new tree before they get the cached one.
const REFRESH_WAIT: Duration = Duration::from_millis(200);
/// Trees that were not read for this long are dropped.
const IDLE: Duration = Duration::from_secs(600);
/// Most bytes of all cached trees.
const MAX_BYTES: usize = 64 << 20;

type Answer = Result<Option<Bytes>, Arc<Failure>>;

pub(super) struct Trees {
    entries: Mutex<HashMap<String, Entry>>,
    subscriptions: Arc<Subscriptions>,
}

struct Entry {
    agent: AgentName,
    channel: String,
    value: Option<Bytes>,
    /// The latest message on `channel` when the value was requested.
    message: Option<MessageNumber>,
    request: Option<TreeRequest>,
    last_read: Instant,
    /// A reader got an older tree, and must be notified when the new one arrives.
    must_notify: bool,
    /// Keeps the agent subscribed to changes of the tree.
    _follower: Option<Follower>,
}

/// A running request for a tree.
#[derive(Clone)]
struct TreeRequest {
    answer: Shared<BoxFuture<'static, Answer>>,
    message: Option<MessageNumber>,
    /// Until then, readers wait even if an older tree is cached.
    until: Instant,
}

impl Entry {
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

    /// Reads a key from the Redis of an agent's cluster. Only trees are cached.
    ///
    /// # Errors
    /// [`Failure`] if the agent does not send it.
    pub(super) async fn get(self: &Arc<Self>, agent: &Arc<Agent>, key: &str) -> Answer {
        let Some(channel) = CacheKey::parse(key).and_then(|key| key.tree_channel()) else {
            return self.read(agent, key).await;
        };
        let (older, answer, until) = {
            let message = self.subscriptions.latest_message(&channel);
            let mut entries = self.entries.lock();
            // The Application may have moved to another agent.
            if entries.get(key).is_some_and(|entry| entry.agent != agent.name) {
                entries.remove(key);
            }
            let entry = entries.entry(key.to_owned()).or_insert_with(|| Entry {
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
                return Ok(entry.value.clone());
            }
            let request = match &entry.request {
                Some(request) => request.clone(),
                None => self.start_request(agent, key, message),
            };
            // The tree may have changed after the request was sent, and the answer may lack the change.
            entry.must_notify |= request.message != message;
            entry.request = Some(request.clone());
            (entry.value.clone(), request.answer, request.until)
        };
        if older.is_none() {
            return answer.await;
        }
        if let Ok(answer) = tokio::time::timeout_at(until, answer).await {
            return answer;
        }
        if let Some(entry) = self.entries.lock().get_mut(key).filter(|entry| entry.request.is_some()) {
            entry.must_notify = true;
        }
        Ok(older)
    }

    /// Reads a tree in its own task, because the reader may give up before the tree arrives.
    fn start_request(
        self: &Arc<Self>,
        agent: &Arc<Agent>,
        key: &str,
        message: Option<MessageNumber>,
    ) -> TreeRequest {
        let (trees, agent, key) = (Arc::clone(self), Arc::clone(agent), key.to_owned());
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

    fn store(&self, key: &str, answer: &Answer, message: Option<MessageNumber>) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(key) else { return };
        entry.request = None;
        // A failed read does not replace the cached tree. A missing tree is not cached, because it may appear at any
        // time.
        let Ok(value) = answer else { return };
        let is_news = entry.value != *value;
        (entry.value, entry.message) = (value.clone(), message);
        if std::mem::take(&mut entry.must_notify)
            && (is_news || self.subscriptions.latest_message(&entry.channel) != message)
        {
            self.subscriptions.notify(&entry.channel);
        }
        let mut size: usize = entries.values().map(Entry::size).sum();
        while size > MAX_BYTES {
            let oldest =
                entries.iter().filter(|(_, entry)| entry.size() > 0).min_by_key(|(_, it)| it.last_read);
            let Some(oldest) = oldest.map(|(key, _)| key.clone()) else { return };
            size -= entries.remove(&oldest).map_or(0, |entry| entry.size());
        }
    }

    pub(super) async fn run(&self) {
        loop {
            tokio::time::sleep(IDLE / 10).await;
            self.entries.lock().retain(|_, entry| entry.last_read.elapsed() < IDLE);
        }
    }
}
