//! Kubernetes Events about agents and their resources.
//!
//! Events about an agent are written on its cluster Secret, and only if the agent has authenticated.
//!
//! More people and tools read Events than Applications, so errors that may quote a spec or a manifest appear only in [`outline`].

use tiphys_core::security::blocklist::RevokedCertificate;
use tiphys_kube::event_recorder::{Event, EventRecorder, Regarding};
use tiphys_model::argocd::Application;
use tiphys_model::argocd::annotation::DELETION_LIMIT;
use tiphys_model::argocd::overlay::{Failure, FailureKind};
use tiphys_model::causes::outline;
use tiphys_model::{AgentName, Kind, Mode, Object};
use tiphys_sync::reconciler::Reverted;
use tiphys_sync::session::pump::End;

#[derive(Debug, Default)]
pub(crate) struct AgentEventRecorder(EventRecorder);

impl AgentEventRecorder {
    pub(crate) fn new(recorder: EventRecorder) -> Self {
        Self(recorder)
    }

    pub(crate) fn recorder(&self) -> EventRecorder {
        self.0.clone()
    }

    fn record_about_agent(&self, agent: &AgentName, event: Event) {
        self.0.record(Regarding::ClusterSecret(agent.clone()), event);
    }

    pub(crate) fn connected(&self, agent: &AgentName, mode: Mode, version: &str) {
        let note = format!("agent {agent} connected, in {mode} mode, version {version:?}");
        self.record_about_agent(agent, Event::normal("AgentConnected", "Connect", &note));
    }

    /// Records the end of an agent's session. Records nothing if this principal has cancelled the session itself.
    pub(crate) fn disconnected(&self, agent: &AgentName, end: &End) {
        const REASON: &str = "AgentDisconnected";
        let note = format!("agent {agent} disconnected: {end}");
        match end {
            End::Cancelled => {}
            End::Closed => self.record_about_agent(agent, Event::normal(REASON, "Disconnect", &note)),
            End::Silent | End::Broken(_) => {
                self.record_about_agent(agent, Event::warning(REASON, "Disconnect", &note));
            }
        }
    }

    /// Records that the agent takes its cluster's application controller for stalled. `stall` is the agent's explanation.
    pub(crate) fn controller_stalled(&self, agent: &AgentName, stall: &str) {
        let note = format!("agent {agent} has a stalled application controller: {stall}");
        self.record_about_agent(agent, Event::warning("ControllerStalled", "Monitor", &note));
    }

    pub(crate) fn controller_recovered(&self, agent: &AgentName) {
        let note = format!("the application controller of agent {agent} is no longer stalled");
        self.record_about_agent(agent, Event::normal("ControllerRecovered", "Monitor", &note));
    }

    pub(crate) fn revoked(&self, agent: &AgentName, blocked: &RevokedCertificate) {
        let note = format!("agent {agent} was cut off: {blocked}; it needs another certificate");
        self.record_about_agent(agent, Event::warning("AgentRevoked", "Disconnect", &note));
    }

    /// Records that an agent has authenticated, but may not connect.
    pub(crate) fn login_refused(&self, agent: &AgentName, why: &str) {
        let note = format!("agent {agent} may not connect: {why}");
        self.record_about_agent(agent, Event::warning("AgentRefused", "Connect", &note));
    }

    /// Records that another cluster has taken the agent's name from a connected one. `note` has the way back.
    pub(crate) fn cluster_displaced(&self, agent: &AgentName, note: &str) {
        self.record_about_agent(agent, Event::warning("ClusterDisplaced", "Connect", note));
    }

    /// Records that a further cluster Secret names the agent. `note` has its name and the remedy.
    pub(crate) fn secret_ignored(&self, agent: &AgentName, note: &str) {
        self.record_about_agent(agent, Event::warning("ClusterSecretIgnored", "Register", note));
    }

    /// Records that the principal has refused a message which the agent sent on its event stream.
    pub(crate) fn event_refused(&self, agent: &AgentName, why: &str) {
        let note =
            format!("an event from agent {agent} was refused: {}; see the principal's log", outline(why));
        self.record_about_agent(agent, Event::warning("AgentEventRefused", "Receive", &note));
    }

    /// Records that the agent refused a resource, or could not carry out a request for it.
    pub(crate) fn resource_refused(&self, agent: &AgentName, kind: Kind, object: &Object, why: &str) {
        let note = format!("agent {agent} refused this: {}; see the principal's log", outline(why));
        self.0
            .record(Regarding::object(kind, object), Event::warning("RefusedByAgent", "Synchronize", &note));
    }

    pub(crate) fn cannot_be_sent(&self, agent: &AgentName, kind: Kind, object: &Object, why: &str) {
        let note = format!("this cannot be sent to agent {agent}: {why}");
        self.0.record(Regarding::object(kind, object), Event::warning("NotSent", "Synchronize", &note));
    }

    pub(crate) fn not_rendered(&self, agent: &AgentName, application: &Object, why: &str) {
        let note =
            format!("agent {agent} gets no manifests, and goes on with those that it has stored: {why}");
        let about = Regarding::object(Kind::Application, application);
        self.0.record(about, Event::warning("ManifestsNotRendered", "Render", &note));
    }

    /// Records that an Application is not sent, because its agent is autonomous and receives no Applications.
    pub(crate) fn not_sent_to_autonomous(&self, agent: &AgentName, application: &Object) {
        let note = format!(
            "this is not sent to agent {agent}, which is autonomous: create it on the agent's cluster, or start the agent with \
             --agent-mode managed"
        );
        let about = Regarding::object(Kind::Application, application);
        self.0.record(about, Event::warning("NotSent", "Synchronize", &note));
    }

