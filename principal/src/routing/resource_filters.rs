//! Rewrites Argo CD's settings `resource.exclusions` and `resource.inclusions` for the Argo CD on an agent's cluster. Pure.
//!
//! A rule in these settings can be limited to `clusters`, which are globs for the URLs that the control plane knows. The rules
//! for an agent's cluster lose that field, and those for other clusters are removed. The field cannot be rewritten to the
//! in-cluster URL, because Argo CD's cache matches it against the API server's real address.

use std::collections::BTreeMap;

use serde_json::{Map, Value};
use serde_saphyr::DuplicateKeyPolicy;
use tiphys_rules::sync::merge::{EXCLUSIONS, INCLUSIONS};

use super::cluster_references::ClusterNames;

/// The field that limits a rule to some clusters. Argo CD accepts it in upper and lower case.
const CLUSTERS: &str = "clusters";

/// Rewrites the exclusions and inclusions in the data of `argocd-cm` for the cluster with these names.
pub(crate) fn translate(settings: &mut Map<String, Value>, cluster: &ClusterNames) {
    let cluster = with_all_urls(cluster);
    for key in [EXCLUSIONS, INCLUSIONS] {
        if let Some(Value::String(text)) = settings.get_mut(key)
            && let Some(translated) = translate_setting(text, &cluster)
        {
            *text = translated;
        }
    }
}

/// Rewrites the exclusions and inclusions in the data of a typed `argocd-cm` for the cluster with these names.
pub fn translate_texts(settings: &mut BTreeMap<String, String>, cluster: &ClusterNames) {
    let cluster = with_all_urls(cluster);
    for key in [EXCLUSIONS, INCLUSIONS] {
        if let Some(text) = settings.get_mut(key)
            && let Some(translated) = translate_setting(text, &cluster)
        {
            *text = translated;
        }
    }
}

/// Returns the cluster with every URL whose rules apply to it. The former ones are among them, so that a cluster keeps its rules
/// if its Secret is deleted by mistake. A cluster without any URL gets one without a host, for patterns such as `*agentName=*`.
fn with_all_urls(cluster: &ClusterNames) -> ClusterNames {
    let mut cluster = cluster.with_former();
    if cluster.server.is_none() {
        cluster.server = cluster.agent.as_ref().map(|agent| format!("https://?agentName={agent}"));
    }
    cluster
}

/// Returns the text of one setting with only the rules for the cluster. Without any, it is an empty list, which still overrides
/// the cluster's own value.
///
/// Returns `None` if the text stays as users wrote it: its rules do not change, or it is no list in YAML. The cluster's Argo CD
/// then reports the mistake and deploys nothing, as Argo CD alone would.
fn translate_setting(text: &str, cluster: &ClusterNames) -> Option<String> {
    // This runs at each resync of each agent, and Argo CD's long default has no such field.
    if !text.to_ascii_lowercase().contains(CLUSTERS) {
        return None;
    }
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let Ok(Value::Array(rules)) = serde_saphyr::from_str_with_options::<Value>(text, options) else {
        return None;
    };
    let selected: Vec<Value> = rules.iter().filter_map(|rule| translate_rule(rule, cluster)).collect();
    if selected == rules {
        return None;
    }
    // JSON is valid YAML.
    Some(Value::Array(selected).to_string())
}

