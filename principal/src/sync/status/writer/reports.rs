//! Writes the reports of agents, without losing the overlay, or a request that a user has made meanwhile.

use std::sync::Arc;

use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry_as_asked;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::overlay::{compose, split};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, Kind, Object, ResourceKey};
use tiphys_rules::sync::mirror::{Desired, Mirror};
use tiphys_rules::sync::operations;
use tiphys_rules::sync::ownership::Decision;
use tiphys_rules::sync::resync::digest::{self, Scope};
use tiphys_sync::backend::Error;
use tiphys_sync::reconciler::{Recording, WRITE_TIMEOUT};

use super::events::Before;
use super::{StatusWriter, seal_as_own};
use crate::fleet::sessions::Agent;
use crate::routing::status_queue::Urgency;
use crate::sync::status::overlay::{Report, StatusPlan, SyncRequest};
use crate::sync::status::unwritten::Unwritten;
use crate::sync::status::{apply, substitute};

/// An agent's event with the state of an Application on its cluster.
#[derive(Clone, Copy)]
pub(crate) struct Incoming<'a> {
    pub(crate) agent: &'a Arc<Agent>,
    /// The key of the Application at the control plane.
    pub(crate) key: &'a ResourceKey,
    pub(crate) event: &'a Event,
    pub(crate) application: &'a Object,
}

/// How a report relates to the requests that users have made on its Application.
#[derive(Clone, Copy, Default)]
enum Crossing {
    HasSeenAll,
    #[default]
    MayBeOlder,
    /// It may be older than a request, and lacks that.
    Crossed,
}

/// The result of one attempt to write a managed agent's report.
#[derive(Default)]
enum Attempt {
    /// The report is about no stored Application of this agent.
    #[default]
    Dropped,
    /// The write only shows a sync as running, and that of the report has to follow.
    RunningFirst,
    Taken(Box<StatusPlan>),
}

impl StatusWriter {
    /// Writes the report of a managed agent to its original.
    pub(crate) async fn write_report(&self, incoming: Incoming<'_>) -> Result<(), Error> {
        let gate = self.backlog.gate(incoming.agent, incoming.key);
        let decide = |existing: Option<&Object>, may_be_older: bool| {
            let original = self.if_run_by(incoming.agent, existing);
            let (decision, attempt) =
                match original.filter(|stored| apply::is_copy_of(incoming.application, stored)) {
                    Some(stored) => self.decide_report(incoming, stored, may_be_older),
                    None => (Decision::Nothing, Attempt::Dropped),
                };
            (gate.pass(existing, decision), attempt)
        };
        let mut result = self.with_requests(incoming, &decide).await?;
        if matches!(result, (_, Attempt::RunningFirst)) {
            result = self.with_requests(incoming, &decide).await?;
        }
        if let (written, Attempt::Taken(plan)) = result {
            self.follow_up(incoming.key, &plan, &written);
            self.after_report(incoming, &plan, Scope::Status);
        }
        Ok(())
    }

