//! The control plane's Applications, and the agents on whose clusters they run.

use std::sync::Arc;

use tiphys_kube::informer::Store;
use tiphys_model::{AgentName, Object, ResourceKey};

use super::mapping::Mapping;

pub(crate) struct AgentApplications {
    pub(crate) mapping: Mapping,
    pub(crate) store: Store,
    /// Returns true if an Application is a copy from an autonomous agent.
    pub(crate) is_mirror: Box<dyn Fn(&Object) -> bool + Send + Sync>,
    /// Returns why the changes of an Application do not arrive on this agent's cluster.
    pub(crate) hold_reasons: Box<HoldReasons>,
}

type HoldReasons = dyn Fn(&AgentName, &Object) -> Vec<String> + Send + Sync;

impl AgentApplications {
    /// Returns the Application with this key, and whether it is a copy from an autonomous agent.
    pub(crate) fn find(&self, key: &ResourceKey) -> Option<(Arc<Object>, bool)> {
        let application = self.store.get(key)?;
        let is_mirror = (self.is_mirror)(&application);
        Some((application, is_mirror))
    }

    /// Returns all Applications that run on agents' clusters, each with its agent, sorted by namespace and name.
    pub(crate) fn all(&self) -> impl Iterator<Item = (AgentName, Arc<Object>)> {
        self.store.all().into_iter().filter_map(|application| {
            let is_mirror = (self.is_mirror)(&application);
            Some((self.mapping.agent_running(&application, is_mirror)?, application))
        })
    }
}
