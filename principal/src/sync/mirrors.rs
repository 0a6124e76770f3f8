//! Copies of autonomous agents' resources at the control plane. Changes by users are reverted, and their requests, such
//! as a sync or a refresh, are sent to the cluster.

use std::sync::Arc;

use tiphys_shared::kube::informer::Change;
use tiphys_shared::kube::reconciler::Cause;
use tiphys_shared::model::argocd::annotation;
use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{AgentName, Kind, Mode, Object, ResourceKey};
use tiphys_shared::protocol::annotations::{self, AnnotationRole};
use tiphys_shared::protocol::mirror::{Deletion, Desired};
use tiphys_shared::protocol::ownership::{self, Decision};
use tiphys_shared::protocol::resync::digest::{self, Scope};

use super::outbound::Outbound;
use crate::agents::Agent;
use crate::metrics::Verb;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::mapping::{agent_of_project, is_copy_of_agents};
use crate::sync::SyncState;
use crate::sync::mirror_location::{MirrorLocation, NamesOnBothSides};

impl Outbound {
    pub(crate) fn mirror_location<'a>(&'a self, agent: &'a AgentName) -> MirrorLocation<'a> {
        MirrorLocation {
            agent,
            namespace: &self.mapping.namespace,
            tracking_label: self.tracking.read().label().map(str::to_owned),
        }
    }

    pub(crate) fn cluster_names(&self, agent: &Agent) -> NamesOnBothSides {
        let there = ClusterNames::in_cluster().with(agent.state::<SyncState>().cluster_names.lock().clone());
        NamesOnBothSides { there, here: self.mapping.clusters.names(&agent.name) }
    }

    /// The agent that `object` is a copy from, unless that agent is managed.
    fn source_agent(&self, kind: Kind, object: &Object) -> Option<AgentName> {
        let name = agent_of_copy(kind, object)?;
        let mode = self.agents.get(&name).map(|agent| agent.mode);
        (mode != Some(Mode::Managed)).then_some(name)
    }

    /// True if this is a copy from an autonomous agent. It has the UID of its original. If its agent has not connected
    /// since this process started, it must also have a checksum annotation.
    pub(crate) fn is_mirror(&self, kind: Kind, object: &Object) -> bool {
        if !kind.is_published() {
            return false;
        }
        // Remains a copy until its agent connects in managed mode.
        if self.reconciler.mirror.lock().get(&object.key(kind)).is_some() {
            return true;
        }
        let Some(name) = self.source_agent(kind, object) else { return false };
        // An object with a principal's UID is the copy of a managed agent. That agent runs on this same cluster and
        // maintains the copy itself.
        let is_shown = || {
            object.annotation(annotation::CHECKSUMS).is_some()
                && object.annotation(annotation::PRINCIPAL_UID).is_none()
        };
        object.source_uid().is_some() && (self.agents.get(&name).is_some() || is_shown())
    }

    /// If users delete a copy and create an Application with the same name, that is an original. A copy that they edit
    /// stays a copy, even without its annotations.
    pub(crate) fn release_recreated(&self, kind: Kind, old: Option<&Object>, new: &Object) {
        let is_original = kind == Kind::Application
            && new.source_uid().is_none()
            && old.is_none_or(|old| old.uid() != new.uid());
        if is_original {
            let place = new.key(kind);
            self.reconciler.mirror.lock().remove_matching(|key, _| *key == place);
        }
    }

    pub(crate) fn mirror_changed(&self, kind: Kind, change: &Change) {
        let key = change.object().key(kind);
        let verb = match change {
            Change::Applied { old, new } => {
                self.accept_from_other_principal(kind, new);
                if old.is_none() {
                    self.assume_mirror(kind, new);
                }
                if self.reconciler.decide(&key, Some(new)) != Decision::Nothing {
                    self.reconciler.mark(key, Cause::Changed);
                }
                if kind == Kind::Application
                    && let Some(agent) = self.source_agent(kind, new).and_then(|name| self.agents.get(&name))
                {
                    self.send_operation(&agent, old.as_ref(), new);
                    if annotations::has_new_request(old.as_deref(), new)
                        || annotations::later_approval(old.as_deref(), new).is_some()
                    {
                        self.send_refresh(&agent, new);
                    }
                }
                if old.is_some() { Verb::Updated } else { Verb::Created }
            }
            Change::Deleted(last) => {
                self.accept_from_other_principal(kind, last);
                let wanted = self.reconciler.mirror.lock().confirm_deletion(&key, &last.origin_uid());
                // If a list found it missing, another principal may have deleted it: the reconciler looks at it later.
                let is_seen = !self.stores.of(kind).is_listing();
                if !wanted && is_seen && self.reconciler.decide(&key, None) != Decision::Nothing {
                    tracing::info!(%key, "was deleted here, but not on its agent's cluster; recreating it");
                    self.reconciler.mark(key, Cause::Deleted(last.origin_uid()));
                }
                Verb::Deleted
            }
        };
        self.metrics.count(kind, verb);
    }

