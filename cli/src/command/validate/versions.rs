//! Checks the versions of Argo CD and Kubernetes against those that Tiphys supports, without I/O.
//!
//! The findings are warnings, because an unsupported version may well work.

use std::collections::BTreeMap;

use tiphys_admin::agent_registry::{self, Entries};
use tiphys_model::AgentName;
use tiphys_model::text::counted;
use tiphys_model::versions::MinorVersion;

use super::check::Check;
use super::finding::Findings;
use super::snapshot::ControlPlane;
use crate::operator::argocd::{CONTROLLER, REPO_SERVER};

const OLDEST_ARGOCD: MinorVersion = MinorVersion { major: 3, minor: 2 };
const NEWEST_ARGOCD: MinorVersion = MinorVersion { major: 3, minor: 6 };
const OLDEST_KUBERNETES: MinorVersion = MinorVersion { major: 1, minor: 27 };

/// The remedy for a cluster without Git access whose Argo CD differs from the control plane's.
pub(super) const SAME_VERSION: &str =
    "run the same minor version on both sides, and upgrade the control plane first";

/// A version on a cluster that Tiphys does not support.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Unsupported {
    OldArgoCd(MinorVersion),
    NewArgoCd(MinorVersion),
    OldKubernetes(MinorVersion),
}

impl Unsupported {
    /// Judges the versions of one cluster. An unknown one is no finding.
    fn find(argocd: Option<MinorVersion>, kubernetes: Option<MinorVersion>) -> Vec<Self> {
        let found = [
            argocd.filter(|version| *version < OLDEST_ARGOCD).map(Self::OldArgoCd),
            argocd.filter(|version| *version > NEWEST_ARGOCD).map(Self::NewArgoCd),
            kubernetes.filter(|version| *version < OLDEST_KUBERNETES).map(Self::OldKubernetes),
        ];
        found.into_iter().flatten().collect()
    }

    /// Warns of this version. `place` names the clusters that run it.
    fn report(self, findings: &mut Findings<'_>, place: &str) {
        let argocd = |version: MinorVersion| {
            format!(
                "Argo CD {version} runs on {place}, but this release supports {OLDEST_ARGOCD} to {NEWEST_ARGOCD}"
            )
        };
        match self {
            Self::OldArgoCd(version) => {
                findings.warn(Check::VersionUnsupported, argocd(version), "upgrade Argo CD and its CRDs there");
            }
            Self::NewArgoCd(version) => findings.warn(
                Check::VersionUnsupported,
                argocd(version),
                format!("upgrade Tiphys and this command to a release that supports it, or run Argo CD {NEWEST_ARGOCD}"),
            ),
            Self::OldKubernetes(version) => findings.warn(
                Check::VersionUnsupported,
                format!("Kubernetes {version} runs on {place}, but this release needs {OLDEST_KUBERNETES} or newer"),
                "upgrade Kubernetes there",
            ),
        }
    }
}

/// Checks the cluster that `validate` has read, which is the control plane or an agent's.
pub(super) fn check_cluster(findings: &mut Findings<'_>) {
    let facts = findings.facts;
    let argocd = [CONTROLLER, REPO_SERVER].into_iter().find_map(|name| facts.version(name));
    for unsupported in Unsupported::find(argocd, facts.kubernetes) {
        unsupported.report(findings, "this cluster");
    }
}

/// Checks the versions that the agents have last reported, also those that are offline. Clusters with the same problem share one
/// finding.
pub(super) fn check_fleet(findings: &mut Findings<'_>, control: &ControlPlane) {
    let mapping = control.mapping();
    let repo_server = control.facts.version(REPO_SERVER);
    let mut unsupported: BTreeMap<Unsupported, Vec<AgentName>> = BTreeMap::new();
    let mut without_git: BTreeMap<MinorVersion, Vec<AgentName>> = BTreeMap::new();
    for (agent, entry) in registered(control) {
        let argocd = MinorVersion::parse(&entry.versions.argocd);
        for found in Unsupported::find(argocd, MinorVersion::parse(&entry.versions.kubernetes)) {
            unsupported.entry(found).or_default().push(agent.clone());
        }
        if let Some(version) = argocd
            && mapping.renders_for(&agent)
        {
            without_git.entry(version).or_default().push(agent);
        }
    }

    for (found, agents) in unsupported {
        found.report(findings, &clusters(&agents));
    }
    let Some(repo_server) = repo_server else { return };
    without_git.remove(&repo_server);
    for (version, agents) in without_git {
        findings.warn(
            Check::ArgocdVersions,
            format!("Argo CD {version} runs without Git access on {}, and gets its manifests from the control plane's {repo_server}", clusters(&agents)),
            SAME_VERSION,
        );
    }
}

/// Returns the registry's entries of the agents that have a cluster Secret.
fn registered(control: &ControlPlane) -> Entries {
    let agents = control.agents();
    let shards = agent_registry::shards().filter_map(|name| control.facts.config_maps.as_ref()?.get(&name));
    shards.flat_map(agent_registry::entries).filter(|(agent, _)| agents.contains(agent)).collect()
}

/// Names a single cluster, or counts several and gives an example.
fn clusters(agents: &[AgentName]) -> String {
    match agents {
        [] => counted(0, "cluster"),
        [only] => format!("cluster {only}"),
        [first, ..] => format!("{}, such as {first}", counted(agents.len(), "cluster")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_versions_outside_the_range_are_unsupported() {
        let version = |text| MinorVersion::parse(text).unwrap();
        for (argocd, kubernetes, expected) in [
            ("", "", vec![]),
            ("v3.2.0", "v1.27.0", vec![]),
            ("v3.6.9", "v1.40.0", vec![]),
            ("v2.14.3", "", vec![Unsupported::OldArgoCd(version("2.14"))]),
            ("v3.10.0", "", vec![Unsupported::NewArgoCd(version("3.10"))]),
            ("v3.4.3", "v1.9.0", vec![Unsupported::OldKubernetes(version("1.9"))]),
        ] {
            let found = Unsupported::find(MinorVersion::parse(argocd), MinorVersion::parse(kubernetes));
            assert_eq!(found, expected, "{argocd} {kubernetes}");
        }
    }

    #[test]
    fn manual_and_charts_name_the_supported_versions() {
        let manual = include_str!("../../../../docs/src/limits.md");
        assert!(manual.contains(&format!("Argo CD {OLDEST_ARGOCD} to {NEWEST_ARGOCD}")));
        let chart = include_str!("../../../../manifests/helm/tiphys-agent/Chart.yaml");
        assert!(chart.contains(&format!(">= {OLDEST_KUBERNETES}.0")));
    }
}
