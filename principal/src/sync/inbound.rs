//! Checks and handles the events that agents send.
//!
//! Only the session identifies an agent. Namespaces and names in its events select among its own resources, never among
//! those of others.

mod managed;

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use tiphys_core::process::backoff;
use tiphys_core::process::retry::retry_as_asked;
use tiphys_model::event::Payload;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventKind, Kind, Mode, Object, ResourceKey, Target, argocd};
use tiphys_rules::sync::operations;
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::resync::exchange::{Query, Report};
use tiphys_sync::backend::Error;
use tiphys_sync::reconciler::WRITE_TIMEOUT;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::topic::{Outcome, Renderer, SYNC_TARGETS, Topic};

use crate::sync::spec::ignored_dependencies;
use crate::sync::status::rollout_notices;
use crate::sync::{SyncState, SyncTopic};

impl SyncTopic {
    /// Handles the messages of a resync by hash trees, and passes all other events to the handler for the agent's mode.
    async fn dispatch(&self, event: &Event) -> Outcome {
        match (&event.target, &event.kind, &event.payload) {
            (Target::ResourceResync, EventKind::ResyncQuery, Payload::Document(document)) => {
                Outcome::of_document(document, |query: Query| {
                    self.sync.resync.answer_query(&self.agent, &query);
                })
            }
            (Target::ResourceResync, EventKind::ResyncReport, Payload::Document(document))
                if Kind::ALL.into_iter().any(|kind| self.agent.gets(kind)) =>
            {
                Outcome::of_document(document, |report: Report| {
                    self.sync.resync.handle_report(&self.agent, &report);
                })
            }
            _ => match self.agent.mode {
                Mode::Managed => self.managed(event).await,
                Mode::Autonomous => self.autonomous(event).await,
            },
        }
    }

    /// Writes an agent's event to an Application, without losing a request that a user has made on it meanwhile.
    ///
    /// `decide` gets the stored Application, and whether the event may be older than one of its requests. In that case it
    /// must not end the request. If the event lacks such a request, the agent is asked for a newer status later.
    pub(super) async fn with_requests(
        &self,
        key: &ResourceKey,
        event: &Event,
        incoming: &Object,
        decide: impl Fn(Option<&Object>, bool) -> Decision + Send + Sync,
    ) -> Outcome {
        let operation_ids = &self.sync.outbound.operation_ids;
        // These are atomic only because the closure that sets them must be `Fn` and `Sync`.
        let was_older = AtomicBool::new(false);
        let has_crossed = AtomicBool::new(false);
        // This runs again for each attempt to write, because another request may arrive meanwhile.
        let decide_attempt = |existing: Option<&Object>| {
            let is_older = self.sync.requests.may_be_older(&self.agent, key, event, existing)
                || existing.is_some_and(|existing| self.sync.outages.is_ending_sync(existing));
            was_older.store(is_older, Ordering::Relaxed);
            has_crossed.store(
                is_older && crate::sync::status::apply::has_open_request(existing, incoming),
                Ordering::Relaxed,
            );

            let mut decision = decide(existing, is_older);
            if self.agent.outbox.read(|outbox| outbox.is_withdrawing(key)) {
                decision = operations::keep_withdrawn(existing, decision);
            }
            // The watch must not mistake this write for a user's withdrawal of the operation.
            if operations::removes_operation(existing, &decision)
                && let Some(existing) = existing
            {
                operation_ids.begin_removal(existing);
            }
            decision
        };
        let outcome = self.reconcile(key, decide_attempt).await;
        operation_ids.end_removal(key, self.sync.inventory.application_store().get(key).as_deref());

        if has_crossed.into_inner() {
            self.sync.requests.crossed(&self.agent, key);
        } else if outcome == Outcome::Done && !was_older.into_inner() {
            self.sync.requests.answered(&self.agent, key);
        }
        outcome
    }

    /// Returns an Application from a cluster with the conditions that only the control plane knows: a shared hydrator
    /// branch, dependencies that the agent ignores, a held deletion, the hold of a rollout, and an outage of the cluster that this
    /// status does not end.
    pub(super) fn with_conditions<'a>(
        &self,
        key: &ResourceKey,
        event: &Event,
        incoming: &'a Object,
    ) -> Cow<'a, Object> {
        let mut incoming = Cow::Borrowed(incoming);
        self.sync.shared_branches.add_condition(&self.agent.name, &mut incoming);
        if let Some(ignored) = ignored_dependencies::condition(&incoming, self.agent.mode, &self.features) {
            argocd::add_condition(incoming.to_mut(), ignored);
        }
        if let Some(shown) = self.sync.inventory.application_store().get(key) {
            if let Some(held) = self.sync.ledger.condition(&self.agent.name, &shown) {
                argocd::add_condition(incoming.to_mut(), held);
            }
            if let Some(rollout) = self.sync.inventory.hold(&self.agent, key.kind, &shown).rollout()
                && let Some(held) = rollout_notices::with_condition(&incoming, Some(rollout))
            {
                incoming = Cow::Owned(held);
            }
            let is_older = || self.sync.requests.may_be_older(&self.agent, key, event, Some(&shown));
            self.sync.outages.keep_mark(&self.agent, &shown, &mut incoming, is_older);
        }
        incoming
    }

    /// Writes the result of `decide` to the API server, and returns the answer for the agent's event. That is `Retry` if the API
    /// server stays unavailable, and `Refused` if it rejects the write. An agent without resyncs also gets `Retry` for a
    /// rejection that an administrator can end, such as by a quota.
    async fn reconcile(
        &self,
        key: &ResourceKey,
        decide: impl Fn(Option<&Object>) -> Decision + Sync,
    ) -> Outcome {
        let write = || self.sync.inventory.reconciler().apply(key, &decide);
        match retry_as_asked(WRITE_TIMEOUT, Error::retry_after, write).await {
            Ok(_) => Outcome::Done,
            // A resync by hash trees repeats a refused event later. argocd-agent has none, so it must retry by itself.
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

    /// Queues the first messages of the stream. In the agent's first session here, it also sorts out the control plane's
    /// copies from this agent: they are deleted if it is managed now, and taken as correct if it is autonomous.
    fn on_open(&self) {
        if self.is_first {
            self.sync.ledger.forget_agent(&self.agent);
            self.agent.state::<SyncState>().set_resync_acknowledged(false);
            match self.agent.mode {
                Mode::Managed => self.sync.mirrors.remove_mirrors(&self.agent),
                Mode::Autonomous => self.sync.mirrors.assume_mirrors(&self.agent),
            }
        }
        self.sync.outbound.on_open(&self.agent, self.is_first, &self.features);
    }

    /// Starts a resync. Returns the time until the next one, or `None` if there are no periodic ones with this agent.
    fn compare(&self, peer: &Features) -> Option<Duration> {
        self.sync.requests.forget_deleted(&self.agent);
        let is_periodic = self.sync.resync.compare(&self.agent, peer);
        if !is_periodic {
            return None;
        }
        let shortest = *self.agent.state::<SyncState>().min_resync_interval.lock();
        self.sync.resync_interval.map(|interval| backoff::jittered(interval.max(shortest)))
    }

    fn renderer(&self) -> Option<&dyn Renderer> {
        Some(self)
    }

    /// Returns the name of the inbox's queue for an event. Those about one resource share a queue, so they stay in order.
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
