//! Passes on the operations that users request, withdraw and terminate at the control plane.

use std::sync::Arc;

use tiphys_kube::informer::Change;
use tiphys_model::argocd::overlay::split;
use tiphys_model::argocd::{AGENT_ERROR, Application, annotation, field};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey, Target};
use tiphys_rules::sync::operations::{self, Requested, waiting};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;

use super::{Outbound, SendAs};
use crate::fleet::sessions::Agent;
use crate::sync::SyncState;

impl Outbound {
    /// Sends the agent the change of an Application's operation: a new request, its withdrawal, or its termination.
    ///
    /// A request without an ID first gets one, and is sent when the watch reports that.
    pub(crate) fn send_operation(&self, agent: &Agent, old: Option<&Arc<Object>>, new: &Arc<Object>) {
        let key = new.key(Kind::Application);
        match operations::requested(new) {
            // A withdrawal is sent even during a deletion, because Argo CD waits for the running operation first.
            Requested::Nothing => self.withdraw_operation(agent, old, new),
            // Like Argo CD's server, the principal starts no operation of an Application that is being deleted.
            _ if new.is_deleting() => agent.outbox.fill(|outbox| outbox.withdraw(key.clone(), None)),
            _ if waiting::is_provoked(new) => {}
            _ if operations::needs_id(old.map(Arc::as_ref), new) => {
                self.operation_ids.assign(old.map(Arc::as_ref), new);
            }
            Requested::Running | Requested::WithoutId => {}
            request @ Requested::WithId(_) => {
                if old.is_none_or(|old| operations::requested(old) != request) {
                    if agent.mode == Mode::Managed && (old.is_none() || self.may_have_other_spec(agent, new))
                    {
                        self.send(agent, Kind::Application, new, SendAs::Update);
                    }
                    agent.outbox.fill(|outbox| {
                        outbox.start_operation(key.clone(), Outgoing::Object(Arc::clone(new)));
                    });
                }
            }
        }
        if let Some(old) = old.filter(|old| operations::is_termination(old, new)) {
            terminate(agent, old, new);
        }
    }

    /// Returns true if the spec has to be sent again before an operation, which then waits a round trip for its acknowledgement.
    fn may_have_other_spec(&self, agent: &Agent, original: &Object) -> bool {
        // The agent reverts no edits on its cluster during a pause.
        let is_paused = agent.outbox.read(|outbox| outbox.holds(&Target::Application))
            || self.inventory.windows().is_resuming(agent);
        // A new pin takes effect for operations before its spec is queued.
        let is_pinned =
            self.inventory.holds().of(&agent.name, Kind::Application, original).rollout().is_some();
        // The cluster may accept the spec by now.
        let is_refused = Application::of(original).overview().condition(AGENT_ERROR).is_some();
        is_paused || is_pinned || is_refused || !SyncState::has_all_specs(agent)
    }

    /// Gives an ID to a request that still has none, so that it is sent.
    pub(crate) fn ensure_operation_id(&self, application: &Object) {
        if operations::requested(application) == Requested::WithoutId
            && !application.is_deleting()
            && !waiting::is_provoked(application)
        {
            self.operation_ids.assign(None, application);
        }
    }

    /// Gives an ID to a new request for an agent that has not connected since this process started. The ID has the time of the
    /// request, which only this moment tells exactly.
    pub(super) fn date_request_for_absent_agent(&self, change: &Change) {
        if let Change::Applied { old: Some(old), new } = change
            && operations::needs_id(Some(old), new)
            && !waiting::is_provoked(new)
            && self.is_for_absent_agent(new)
        {
            self.operation_ids.assign(Some(old), new);
        }
    }

    /// Gives IDs to the requests from before this process started. Their agents may connect much later, and by then further
    /// writes may hide the time of a request.
    pub(super) fn date_requests_from_downtime(&self) {
        for application in self.inventory.application_store().all() {
            if operations::is_requested(&application) && self.is_for_absent_agent(&application) {
                self.ensure_operation_id(&application);
            }
        }
    }

    fn is_for_absent_agent(&self, application: &Object) -> bool {
        let Some(agent) = self.inventory.agent_running(application) else { return false };
        self.inventory.agents().get(&agent).is_none() && self.destinations.registry.is_known(&agent)
    }

