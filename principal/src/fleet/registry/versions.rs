//! Keeps the versions of each cluster in its entry, so that all principals know them, also of a cluster that has been offline
//! since their start. An entry is written only when a version changes.

use tiphys_model::AgentName;
use tiphys_model::cluster_facts::ClusterFacts;
use tiphys_model::versions::{Versions, sanitized};

use super::AgentRegistry;
use super::state::Edit;
use crate::fleet::sessions::AgentStatus;

impl AgentRegistry {
    /// Returns the versions of an agent's cluster. For a connected agent, its own version is that of the session in `status`,
    /// which is right even if the entry cannot be written.
    pub(crate) fn versions(&self, agent: &AgentName, status: Option<&AgentStatus>) -> Versions {
        let mut versions = self.entry(agent).versions;
        if let Some(status) = status
            && !status.version.is_empty()
            && (status.connected_since.is_some() || versions.agent.is_empty())
        {
            versions.agent.clone_from(&status.version);
        }
        versions
    }

    /// Stores the version with which an accepted agent has logged in.
    pub(super) fn store_agent_version(&self, agent: &AgentName) {
        let version = self.agents.version(agent);
        self.edit_versions(agent, |known| after_login(known, &version));
    }

    /// Stores the versions of Argo CD and Kubernetes from an agent's report.
    pub(crate) fn store_cluster_versions(&self, agent: &AgentName, facts: &ClusterFacts) {
        self.edit_versions(agent, |known| after_report(known, facts));
    }

    fn edit_versions(&self, agent: &AgentName, next: impl FnOnce(Versions) -> Versions) {
        self.change(|state| {
            let known = state.entries.get(agent).map(|entry| entry.versions.clone()).unwrap_or_default();
            state.edit(agent, Edit::Versions(next(known)));
        });
    }
}

/// Returns the versions after an agent has connected with `version`, which is empty if it has logged in at another principal.
///
/// An agent of another version may report less than the former one, so the versions of its cluster wait for its own report.
fn after_login(known: Versions, version: &str) -> Versions {
    let agent = sanitized(version);
    if agent.is_empty() || agent == known.agent {
        return known;
    }
    Versions { agent, ..Versions::default() }
}

/// Returns the versions after a report. One that the report lacks stays, because an agent that has just started reports before it
/// has read all of them.
fn after_report(known: Versions, facts: &ClusterFacts) -> Versions {
    Versions {
        agent: known.agent,
        argocd: facts.argocd_version.clone().unwrap_or(known.argocd),
        kubernetes: facts.kubernetes_version.clone().unwrap_or(known.kubernetes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn versions([agent, argocd, kubernetes]: [&str; 3]) -> Versions {
        Versions { agent: agent.to_owned(), argocd: argocd.to_owned(), kubernetes: kubernetes.to_owned() }
    }

    const KNOWN: [&str; 3] = ["0.1.0", "v3.4.3", "v1.34.3"];

    #[test]
    fn only_another_agent_version_clears_the_others() {
        for (version, expected) in [("0.1.0", KNOWN), ("", KNOWN), ("0.2.0\n", ["0.2.0", "", ""])] {
            assert_eq!(after_login(versions(KNOWN), version), versions(expected), "{version}");
        }
    }

    #[test]
    fn report_changes_only_the_versions_that_it_has() {
        for (argocd, kubernetes, expected) in [
            (None, None, KNOWN),
            (Some("v3.5.1"), None, ["0.1.0", "v3.5.1", "v1.34.3"]),
            (Some(""), Some("v1.35.0"), ["0.1.0", "", "v1.35.0"]),
        ] {
            let facts = ClusterFacts {
                argocd_version: argocd.map(str::to_owned),
                kubernetes_version: kubernetes.map(str::to_owned),
                ..ClusterFacts::default()
            };
            assert_eq!(after_report(versions(KNOWN), &facts), versions(expected), "{facts:?}");
        }
    }
}