/// Returns a rule without its `clusters`, or `None` if these do not match the cluster. A rule stays as it is if that field is
/// missing or empty, which means all clusters, or if it is no list.
fn translate_rule(rule: &Value, cluster: &ClusterNames) -> Option<Value> {
    let mut fields = rule.as_object().into_iter().flatten();
    let Some((field, Value::Array(patterns))) = fields.find(|(name, _)| name.eq_ignore_ascii_case(CLUSTERS))
    else {
        return Some(rule.clone());
    };
    if patterns.is_empty() {
        return Some(rule.clone());
    }
    if !patterns.iter().filter_map(Value::as_str).any(|pattern| cluster.matches_server(pattern)) {
        return None;
    }
    let mut translated = rule.clone();
    translated.as_object_mut()?.remove(field);
    Some(translated)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::AgentName;

    use super::*;

    const SERVER: &str = "https://proxy:9090?agentName=edge-1";

    fn cluster_at(server: &str) -> ClusterNames {
        ClusterNames {
            names: vec!["edge-1".to_owned()],
            server: Some(server.to_owned()),
            agent: AgentName::new("edge-1").ok(),
            ..ClusterNames::default()
        }
    }

    /// Returns the text that a cluster gets for a setting.
    fn sent_text(key: &str, text: &str, cluster: &ClusterNames) -> String {
        let mut settings = Map::new();
        settings.insert(key.to_owned(), json!(text));
        translate(&mut settings, cluster);
        settings[key].as_str().unwrap().to_owned()
    }

    fn sent(key: &str, rules: &Value, cluster: &ClusterNames) -> Value {
        serde_json::from_str(&sent_text(key, &rules.to_string(), cluster)).unwrap()
    }

    #[test]
    fn rule_is_sent_if_its_clusters_match_the_url() {
        for (clusters, applies) in [
            (json!([SERVER]), true),
            (json!(["*"]), true),
            (json!(["https://proxy:9090*"]), true),
            (json!(["*=edge-{1,2}"]), true),
            (json!(["https://office", SERVER]), true),
            (json!(["https://kubernetes.default.svc"]), false),
            (json!(["https://proxy:9090?agentName=edge-2"]), false),
            // Argo CD knows neither names nor denials here, and ignores an invalid glob.
            (json!(["edge-1"]), false),
            (json!(["!https://office"]), false),
            (json!(["https://proxy["]), false),
        ] {
            let rules = json!([{"kinds": ["Secret"], "clusters": clusters}]);
            let expected = if applies { json!([{"kinds": ["Secret"]}]) } else { json!([]) };
            for key in [EXCLUSIONS, INCLUSIONS] {
                assert_eq!(sent(key, &rules, &cluster_at(SERVER)), expected, "{key} for {clusters}");
            }
        }
    }

    #[test]
    fn yaml_is_read_as_leniently_as_by_argo_cd() {
        let text = "
# Only the last list of clusters counts.
- apiGroups: ['']
  kinds: [Secret]
  Clusters: [https://office]
  Clusters: &all ['https://*']
- kinds: [Pod]
  clusters: *all
- kinds: [ConfigMap]
  clusters: [https://office]
- kinds: [Lease]
";
        let rules: Value = serde_json::from_str(&sent_text(EXCLUSIONS, text, &cluster_at(SERVER))).unwrap();
        let expected =
            json!([{"apiGroups": [""], "kinds": ["Secret"]}, {"kinds": ["Pod"]}, {"kinds": ["Lease"]}]);
        assert_eq!(rules, expected);
    }

    #[test]
    fn text_without_clusters_or_with_mistake_is_unchanged() {
        for text in [
            "",
            "# A note.\n- kinds: [Secret]\n",
            "- kinds: [Secret]\n  clusters: []\n",
            "- kinds: [Secret]\n  clusters:\n",
            "- kinds: [Secret]\n  clusters: https://office\n",
            "kinds: [Secret]\nclusters: [https://office]\n",
            "- clusters: [https://office\n",
        ] {
            assert_eq!(sent_text(EXCLUSIONS, text, &cluster_at(SERVER)), text);
        }
    }

    #[test]
    fn rule_for_any_url_of_the_cluster_is_sent() {
        let cluster = cluster_at(SERVER).with_aliases(cluster_at("https://second"));
        let rules = json!([{"kinds": ["Pod"], "clusters": [SERVER]}, {"kinds": ["Job"], "clusters": ["https://second"]}]);
        for key in [EXCLUSIONS, INCLUSIONS] {
            assert_eq!(sent(key, &rules, &cluster), json!([{"kinds": ["Pod"]}, {"kinds": ["Job"]}]), "{key}");
        }
    }

    #[test]
    fn cluster_whose_secret_is_deleted_keeps_its_rules() {
        let cluster = ClusterNames { server: None, former: vec![cluster_at(SERVER)], ..cluster_at(SERVER) };
        let rules = json!([{"kinds": ["Job"]}, {"kinds": ["Pod"], "clusters": ["https://proxy:9090*"]}]);
        for key in [EXCLUSIONS, INCLUSIONS] {
            assert_eq!(sent(key, &rules, &cluster), json!([{"kinds": ["Job"]}, {"kinds": ["Pod"]}]), "{key}");
        }
    }

    #[test]
    fn cluster_without_secret_gets_rules_for_any_host() {
        let cluster = ClusterNames { server: None, ..cluster_at(SERVER) };
        for (pattern, applies) in [
            ("https://*", true),
            ("*agentName=*", true),
            ("*agentName=edge-1", true),
            ("*agentName=edge-2", false),
            ("https://kubernetes.default.svc", false),
        ] {
            let rules = json!([{"kinds": ["Secret"], "clusters": [pattern]}]);
            let expected = if applies { json!([{"kinds": ["Secret"]}]) } else { json!([]) };
            assert_eq!(sent(EXCLUSIONS, &rules, &cluster), expected, "{pattern}");
        }
    }
}
