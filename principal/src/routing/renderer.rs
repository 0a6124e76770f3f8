//! The interface through which gated rollouts have the control plane's repo-server compare manifests.

use std::collections::BTreeSet;
use std::sync::Arc;

use tiphys_model::{AgentName, Object};
use tiphys_rules::pinning::Spec;
use tiphys_rules::rollouts::diff::Comparison;

#[tonic::async_trait]
pub(crate) trait Renderer: Send + Sync {
    /// Renders both specs of a job, and compares their manifests. The error is a message for users, without credentials.
    async fn compare(&self, job: &Job) -> Result<Comparison, String>;
}

/// Two specs of one Application that are to be rendered. Both have exact revisions, and neither is known only from a
/// cluster's report.
pub(crate) struct Job {
    pub(crate) agent: AgentName,
    pub(crate) original: Arc<Object>,
    /// A text that is equal for two Applications if their clusters' Argo CD gives them the same name.
    pub(crate) identity: String,
    pub(crate) old: Spec,
    pub(crate) new: Spec,
    /// The APIs of the Application's cluster. Charts render some resources only if theirs exists.
    pub(crate) api_versions: Arc<BTreeSet<String>>,
    /// True if the cluster's Argo CD renders one of the sources with a plugin.
    pub(crate) has_plugin: bool,
}
