use serde_json::Map;

use super::*;

const SERVER: &str = "https://proxy:9090?agentName=edge-1";

fn edge() -> ClusterNames {
    ClusterNames {
        names: vec!["edge-1".to_owned()],
        server: Some(SERVER.to_owned()),
        agent: AgentName::new("edge-1").ok(),
        ..ClusterNames::default()
    }
}

fn translated(spec: &Value, from: &ClusterNames, to: &ClusterNames) -> Map<String, Value> {
    let mut spec = spec.as_object().unwrap().clone();
    translate(&mut spec, from, to);
    spec
}

/// The entries of a list as the cluster edge-1 gets them.
fn sent(field: &str, entries: Value) -> Value {
    let spec = translated(&json!({field: entries}), &edge(), &ClusterNames::in_cluster());
    spec.get(field).cloned().unwrap_or(Value::Null)
}

#[test]
fn destinations_of_own_cluster_are_sent() {
    let own =
        json!([{"name": "in-cluster", "server": "https://kubernetes.default.svc", "namespace": "shop"}]);
    for destination in [
        json!({"name": "edge-1", "namespace": "shop"}),
        json!({"name": "edge-*", "server": "https://other", "namespace": "shop"}),
        json!({"name": "!edge-2", "namespace": "shop"}),
        json!({"server": SERVER, "namespace": "shop"}),
        json!({"server": "https://proxy:9090*", "namespace": "shop"}),
        json!({"server": "https://elsewhere:9090?agentName=edge-1", "namespace": "shop"}),
        json!({"server": "*", "namespace": "shop"}),
    ] {
        assert_eq!(sent("destinations", json!([destination])), own, "{destination}");
    }
    for destination in [
        json!({"name": "in-cluster", "namespace": "argocd"}),
        json!({"name": "in-cluster", "server": "https://kubernetes.default.svc", "namespace": "argocd"}),
        json!({"name": "edge-2", "namespace": "shop"}),
        json!({"server": "https://proxy:9090?agentName=edge-2", "namespace": "shop"}),
    ] {
        assert_eq!(sent("destinations", json!([destination])), json!([]), "{destination}");
    }
}

#[test]
fn denied_destination_stays_denied_on_cluster() {
    let denied = sent(
        "destinations",
        json!([
            {"name": "!edge-1", "namespace": "kube-*"}, {"server": format!("!{SERVER}"), "namespace": "team"},
            {"name": "edge-1", "namespace": "!kube-system"}, {"server": SERVER, "namespace": "!kube-system"},
        ]),
    );
    assert_eq!(
        denied,
        json!([
            {"name": "!?*", "namespace": "kube-*"}, {"server": "!?*", "namespace": "team"},
            {"name": "*", "namespace": "!kube-system"},
            {"server": "*", "namespace": "!kube-system"},
        ])
    );
    assert!(edge().is_denied(&json!({"server": format!("!{SERVER}"), "namespace": "*"})));
    assert!(!edge().is_denied(&json!({"name": "!edge-1", "namespace": "kube-*"})));
}

/// Returns the namespaces, of `shop` and `kube-system`, to which Argo CD lets a project with these destinations deploy on a
/// cluster. The rule is the same in Argo CD 3.2 to 3.6.
fn permitted(destinations: &Value, cluster: &ClusterNames) -> Vec<&'static str> {
    let match_of = |pattern: &str, text: &str| Match::of(pattern, |pattern| glob_matches(pattern, text));
    let is_permitted = |wanted: &&str| {
        let mut is_allowed = false;
        for destination in destinations.as_array().unwrap().iter().map(Destination::new) {
            let name = match_of(destination.name(), cluster.name());
            let server = match_of(destination.server(), cluster.server.as_deref().unwrap());
            let namespace = match_of(destination.namespace(), wanted);
            match (name, server, namespace) {
                (Match::Yes, _, Match::Yes) | (_, Match::Yes, Match::Yes) => is_allowed = true,
                (Match::Denied, _, _) | (_, Match::Denied, Match::Yes) | (_, Match::Yes, Match::Denied) => {
                    return false;
                }
                _ => {}
            }
        }
        is_allowed
    };
    ["shop", "kube-system"].into_iter().filter(is_permitted).collect()
}

