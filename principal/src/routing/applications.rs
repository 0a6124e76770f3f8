//! The control plane's Applications, and the agents on whose clusters they run.

use std::sync::Arc;

use tiphys_core::model::{AgentName, Object, ResourceKey};
use tiphys_kube::informer::Store;

use super::mapping::Mapping;

pub(crate) struct AgentApplications {
    pub(crate) mapping: Mapping,
    pub(crate) store: Store,
    /// True for a copy from an autonomous agent.
    pub(crate) is_mirror: Box<dyn Fn(&Object) -> bool + Send + Sync>,
}

impl AgentApplications {
    /// Finds an Application. Also returns true if it is a copy from an autonomous agent.
    pub(crate) fn find(&self, key: &ResourceKey) -> Option<(Arc<Object>, bool)> {
        let application = self.store.get(key)?;
        let is_mirror = (self.is_mirror)(&application);
        Some((application, is_mirror))
    }

    /// All Applications on agents' clusters, by namespace and name.
    pub(crate) fn all(&self) -> impl Iterator<Item = (AgentName, Arc<Object>)> {
        self.store.all().into_iter().filter_map(|application| {
            let is_mirror = (self.is_mirror)(&application);
            Some((self.mapping.agent_running(&application, is_mirror)?, application))
        })
    }
}
