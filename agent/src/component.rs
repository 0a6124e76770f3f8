//! The parts of an agent. Each owns its state and its tasks, and subscribes to the changes that concern it.
//!
//! ```text
//! watch: all at once ─▶ ready: one after another ─▶ run: all at once; the agent connects
//! ```

use std::sync::Arc;

use tiphys_core::model::{Kind, Mode};
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::informer::Change;
use tiphys_sync::session::topic::Topic;
use tokio_util::sync::CancellationToken;

/// A change of a synchronised resource on this cluster.
pub(crate) struct ResourceChange<'a> {
    pub(crate) kind: Kind,
    pub(crate) change: &'a Change,
    /// Managed for a kind whose originals are at the control plane.
    pub(crate) mode: Mode,
    /// It comes from the first list. The resync on connect sends these.
    pub(crate) is_listed: bool,
}

/// Gets the reason while a component is not ready.
pub(crate) type WaitingFor<'a> = &'a (dyn Fn(&str) + Sync);

pub(crate) type Components = Arc<[Arc<dyn Component>]>;

#[tonic::async_trait]
pub(crate) trait Component: Send + Sync {
    /// Follows objects, from the start until the agent stops. It may tell `all` of changes.
    async fn watch(&self, _all: &Components) {}

    /// Returns when the agent may connect. The components before it in the list are ready.
    async fn ready(&self, _waiting_for: WaitingFor<'_>) {}

    /// Acts, from when all are ready until `cancel`.
    async fn run(&self, _cancel: CancellationToken) {}

    /// Called in the order of the list, by the task that noticed the change, so it must not block.
    fn on_resource(&self, _change: &ResourceChange<'_>) {}

    /// The events that it exchanges with the principal.
    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        Vec::new()
    }
}

/// A topic that needs nothing else of a component.
pub(crate) struct PlainTopic(pub(crate) Arc<dyn Topic>);

impl Component for PlainTopic {
    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![Arc::clone(&self.0)]
    }
}

/// Returns when all are ready and run.
pub(crate) async fn start(
    all: &Components,
    tasks: &Tasks,
    stop: &CancellationToken,
    waiting_for: WaitingFor<'_>,
) {
    for component in all.iter() {
        let (component, all) = (Arc::clone(component), Arc::clone(all));
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move { component.watch(&all).await }));
    }
    for component in all.iter() {
        component.ready(waiting_for).await;
    }
    for component in all.iter() {
        let (component, stop) = (Arc::clone(component), stop.clone());
        tasks.spawn(async move { component.run(stop).await });
    }
}
