//! The principal's subscriptions to this cluster's Redis. They share one connection, which is reopened when it breaks,
//! and expire unless the principal sends pings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_model::cache_key::CacheKey;
use tiphys_model::redis::{RedisAnswer, Tree};
use tiphys_model::timing::REDIS_SUBSCRIPTION_TTL;
use tiphys_sync::redis::{Config, Error, Redis, Subscriber};
use tiphys_sync::session::pump::Outgoing;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::event;
use super::metrics::Metrics;
use super::sent_trees::{SentTrees, TreeVersion};
use super::translate::{KeyTranslator, LocalKey, Refused};

/// How often expired subscriptions are removed.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
/// If Redis takes longer to return a tree, that counts as changed, so that the message is not held up.
const COMPARISON_TIMEOUT: Duration = Duration::from_millis(100);
/// The most subscriptions that the principal may have in all, which bounds the agent's memory. Further ones are refused.
const MAX_SUBSCRIPTIONS: usize = 16 * 1024;

/// The principal's subscriptions to channels of this cluster's Redis, and the trees that it has read under them.
#[derive(Debug)]
pub(super) struct Subscriptions {
    redis: Config,
    /// The connection for reading values, which the one with the subscriptions cannot do.
    values: Redis,
    sent: Mutex<SentTrees>,
    keys: KeyTranslator,
    metrics: Arc<Metrics>,
    listeners: Mutex<SubscriptionTable>,
    /// Wakes the task that talks to Redis when a subscription is added.
    changed: Notify,
}

#[derive(Debug, Default)]
struct SubscriptionTable {
    /// The subscriptions, by the UUID of the request that has made each.
    all: BTreeMap<String, Subscription>,
    /// When each of the principal's Redis client connections has last subscribed or sent a ping.
    connections: BTreeMap<String, Instant>,
}

#[derive(Clone, Debug)]
struct Subscription {
    local: LocalKey,
    /// The channel's name at the principal.
    channel: String,
    /// The principal's ID of the Redis client connection that has subscribed.
    connection: String,
}

