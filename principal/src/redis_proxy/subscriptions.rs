//! Subscriptions of Argo CD to changes on agents' clusters. One task for each channel keeps the agent subscribed, even
//! if the agent, its connection or the Application's agent changes.
//!
//! Followers have subscribed to the control plane's Redis. Messages from the cluster are published there.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::model::cache_key::CacheKey;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::tasks;
use tiphys_sync::redis::{self, Redis};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

use super::remote::{Failure, Subscription};
use super::route::agent_of;
use crate::agents::Agent;
use crate::agents::pending_requests::NoAnswer;
use crate::servers::Principal;

/// Most channels that are followed at once.
const CHANNELS: usize = 16 * 1024;

pub(super) struct Subscriptions {
    pub(super) principal: Arc<Principal>,
    redis: redis::Config,
    /// Number of followers of each channel.
    followers: Mutex<BTreeMap<String, usize>>,
    followers_changed: Notify,
    /// Channels whose followers have to be notified.
    updates: Mutex<BTreeSet<String>>,
    update_added: Notify,
    /// The latest message on each channel that an agent is subscribed to.
    latest: Mutex<BTreeMap<String, MessageNumber>>,
    messages: AtomicU64,
}

/// Number of the latest message on a channel. If it is unchanged, nothing was published in between.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct MessageNumber(u64);

/// Follows a channel until it is dropped.
pub(super) struct Follower {
    channel: String,
    subscriptions: Arc<Subscriptions>,
}

impl Drop for Follower {
    fn drop(&mut self) {
        let mut wanted = self.subscriptions.followers.lock();
        if let Some(followers) = wanted.get_mut(&self.channel) {
            *followers -= 1;
            if *followers == 0 {
                wanted.remove(&self.channel);
                self.subscriptions.followers_changed.notify_one();
            }
        }
    }
}

/// An agent's subscription to a channel. It is counted until it is dropped.
struct ActiveSubscription<'a> {
    subscriptions: &'a Subscriptions,
    channel: &'a str,
}

impl Drop for ActiveSubscription<'_> {
    fn drop(&mut self) {
        self.subscriptions.principal.metrics.redis_proxy_listening.dec();
        self.subscriptions.latest.lock().remove(self.channel);
    }
}

impl Subscriptions {
    pub(super) fn new(redis: redis::Config, principal: Arc<Principal>) -> Self {
        Self {
            principal,
            redis,
            followers: Mutex::default(),
            followers_changed: Notify::new(),
            updates: Mutex::default(),
            update_added: Notify::new(),
            latest: Mutex::default(),
            messages: AtomicU64::default(),
        }
    }

    /// Returns `None` if too many channels are followed already.
    pub(super) fn follow(self: &Arc<Self>, channel: &str) -> Option<Follower> {
        let mut wanted = self.followers.lock();
        if wanted.len() >= CHANNELS && !wanted.contains_key(channel) {
            self.principal.metrics.redis_proxy_refused.with_label_values(&["channels"]).inc();
            return None;
        }
        let followers = wanted.entry(channel.to_owned()).or_default();
        *followers += 1;
        if *followers == 1 {
            self.followers_changed.notify_one();
        }
        Some(Follower { channel: channel.to_owned(), subscriptions: Arc::clone(self) })
    }

    /// The latest message on a channel. `None` while no agent is subscribed to it.
    pub(super) fn latest_message(&self, channel: &str) -> Option<MessageNumber> {
        self.latest.lock().get(channel).copied()
    }

    fn next_message(&self) -> MessageNumber {
        MessageNumber(self.messages.fetch_add(1, Ordering::Relaxed))
    }

    /// Called when the channel's data may have changed.
    fn record_message(&self, channel: &str) {
        if let Some(latest) = self.latest.lock().get_mut(channel) {
            *latest = self.next_message();
        }
        self.notify(channel);
    }

    /// Notifies followers of a channel, also if the cluster has published nothing.
    pub(super) fn notify(&self, channel: &str) {
        self.updates.lock().insert(channel.to_owned());
        self.update_added.notify_one();
    }

    /// Runs all subscriptions. Dropping this future ends them.
    pub(super) async fn run(self: &Arc<Self>) {
        tokio::join!(self.supervise(), self.publish());
    }

