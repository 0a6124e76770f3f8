//! The first messages on an agent's new stream.

use std::collections::BTreeSet;
use std::sync::Arc;

use tiphys_core::model::argocd::{annotation, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Mode, Object};
use tiphys_sync::protocol::annotations;
use tiphys_sync::protocol::operations::{self, phase};
use tiphys_sync::protocol::outbox::Outbox;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::Outgoing;

use super::Outbound;
use crate::agents::Agent;

impl Outbound {
    /// Called when an agent's stream opens. Unacknowledged items are in the outbox already. In its first session with
    /// this process, a managed agent also gets the requests that users made meanwhile, and argocd-agent gets all its
    /// resources.
    pub(crate) fn on_open(&self, agent: &Agent, is_first: bool, peer: &Features) {
        if !is_first {
            // A restarted agent may lack an Application that was deleted meanwhile, and could not run the operation.
            for key in agent.outbox.read(Outbox::operations) {
                if let Some(original) =
                    self.inventory.original_for(agent, &key).filter(|_| agent.mode == Mode::Managed)
                {
                    self.send(agent, key.kind, &original, false);
                }
            }
            return;
        }
        if agent.mode == Mode::Autonomous {
            return self.warn_of_originals(agent);
        }
        let originals = self.inventory.originals_for(&agent.name);
        let applications = originals.iter().filter(|(kind, _)| *kind == Kind::Application);
        for project in applications.map(|(_, object)| project_of(object)).collect::<BTreeSet<_>>() {
            self.ask_about_excluding_project(agent, project);
        }
        for (kind, object) in originals {
            // argocd-agent only compares resources that it has, so it would never get missing ones.
            if !peer.has(Feature::Resync) {
                self.send(agent, kind, &object, true);
            }
            if kind == Kind::Application {
                self.resend_requests(agent, &object);
            }
        }
    }

    /// Warns about Applications that users created here for an autonomous agent. They are not synchronised, so the
    /// agent's mode may be wrong.
    fn warn_of_originals(&self, agent: &Agent) {
        let mut originals = self.inventory.originals_for(&agent.name);
        originals.retain(|(kind, object)| *kind == Kind::Application && object.source_uid().is_none());
        let [(_, first), ..] = originals.as_slice() else { return };
        let what = format!(
            "it is autonomous, so {} Applications created here are not sent to its cluster, for example {}: start it with \
             --agent-mode managed, or create them on the cluster",
            originals.len(),
            first.key(Kind::Application)
        );
        tracing::warn!(agent = %agent.name, "{what}");
        self.inventory.agents.recent_errors.record(Some(&agent.name), &what);
        for (_, original) in &originals {
            self.inventory.agents.event_recorder.not_sent_to_autonomous(&agent.name, original);
        }
    }

    pub(crate) fn resend_requests(&self, agent: &Agent, application: &Arc<Object>) {
        if application.field("operation").is_some() {
            self.send_operation(agent, None, application);
        }
        // Agents that do not know which operation is meant would terminate whichever runs.
        if phase(application) == Some("Terminating")
            && agent.has(Feature::OperationNames)
            && operations::terminated_name(application).is_some()
        {
            let (key, application) = (application.key(Kind::Application), Arc::clone(application));
            agent.outbox.fill(|outbox| outbox.terminate(key, Outgoing::Object(application)));
        }
        // An autonomous cluster accepts only an approval that is later than its own, so repeating it is safe.
        let may_approve =
            agent.mode == Mode::Autonomous && application.annotation(annotation::DELETION_APPROVED).is_some();
        if may_approve || !annotations::requests(application).is_empty() {
            self.send(agent, Kind::Application, application, false);
        }
    }
}
