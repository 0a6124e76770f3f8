//! Compares `argocd-cm` on an agent's cluster with that at the control plane.
//!
//! Each setting is read on one side only, so a value that is set on the other side has no effect.

use tiphys_model::argocd::{SETTINGS, annotation};
use tiphys_model::text::joined;
use tiphys_model::value::go_duration;
use tiphys_rules::sync::merge;

use super::check::Check;
use super::finding::Findings;
use super::snapshot::Facts;

/// The side on which Argo CD renders the manifests of a cluster: the cluster itself or, for one without Git access, the control
/// plane.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Renderer {
    Cluster,
    ControlPlane,
}

/// The work of Argo CD that a key of `argocd-cm` affects, deploying or rendering. It decides on which side the key is read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    /// The setting affects comparing and deploying, which the cluster's own controller always does.
    Deploying,
    /// The setting affects how Helm, Kustomize or Jsonnet render manifests.
    Rendering,
}

/// The keys of `argocd-cm` that are compared. An entry that ends with a dot stands for all keys that begin with it.
const COMPARED: [(&str, Effect); 9] = [
    (LABEL_KEY, Effect::Deploying),
    (TRACKING_METHOD, Effect::Deploying),
    ("application.sync.", Effect::Deploying),
    ("helm.", Effect::Rendering),
    ("installationID", Effect::Deploying),
    ("jsonnet.", Effect::Rendering),
    ("kustomize.", Effect::Rendering),
    ("resource.", Effect::Deploying),
    ("timeout.", Effect::Deploying),
];

const LABEL_KEY: &str = "application.instanceLabelKey";
const TRACKING_METHOD: &str = "application.resourceTrackingMethod";
/// Argo CD's defaults of the keys that its Helm chart or its operator always write.
const DEFAULTS: [(&str, &str); 6] = [
    (LABEL_KEY, "app.kubernetes.io/instance"),
    (TRACKING_METHOD, "annotation"),
    ("application.sync.impersonation.enabled", "false"),
    ("timeout.hard.reconciliation", "0s"),
    ("timeout.reconciliation", "2m"),
    ("timeout.reconciliation.jitter", "1m"),
];

pub(super) fn is_compared(key: &str) -> bool {
    effect_of(key).is_some()
}

fn value_or_default<'a>(side: &'a Facts, key: &str) -> &'a str {
    let default = DEFAULTS.into_iter().find(|(known, _)| *known == key).map(|(_, value)| value);
    side.config_entry(SETTINGS, key).filter(|value| !value.is_empty()).or(default).unwrap_or_default()
}

/// Returns true if a key has the same effect on both sides, however it is written.
fn means_the_same(key: &str, sides: [&Facts; 2]) -> bool {
    if key == LABEL_KEY && sides.iter().all(|side| value_or_default(side, TRACKING_METHOD) == "annotation") {
        return true;
    }
    let [one, other] = sides.map(|side| value_or_default(side, key));
    one == other || go_duration(one).is_ok_and(|duration| go_duration(other).ok() == Some(duration))
}

fn effect_of(key: &str) -> Option<Effect> {
    let is_match = |entry: &str| key == entry || (entry.ends_with('.') && key.starts_with(entry));
    COMPARED.into_iter().find(|(entry, _)| is_match(entry)).map(|(_, effect)| effect)
}

/// Returns the keys of `argocd-cm` that are set in vain: they have one of the `effects` and a value on the side `unread`, while
/// the side whose Argo CD uses them, `read`, has another value or none. Returns no keys if the ConfigMaps of a side are
/// unknown.
fn ineffective_keys<'a>(unread: &'a Facts, read: &Facts, effects: &[Effect]) -> Vec<&'a str> {
    if read.config_maps.is_none() {
        return Vec::new();
    }
    let mut keys = Vec::new();
    for (key, value) in unread.config_map(SETTINGS).into_iter().flatten() {
        let is_compared = effect_of(key).is_some_and(|effect| effects.contains(&effect));
        if is_compared && !value.is_empty() && !means_the_same(key, [unread, read]) {
            keys.push(key.as_str());
        }
    }
    keys
}