    /// Passes on the termination or withdrawal of an operation whose Application leads to no agent any more, to the agents
    /// that may still have a copy. New operations are not passed on.
    pub(crate) fn end_operation_of_unrouted(&self, old: &Arc<Object>, new: &Arc<Object>) {
        if operations::is_termination(old, new) {
            for agent in self.destinations.former_agents(new) {
                terminate(&agent, old, new);
            }
        } else if Application::of(old).has_operation() && !Application::of(new).has_operation() {
            for agent in self.destinations.former_agents(new) {
                self.withdraw_operation(&agent, Some(old), new);
            }
        }
    }

    /// Brings the agent's outbox in line with the status `on_cluster`. Call it before that status is written.
    pub(crate) fn review_operation(&self, agent: &Agent, key: &ResourceKey, on_cluster: &Object) {
        self.withdraw_abandoned_sync(agent, key, on_cluster);
        // An agent of 0.2.0 answers each repetition with a refresh, whose status must not cause the next repetition.
        let may_start = !Application::of(on_cluster).has_operation() && !on_cluster.is_deleting();
        if may_start && agent.outbox.read(|outbox| outbox.is_pending(key)) {
            agent.outbox.fill(|outbox| outbox.repeat_operation(key));
        }
    }

    /// Withdraws a sync that has ended at the control plane, if the status `on_cluster` shows that it still waits
    /// for the application controller. Call it before that status ends the overlay.
    ///
    /// This needs no memory of the failure, so it also works after a restart, and at another principal. Without an overlay, the
    /// request may be missing because of a failover, which must not lose the sync.
    fn withdraw_abandoned_sync(&self, agent: &Agent, key: &ResourceKey, on_cluster: &Object) {
        let Some(shown) = self.inventory.application_store().get(key) else { return };
        let Some(sync) = waiting::abandoned(&shown, on_cluster) else { return };
        let (_, overlay) = split(&shown);
        let may_have_failed = overlay.unknown.is_some() || overlay.sync.is_some();
        if !may_have_failed || agent.is_elsewhere() || !agent.has(Feature::OperationNames) {
            return;
        }
        let mut withdrawn = Object { status: None, ..Object::clone(&shown) };
        withdrawn.set_field(field::OPERATION, Some(sync.json().clone()));
        let withdrawn = Outgoing::Object(Arc::new(withdrawn));
        agent.outbox.fill(|outbox| outbox.withdraw_earlier(key.clone(), withdrawn));
    }

    /// Takes an operation that has left the Application out of the outbox. If a user has removed it, also asks the cluster
    /// to remove it, and likewise if it has failed at the control plane while its agent is connected: the controller could
    /// still start it. In the other cases, the cluster has finished the operation or never got it, or else
    /// [`Self::withdraw_abandoned_sync`] finds it in the cluster's next status.
    fn withdraw_operation(&self, agent: &Agent, old: Option<&Arc<Object>>, new: &Object) {
        let Some(old) = old.filter(|old| Application::of(old).has_operation()) else { return };
        let key = new.key(Kind::Application);
        let has_finished = self.operation_ids.take_removal(old);
        let is_given_up = agent.connected_since().is_some()
            && waiting::unstarted(old).is_some()
            && split(new).1.sync.is_some();
        let must_tell_agent = !has_finished
            && (is_given_up || operations::is_withdrawal(old, new))
            && !agent.is_elsewhere()
            && agent.has(Feature::OperationNames)
            && operations::name(old).is_some();
        let withdrawn = must_tell_agent.then(|| {
            let mut withdrawn = Object::clone(old);
            if Application::of(new).operation_phase().is_none() {
                withdrawn.annotate(annotation::OPERATION_STATE_REMOVED, "true");
            }
            Outgoing::Object(Arc::new(withdrawn))
        });
        agent.outbox.fill(|outbox| outbox.withdraw(key, withdrawn));
    }
}

/// Queues the request to terminate an Application's running operation.
fn terminate(agent: &Agent, old: &Arc<Object>, new: &Arc<Object>) {
    // The state before the termination shows which operation users saw, unless the watch missed its start.
    let shown = if operations::started_at(old) == operations::started_at(new) { old } else { new };
    agent
        .outbox
        .fill(|outbox| outbox.terminate(new.key(Kind::Application), Outgoing::Object(Arc::clone(shown))));
}
