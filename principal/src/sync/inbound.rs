//! Checks and handles the events that agents send.
//!
//! Only the session identifies an agent. Namespaces and names in its events select among its own resources, never among
//! those of others.

mod autonomous;
mod managed;
pub(crate) mod mirror_location;
mod status;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tiphys_shared::kube::backend::Error;
use tiphys_shared::kube::reconciler::PATIENCE;
use tiphys_shared::model::event::Payload;
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{Event, EventKind, Kind, Mode, Object, ResourceKey, Target};
use tiphys_shared::process::backoff;
use tiphys_shared::process::retry::retry;
use tiphys_shared::protocol::operations;
use tiphys_shared::protocol::ownership::Decision;
use tiphys_shared::protocol::resync::exchange::{Query, Report};
use tiphys_shared::session::features::{Feature, Features};
use tiphys_shared::session::topic::{Outcome, Renderer, SYNC_TARGETS, Topic};
use tokio::time::Instant;

use crate::sync::{SyncState, SyncTopic};

/// How long to wait until argocd-agent acknowledges a request. After that, its event is applied anyway.
const ARGOCD_AGENT_ACK_LIMIT: Duration = Duration::from_secs(3);

impl SyncTopic {
    async fn dispatch(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::ResourceResync, EventKind::ResyncQuery, Payload::Document(document)) => {
                Outcome::of_document(document, |query: Query| self.outbound.answer_query(&self.agent, &query))
            }
            (Target::ResourceResync, EventKind::ResyncReport, Payload::Document(document))
                if Kind::ALL.into_iter().any(|kind| self.agent.gets(kind)) =>
            {
                Outcome::of_document(document, |report: Report| {
                    self.outbound.handle_report(&self.agent, &report)
                })
            }
            _ => match self.agent.mode {
                Mode::Managed => self.managed(event).await,
                Mode::Autonomous => self.autonomous(event).await,
            },
        }
    }

    /// Applies an event to an Application that may have requests from users. An event ends a request only if the agent
    /// has acknowledged the request.
    async fn with_requests(
        &self,
        key: &ResourceKey,
        incoming: &Object,
        decide: impl Fn(Option<&Object>, bool) -> Decision + Send + Sync,
    ) -> Outcome {
        // A request that the watch has not reported yet was not sent to the agent either.
        let has_unreported = |existing: Option<&Object>| {
            status::has_unreported_request(existing, self.outbound.stores.applications().get(key).as_deref())
        };
        // Read again for each try, because an acknowledgement or another request may arrive meanwhile.
        let pending = AtomicBool::new(false);
        let operation_ids = &self.outbound.operation_ids;
        let decided = |existing: Option<&Object>| {
            let (is_pending, is_withdrawing) =
                self.agent.outbox.read(|outbox| (outbox.is_pending(key), outbox.is_withdrawing(key)));
            pending.store(is_pending, Ordering::Relaxed);
            let mut decision = decide(existing, is_pending || has_unreported(existing));
            if is_withdrawing {
                decision = operations::keep_withdrawn(existing, decision);
            }
            if let Some(existing) = existing.filter(|_| operations::removes_operation(existing, &decision)) {
                operation_ids.begin_removal(existing);
            }
            decision
        };
        let is_tiphys = self.features.has(Feature::Resync);
        let until = Instant::now() + if is_tiphys { PATIENCE } else { ARGOCD_AGENT_ACK_LIMIT };
        loop {
            let outcome = self.reconcile(key, decided).await;
            let shown = self.outbound.stores.applications().get(key);
            operation_ids.end_removal(key, shown.as_deref());
            let is_final =
                !pending.load(Ordering::Relaxed) || !status::has_open_request(shown.as_deref(), incoming);
            if outcome != Outcome::Done || is_final {
                return outcome;
            }
            if tokio::time::timeout_at(until, self.agent.outbox.wait_acked(key)).await.is_err() {
                // argocd-agent may never acknowledge it, and must not be blocked by that.
                if !is_tiphys {
                    return outcome;
                }
                return Outcome::Retry("the agent has not acknowledged earlier requests".to_owned());
            }
        }
    }

    async fn reconcile(
        &self,
        key: &ResourceKey,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Outcome {
        match retry(PATIENCE, Error::is_unavailable, || self.outbound.reconciler.apply(key, &decide)).await {
            Ok(_) => Outcome::Done,
            // Comparisons repeat a refused event, but not those of argocd-agent.
            Err(error)
                if error.is_unavailable()
                    || (error.is_transient() && !self.features.has(Feature::Resync)) =>
            {
                Outcome::Retry(error.to_string())
            }
            Err(error) => Outcome::Refused(error.to_string()),
        }
    }
}

impl Topic for SyncTopic {
    fn targets(&self) -> &'static [Target] {
        &SYNC_TARGETS
    }

    fn on_open(&self) {
        if self.is_first {
            self.outbound.removals.forget_agent(&self.agent);
            self.agent.state::<SyncState>().set_resync_acknowledged(false);
        }
        self.outbound.on_open(&self.agent, self.is_first, &self.features);
    }

    fn compare(&self, peer: &Features) -> Option<Duration> {
        let again = self.outbound.compare(&self.agent, peer);
        self.resync_interval.filter(|_| again).map(backoff::jittered)
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    fn lane(&self, event: &Event) -> String {
        match &event.payload {
            Payload::Object(object) => format!("{}/{}", event.target, object.name()),
            Payload::Failure(failure) => format!("{}/{}", event.target, failure.resource_name),
            _ => String::new(),
        }
    }

    fn handle(&self, event: Event) -> BoxFuture<'_, Outcome> {
        Box::pin(async move { self.dispatch(&event).await })
    }
}
