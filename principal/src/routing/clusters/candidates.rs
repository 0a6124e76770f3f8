//! Tells which agents are [candidates](tiphys_model::candidate).
//!
//! No destination leads to a candidate. So the principal treats the Applications of its cluster like those of any other that the
//! control plane's application controller manages, and never writes to them.

use std::sync::Arc;

use tiphys_model::AgentName;
use tiphys_model::argocd_problem::{ArgoCdProblem, reason};

use super::{ClusterSecret, ClusterTable, Clusters, Destination, SecretKey};

impl ClusterTable {
    /// Returns the Secret of a cluster that the agent was a candidate for, if it names no agent any more. That happens when a tool
    /// puts its own version back, as `argocd cluster add --upsert` does, and so returns the cluster to the control plane.
    pub(super) fn reverted_secret(&self, agent: &AgentName) -> Option<&Arc<ClusterSecret>> {
        let remembered = self.remembered.get(agent).filter(|known| known.was_direct)?;
        let secret = self.secrets.get(&SecretKey { agent: None, secret: remembered.name.clone() })?;
        let identity = secret.identity();
        (identity.cluster == remembered.cluster && identity.project == remembered.project).then_some(secret)
    }

    /// Returns the agent that a Secret names, or else the one whose [reverted Secret](Self::reverted_secret) it may be.
    pub(super) fn agent_of<'a>(&'a self, secret: &'a ClusterSecret) -> Option<&'a AgentName> {
        secret.key.agent.as_ref().or_else(|| self.once_direct.get(&secret.key.secret))
    }
}

impl Clusters {
    pub fn is_candidate(&self, agent: &AgentName) -> bool {
        self.0.read().chosen.get(agent).is_some_and(|secret| secret.is_of_candidate())
    }

    /// Replaces the cluster of a candidate with one without an agent.
    pub(crate) fn unless_candidate(&self, destination: Destination) -> Destination {
        match destination {
            Destination::Agent(agent) if self.is_candidate(&agent) => Destination::Other,
            other => other,
        }
    }

    /// Returns a problem if neither the agent nor the control plane's application controller is responsible for the cluster, or if
    /// a tool has undone the move.
    pub(crate) fn unfinished_handover(&self, agent: &AgentName) -> Option<ArgoCdProblem> {
        let secret = self.secret(agent).filter(|secret| secret.is_of_candidate())?;
        let what = match (secret.is_skipped, secret.has_candidate) {
            (true, _) => {
                "no controller deploys, because the control plane's skips the cluster and the agent is only a candidate"
            }
            (false, false) => {
                "the cluster Secret has lost the agent's name, so the control plane's controller is responsible, and a disconnected \
                 agent may deploy, too"
            }
            (false, true) => return None,
        };
        Some(ArgoCdProblem {
            reason: reason::HANDOVER_UNFINISHED.to_owned(),
            name: secret.key.secret.clone(),
            message: format!(
                "{what}: run `tiphys agent handover {agent}` or `tiphys agent handback {agent}`"
            ),
            ..ArgoCdProblem::default()
        })
    }

    /// Returns true if the agent is or has been a candidate for its cluster.
    pub(crate) fn was_direct(&self, agent: &AgentName) -> bool {
        self.secret_identity(agent).is_some_and(|secret| secret.was_direct)
    }
}