    /// False for a copy from an agent that is connected to another principal. That one restores and deletes the copy.
    pub(crate) fn is_responsible_for(&self, key: &ResourceKey) -> bool {
        let agent = match self.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(object)) => agent_of_copy(key.kind, object),
            _ if key.kind == Kind::Application => AgentName::new(key.namespace.as_str()).ok(),
            _ => None,
        };
        !agent.and_then(|name| self.agents.get(&name)).is_some_and(|agent| agent.is_elsewhere())
    }

    /// Asks the agent about a copy that a list lacked, and returns true, if the agent is connected here. Another principal
    /// may have deleted the copy just before, because its original is gone. The answer restores the copy or ends it.
    pub(crate) fn ask_about_missing(&self, key: &ResourceKey, cause: &Cause) -> bool {
        if !matches!(cause, Cause::Missing(_)) {
            return false;
        }
        let Some(Desired::Present(wanted)) = self.reconciler.mirror.lock().get(key).cloned() else {
            return false;
        };
        let agent = agent_of_copy(key.kind, &wanted).and_then(|name| self.agents.get(&name));
        let Some(agent) = agent.filter(|agent| agent.connected_since().is_some()) else { return false };
        self.check_foreign_write(agent, key.kind, &wanted);
        true
    }

    fn send_refresh(&self, agent: &Agent, application: &Arc<Object>) {
        // argocd-agent can add a refresh only to existing annotations. Otherwise it would never acknowledge the
        // request, and all later ones would wait.
        let of_original = |key: &String| !key.starts_with("tiphys.io/");
        let is_request = |key: &str| annotations::role(key) == AnnotationRole::Request;
        let has_own = application
            .metadata
            .annotations
            .iter()
            .flat_map(|annotations| annotations.keys())
            .any(|key| of_original(key) && key != annotation::SOURCE_UID && !is_request(key));
        if agent.is_tiphys() || has_own {
            self.send(agent, Kind::Application, application, false);
        } else {
            tracing::warn!(
                agent = %agent.name, application = application.name(),
                "argocd-agent cannot refresh an application without annotations; add an annotation on the cluster"
            );
        }
    }

    /// Accepts a copy that another principal wrote. Two principals may run for a while, for example during an update,
    /// and the agent is connected to only one of them. The checksum annotation shows that the copy is unchanged.
    ///
    /// If the agent is connected here, it is also asked for its present state, because the other principal may have
    /// written an older one.
    fn accept_from_other_principal(&self, kind: Kind, object: &Arc<Object>) {
        let Some(agent) = self.source_agent(kind, object) else { return };
        let (key, mirror) = (object.key(kind), &self.reconciler.mirror);
        if digest::is_deleted_by_owner(object) {
            object
                .source_uid()
                .into_iter()
                .for_each(|uid| mirror.lock().accept_deletion(&key, Deletion::keeping_workload(uid)));
            return;
        }
        let is_news = {
            let mirror = mirror.lock();
            // The watch may lag, and still report copies whose originals were deleted since.
            !object.source_uid().is_some_and(|uid| mirror.has_tombstone(&uid))
                && mirror.get(&key).is_none_or(|wanted| !has_same_checksum(wanted, object))
        };
        if is_news
            && let Some(accepted) = ownership::desired_from_copy(kind, Scope::Whole, object)
            && digest::has_original_digest(&accepted)
        {
            mirror.lock().accept(key, Desired::Present(Arc::new(accepted)));
            if let Some(agent) = self.agents.get(&agent) {
                self.check_foreign_write(agent, kind, object);
            }
        }
    }

    fn assume_mirror(&self, kind: Kind, object: &Object) {
        let (key, mirror) = (object.key(kind), &self.reconciler.mirror);
        if mirror.lock().get(&key).is_some() {
            return;
        }
        if digest::is_deleted_by_owner(object) {
            // An earlier process began its deletion.
            object
                .source_uid()
                .into_iter()
                .for_each(|uid| mirror.lock().accept_deletion(&key, Deletion::keeping_workload(uid)));
        } else if let Some(assumed) = ownership::desired_from_copy(kind, Scope::Whole, object) {
            mirror.lock().insert_if_unknown(key, Arc::new(assumed));
        }
    }

    /// Called in the first session of an autonomous agent. Its copies are assumed to be correct until a comparison
    /// finds differences. Also sends requests that users made meanwhile.
    pub(crate) fn assume_mirrors(&self, agent: &Agent) {
        // From before the agent was connected to another principal.
        let place = self.mirror_location(&agent.name);
        self.reconciler.mirror.lock().remove_matching(|key, wanted| match wanted {
            Desired::Present(object) => place.name(object, key.kind).is_some(),
            Desired::Absent(_) => false,
        });
        for (kind, object) in self.copies_from(&agent.name) {
            self.assume_mirror(kind, &object);
            if kind == Kind::Application {
                self.resend_requests(agent, &object);
            }
        }
    }

    /// Called in the first session of a managed agent. Deletes copies from a time when it was autonomous. This deletes
    /// nothing on its cluster.
    pub(crate) fn remove_mirrors(&self, agent: &Agent) {
        let place = self.mirror_location(&agent.name);
        self.reconciler.mirror.lock().remove_matching(|key, wanted| match wanted {
            Desired::Present(object) => place.name(object, key.kind).is_some(),
            Desired::Absent(_) => key.kind == Kind::Application && key.namespace == agent.name.as_str(),
        });
        for (kind, object) in
            self.copies_from(&agent.name).into_iter().filter(|(_, object)| is_copy_of_agents(object))
        {
            self.remove_shown_copy(kind, &object);
        }
    }

    fn remove_shown_copy(&self, kind: Kind, object: &Object) {
        let key = object.key(kind);
        tracing::info!(%key, "deleting a copy from a time when its agent was autonomous");
        self.reconciler.mirror.lock().request_copy_deletion(key.clone(), object.origin_uid());
        self.reconciler.mark(key, Cause::Unwritten);
    }

    /// Deletes such a copy also if the watch reports it only after the managed agent has connected.
    pub(crate) fn remove_late_copy(&self, kind: Kind, object: &Object) {
        let is_late = || {
            let agent = agent_of_copy(kind, object).and_then(|name| self.agents.get(&name));
            agent.is_some_and(|agent| agent.mode == Mode::Managed)
                && self.reconciler.mirror.lock().get(&object.key(kind)).is_none()
        };
        if is_copy_of_agents(object) && !object.is_deleting() && is_late() {
            self.remove_shown_copy(kind, object);
        }
    }

    pub(crate) fn namespace_of_copies<'a>(&'a self, kind: Kind, agent: &'a AgentName) -> &'a str {
        if kind.info().is_in_all_namespaces { agent.as_str() } else { &self.mapping.namespace }
    }

    pub(crate) fn copies_from(&self, agent: &AgentName) -> Vec<(Kind, Arc<Object>)> {
        let place = self.mirror_location(agent);
        let of_kind = |kind: Kind| {
            let copies = self.stores.of(kind).in_namespace(self.namespace_of_copies(kind, agent));
            copies.into_iter().map(move |object| (kind, object))
        };
        Kind::ALL
            .into_iter()
            .filter(|kind| kind.is_published())
            .flat_map(of_kind)
            .filter(|(kind, object)| object.source_uid().is_some() && place.name(object, *kind).is_some())
            .collect()
    }
}

/// The agent that a copy belongs to, by its namespace or its source namespace.
fn agent_of_copy(kind: Kind, object: &Object) -> Option<AgentName> {
    let name = match kind {
        Kind::Application => object.namespace(),
        Kind::AppProject => agent_of_project(object)?,
        Kind::Repository
        | Kind::GpgKey
        | Kind::FleetKeys
        | Kind::KnownHosts
        | Kind::TlsCerts
        | Kind::Settings => return None,
    };
    AgentName::new(name).ok()
}

fn has_same_checksum(wanted: &Desired, object: &Object) -> bool {
    match wanted {
        Desired::Present(wanted) => {
            wanted.annotation(annotation::CHECKSUMS) == object.annotation(annotation::CHECKSUMS)
        }
        Desired::Absent(_) => false,
    }
}
