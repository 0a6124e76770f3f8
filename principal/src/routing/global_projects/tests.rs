use std::collections::BTreeMap;

use serde_json::json;
use tiphys_kube::kinds;
use tiphys_model::Kind;

use super::*;

type Projects = BTreeMap<&'static str, Arc<Object>>;

fn project(name: &str, labels: Value, spec: Value) -> Arc<Object> {
    let project = json!({"metadata": {"name": name, "namespace": "argocd", "labels": labels}, "spec": spec});
    Arc::new(serde_json::from_value(project).unwrap())
}

fn freeze() -> Value {
    json!({"kind": "deny", "schedule": "* * * * *", "duration": "24h", "applications": ["*"]})
}

fn projects() -> Projects {
    [
        (
            "freeze",
            project("freeze", json!({}), json!({"syncWindows": [freeze()], "sourceNamespaces": ["*"]})),
        ),
        (
            "baseline",
            project(
                "baseline",
                json!({}),
                json!({"sourceRepos": ["b"], "clusterResourceBlacklist": [{"group": "", "kind": "Node"}]}),
            ),
        ),
    ]
    .into()
}

/// The spec of a project with these labels, after it was merged with the global projects of the setting.
fn merged(setting: &str, labels: Value) -> Value {
    let projects = projects();
    let shop = project("shop", labels, json!({"sourceRepos": ["a"]}));
    let setting = Setting::parse(setting).unwrap();
    setting.merge(&shop, |name| projects.get(name).cloned()).data["spec"].clone()
}

#[test]
fn revision_grows_with_each_change_of_global_projects() {
    let global_projects = GlobalProjects::default();
    global_projects.replace(Setting::default(), |_, _| {});
    assert_eq!(global_projects.revision(), 1);
    global_projects.keep_deleted("freeze", project("freeze", json!({}), json!({})));
    assert_eq!(global_projects.revision(), 2);
    global_projects.end_deleted("freeze");
    assert_eq!(global_projects.revision(), 3);
    global_projects.end_all_deleted();
    assert_eq!(global_projects.revision(), 4);
}

#[test]
fn selected_project_gets_global_restrictions() {
    let setting = "
- projectName: freeze
  labelSelector: {matchExpressions: [{key: tier, operator: In, values: [prod]}]}
- projectName: baseline
  labelSelector: {matchLabels: {tier: prod}}
";
    let spec = json!({
        "sourceRepos": ["a", "b"], "syncWindows": [freeze()],
        "clusterResourceBlacklist": [{"group": "", "kind": "Node"}],
    });
    assert_eq!(merged(setting, json!({"tier": "prod"})), spec);
    assert_eq!(merged(setting, json!({"tier": "test"})), json!({"sourceRepos": ["a"]}));
    assert_eq!(merged(setting, json!(null)), json!({"sourceRepos": ["a"]}));
}

/// Argo CD inherits service accounts from 3.5 on, where a sync without one can run with the controller's own permissions. No
/// version up to 3.6 inherits the rules for signatures.
#[test]
fn global_project_passes_on_accounts_but_no_signature_rules() {
    let accounts = json!([{"server": "*", "namespace": "*", "defaultServiceAccount": "deployer"}]);
    let spec = json!({
        "destinationServiceAccounts": accounts, "signatureKeys": [{"keyID": "1"}], "sourceIntegrity": {"git": {}},
    });
    let global = project("global", json!({}), spec);
    let shop = project("shop", json!({}), json!({}));
    let setting = Setting::parse("[{projectName: global}]").unwrap();
    let merged = setting.merge(&shop, |_| Some(Arc::clone(&global)));
    assert_eq!(merged.data["spec"], json!({"destinationServiceAccounts": accounts}));
}

#[test]
fn selectors_match_as_in_kubernetes() {
    for (selector, labels, is_selected) in [
        ("", json!(null), true),
        ("labelSelector: {}", json!(null), true),
        ("labelSelector: {matchExpressions: [{key: a, operator: NotIn, values: [b]}]}", json!({}), true),
        (
            "labelSelector: {matchExpressions: [{key: a, operator: NotIn, values: [b]}]}",
            json!({"a": "b"}),
            false,
        ),
        ("labelSelector: {matchExpressions: [{key: a, operator: Exists}]}", json!({"a": ""}), true),
        ("labelSelector: {matchExpressions: [{key: a, operator: DoesNotExist}]}", json!({"a": ""}), false),
    ] {
        let setting = format!("- projectName: baseline\n  {selector}");
        assert_eq!(merged(&setting, labels)["sourceRepos"] == json!(["a", "b"]), is_selected, "{selector}");
    }
}