impl Subscriptions {
    pub(super) fn new(redis: Config, keys: KeyTranslator, metrics: Arc<Metrics>) -> Self {
        let values = Redis::new(redis.clone());
        Self {
            redis,
            values,
            sent: Mutex::default(),
            keys,
            metrics,
            listeners: Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Reads a key of this cluster. If it is that of a resource tree, this notes the value that the principal gets.
    pub(super) async fn get_for_principal(&self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        let value = self.values.get(key).await?;
        if let Some(channel) = CacheKey::parse(key).and_then(|key| key.tree_channel()) {
            self.sent.lock().record(&channel, TreeVersion::new(key, value.as_deref()));
        }
        Ok(value)
    }

    /// Postpones the expiry of a connection's subscriptions. It is called for each ping of that connection.
    pub(super) fn keep_alive(&self, connection: &str) {
        if let Some(heard) = self.listeners.lock().connections.get_mut(connection) {
            *heard = Instant::now();
        }
    }

    /// Adds a subscription to the `local` channel, which the principal calls `channel`. Fails if the table is full.
    pub(super) fn add(
        &self,
        local: LocalKey,
        channel: &str,
        uuid: &str,
        connection: &str,
    ) -> Result<(), Refused> {
        let mut listeners = self.listeners.lock();
        if listeners.all.len() >= MAX_SUBSCRIPTIONS {
            return Err(Refused::TooMany);
        }
        listeners.connections.insert(connection.to_owned(), Instant::now());
        let listener = Subscription { local, channel: channel.to_owned(), connection: connection.to_owned() };
        listeners.all.insert(uuid.to_owned(), listener);
        self.set_metric(&listeners);
        drop(listeners);
        self.changed.notify_one();
        Ok(())
    }

    /// Keeps a connection to Redis open while there are subscriptions, and reconnects with backoff. Never returns.
    pub(super) async fn run(&self) {
        let mut backoff = Backoff::random(Schedule::default());
        let mut is_unavailable = false;
        loop {
            if self.listeners.lock().all.is_empty() {
                self.changed.notified().await;
                continue;
            }
            let mut subscribed_at = None;
            let Err(error) = self.listen(&mut subscribed_at, &mut is_unavailable).await else { continue };
            if !is_unavailable {
                tracing::warn!(%error, "lost the subscription to argocd's redis; retrying");
                is_unavailable = true;
            }
            let worked = subscribed_at.map_or(Duration::ZERO, |since: Instant| since.elapsed());
            tokio::time::sleep(backoff.next_delay(worked)).await;
            self.expire();
        }
    }

    /// Connects to Redis, keeps its subscriptions equal to the principal's, and passes on each notification. Returns when no
    /// subscription is left, or with an error when the connection breaks.
    ///
    /// Once Redis has accepted the subscriptions, `since` is set to that time and `is_unavailable` is cleared.
    async fn listen(&self, since: &mut Option<Instant>, is_unavailable: &mut bool) -> Result<(), Error> {
        let mut redis = Subscriber::connect(&self.redis).await?;
        let mut subscribed = BTreeSet::new();
        let mut expiry = tokio::time::interval(EXPIRY_INTERVAL);
        loop {
            let wanted: BTreeSet<String> =
                self.listeners.lock().all.values().map(|listener| listener.local.name.clone()).collect();
            self.sent.lock().retain(&wanted);
            for channel in subscribed.difference(&wanted) {
                redis.unsubscribe(channel).await?;
            }
            for channel in wanted.difference(&subscribed) {
                redis.subscribe(channel).await?;
                // Changes may have been missed before the subscription.
                self.notify_principal(channel, Tree::Changed);
            }
            since.get_or_insert_with(Instant::now);
            if std::mem::take(is_unavailable) {
                tracing::info!("subscribed to argocd's redis again");
            }
            if wanted.is_empty() {
                return Ok(());
            }
            subscribed = wanted;
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                _ = expiry.tick() => self.expire(),
                channel = redis.next() => {
                    let channel = channel?;
                    self.notify_principal(&channel, self.compare_tree(&channel).await);
                }
            }
        }
    }

    /// Removes the subscriptions of connections that have sent no ping for too long.
    fn expire(&self) {
        let mut listeners = self.listeners.lock();
        let SubscriptionTable { all, connections } = &mut *listeners;
        connections.retain(|_, heard| heard.elapsed() < REDIS_SUBSCRIPTION_TTL);
        all.retain(|_, listener| connections.contains_key(&listener.connection));
        self.set_metric(&listeners);
    }

    fn set_metric(&self, listeners: &SubscriptionTable) {
        let number = i64::try_from(listeners.all.len()).unwrap_or(i64::MAX);
        self.metrics.redis_proxy_subscriptions.set(number);
    }

    /// Compares the present tree of a channel with the one that the principal has. In doubt, it has changed.
    async fn compare_tree(&self, channel: &str) -> Tree {
        let keys = self.sent.lock().keys(channel);
        let mut present = BTreeSet::new();
        for key in keys {
            let Ok(Ok(value)) = timeout(COMPARISON_TIMEOUT, self.values.get(&key)).await else {
                return Tree::Changed;
            };
            present.insert(TreeVersion::new(&key, value.as_deref()));
        }
        if self.sent.lock().are_current(channel, &present) { Tree::Unchanged } else { Tree::Changed }
    }

    /// Notifies the principal of a message on a local channel, once for each subscription, unless the channel's Application is not
    /// shared with the control plane. Notifications that wait in the outbox are merged.
    fn notify_principal(&self, channel: &str, tree: Tree) {
        let is_unchanged = tree == Tree::Unchanged;
        if !is_unchanged {
            self.sent.lock().start_over(channel);
        }
        let subscribers: Vec<(String, Subscription)> = {
            let listeners = self.listeners.lock();
            let all = listeners.all.iter().filter(|(_, listener)| listener.local.name == channel);
            all.map(|(uuid, listener)| (uuid.clone(), listener.clone())).collect()
        };
        for (uuid, listener) in subscribers {
            if !self.keys.is_shared(&listener.local.application) {
                continue;
            }
            let body = RedisAnswer::PushFromSubscribe { channel: listener.channel, is_unchanged };
            let event = event(&uuid, listener.connection, body);
            let message = Outgoing::Message(Box::new(event));
            // The news of a change must not be replaced by a later message without one.
            let key = format!("redis/{uuid}/{is_unchanged}");
            self.keys.principal.outbox().fill(|outbox| outbox.request(key, message));
        }
    }
}