#[test]
fn denial_beside_wildcard_permits_same_as_argo_cd() {
    const NONE: &[&str] = &[];
    const SHOP: &[&str] = &["shop"];
    const BOTH: &[&str] = &["shop", "kube-system"];
    let not_server = format!("!{SERVER}");
    for (denial, namespaces, is_withheld) in [
        (json!({"name": "!edge-1", "namespace": "*"}), NONE, true),
        (json!({"name": "!edge-1", "namespace": "kube-*"}), NONE, false),
        (json!({"name": "!edge-1", "server": "*"}), NONE, true),
        (json!({"name": "!edge-1", "server": "*", "namespace": "shop"}), SHOP, false),
        (json!({"name": "!edge-1", "server": "*", "namespace": "*"}), BOTH, false),
        (json!({"name": "!edge-2", "server": "*"}), BOTH, false),
        (json!({"server": not_server, "namespace": "*"}), NONE, true),
        (json!({"server": not_server, "namespace": "kube-*"}), SHOP, false),
        (json!({"name": "*", "server": not_server, "namespace": "*"}), BOTH, false),
        (json!({"server": SERVER, "namespace": "!kube-system"}), SHOP, false),
        (json!({"name": "edge-1", "namespace": "!kube-system"}), BOTH, false),
    ] {
        let original = json!([{"server": "*", "namespace": "*"}, denial]);
        assert_eq!(permitted(&original, &edge()), namespaces, "{denial} with Argo CD alone");
        let copy = sent("destinations", original);
        assert_eq!(permitted(&copy, &ClusterNames::in_cluster()), namespaces, "{denial} on the cluster");
        assert_eq!(edge().is_denied(&denial), is_withheld, "{denial}");
    }
}

#[test]
fn sync_window_of_cluster_is_sent_as_in_cluster() {
    let window = |fields: Value| {
        let mut window = json!({"kind": "deny", "schedule": "* * * * *", "duration": "1h"});
        window.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        window
    };
    for (here, there) in [
        (json!({"clusters": ["edge-1"]}), Some(json!({"clusters": ["in-cluster"]}))),
        (json!({"clusters": ["other", "edge-*"]}), Some(json!({"clusters": ["in-cluster"]}))),
        (json!({"clusters": [SERVER]}), Some(json!({"clusters": ["in-cluster"]}))),
        (json!({"clusters": ["*"]}), Some(json!({"clusters": ["*"]}))),
        (json!({"clusters": ["edge-2"]}), None),
        (json!({"clusters": ["edge-2"], "applications": ["a"]}), Some(json!({"applications": ["a"]}))),
        (json!({"clusters": ["edge-2"], "applications": ["a"], "andOperator": true}), None),
        (json!({"namespaces": ["shop"]}), Some(json!({"namespaces": ["shop"]}))),
    ] {
        let expected = there.map_or(Value::Null, |fields| json!([window(fields)]));
        assert_eq!(sent("syncWindows", json!([window(here.clone())])), expected, "{here}");
    }
}

#[test]
fn service_accounts_of_own_cluster_are_sent() {
    let accounts = json!([
        {"server": "https://proxy:9090?agentName=edge-2", "namespace": "*", "defaultServiceAccount": "other"},
        {"server": SERVER, "namespace": "shop", "defaultServiceAccount": "deployer"},
        {"server": "*", "namespace": "*", "defaultServiceAccount": "default"},
    ]);
    assert_eq!(
        sent("destinationServiceAccounts", accounts),
        json!([
            {"server": "*", "namespace": "shop", "defaultServiceAccount": "deployer"},
            {"server": "*", "namespace": "*", "defaultServiceAccount": "default"},
        ])
    );
}

#[test]
fn in_cluster_is_shown_under_agents_cluster_name() {
    let spec = json!({
        "destinations": [
            {"server": "https://kubernetes.default.svc", "namespace": "shop"}, {"name": "elsewhere", "namespace": "*"},
            {"name": "in-cluster", "namespace": "!kube-system"},
        ],
        "syncWindows": [{"kind": "deny", "clusters": ["in-cluster"]}],
        "permitOnlyProjectScopedClusters": true,
    });
    let nameless = ClusterNames { server: None, ..edge() };
    for (cluster, server) in [(edge(), json!(SERVER)), (nameless, Value::Null)] {
        let shown = translated(&spec, &ClusterNames::in_cluster(), &cluster);
        let mut shop = json!({"name": "edge-1", "server": server, "namespace": "shop"});
        shop.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        assert_eq!(
            Value::Object(shown.clone()),
            json!({
                "destinations": [shop, {"name": "edge-1", "namespace": "!kube-system"}],
                "syncWindows": [{"kind": "deny", "clusters": ["edge-1"]}],
            })
        );
        assert_eq!(translated(&Value::Object(shown.clone()), &cluster, &cluster), shown);
    }
}

#[test]
fn url_with_final_slash_is_denied_without_it() {
    let cluster = ClusterNames { server: Some("https://edge.example.com/".to_owned()), ..edge() };
    assert!(cluster.is_denied(&json!({"server": "!https://edge.example.com", "namespace": "*"})));
}

#[test]
fn former_name_denies_but_selects_no_cluster() {
    let prod = ClusterNames { names: vec!["prod".to_owned()], ..ClusterNames::default() };
    let renamed = ClusterNames { former: vec![prod], ..edge() };
    assert!(renamed.is_denied(&json!({"name": "!prod", "namespace": "*"})));
    assert!(!renamed.is_destination(&json!({"name": "prod", "namespace": "!kube-system"})));
}
