//! The part of a cluster Secret that the principal keeps in memory. It has no credentials.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use tiphys_admin::agent_registry::SecretIdentity;
use tiphys_kube::cluster_secret;
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tiphys_model::cluster_restrictions::ClusterRestrictions;
use tiphys_model::rendering::Rendering;

/// Identifies a cluster Secret. The order keeps the Secrets that name one agent together.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SecretKey {
    /// The agent that the Secret names, also as a candidate, or `None` if it names none.
    pub(crate) agent: Option<AgentName>,
    /// The name of the Secret.
    pub(crate) secret: String,
}

/// A cluster Secret, or the Secret of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterSecret {
    pub(crate) key: SecretKey,
    /// The cluster's name in Argo CD.
    pub(super) name: Option<String>,
    pub(super) server: Option<String>,
    pub(super) project: Option<String>,
    /// The namespaces of the cluster that Argo CD may manage, and that `project` may use.
    pub(super) restrictions: ClusterRestrictions,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) created: Option<Timestamp>,
    /// True if the Secret lets the control plane's own application controller deploy to the cluster, without an agent.
    pub(super) is_direct: bool,
    /// True if the Secret names its agent as a candidate.
    pub(super) has_candidate: bool,
    /// True if the control plane's own application controller leaves the cluster alone.
    pub(super) is_skipped: bool,
}

impl ClusterSecret {
    /// Parses a cluster Secret or the Secret of a machine. Returns `None` for any other Secret.
    pub(crate) fn read(secret: &Secret) -> Option<Arc<Self>> {
        let labels = secret.metadata.labels.clone()?;
        let has_candidate = cluster_secret::candidate(secret).is_some();
        let agent = cluster_secret::agent_or_candidate(secret);
        if agent.is_none() && labels.get(label::SECRET_TYPE).is_none_or(|kind| kind != "cluster") {
            return None;
        }

        let text = |key| cluster_secret::entry(secret, key).map(str::to_owned);
        let is_skipped = cluster_secret::is_skipped(secret);
        let is_direct =
            agent.as_ref().is_none_or(|agent| !is_skipped && cluster_secret::is_direct(secret, agent));
        Some(Arc::new(Self {
            key: SecretKey { agent, secret: secret.metadata.name.clone()? },
            name: text("name"),
            server: text("server"),
            project: text("project"),
            restrictions: ClusterRestrictions::of(secret),
            labels,
            created: secret.metadata.creation_timestamp.as_ref().map(|time| time.0),
            is_direct,
            has_candidate,
            is_skipped,
        }))
    }

    /// Returns true if two Secrets are equal except for those labels on which the resources of an agent do not depend.
    pub(super) fn has_names_of(&self, other: &Self) -> bool {
        self.key == other.key
            && self.name == other.name
            && self.server == other.server
            && self.project == other.project
            && self.restrictions == other.restrictions
            && self.created == other.created
            && self.is_direct == other.is_direct
            && self.has_candidate == other.has_candidate
            && self.is_rendered_at_control_plane() == other.is_rendered_at_control_plane()
    }

    /// Returns true if an agent for which this Secret counts is only a candidate.
    pub(super) fn is_of_candidate(&self) -> bool {
        self.has_candidate || self.key.agent.is_none()
    }

    pub(super) fn is_rendered_at_control_plane(&self) -> bool {
        self.labels.get(label::RENDERING).is_some_and(|value| value == Rendering::ControlPlane.as_str())
    }

    pub(super) fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    /// Returns the URL without slashes at its end, as Argo CD compares it.
    pub(super) fn server(&self) -> Option<&str> {
        self.server.as_deref().map(|server| server.trim_end_matches('/'))
    }

    pub(super) fn project(&self) -> Option<&str> {
        self.project.as_deref()
    }

    /// Returns the texts under which the Secret is in the index.
    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        self.name().into_iter().chain(self.server()).chain(self.project())
    }

    pub(super) fn agent_in_url(&self) -> Option<&str> {
        cluster_secret::agent_in_url(self.server()?)
    }

    pub(super) fn identity(&self) -> SecretIdentity {
        let name = self.name().unwrap_or_default();
        let server = self.server().unwrap_or_default();
        SecretIdentity::new(&self.key.secret, self.project(), name, server)
    }
}
