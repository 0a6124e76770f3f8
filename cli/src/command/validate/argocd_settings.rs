//! Compares the settings and parameters of the Argo CD on an agent's cluster with the control plane's, as the principal does.

use tiphys_agent::options::Settings;
use tiphys_model::AgentName;
use tiphys_model::argocd_settings::{Configuration, Place, Scope, Sources};
use tiphys_model::rendering::Rendering;
use tiphys_model::text::joined;
use tiphys_principal::routing::translate_resource_filters;
use tiphys_rules::sync::merge::{EXCLUSIONS, INCLUSIONS};

use super::check::Check;
use super::finding::Findings;
use super::snapshot::{ControlPlane, Facts};
use crate::operator::argocd::{CONTROLLER, REPO_SERVER};

/// A difference in this parameter has a check of its own.
const REDIS_COMPRESSION: &str = "redis.compression";

/// Returns the settings of one side, or `None` if the user may not list its ConfigMaps.
fn configuration(facts: &Facts) -> Option<Configuration> {
    let maps = facts.config_maps.as_ref()?;
    Some(Configuration::read(Sources {
        cm: maps.get(Place::Cm.name()),
        params: maps.get(Place::Params.name()),
        controller: facts.container(CONTROLLER),
        repo_server: facts.container(REPO_SERVER),
    }))
}

/// Warns of each place in which the cluster's Argo CD has other settings than the control plane's. `agent` is `None` if the
/// agent's name is unknown.
pub(super) fn check_differences(
    findings: &mut Findings<'_>,
    agent: Option<&AgentName>,
    options: &Settings,
    control: &ControlPlane,
) {
    let Some(mut expected) = configuration(&control.facts) else { return };
    let Some(cluster) = configuration(findings.facts) else { return };
    let mut skipped = vec![REDIS_COMPRESSION];
    match agent {
        Some(agent) => translate_resource_filters(expected.cm_mut(), &control.clusters().names(agent)),
        // Which of the rules for certain clusters apply depends on the name.
        None => skipped.extend(
            [EXCLUSIONS, INCLUSIONS]
                .into_iter()
                .filter(|key| expected.value(Place::Cm, key).is_some_and(|rules| rules.contains("clusters"))),
        ),
    }

    let rendering = if options.repo_server.is_some() { Rendering::ControlPlane } else { Rendering::Cluster };
    let scope = Scope { rendering, by_destination: options.sync.destination_based_mapping };
    for (place, mut keys) in expected.differences(&cluster, scope) {
        keys.retain(|key| !skipped.contains(&key.as_str()));
        if !keys.is_empty() {
            findings.warn(
                Check::SettingsDiffer,
                format!(
                    "{} of the cluster differs from the control plane's in {}",
                    place.name(),
                    keys.join(", ")
                ),
                format!("run what `tiphys agent upgrade {}` prints", agent.map_or("NAME", AgentName::as_str)),
            );
        }
    }
}

/// Reports rendering settings that a cluster has in vain, because the control plane renders its manifests with other values. It
/// then renders other manifests than the cluster would, and automated sync deploys those.
pub(super) fn check_cluster_settings(findings: &mut Findings<'_>, control: &Facts) {
    let Some(used) = configuration(control) else { return };
    let Some(cluster) = configuration(findings.facts) else { return };
    let differences = |rendering| used.differences(&cluster, Scope { rendering, by_destination: false });
    let of_controller = differences(Rendering::ControlPlane);
    for (place, mut keys) in differences(Rendering::Cluster) {
        let is_for_rendering =
            |key: &String| of_controller.get(&place).is_none_or(|keys| !keys.contains(key));
        keys.retain(|key| is_for_rendering(key) && cluster.value(place, key).is_some());
        if !keys.is_empty() {
            let (place, keys) = (place.name(), joined(keys.iter().map(String::as_str), ""));
            findings.warn(
                Check::RenderSettingsDiffer,
                format!("the control plane renders the manifests, and its {place} differs from the cluster's in {keys}"),
                "set the keys at the control plane, or remove them on the cluster",
            );
        }
    }
}