    fn if_run_by<'a>(&self, agent: &Agent, original: Option<&'a Object>) -> Option<&'a Object> {
        original.filter(|original| self.inventory.mapping().takes_status_from(original, &agent.name))
    }

    fn decide_report(
        &self,
        incoming: Incoming<'_>,
        stored: &Object,
        may_be_older: bool,
    ) -> (Decision, Attempt) {
        let copy = incoming.application;
        let facts = self.sources.of_report(incoming.agent, stored, copy);
        let plan = self.decide(stored, Some(Report { copy, may_be_older }), facts);
        let status = compose(&plan.reported, &plan.overlay);
        let mut decision = if status == copy.status {
            apply::take_status(Some(stored), copy, may_be_older)
        } else {
            apply::take_status(Some(stored), &Object { status, ..copy.clone() }, may_be_older)
        };
        if let Decision::Replace(next) = &mut decision
            && plan.request != SyncRequest::Unchanged
        {
            plan.edit_requests(stored, next);
            return (apply::replace_if_changed(stored, Object::clone(next)), Attempt::Taken(Box::new(plan)));
        }
        match apply::show_running_first(Some(stored), &decision) {
            Some(first) => (first, Attempt::RunningFirst),
            None => (decision, Attempt::Taken(Box::new(plan))),
        }
    }

    /// Has the open parts of an overlay looked at, because the watch does not report the write of a report.
    fn after_report(&self, incoming: Incoming<'_>, plan: &StatusPlan, scope: Scope) {
        let Incoming { agent, key, application, .. } = incoming;
        // A hold may have ended while the report was being written.
        if plan.overlay.covers_report() || plan.overlay.owed_refresh.is_some() || plan.overlay.hold.is_some()
        {
            self.inventory.status_queue().push(key.clone(), Urgency::Now);
        }
        // This report has not ended `Unknown`, so a resync need not bring it again.
        if plan.overlay.unknown.is_some()
            && let Some(stored) = self.inventory.application_store().get(key)
        {
            let form = agent.features().status_form();
            let stored = match scope {
                Scope::Whole => digest::recorded_original_digest(&stored).unwrap_or_default(),
                Scope::Status | Scope::Spec => self.inventory.status_digest(form, &stored),
            };
            let reported = digest::digest_in(form, Kind::Application, scope, application);
            self.unwritten.insert(key.clone(), Unwritten { stored, reported });
        }
    }

    /// Shows on an original that its agent could not apply it, or that its report cannot be stored.
    pub(crate) async fn write_failure(
        &self,
        agent: &Agent,
        key: &ResourceKey,
        message: &str,
    ) -> Result<(), Error> {
        let decide = |existing: Option<&Object>| {
            substitute::with_failure(self.if_run_by(agent, existing), message, clock::now())
        };
        let write = || self.inventory.reconciler().apply(key, &decide);
        if let WriteResult::Updated { object, .. } =
            retry_as_asked(WRITE_TIMEOUT, Error::retry_after, write).await?
        {
            // The overlay that has withheld a request may have ended.
            self.outbound.ensure_operation_id(&object);
            self.inventory.status_queue().push(key.clone(), Urgency::Paced);
        }
        Ok(())
    }

    /// Writes the `copy` that was built from an autonomous agent's Application, and removes the requests that its cluster has
    /// carried out. `filter` may replace the copy with one whose status need not be written.
    ///
    /// A copy is no step of a progressive sync, so the plan for its report changes only the status.
    pub(crate) async fn write_copy(
        &self,
        incoming: Incoming<'_>,
        copy: &Object,
        filter: impl FnOnce(Object) -> Object,
    ) -> Result<(), Error> {
        let Incoming { agent, key, application, .. } = incoming;
        let reconciler = self.inventory.reconciler();
        let known = self.inventory.application_store().get(key);
        let (desired, plan) = self.with_overlay(incoming, copy, known.as_deref());
        let desired = filter(desired);
        let accept = |mirror: &mut Mirror| mirror.accept(key.clone(), Desired::Present(Arc::new(desired)));
        let gate = self.backlog.gate(agent, key);
        let before = Mutex::new(None);
        let decide = |existing: Option<&Object>| {
            *before.lock() = existing.map(Before::of);
            if existing.map(Object::resource_version) != known.as_deref().map(Object::resource_version) {
                let (desired, newer) = self.with_overlay(incoming, copy, existing);
                if newer.overlay != plan.overlay {
                    reconciler.mirror.lock().accept(key.clone(), Desired::Present(Arc::new(desired)));
                }
            }
            let mut decision = reconciler.decide(key, existing);
            let has_operation_to_show =
                plan.overlay.sync.is_none() && !agent.outbox.read(|outbox| outbox.is_withdrawing(key));
            if has_operation_to_show {
                apply::add_running_operation(&mut decision, application);
            }
            gate.pass(existing, decision)
        };
        let written = reconciler.accept(key, accept, decide).await?;
        self.record_news(before.into_inner(), &written);

        let shown = Object { status: compose(&plan.reported, &plan.overlay), ..application.clone() };
        let end_requests = |existing: Option<&Object>, may_be_older: bool| {
            let ended = apply::end_requests(existing, &shown, application.uid(), may_be_older);
            // While an operation was requested, the copy did not show the last one. The same write catches up on that.
            if let Decision::Replace(next) = &ended
                && let caught_up @ Decision::Replace(_) = reconciler.decide(key, Some(next))
            {
                return (caught_up, ());
            }
            (ended, ())
        };
        self.with_requests(incoming, end_requests).await?;
        self.after_report(incoming, &plan, Scope::Whole);
        Ok(())
    }

    /// Returns the desired state for the copy of an autonomous agent's Application: its status has the overlay.
    fn with_overlay(
        &self,
        incoming: Incoming<'_>,
        copy: &Object,
        stored: Option<&Object>,
    ) -> (Object, StatusPlan) {
        let may_be_older = self.may_be_older(incoming, stored);
        let stored = stored.unwrap_or(copy);
        // The status of the copy has the control plane's namespaces for child Applications.
        let report = Object { status: copy.status.clone(), ..incoming.application.clone() };
        let facts = self.sources.of_report(incoming.agent, stored, &report);
        let plan = self.decide(stored, Some(Report { copy: &report, may_be_older }), facts);
        let mut desired = Object { status: compose(&plan.reported, &plan.overlay), ..copy.clone() };
        if plan.overlay.covers_report() {
            seal_as_own(&mut desired);
        } else if desired.status != copy.status {
            let original = digest::recorded_original_digest(copy).unwrap_or_default();
            digest::write_checksums(Kind::Application, Scope::Whole, &mut desired, original);
        }
        (desired, plan)
    }

    /// Counts the sync whose end a report has brought, if any, and records Events for what has happened on the cluster.
    fn record_news(&self, before: Option<Before>, written: &WriteResult) {
        let (Some(before), WriteResult::Updated { object, .. }) = (before, written) else { return };
        let ended = self.sync_counts.count(&before.last_sync, object).map(|sync| sync.phase);
        let events = &self.inventory.agents().event_recorder;
        for (reason, note) in before.steps_to(object, ended.as_ref()) {
            events.cluster_step(object, reason, &note);
        }
        if ended.is_some_and(|phase| phase.has_failed()) && split(object).1.sync.is_none() {
            events.sync_failed(object);
        }
    }

    fn may_be_older(&self, incoming: Incoming<'_>, existing: Option<&Object>) -> bool {
        self.requests.may_be_older(incoming.agent, incoming.key, incoming.event, existing)
            || existing.is_some_and(|existing| self.is_ending_sync(existing))
    }

    /// Writes the decision about a report, and keeps track of the requests that it has crossed.
    ///
    /// `decide` gets the stored Application, and whether the report may be older than one of its requests. In that case it
    /// must not end the request. If the report lacks such a request, the agent is asked for a newer one later.
    async fn with_requests<T: Default + Send>(
        &self,
        incoming: Incoming<'_>,
        decide: impl Fn(Option<&Object>, bool) -> (Decision, T) + Send + Sync,
    ) -> Result<(WriteResult, T), Error> {
        let Incoming { agent, key, application, .. } = incoming;
        let operation_ids = &self.outbound.operation_ids;
        // This runs again for each attempt to write, because another request may arrive meanwhile.
        let attempt = |existing: Option<&Object>| {
            let may_be_older = self.may_be_older(incoming, existing);
            let crossing = match may_be_older {
                true if apply::has_open_request(existing, application) => Crossing::Crossed,
                true => Crossing::MayBeOlder,
                false => Crossing::HasSeenAll,
            };
            let (mut decision, result) = decide(existing, may_be_older);
            if agent.outbox.read(|outbox| outbox.is_withdrawing(key)) {
                decision = operations::keep_withdrawn(existing, decision);
            }
            // The watch must not mistake this write for a user's withdrawal of the operation.
            if operations::removes_operation(existing, &decision)
                && let Some(existing) = existing
            {
                operation_ids.begin_removal(existing);
            }
            (decision, (crossing, existing.map(Before::of), result))
        };
        let write = || self.inventory.reconciler().apply_returning(key, Recording::InStore, &attempt);
        let done = retry_as_asked(WRITE_TIMEOUT, Error::retry_after, write).await;
        operation_ids.end_removal(key, self.inventory.application_store().get(key).as_deref());

        let (written, (crossing, before, result)) = done?;
        self.record_news(before, &written);
        match crossing {
            Crossing::Crossed => self.requests.crossed(agent, key),
            Crossing::HasSeenAll => self.requests.answered(agent, key),
            Crossing::MayBeOlder => {}
        }
        Ok((written, result))
    }
}