    async fn supervise(self: &Arc<Self>) {
        let mut tasks: BTreeMap<String, AbortOnDropHandle<()>> = BTreeMap::new();
        loop {
            let wanted: BTreeSet<String> = self.followers.lock().keys().cloned().collect();
            tasks.retain(|channel, task| wanted.contains(channel) && !task.is_finished());
            for channel in wanted {
                tasks.entry(channel).or_insert_with_key(|channel| {
                    let subscribed = Arc::clone(self).keep_subscribed(channel.clone());
                    AbortOnDropHandle::new(tasks::spawn(subscribed))
                });
            }
            let channels = i64::try_from(tasks.len()).unwrap_or(i64::MAX);
            self.principal.metrics.redis_proxy_channels.set(channels);
            self.followers_changed.notified().await;
        }
    }

    /// Notifies followers. Repeats this while Redis is unavailable.
    async fn publish(&self) {
        let redis = Redis::new(self.redis.clone());
        loop {
            let next = self.updates.lock().pop_first();
            let Some(channel) = next else {
                self.update_added.notified().await;
                continue;
            };
            redis::until_accepted(|| redis.publish(&channel)).await;
        }
    }

    /// Keeps the agent that a channel belongs to subscribed to it.
    async fn keep_subscribed(self: Arc<Self>, channel: String) {
        let metrics = &self.principal.metrics;
        let mut moves = self.principal.agents.routing_changes();
        let mut backoff = Backoff::random(Schedule::default());
        let mut missed = false;
        let mut warned = false;
        loop {
            moves.borrow_and_update();
            let Some(agent) = self.connected_agent(&channel) else {
                missed = true;
                if moves.changed().await.is_err() {
                    return;
                }
                continue;
            };
            let labels = [agent.name.as_str(), "subscribe"];
            let mut worked = Duration::ZERO;
            metrics.redis_proxy_requests.with_label_values(&labels).inc();
            let failure = match Subscription::begin(Arc::clone(&agent), &channel).await {
                Err(failure) => failure,
                Ok(subscription) => {
                    // Messages may have been missed. On its first subscription, a Tiphys agent reports that itself.
                    if std::mem::replace(&mut missed, true) || !agent.is_tiphys() {
                        self.record_message(&channel);
                    }
                    if std::mem::take(&mut warned) {
                        tracing::info!(agent = %agent.name, channel, "the agent is subscribed again");
                    }
                    let subscribed = Instant::now();
                    let Some(failure) = self.forward(&channel, &agent, subscription, &mut moves).await else {
                        continue;
                    };
                    worked = subscribed.elapsed();
                    failure
                }
            };
            missed = true;
            metrics.redis_proxy_errors.with_label_values(&labels).inc();
            if !std::mem::replace(&mut warned, true) {
                tracing::warn!(
                    agent = %agent.name, channel, reason = %failure,
                    "the agent does not subscribe to a channel; retrying"
                );
            }
            let pause = match failure {
                // `moves` reports the next connection.
                Failure::NoAnswer(NoAnswer::NotConnected | NoAnswer::Ended) => Duration::MAX,
                _ => backoff.next_delay(worked),
            };
            if let Ok(Err(_)) = tokio::time::timeout(pause, moves.changed()).await {
                return;
            }
        }
    }

    /// The agent that a channel belongs to, if it is connected.
    fn connected_agent(&self, channel: &str) -> Option<Arc<Agent>> {
        let name = agent_of(&self.principal, &CacheKey::parse(channel)?)?;
        self.principal.agents.get_connected(&name)
    }

    /// Forwards messages until the agent's subscription ends. Returns `None` if the channel belongs to another agent
    /// now.
    async fn forward(
        &self,
        channel: &str,
        agent: &Arc<Agent>,
        subscription: Subscription,
        moves: &mut watch::Receiver<u64>,
    ) -> Option<Failure> {
        self.principal.metrics.redis_proxy_listening.inc();
        self.latest.lock().insert(channel.to_owned(), self.next_message());
        let _active = ActiveSubscription { subscriptions: self, channel };
        let mut lost = pin!(subscription.keep_alive());
        loop {
            tokio::select! {
                biased;
                failure = &mut lost => return Some(failure),
                () = subscription.published.notified() => self.record_message(channel),
                changed = moves.changed() => {
                    let same = self.connected_agent(channel).is_some_and(|now| Arc::ptr_eq(&now, agent));
                    if changed.is_err() || !same {
                        return None;
                    }
                }
            }
        }
    }
}