#[test]
fn setting_is_read_as_leniently_as_by_argo_cd() {
    for setting in [
        "- projectname: baseline\n  labelselector: {matchlabels: {tier: prod}}",
        "- projectName: freeze\n  projectName: baseline",
        "- projectName: baseline\n  labelSelector:",
        "- projectName: baseline\n  labelSelector: {matchLabels: {wave: 1, last: true}}",
        "- projectName: baseline\n  labelSelector: {matchExpressions: [{Key: wave, Operator: In, Values: [1]}]}",
    ] {
        let labels = json!({"tier": "prod", "wave": "1", "last": "true"});
        assert_eq!(merged(setting, labels)["sourceRepos"], json!(["a", "b"]), "{setting}");
    }
}

#[test]
fn unusable_entry_ends_list_as_in_argo_cd() {
    for unusable in [
        "{projectName: missing}",
        "{projectName: freeze, labelSelector: {matchExpressions: [{key: a, operator: In, values: []}]}}",
        "{projectName: freeze, labelSelector: {matchExpressions: [{key: a, operator: Like, values: [b]}]}}",
        "{projectName: freeze, labelSelector: {matchExpressions: [{key: a, operator: Exists, values: [b]}]}}",
    ] {
        assert_eq!(
            merged(&format!("[{{projectName: baseline}}, {unusable}]"), json!({}))["sourceRepos"],
            json!(["a", "b"])
        );
        assert_eq!(
            merged(&format!("[{unusable}, {{projectName: baseline}}]"), json!({}))["sourceRepos"],
            json!(["a"])
        );
    }
}

#[test]
fn global_project_is_not_merged_with_itself() {
    let projects = projects();
    let setting = Setting::parse("[{projectName: baseline}]").unwrap();
    let baseline = &projects["baseline"];
    assert_eq!(setting.merge(baseline, |name| projects.get(name).cloned()), *baseline);
}

#[test]
fn empty_setting_selects_nothing() {
    for empty in ["", "\n", "null", "[]"] {
        assert_eq!(Setting::parse(empty).unwrap().names().count(), 0, "{empty:?}");
    }
    for invalid in ["freeze", "- projectName: [", "{projectName: freeze}"] {
        assert!(Setting::parse(invalid).is_err(), "{invalid:?}");
    }
}

#[tokio::test]
async fn lost_setting_is_reported_if_there_are_projects() {
    for projects in [json!([]), json!([{"metadata": {"name": "shop"}}])] {
        let has_projects = projects != json!([]);
        let answer = move |request: http::Request<kube::client::Body>| {
            let items =
                if request.uri().path().ends_with("/appprojects") { projects.clone() } else { json!([]) };
            async move {
                if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
                    return std::future::pending().await;
                }
                let list = json!({"metadata": {"resourceVersion": "1"}, "items": items}).to_string();
                Ok::<_, std::io::Error>(http::Response::new(kube::client::Body::from(list.into_bytes())))
            }
        };
        let client = kube::Client::new(tower::service_fn(answer), "argocd");
        let (first_read, mut read) = watch::channel(FirstRead::Awaited);
        let problems = parking_lot::Mutex::new(Vec::new());
        let global_projects = GlobalProjects::default();
        let follow = global_projects.follow(
            Api::default_namespaced(client.clone()),
            kinds::api(&client, Kind::AppProject, Some("argocd")),
            &first_read,
            |_| {},
            |_, _| {},
            |problem| problems.lock().push(problem.to_owned()),
        );
        tokio::select! {
            () = follow => panic!("it ended"),
            read = read.wait_for(|state| *state == FirstRead::Done) => assert!(read.is_ok()),
        }
        let problems = problems.into_inner();
        assert_eq!(problems.len(), usize::from(has_projects), "{problems:?}");
        assert!(problems.iter().all(|problem| problem.contains("no global projects are in force")));
    }
}
