//! Notices that this cluster's API server does not answer, and tells the readiness check and the principal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use kube::Api;
use parking_lot::Mutex;
use serde_json::json;
use tiphys_core::model::cluster::Health;
use tiphys_core::model::{Event, EventKind, Object, Payload, Target};
use tiphys_core::process::readiness::Condition;
use tiphys_kube::client::api_message;
use tiphys_kube::informer::{Store, current_resource_version};
use tiphys_sync::protocol::outbox::{Item, Key};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::{Outgoing, SharedOutbox};
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Time between two looks at the watch.
const INTERVAL: Duration = Duration::from_secs(2);
/// Shorter outages are not reported. Also the longest wait for an answer.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct HealthTopic {
    outbox: Arc<SharedOutbox>,
    health: Mutex<Health>,
    /// The principal of the present stream understands the report.
    is_supported: AtomicBool,
}

impl HealthTopic {
    pub(crate) fn new(outbox: Arc<SharedOutbox>) -> Self {
        Self { outbox, health: Mutex::default(), is_supported: AtomicBool::default() }
    }

    /// Follows the watch of the Applications. Never returns.
    ///
    /// The API server is asked only while that watch is interrupted: the answer tells an outage from a long list, and its
    /// end earlier than the watch's next attempt.
    pub(crate) async fn follow(&self, store: Store, applications: Api<Object>, condition: &Condition) {
        let mut worked = Instant::now();
        loop {
            sleep(INTERVAL).await;
            let problem = if store.is_current() { None } else { ask(&applications).await.err() };
            if problem.is_none() {
                worked = Instant::now();
            }
            let problem = problem.filter(|_| worked.elapsed() >= TIMEOUT);
            if self.health.lock().problem == problem {
                continue;
            }
            match &problem {
                Some(problem) => {
                    tracing::warn!(problem, "cannot use the API server of this cluster; retrying");
                    condition.not_ready(format!("its API server cannot be used: {problem}"));
                }
                None => {
                    tracing::info!("the API server of this cluster answers again");
                    condition.ready();
                }
            }
            self.health.lock().problem = problem;
            self.report();
        }
    }

    /// Reports a problem that another task finds: when it changes, and at the interval.
    pub(crate) async fn relay(&self, mut problem: watch::Receiver<Option<String>>, interval: Duration) {
        loop {
            self.health.lock().problem.clone_from(&problem.borrow_and_update());
            self.report();
            if let Ok(Err(_)) = timeout(interval, problem.changed()).await {
                return;
            }
        }
    }

    fn report(&self) {
        self.outbox.fill(|outbox| outbox.set_state(Target::ClusterCacheInfo, "health", Outgoing::State));
    }
}

async fn ask(applications: &Api<Object>) -> Result<(), String> {
    match timeout(TIMEOUT, current_resource_version(applications)).await {
        Ok(answer) => answer.map(drop).map_err(|error| api_message(&error)),
        Err(_) => Err(format!("no answer within {TIMEOUT:?}")),
    }
}

impl Topic for HealthTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::ClusterCacheInfo]
    }

    fn on_open(&self) {
        self.is_supported.store(false, Ordering::Relaxed);
    }

    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.is_supported.store(peer.has(Feature::ClusterHealth), Ordering::Relaxed);
        // For the principal, each stream begins without a problem.
        if self.health.lock().problem.is_some() {
            self.report();
        }
        None
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::unsupported(&event.kind, &event.target)))
    }
}

impl Renderer for HealthTopic {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        let document = Payload::Document(json!(*self.health.lock()));
        let report = Event::request(Target::ClusterCacheInfo, EventKind::ClusterHealth, document);
        self.is_supported.load(Ordering::Relaxed).then_some(report)
    }
}
