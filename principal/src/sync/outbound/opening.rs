//! The first messages on an agent's new stream.

use std::collections::BTreeSet;
use std::sync::Arc;

use tiphys_model::argocd::{Application, OperationPhase, annotation, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};
use tiphys_rules::sync::outbox::Outbox;
use tiphys_rules::sync::{annotations, operations};
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::Outgoing;

use super::{Outbound, SendAs};
use crate::fleet::sessions::Agent;

impl Outbound {
    /// Queues the messages that an agent needs when its stream opens. Unacknowledged ones are in the outbox already.
    ///
    /// `is_first` tells that this is the agent's first session with this process, or its first since it was connected to another
    /// principal. `peer` are the features of the session.
    pub(crate) fn on_open(&self, agent: &Agent, is_first: bool, peer: &Features) {
        match agent.mode {
            Mode::Managed if is_first => self.open_first_session(agent, peer),
            Mode::Managed => self.resend_applications_with_operations(agent),
            Mode::Autonomous if is_first => self.warn_of_originals(agent),
            Mode::Autonomous => {}
        }
    }

    /// Sends the Applications for which operations are queued. A restarted agent may lack one that was deleted on its
    /// cluster meanwhile, and could not run the operation.
    fn resend_applications_with_operations(&self, agent: &Agent) {
        for key in agent.outbox.read(Outbox::operations) {
            if let Some(original) = self.inventory.original_for(agent, &key) {
                self.send(agent, key.kind, &original, SendAs::Update);
            }
        }
    }

    /// Sends a managed agent the requests that users made before it connected to this process, and has the AppProjects
    /// checked that its Applications name but that exclude its cluster. An agent that cannot resync by hash trees also gets
    /// all its resources.
    fn open_first_session(&self, agent: &Agent, peer: &Features) {
        let applications = self.inventory.originals_of_kind(Kind::Application, &agent.name);
        let used_projects: BTreeSet<&str> = applications.iter().map(|object| project_of(object)).collect();
        for project in used_projects {
            self.ask_about_excluding_project(agent, project);
        }
        // argocd-agent only compares resources that it has, so it would never get missing ones.
        if !peer.has(Feature::Resync) {
            for (kind, object) in self.inventory.originals_for(&agent.name) {
                self.send(agent, kind, &object, SendAs::Create);
            }
        }
        for application in &applications {
            self.resend_requests(agent, application);
        }
    }

    /// Warns about Applications that users created here for an autonomous agent. They are not synchronised, so the
    /// agent's mode may be wrong.
    fn warn_of_originals(&self, agent: &Agent) {
        let mut originals = self.inventory.originals_for(&agent.name);
        originals.retain(|(kind, object)| *kind == Kind::Application && object.source_uid().is_none());
        let [(_, first), ..] = originals.as_slice() else { return };
        let message = format!(
            "it is autonomous, so {} Applications created here are not sent to its cluster, for example {}: start it with \
             --agent-mode managed, or create them on the cluster",
            originals.len(),
            first.key(Kind::Application)
        );
        tracing::warn!(agent = %agent.name, "{message}");
        self.inventory.agents().recent_errors.record(Some(&agent.name), &message);
        for (_, original) in &originals {
            self.inventory.agents().event_recorder.not_sent_to_autonomous(&agent.name, original);
        }
    }

    /// Sends all open requests of users on an Application again: a sync, its termination, a refresh, an approval.
    pub(crate) fn resend_requests(&self, agent: &Agent, application: &Arc<Object>) {
        if Application::of(application).has_operation() {
            self.send_operation(agent, None, application);
        }
        // Agents that do not know which operation is meant would terminate whichever runs.
        if Application::of(application).overview().last_operation.phase == Some(OperationPhase::Terminating)
            && agent.has(Feature::OperationNames)
            && operations::terminated_name(application).is_some()
        {
            let key = application.key(Kind::Application);
            let application = Arc::clone(application);
            agent.outbox.fill(|outbox| outbox.terminate(key, Outgoing::Object(application)));
        }
        // An autonomous cluster accepts only an approval that is later than its own, so repeating it is safe.
        let may_approve =
            agent.mode == Mode::Autonomous && application.annotation(annotation::DELETION_APPROVED).is_some();
        if may_approve || !annotations::requests(application).is_empty() {
            self.send(agent, Kind::Application, application, SendAs::Update);
        }
    }
}