/// Returns true if `key` has exclusions or inclusions that the principal has sent to the cluster. Their text may differ from the
/// control plane's, because each cluster gets only its own rules.
fn is_translated(cluster: &Facts, key: &str) -> bool {
    let settings = cluster.config_maps.as_ref().and_then(|maps| maps.get(SETTINGS));
    let annotations = settings.and_then(|map| map.metadata.annotations.as_ref());
    let Some(record) = annotations.and_then(|all| all.get(annotation::MERGED)) else { return false };
    let Some(value) = cluster.config_entry(SETTINGS, key) else { return false };
    matches!(key, merge::EXCLUSIONS | merge::INCLUSIONS) && merge::is_merged_setting(record, key, value)
}

/// Warns of keys in the control plane's `argocd-cm` for which the agent's cluster has another value or none, because its Argo
/// CD reads only its own. Keys for rendering do not count if the control plane is the `renderer`.
pub(super) fn check_control_plane_settings(findings: &mut Findings<'_>, control: &Facts, renderer: Renderer) {
    let read_on_cluster: &[Effect] = match renderer {
        Renderer::Cluster => &[Effect::Deploying, Effect::Rendering],
        Renderer::ControlPlane => &[Effect::Deploying],
    };
    let mut keys = ineffective_keys(control, findings.facts, read_on_cluster);
    keys.retain(|key| !is_translated(findings.facts, key));
    if !keys.is_empty() {
        findings.warn(
            Check::SettingsDiffer,
            format!("{SETTINGS} of the cluster differs from the control plane's in {}", keys.join(", ")),
            "set them on the cluster, too: its Argo CD reads only its own",
        );
    }
}

/// Reports rendering settings of a cluster without Git access that the control plane does not share. The control plane
/// then renders other manifests than the cluster would, and automated sync deploys those.
pub(super) fn check_cluster_settings(findings: &mut Findings<'_>, control: &Facts) {
    let keys = ineffective_keys(findings.facts, control, &[Effect::Rendering]);
    if !keys.is_empty() {
        let keys = joined(keys, "");
        findings.warn(
            Check::RenderSettingsDiffer,
            format!("the control plane renders the manifests, and its {SETTINGS} differs from the cluster's in {keys}"),
            "set the keys at the control plane, or remove them on the cluster",
        );
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use k8s_openapi::api::core::v1::ConfigMap;
    use serde_json::json;
    use tiphys_model::Object;
    use tiphys_model::resource::Entries;

    use super::*;

    /// Returns the state of a side whose `argocd-cm` sets these keys to `false`.
    fn side_with(keys: &[&str]) -> Facts {
        let data = keys.iter().map(|key| ((*key).to_owned(), "false".to_owned())).collect();
        let settings = ConfigMap { data: Some(data), ..ConfigMap::default() };
        Facts { config_maps: Some([(SETTINGS.to_owned(), settings)].into()), ..Facts::default() }
    }

    #[test]
    fn exclusions_differ_only_if_principal_has_not_sent_them() {
        let map = |uid: &str, value: &str| -> Object {
            let map = json!({"metadata": {"uid": uid}, "data": {"resource.exclusions": value}});
            serde_json::from_value(map).unwrap()
        };
        let merged = merge::merge(Entries::Keys, &map("cluster", "own"), &map("original", "[]"));
        for (value, expected) in [("[]", 0), ("edited", 1)] {
            let data = [(merge::EXCLUSIONS.to_owned(), value.to_owned())].into();
            let settings =
                ConfigMap { metadata: merged.metadata.clone(), data: Some(data), ..ConfigMap::default() };
            let cluster =
                Facts { config_maps: Some([(SETTINGS.to_owned(), settings)].into()), ..Facts::default() };
            let mut findings =
                Findings { side: "agent", facts: &cluster, now: Timestamp::UNIX_EPOCH, all: Vec::new() };
            check_control_plane_settings(&mut findings, &side_with(&[merge::EXCLUSIONS]), Renderer::Cluster);
            assert_eq!(findings.all.len(), expected, "{value}");
        }
    }

    #[test]
    fn tool_off_at_control_plane_is_reported_if_cluster_renders() {
        let cluster = side_with(&[]);
        for key in ["helm.enable", "jsonnet.enable", "kustomize.enable"] {
            for (renderer, expected) in [(Renderer::Cluster, 1), (Renderer::ControlPlane, 0)] {
                let mut findings =
                    Findings { side: "agent", facts: &cluster, now: Timestamp::UNIX_EPOCH, all: Vec::new() };
                check_control_plane_settings(&mut findings, &side_with(&[key]), renderer);
                assert_eq!(findings.all.len(), expected, "{key}");
                assert!(findings.all.iter().all(|finding| finding.what.ends_with(key)), "{key}");
            }
        }
    }
}
