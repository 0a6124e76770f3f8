//! Reports the version of Kubernetes and the cluster's ConfigMap of facts to the control plane.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use parking_lot::Mutex;
use serde_json::json;
use tiphys_core::model::cluster_facts::{self, ClusterFacts};
use tiphys_core::model::{Event, EventKind, Payload, Target};
use tiphys_kube::reflector::Reflector;
use tiphys_sync::protocol::outbox::{Item, Key};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::{Outgoing, SharedOutbox};
use tiphys_sync::session::topic::{Outcome, Renderer, Topic};

/// The version cannot be watched, and a control plane is upgraded without a restart of the agent.
const VERSION_INTERVAL: Duration = Duration::from_mins(10);
const RETRY_DELAY: Duration = Duration::from_secs(30);

pub(crate) struct FactsTopic {
    outbox: Arc<SharedOutbox>,
    facts: Mutex<ClusterFacts>,
    /// The principal of the present stream understands the report.
    is_supported: AtomicBool,
}

impl FactsTopic {
    pub(crate) fn new(outbox: Arc<SharedOutbox>) -> Self {
        Self { outbox, facts: Mutex::default(), is_supported: AtomicBool::default() }
    }

    /// Never returns.
    pub(crate) async fn follow(self: Arc<Self>, client: kube::Client, namespace: String) {
        let version = async {
            loop {
                let delay = match client.apiserver_version().await {
                    Ok(version) => {
                        self.update(|it| {
                            it.kubernetes_version = cluster_facts::plain_version(&version.git_version)
                        });
                        VERSION_INTERVAL
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot read the version of Kubernetes");
                        RETRY_DELAY
                    }
                };
                tokio::time::sleep(delay).await;
            }
        };
        let facts = async {
            let maps: Api<ConfigMap> = Api::namespaced(client.clone(), &namespace);
            let mut states = Reflector::one(maps, cluster_facts::CONFIG_MAP)
                .warning("the cluster's facts are not reported");
            loop {
                let Ok(map) = states.next_state().await else { continue };
                self.update(|known| {
                    known.facts = map.map(|map| map.data.unwrap_or_default());
                    let keys = known.drop_invalid();
                    if !keys.is_empty() {
                        tracing::warn!(?keys, "facts are left out: {}", cluster_facts::LIMITS);
                    }
                });
            }
        };
        tokio::join!(version, facts);
    }

    fn update(&self, change: impl FnOnce(&mut ClusterFacts)) {
        let is_changed = {
            let mut facts = self.facts.lock();
            let before = facts.clone();
            change(&mut facts);
            *facts != before
        };
        if is_changed {
            self.report();
        }
    }

    fn report(&self) {
        if self.is_supported.load(Ordering::Relaxed) && *self.facts.lock() != ClusterFacts::default() {
            self.outbox.fill(|outbox| outbox.set_state(Target::ClusterFacts, "facts", Outgoing::State));
        }
    }
}

impl Topic for FactsTopic {
    fn targets(&self) -> &'static [Target] {
        &[Target::ClusterFacts]
    }

    fn on_open(&self) {
        self.is_supported.store(false, Ordering::Relaxed);
    }

    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.is_supported.store(peer.has(Feature::ClusterFacts), Ordering::Relaxed);
        self.report();
        None
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(std::future::ready(Outcome::unsupported(&event.kind, &event.target)))
    }
}

impl Renderer for FactsTopic {
    fn render(&self, _key: &Key, _item: &Item<Outgoing>) -> Option<Event> {
        let document = Payload::Document(json!(*self.facts.lock()));
        let report = Event::request(Target::ClusterFacts, EventKind::StatusUpdate, document);
        self.is_supported.load(Ordering::Relaxed).then_some(report)
    }
}