    /// Records that an Application in an agent's namespace is not sent, because its destination is a cluster without an agent.
    pub(crate) fn not_sent_for_direct_cluster(&self, agent: &AgentName, application: &Object) {
        let note = format!(
            "this is not sent to agent {agent}, whose namespace it is in, because its destination is a cluster without an agent: \
             only an application controller at the control plane can deploy it"
        );
        let about = Regarding::object(Kind::Application, application);
        self.0.record(about, Event::warning("NotSent", "Synchronize", &note));
    }

    /// Records that a repository Secret is sent to no cluster, because it names no AppProject. `argocd repo add`
    /// creates such Secrets by default.
    pub(crate) fn repository_without_project(&self, repository: &Object) {
        let note = "this is sent to no cluster, because it names no AppProject: add the entry project, as `argocd repo add \
                    --project` does";
        self.0.record(
            Regarding::object(Kind::Repository, repository),
            Event::warning("NotSent", "Synchronize", note),
        );
    }

    /// Records that an Application goes to `agent` because of its namespace, although its destination names another
    /// cluster. `name` is the name of the agent's cluster in Argo CD.
    pub(crate) fn shown_elsewhere(&self, agent: &AgentName, application: &Object, name: &str) {
        let note = format!(
            "this is deployed to the cluster of agent {agent}, because it is in the agent's namespace; argocd shows its live resources \
             only if destination.name is {name}"
        );
        let about = Regarding::object(Kind::Application, application);
        self.0.record(about, Event::normal("DestinationIgnored", "Synchronize", &note));
    }

    /// Records on an Application that its destination is invalid, or no longer leads to the agent that keeps its copy.
    pub(crate) fn leads_nowhere(&self, application: &Object, why: &str) {
        let note = format!(
            "{why}; what it has deployed is kept, and no change is sent until the destination is corrected"
        );
        let about = Regarding::object(Kind::Application, application);
        self.0.record(about, Event::warning("InvalidDestination", "Synchronize", &note));
    }

    /// Records that a sync has failed because its cluster could not get it. The Event outlasts the operation state, which
    /// the next sync replaces.
    pub(crate) fn sync_not_delivered(&self, application: &Object, why: &str) {
        let about = Regarding::object(Kind::Application, application);
        self.0.record(about, Event::warning("SyncNotDelivered", "Synchronize", why));
    }

    /// Records that a sync has ended at the control plane. One that was not sent may have the error of the cluster's API server.
    pub(crate) fn sync_ended_here(&self, application: &Object, failure: &Failure) {
        let mut failure = failure.clone();
        if failure.kind == FailureKind::NotSent {
            failure.detail = outline(&failure.detail);
        }
        self.sync_not_delivered(application, &failure.to_string());
    }

    /// Records that the last sync of an Application has failed on its cluster. The reason is that of Argo CD's own Event there.
    pub(crate) fn sync_failed(&self, application: &Object) {
        let error = format!("Sync operation failed: {}", Application::of(application).operation_message());
        let note = format!("{}; see status.operationState.message", outline(&error));
        let about = Regarding::object(Kind::Application, application);
        self.0.record(about, Event::warning("OperationCompleted", "Synchronize", &note));
    }

    /// Records a step that Argo CD has taken on an Application's cluster. `reason` is that of Argo CD's own Event there.
    pub(crate) fn cluster_step(&self, application: &Object, reason: &'static str, note: &str) {
        self.0.record(
            Regarding::object(Kind::Application, application),
            Event::routine(reason, "Synchronize", note),
        );
    }

    /// Records on the agent's cluster Secret that deletions of its copies are held. `note` has their number and the reason.
    pub(crate) fn deletions_held(&self, agent: &AgentName, note: &str) {
        self.record_about_agent(agent, Event::warning("DeletionsHeld", "Delete", note));
    }

    /// Records on an Application that its deletion is held until a person confirms it.
    pub(crate) fn deletion_held(&self, application: &Object, note: &str) {
        self.0.record(
            Regarding::object(Kind::Application, application),
            Event::warning("DeletionHeld", "Delete", note),
        );
    }

    pub(crate) fn invalid_deletion_limit(&self, project: &Object) {
        let note =
            format!("the annotation {DELETION_LIMIT} is ignored: give it a number, or \"0\" for no limit");
        self.0.record(
            Regarding::object(Kind::AppProject, project),
            Event::warning("InvalidDeletionLimit", "Delete", &note),
        );
    }

    /// Records that an autonomous agent's resource replaced one of the same name that users had created at the control
    /// plane.
    pub(crate) fn taken_over(&self, agent: &AgentName, kind: Kind, object: &Object) {
        let note = format!(
            "autonomous agent {agent} has a resource of this name, which replaced the one created here; change it on the agent's \
             cluster"
        );
        self.0.record(Regarding::object(kind, object), Event::warning("TakenOver", "Synchronize", &note));
    }

    /// Records that the principal has reverted a user's change to, or deletion of, the copy of an autonomous agent's
    /// resource.
    pub(crate) fn reverted(&self, kind: Kind, undone: &Reverted) {
        let (object, note) = match undone {
            Reverted::Change(object) => {
                (object, "a change made here was reverted: the agent's cluster owns this, change it there")
            }
            Reverted::Deletion(object) => (
                object,
                "this was deleted here and has been restored: the agent's cluster owns it, delete it there",
            ),
        };
        self.0.record(Regarding::object(kind, object), Event::warning("ChangeUndone", "Revert", note));
    }
}
