//! Tells the copies of autonomous agents' resources from originals.

use std::sync::Arc;

use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, Object};

use super::Inventory;
use crate::agents::Agent;
use crate::routing::cluster_references::ClusterNames;
use crate::routing::mapping::agent_of_project;
use crate::sync::SyncState;
use crate::sync::mirror_location::{MirrorLocation, NamesOnBothSides};

impl Inventory {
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
    pub(crate) fn source_agent(&self, kind: Kind, object: &Object) -> Option<AgentName> {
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
pub(crate) fn agent_of_copy(kind: Kind, object: &Object) -> Option<AgentName> {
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
