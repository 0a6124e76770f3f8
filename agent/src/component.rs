//! The parts of an agent. Each owns its state and its tasks, and subscribes to the changes that concern it.
//!
//! ```text
//! watch: all at once ─▶ ready: one after another ─▶ run: all at once; the agent connects
//! ```

use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use tiphys_core::process::tasks::Tasks;
use tiphys_kube::informer::Change;
use tiphys_model::{Kind, Mode};
use tiphys_sync::session::topic::Topic;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::argocd_problems::ArgoCdProblems;
use crate::fleet::sessions::principal::Principal;

/// The parts of the agent that all features share, and get when they build their components: the Kubernetes client, the state of
/// the principal and of the connection, and the means to run tasks until the agent stops.
pub(crate) struct Context {
    client: Client,
    principal: Arc<Principal>,
    connected: watch::Receiver<bool>,
    tasks: Tasks,
    stop: CancellationToken,
    serves_manifests: bool,
    argocd_problems: ArgoCdProblems,
}

impl Context {
    pub(crate) fn new(
        client: Client,
        principal: Arc<Principal>,
        connected: watch::Receiver<bool>,
        tasks: Tasks,
        stop: CancellationToken,
        serves_manifests: bool,
    ) -> Self {
        Self {
            client,
            principal,
            connected,
            tasks,
            stop,
            serves_manifests,
            argocd_problems: ArgoCdProblems::default(),
        }
    }

    /// Returns the problems of this cluster's Argo CD, which the control plane shows.
    pub(crate) fn argocd_problems(&self) -> ArgoCdProblems {
        self.argocd_problems.clone()
    }

    /// Returns true if the agent stands in for the repo-server of a cluster without Git access.
    pub(crate) fn serves_manifests(&self) -> bool {
        self.serves_manifests
    }

    /// Returns a client of this cluster's API server.
    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    /// Returns the API for the ConfigMaps in the agent's namespace.
    pub(crate) fn config_maps(&self) -> Api<ConfigMap> {
        Api::namespaced(self.client(), self.principal.namespaces().own())
    }

    pub(crate) fn principal(&self) -> &Arc<Principal> {
        &self.principal
    }

    /// Returns a channel whose value is true while the agent has a session with a principal.
    pub(crate) fn connected(&self) -> watch::Receiver<bool> {
        self.connected.clone()
    }

    /// Returns the tasks for which the agent waits when it stops.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }

    /// Returns the token that is cancelled when the agent stops.
    pub(crate) fn stop(&self) -> &CancellationToken {
        &self.stop
    }
}

/// A change that an informer has seen on this cluster, in a resource of a synchronised kind. The resource may be a copy, an
/// original, or an object that the control plane does not know.
pub(crate) struct ResourceChange<'a> {
    pub(crate) kind: Kind,
    pub(crate) change: &'a Change,
    /// The mode of this kind: `Managed` if the control plane owns it, and `Autonomous` if this cluster does.
    pub(crate) mode: Mode,
    /// The change comes from the informer's first list. It need not be sent, because the resync on connect covers it.
    pub(crate) is_listed: bool,
}

/// A callback to which a component reports why it is not ready yet. The readiness check shows the reason.
pub(crate) type WaitingFor<'a> = &'a (dyn Fn(&str) + Sync);

pub(crate) type Components = Arc<[Arc<dyn Component>]>;

/// One part of the agent, with its own state and tasks. It watches from the start, becomes ready before the first connection, and
/// then runs, whether or not the agent is connected. The default methods do nothing, and are ready at once.
#[tonic::async_trait]
pub(crate) trait Component: Send + Sync {
    /// Watches the objects that the component needs, from the start until the agent stops. It may tell `all` components of changes.
    async fn watch(&self, _all: &Components) {}

    /// Waits until the component allows the agent to connect. The components before it in the list are ready already.
    async fn ready(&self, _waiting_for: WaitingFor<'_>) {}

    /// Does the component's work, from when all components are ready until `cancel`.
    async fn run(&self, _cancel: CancellationToken) {}

    /// Reacts to a change of a synchronised resource. The informer's task calls this on each component in the order of the list,
    /// so it must not block.
    fn on_resource(&self, _change: &ResourceChange<'_>) {}

    /// Returns the topics by which the component exchanges events with the principal. It is called once, when all components are
    /// ready, and the topics serve all sessions.
    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        Vec::new()
    }
}

/// A component that only exchanges events with the principal, through this topic. It watches nothing, and is ready at once.
pub(crate) struct PlainTopic(pub(crate) Arc<dyn Topic>);

impl Component for PlainTopic {
    fn topics(self: Arc<Self>) -> Vec<Arc<dyn Topic>> {
        vec![Arc::clone(&self.0)]
    }
}

/// Starts all components: spawns their watches, waits until each is ready in turn, and then spawns their work.
pub(crate) async fn start(
    all: &Components,
    tasks: &Tasks,
    stop: &CancellationToken,
    waiting_for: WaitingFor<'_>,
) {
    for component in all.iter() {
        let component = Arc::clone(component);
        let all = Arc::clone(all);
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move { component.watch(&all).await }));
    }
    for component in all.iter() {
        component.ready(waiting_for).await;
    }
    for component in all.iter() {
        let component = Arc::clone(component);
        let stop = stop.clone();
        tasks.spawn(async move { component.run(stop).await });
    }
}
