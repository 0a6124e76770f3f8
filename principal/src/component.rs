//! The parts of a principal. Each owns its state and its tasks, and subscribes to the changes that concern it.
//!
//! ```text
//! watch: all at once ─▶ ready: one after another ─▶ run: all at once; agents connect
//! ```

use std::any::Any;
use std::sync::Arc;

use kube::api::ObjectMeta;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::{AgentName, Kind, ResourceKey};
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::informer::Change;
use tiphys_sync::session::topic::Topic;
use tokio_util::sync::CancellationToken;

use crate::agents::{Agent, SessionHandle};

/// A change of a synchronised resource at the control plane.
pub(crate) struct ResourceChange<'a> {
    pub(crate) kind: Kind,
    pub(crate) change: &'a Change,
    /// It is the copy of an autonomous agent's resource. Otherwise it is an original.
    pub(crate) is_mirror: bool,
}

/// Gets the reason while a component is not ready.
pub(crate) type WaitingFor<'a> = &'a (dyn Fn(&str) + Sync);

/// The `on_` functions are called in the order of the list, by the task that noticed the change, so they must not block.
#[tonic::async_trait]
pub(crate) trait Component: Any + Send + Sync {
    /// Follows objects, from the start until the principal stops. It may tell `all` of changes.
    async fn watch(&self, _all: &Components) {}

    /// Returns when agents may connect. The components before it in the list are ready.
    async fn ready(&self, _waiting_for: WaitingFor<'_>) {}

    /// Acts, from when all are ready until `cancel`.
    async fn run(&self, _cancel: CancellationToken) {}

    fn on_resource(&self, _change: &ResourceChange<'_>) {}

    /// Each state of an agent's cluster Secret; `None` if it is gone, or belongs to another agent.
    fn on_cluster_secret(&self, _agent: &AgentName, _name: &str, _metadata: Option<&ObjectMeta>) {}

    /// Argo CD has other names for the agent's cluster, or none any more.
    fn on_cluster(&self, _agent: &AgentName) {}

    /// A rollout gives the agent another spec of an Application. `was_withheld`: messages about it were dropped until now.
    fn on_hold(&self, _agent: &AgentName, _application: &ResourceKey, _was_withheld: bool) {}

    /// An agent was accepted. Its stream has not started yet.
    fn on_connect(&self, _session: &SessionHandle, _claims: &ClusterClaims) {}

    /// The agent's stream has ended, and it has not connected again at once.
    fn on_disconnect(&self, _agent: &AgentName) {}

    /// The events that it exchanges in this session.
    fn topic(self: Arc<Self>, _session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        None
    }
}

/// A topic that keeps its state with the agent, and needs no task.
pub(crate) struct PlainTopic(pub(crate) fn(Arc<Agent>) -> Arc<dyn Topic>);

impl Component for PlainTopic {
    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        Some(self.0(Arc::clone(&session.agent)))
    }
}

/// Clones share the list.
#[derive(Clone)]
pub(crate) struct Components(Arc<[Arc<dyn Component>]>);

impl Components {
    pub(crate) fn new(list: Vec<Arc<dyn Component>>) -> Self {
        Self(list.into())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<dyn Component>> {
        self.0.iter()
    }

    /// `None` if the component is turned off.
    pub(crate) fn get<T: Component>(&self) -> Option<Arc<T>> {
        self.iter()
            .find_map(|component| (Arc::clone(component) as Arc<dyn Any + Send + Sync>).downcast().ok())
    }

    /// Returns true when all are ready and run; false if it is cancelled before.
    pub(crate) async fn start(
        &self,
        tasks: &Tasks,
        cancel: &CancellationToken,
        waiting_for: WaitingFor<'_>,
    ) -> bool {
        for component in self.iter() {
            let (component, all) = (Arc::clone(component), self.clone());
            tasks.spawn(cancel.clone().run_until_cancelled_owned(async move { component.watch(&all).await }));
        }
        for component in self.iter() {
            if cancel.run_until_cancelled(component.ready(waiting_for)).await.is_none() {
                return false;
            }
        }
        for component in self.iter() {
            let (component, cancel) = (Arc::clone(component), cancel.clone());
            tasks.spawn(async move { component.run(cancel).await });
        }
        true
    }
}
