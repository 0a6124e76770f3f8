//! Passes on the operations that users request, withdraw and terminate at the control plane.

use std::sync::Arc;

use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Mode, Object};
use tiphys_sync::protocol::operations::{self, Requested};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;

use super::Outbound;
use crate::agents::Agent;

impl Outbound {
    /// Sends a requested operation once it has an ID, its withdrawal, and the request to terminate the running one.
    pub(crate) fn send_operation(&self, agent: &Agent, old: Option<&Arc<Object>>, new: &Arc<Object>) {
        let key = new.key(Kind::Application);
        match operations::requested(new) {
            // Argo CD deletes the Application only after the end of the operation that runs.
            Requested::Nothing => self.withdraw_operation(agent, old, new),
            // Argo CD's server starts no operation either while it deletes the Application.
            _ if new.is_deleting() => agent.outbox.fill(|outbox| outbox.withdraw(key.clone(), None)),
            _ if operations::needs_id(old.map(Arc::as_ref), new) => self.operation_ids.assign(new),
            Requested::Running | Requested::WithoutId => {}
            request @ Requested::WithId(_) => {
                if old.is_none_or(|old| operations::requested(old) != request) {
                    // An agent that was disconnected may lack the Application, and could not run the operation.
                    if agent.mode == Mode::Managed {
                        self.send(agent, Kind::Application, new, false);
                    }
                    agent.outbox.fill(|outbox| {
                        outbox.start_operation(key.clone(), Outgoing::Object(Arc::clone(new)))
                    });
                }
            }
        }
        if let Some(old) = old.filter(|old| operations::is_termination(old, new)) {
            terminate(agent, old, new);
        }
    }

    /// Users can end the operation of an Application whose destination leads to no agent any more, but start none.
    pub(crate) fn end_operation_of_unrouted(&self, old: &Arc<Object>, new: &Arc<Object>) {
        if operations::is_termination(old, new) {
            self.destinations.former_agents(new).iter().for_each(|agent| terminate(agent, old, new));
        } else if old.field("operation").is_some() && new.field("operation").is_none() {
            self.destinations
                .former_agents(new)
                .iter()
                .for_each(|agent| self.withdraw_operation(agent, Some(old), new));
        }
    }

    /// Has the cluster remove an operation that a user removed here. If this process removed it, the cluster has none.
    fn withdraw_operation(&self, agent: &Agent, old: Option<&Arc<Object>>, new: &Object) {
        let Some(old) = old.filter(|old| old.field("operation").is_some()) else { return };
        let key = new.key(Kind::Application);
        let by_user = !self.operation_ids.take_removal(old)
            && operations::is_withdrawal(old, new)
            && !agent.is_elsewhere()
            && agent.has(Feature::OperationNames)
            && operations::name(old).is_some();
        let started = by_user.then(|| Outgoing::Object(Arc::clone(old)));
        agent.outbox.fill(|outbox| outbox.withdraw(key, started));
    }
}

fn terminate(agent: &Agent, old: &Arc<Object>, new: &Arc<Object>) {
    // The state before the termination shows which operation users saw, unless the watch missed its start.
    let shown = if operations::started_at(old) == operations::started_at(new) { old } else { new };
    agent
        .outbox
        .fill(|outbox| outbox.terminate(new.key(Kind::Application), Outgoing::Object(Arc::clone(shown))));
}
