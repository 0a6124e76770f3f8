//! Lets the control plane read its Applications' cached data from the Redis of this cluster's Argo CD, and subscribe to
//! changes.
//!
//! Requests are queued, so that a slow Redis does not delay other events.

mod subscriptions;
mod translate;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use tiphys_core::model::event::random_uuid;
use tiphys_core::model::redis::{RedisAnswer, RedisCommand, RedisRequest, RedisResponse};
use tiphys_core::model::{Event, EventId, EventKind, Payload, Target};
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::informer::Store;
use tiphys_sync::redis::{self, Redis};
use tiphys_sync::session::topic::{Outcome, Topic};
use tiphys_sync::session::urgent::SendError;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::subscriptions::Subscriptions;
use self::translate::KeyTranslator;
use crate::connection::principal::Principal;

/// The principal's timeout for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Values that are read and sent at the same time. Each stays in memory until it is sent.
const READERS: usize = 4;
/// Limit of queued requests.
const WAITING: usize = 256;

/// Handles the principal's Redis requests.
#[derive(Clone, Debug)]
pub(crate) struct RedisProxy {
    keys: KeyTranslator,
    /// `None` if the agent has no Redis.
    workers: Option<Workers>,
}

#[derive(Clone, Debug)]
struct Workers {
    get_requests: mpsc::Sender<GetRequest>,
    subscriptions: Arc<Subscriptions>,
}

/// A request for a value.
#[derive(Debug)]
struct GetRequest {
    uuid: String,
    connection: String,
    key: String,
    until: Instant,
}

impl RedisProxy {
    /// Starts the tasks that access Redis; they end with `stop`.
    pub(crate) fn start(
        redis: Option<redis::Config>,
        principal: &Arc<Principal>,
        applications: Store,
        tasks: &Tasks,
        stop: &CancellationToken,
    ) -> Self {
        let keys = KeyTranslator { principal: Arc::clone(principal), applications };
        let workers = redis.map(|config| {
            let (get_requests, waiting) = mpsc::channel(WAITING);
            let reads = read_all(keys.clone(), waiting, Redis::new(config.clone()));
            tasks.spawn(stop.clone().run_until_cancelled_owned(reads));
            let subscriptions = Arc::new(Subscriptions::new(config, keys.clone()));
            let listens = Arc::clone(&subscriptions);
            let stop = stop.clone();
            tasks.spawn(stop.run_until_cancelled_owned(async move { listens.run().await }));
            Workers { get_requests, subscriptions }
        });
        Self { keys, workers }
    }

    /// Handles a request. The response is sent later, as an event.
    fn answer(&self, request: RedisRequest) {
        let RedisRequest { uuid, connection, body } = request;
        let label = body.label();
        let metrics = &self.keys.principal.metrics;
        if !matches!(body, RedisCommand::Ping {}) {
            metrics.redis_proxy_requests.with_label_values(&[label]).inc();
        }
        let is_get = matches!(body, RedisCommand::Get { .. });
        let outcome = match (&self.workers, body) {
            (None, _) => Err("the agent has no redis: --redis-addr is none".to_owned()),
            (Some(works), RedisCommand::Ping {}) => {
                works.subscriptions.keep_alive(&connection);
                Ok(Some(RedisAnswer::Pong {}))
            }
            (Some(works), RedisCommand::Subscribe { channel }) => self
                .keys
                .channel(&channel)
                .and_then(|local| works.subscriptions.add(local, &channel, &uuid, &connection))
                .map(|()| Some(RedisAnswer::SubscribeResponse { error: String::new() }))
                .map_err(|refused| refused.to_string()),
            (Some(works), RedisCommand::Get { key }) => {
                let question = GetRequest {
                    uuid: uuid.clone(),
                    connection: connection.clone(),
                    key,
                    until: Instant::now() + RESPONSE_TIMEOUT,
                };
                let queued = works.get_requests.try_send(question);
                queued.map(|()| None).map_err(|_| "too many requests wait for the agent's redis".to_owned())
            }
        };
        let answer = match outcome {
            Ok(None) => return,
            Ok(Some(answer)) => answer,
            Err(error) => {
                metrics.redis_proxy_errors.with_label_values(&[label]).inc();
                tracing::warn!(command = label, error, "refused a request for this cluster's redis");
                match is_get {
                    true => RedisAnswer::Get { bytes: None, hit: false, error },
                    false => RedisAnswer::SubscribeResponse { error },
                }
            }
        };
        let response = event(&uuid, connection, answer);
        // Delivery is not awaited: the principal repeats a request that gets no response.
        drop(self.keys.principal.outbox.send_now(response, Instant::now() + RESPONSE_TIMEOUT));
    }
}

impl Topic for RedisProxy {
    fn targets(&self) -> &'static [Target] {
        &[Target::Redis]
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        let outcome = match event.payload {
            Payload::RedisRequest(request) => {
                self.answer(request);
                Outcome::Done
            }
            _ => Outcome::unsupported(&event.kind, &event.target),
        };
        Box::pin(std::future::ready(outcome))
    }
}

fn event(uuid: &str, connection: String, body: RedisAnswer) -> Event {
    let response = RedisResponse { uuid: uuid.to_owned(), connection, body };
    let mut event = Event::request(Target::Redis, EventKind::RedisResponse, Payload::RedisResponse(response));
    // An argocd-agent principal matches responses to requests by the event's ID.
    event.id = EventId(uuid.to_owned());
    event.resource_id = random_uuid();
    event
}

/// Reads and sends the requested values, [`READERS`] at a time.
async fn read_all(keys: KeyTranslator, mut waiting: mpsc::Receiver<GetRequest>, redis: Redis) {
    let requests = futures::stream::poll_fn(|context| waiting.poll_recv(context));
    requests.for_each_concurrent(READERS, |request| read(&keys, &redis, request)).await;
}

async fn read(keys: &KeyTranslator, redis: &Redis, request: GetRequest) {
    let GetRequest { uuid, connection, key, until } = request;
    let count_error = || keys.principal.metrics.redis_proxy_errors.with_label_values(&["get"]).inc();
    if until <= Instant::now() {
        return count_error();
    }
    let value = match keys.key(&key) {
        Err(refused) => Err(refused.to_string()),
        // The Application may not have arrived here yet.
        Ok(None) => Ok(None),
        Ok(Some(local)) => redis.get(&local).await.map_err(|error| format!("redis: {error}")),
    };
    let answer = match value.map(|value| value.map(|value| keys.value(&key, value))) {
        Ok(bytes) => RedisAnswer::Get { hit: bytes.is_some(), bytes, error: String::new() },
        Err(error) => {
            count_error();
            tracing::warn!(key, error, "cannot read a redis key for the principal");
            RedisAnswer::Get { bytes: None, hit: false, error }
        }
    };
    // Waits until the value is sent, to limit the memory in use.
    let response = event(&uuid, connection.clone(), answer);
    if let Err(unsent) = keys.principal.outbox.send_now(response, until).await {
        count_error();
        tracing::warn!(key, %unsent, "a value of this cluster's redis was not sent");
        if unsent == SendError::TooLarge {
            let error = format!("the value is {unsent}");
            let answer = RedisAnswer::Get { bytes: None, hit: false, error };
            drop(keys.principal.outbox.send_now(event(&uuid, connection, answer), until));
        }
    }
}
