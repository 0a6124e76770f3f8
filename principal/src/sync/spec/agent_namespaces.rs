//! Creates the namespace for the Applications of a managed agent when it connects, with `--namespace-create-enable`.
//!
//! The namespace of an autonomous agent is created by the reconciler, when it writes the first copy. The principal writes no
//! Application for a managed agent, so users need the namespace before there is one.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use kube::api::{Api, PostParams};
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_kube::client::{is_conflict, is_transient};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{AgentName, Mode};
use tiphys_sync::reconciler::NamespaceCreation;
use tokio_util::sync::CancellationToken;

use crate::component::Component;
use crate::fleet::sessions::SessionHandle;
use crate::sync::spec::inventory::Inventory;

/// The delay before a failed creation is tried again. It doubles with each failure in a row.
const DELAY: Duration = Duration::from_secs(1);
const WORKERS: usize = 4;

/// The component that creates the namespaces of managed agents.
pub(crate) struct AgentNamespaces {
    api: Api<Namespace>,
    inventory: Arc<Inventory>,
    /// The rules for new namespaces, or `None` if the principal creates none.
    rules: Option<NamespaceCreation>,
    waiting: WorkQueue<AgentName, ()>,
}

#[tonic::async_trait]
impl Component for AgentNamespaces {
    fn on_connect(&self, session: &SessionHandle, _: &ClusterClaims) {
        let Some(rules) = &self.rules else { return };
        let agent = &session.agent;
        // With mapping by destination, the Applications of a managed agent are in other namespaces.
        let has_own_namespace = agent.mode == Mode::Managed && !self.inventory.mapping().by_destination;
        let is_allowed = rules.pattern.as_ref().is_none_or(|pattern| pattern.matches(agent.name.as_str()));
        if has_own_namespace && is_allowed {
            self.waiting.enqueue(agent.name.clone(), ());
        }
    }

    async fn run(&self, cancel: CancellationToken) {
        let work = |agent: AgentName, ()| async move { self.create(&agent).await };
        self.waiting.run(WORKERS, DELAY, cancel, work).await;
    }
}

impl AgentNamespaces {
    pub(crate) fn new(
        client: kube::Client,
        inventory: Arc<Inventory>,
        rules: Option<NamespaceCreation>,
    ) -> Self {
        Self { api: Api::all(client), inventory, rules, waiting: WorkQueue::default() }
    }

    /// Creates the agent's namespace, unless it exists. After a refusal, the next attempt is at the agent's next connection.
    async fn create(&self, agent: &AgentName) -> Progress {
        // The principal may not read namespaces, but an Application in one proves that it exists.
        if !self.inventory.applications_running_on(agent).is_empty() {
            return Progress::Done;
        }
        let mut namespace = Namespace::default();
        namespace.metadata.name = Some(agent.to_string());
        namespace.metadata.labels = self.rules.as_ref().map(|rules| rules.labels.clone());
        match self.api.create(&PostParams::default(), &namespace).await {
            Ok(_) => tracing::info!(namespace = agent.as_str(), "created a namespace"),
            Err(error) if is_conflict(&error) => {}
            Err(error) if is_transient(&error) => return Progress::Failed,
            Err(error) => tracing::warn!(%agent, %error, "cannot create the agent's namespace"),
        }
        Progress::Done
    }
}
