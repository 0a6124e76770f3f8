//! Checks and handles the events that agents send.
//!
//! Only the session identifies an agent. Namespaces and names in its events select among its own resources, never among
//! those of others.

mod autonomous;
mod managed;
pub(super) mod status;

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tiphys_core::model::event::Payload;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Event, EventKind, Kind, Mode, Object, ResourceKey, Target, argocd};
use tiphys_core::process::backoff;
use tiphys_core::process::retry::retry;
use tiphys_sync::backend::Error;
use tiphys_sync::protocol::operations;
use tiphys_sync::protocol::ownership::Decision;
use tiphys_sync::protocol::resync::exchange::{Query, Report};
use tiphys_sync::reconciler::WRITE_TIMEOUT;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::topic::{Outcome, Renderer, SYNC_TARGETS, Topic};

use crate::sync::{SyncState, SyncTopic};

impl SyncTopic {
    async fn dispatch(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::ResourceResync, EventKind::ResyncQuery, Payload::Document(document)) => {
                Outcome::of_document(document, |query: Query| {
                    self.sync.resync.answer_query(&self.agent, &query)
                })
            }
            (Target::ResourceResync, EventKind::ResyncReport, Payload::Document(document))
                if Kind::ALL.into_iter().any(|kind| self.agent.gets(kind)) =>
            {
                Outcome::of_document(document, |report: Report| {
                    self.sync.resync.handle_report(&self.agent, &report)
                })
            }
            _ => match self.agent.mode {
                Mode::Managed => self.managed(event).await,
                Mode::Autonomous => self.autonomous(event).await,
            },
        }
    }

    /// Applies an event to an Application that may have requests from users. `decide` is told if the event may be older than
    /// one of them, and must then end none.
    async fn with_requests(
        &self,
        key: &ResourceKey,
        event: &Event,
        incoming: &Object,
        decide: impl Fn(Option<&Object>, bool) -> Decision + Send + Sync,
    ) -> Outcome {
        let operation_ids = &self.sync.outbound.operation_ids;
        let (was_older, has_crossed) = (AtomicBool::new(false), AtomicBool::new(false));
        // Asked again for each try, because another request may arrive meanwhile.
        let decided = |existing: Option<&Object>| {
            let is_older = self.sync.requests.may_be_older(&self.agent, key, event, existing);
            was_older.store(is_older, Ordering::Relaxed);
            has_crossed.store(is_older && status::has_open_request(existing, incoming), Ordering::Relaxed);
            let mut decision = decide(existing, is_older);
            if self.agent.outbox.read(|outbox| outbox.is_withdrawing(key)) {
                decision = operations::keep_withdrawn(existing, decision);
            }
            if let Some(existing) = existing.filter(|_| operations::removes_operation(existing, &decision)) {
                operation_ids.begin_removal(existing);
            }
            decision
        };
        let outcome = self.reconcile(key, decided).await;
        operation_ids.end_removal(key, self.sync.inventory.stores.applications().get(key).as_deref());
        if has_crossed.into_inner() {
            self.sync.requests.crossed(&self.agent, key);
        } else if outcome == Outcome::Done && !was_older.into_inner() {
            self.sync.requests.answered(&self.agent, key);
        }
        outcome
    }

    /// The cluster's Application with what only the control plane knows about it.
    fn with_conditions<'a>(&self, key: &ResourceKey, event: &Event, incoming: &'a Object) -> Cow<'a, Object> {
        let mut incoming = Cow::Borrowed(incoming);
        self.sync.shared_branches.add_condition(&self.agent.name, &mut incoming);
        if let Some(shown) = self.sync.inventory.stores.applications().get(key) {
            if let Some(held) = self.sync.removals.condition(&self.agent.name, &shown) {
                argocd::add_condition(incoming.to_mut(), held);
            }
            let is_older = || self.sync.requests.may_be_older(&self.agent, key, event, Some(&shown));
            self.sync.outages.keep_mark(&self.agent, &shown, &mut incoming, is_older);
        }
        incoming
    }

    async fn reconcile(
        &self,
        key: &ResourceKey,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Outcome {
        match retry(WRITE_TIMEOUT, Error::is_unavailable, || {
            self.sync.inventory.reconciler.apply(key, &decide)
        })
        .await
        {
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
            self.sync.removals.forget_agent(&self.agent);
            self.agent.state::<SyncState>().set_resync_acknowledged(false);
            match self.agent.mode {
                Mode::Managed => self.sync.mirrors.remove_mirrors(&self.agent),
                Mode::Autonomous => self.sync.mirrors.assume_mirrors(&self.agent),
            }
        }
        self.sync.outbound.on_open(&self.agent, self.is_first, &self.features);
    }

    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.sync.requests.forget_deleted(&self.agent);
        let again = self.sync.resync.compare(&self.agent, peer);
        self.sync.resync_interval.filter(|_| again).map(backoff::jittered)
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
