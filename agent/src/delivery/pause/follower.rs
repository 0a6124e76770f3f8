//! Gets the pauses from their sources, and applies them to the cluster.

use std::sync::Arc;

use tiphys_sync::reconciler::Reconciler;
use tiphys_sync::session::topic::Topic;
use tokio_util::sync::CancellationToken;

use super::PauseState;
use crate::component::{Component, Components, Context, WaitingFor};
use crate::delivery::pause::apply::Cluster;
use crate::delivery::pause::topic::PauseTopic;
use crate::fleet::sessions::Link;

/// The component that receives pauses from the principal and from the local ConfigMap, and applies them.
pub(crate) struct PauseFollower<L> {
    state: PauseState,
    cluster: Cluster,
    link: Arc<L>,
    /// Called with true when a pause begins to block the syncs of this cluster's Argo CD, and with false when it may sync again.
    on_stop: Box<dyn Fn(bool) + Send + Sync>,
}

impl<L> PauseFollower<L> {
    /// Creates the component. `has_selector` says that the agent has a label selector, which may hide AppProjects from it. `on_stop`
    /// is called with true when a pause begins to block the syncs of this cluster's Argo CD, and with false when it may sync
    /// again.
    pub(crate) fn new(
        context: &Context,
        state: PauseState,
        link: Arc<L>,
        reconciler: Arc<Reconciler>,
        has_selector: bool,
        on_stop: impl Fn(bool) + Send + Sync + 'static,
    ) -> Self {
        let principal = Arc::clone(context.principal());
        let cluster = Cluster { reconciler, principal, maps: context.config_maps(), has_selector };
        Self { state, cluster, link, on_stop: Box::new(on_stop) }
    }
}

#[tonic::async_trait]
impl<L: Link> Component for PauseFollower<L> {
    async fn watch(&self, _: &Components) {
        let local = async {
            if self.state.settings.is_enabled {
                self.state.follow_config_map(self.cluster.maps.clone()).await;
            }
        };
        tokio::join!(local, self.state.apply(&self.cluster, &self.on_stop));
    }

    /// Holds up the start until the pauses from before it are in force again. Until then, the agent must not write or connect.
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        waiting_for("the ConfigMaps with pauses are not read yet");
        self.state.applied.cancelled().await;
    }

    async fn run(&self, cancel: CancellationToken) {
        let settings = self.state.settings;
        if settings.is_enabled
            && let Some(interval) = settings.polling
        {
            cancel
                .run_until_cancelled(self.state.poll(&*self.link, self.cluster.principal.mode(), interval))
                .await;
        }
    }

    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![Arc::new(PauseTopic(self.state.clone()))]
    }
}
