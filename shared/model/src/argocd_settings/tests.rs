//! Tests of reading, comparing and installing settings.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ConfigMap, Container};
use serde_json::{Value, json};

use super::*;
use crate::argocd::annotation::ADOPTION_POLICY;
use crate::rendering::Rendering;

const ALL: Scope = Scope { rendering: Rendering::Cluster, by_destination: true };
const SERVER_SIDE_DIFF: &str = "ARGOCD_APPLICATION_CONTROLLER_SERVER_SIDE_DIFF";

fn config_map(data: &Value) -> ConfigMap {
    serde_json::from_value(json!({"data": data})).unwrap()
}

fn container(args: &[&str], env: &[Value]) -> Container {
    serde_json::from_value(json!({"name": "main", "args": args, "env": env})).unwrap()
}

fn reference(variable: &str, place: Place, key: &str) -> Value {
    json!({"name": variable, "valueFrom": {"configMapKeyRef": {"name": place.name(), "key": key}}})
}

/// Returns the settings of an installation that has this key, and no known containers.
fn with(place: Place, key: &str, value: Option<&str>) -> Configuration {
    let map = value.map(|value| config_map(&json!({key: value})));
    let only_in = |wanted| map.as_ref().filter(|_| place == wanted);
    Configuration::read(Sources {
        cm: only_in(Place::Cm),
        params: only_in(Place::Params),
        ..Sources::default()
    })
}

fn with_controller(params: &Value, controller: &Container) -> Configuration {
    let params = config_map(params);
    Configuration::read(Sources { params: Some(&params), controller: Some(controller), ..Sources::default() })
}

/// Returns what the principal gets from an agent with these settings.
fn received(cluster: &Configuration) -> Configuration {
    serde_json::from_value::<Configuration>(json!(cluster.to_report())).unwrap().bounded()
}

/// Returns the keys that differ, and asserts that these depend neither on the direction nor on a report's digests.
fn differing(one: &Configuration, other: &Configuration, scope: Scope) -> Vec<String> {
    let differences = one.differences(other, scope);
    assert_eq!(one.differences(&received(other), scope), differences);
    assert_eq!(other.differences(&received(one), scope), differences);
    differences.into_values().flatten().collect()
}

/// Returns the settings of the Argo CD that the agent's chart makes from these lists.
fn installed(lists: &BTreeMap<Place, Vec<Entry>>) -> Configuration {
    let list = |place| lists.get(&place).into_iter().flatten();
    let [cm, params] = [Place::Cm, Place::Params]
        .map(|place| config_map(&list(place).map(|entry| (&entry.name, entry.value.as_str())).collect()));
    let rows = TABLE.iter().filter(|row| row.place != Place::Env);
    let mut env: Vec<Value> =
        rows.filter_map(|row| Some(reference(row.variable?, row.place, row.key))).collect();
    env.extend(list(Place::Env).map(|entry| json!(entry)));
    let both = container(&[], &env);
    let (controller, repo_server) = (Some(&both), Some(&both));
    Configuration::read(Sources { cm: Some(&cm), params: Some(&params), controller, repo_server })
}

#[test]
fn each_row_is_reachable_and_has_its_own_variable() {
    let mut variables = BTreeSet::new();
    for row in TABLE {
        let found = Setting::find(row.place, row.key).unwrap();
        assert!(found.key == row.key && found.treatment == row.treatment, "{row:?}");
        assert!(row.variable.is_none_or(|name| variables.insert(name)), "{row:?}");
        let needs_variable = row.place != Place::Cm && row.is_compared();
        assert!(row.variable.is_some() || !needs_variable, "{row:?}");
        assert_eq!(row.form.normalise(row.default, "").is_empty(), row.default.is_empty(), "{row:?}");
    }
}

#[test]
fn only_portable_keys_of_controller_are_sent() {
    for (key, expected) in [
        ("resource.customizations", true),
        ("resource.customizations.health.a_B", true),
        ("resource.customLabels", true),
        ("kustomize.buildOptions.v4", true),
        ("application.sync.impersonation.enforced", true),
        ("sourceHydrator.readmeMessageTemplate", true),
        ("helm.enabled", false),
        ("dex.config", false),
        ("resource.links", false),
        ("application.sync.requireOverridePrivilegeForRevisionSync", false),
        ("application.instanceLabelKey", false),
        ("installationID", false),
        ("cluster.inClusterEnabled", false),
        ("globalProjects", false),
        ("kustomize.path.v4", false),
        ("timeout.reconciliation", false),
    ] {
        assert_eq!(is_sent(key), expected, "{key}");
    }
}

#[test]
fn values_differ_only_if_argocd_behaves_otherwise() {
    use Place::{Cm, Params};
    let rules = "# noisy\n- kinds: [Lease]\n  apiGroups: ['*']\n  clusters: ['*']\n- kinds:\n  - Endpoints\n";
    let sent_rules = r#"[{"kinds": ["Endpoints"]}, {"apiGroups": ["*"], "kinds": ["Lease"]}]"#;
    for (place, key, one, other, differs) in [
        (Cm, "timeout.reconciliation", "120s", None, false),
        (Cm, "timeout.reconciliation", "180s", None, true),
        (Cm, "timeout.reconciliation", "180", None, false),
        (Cm, "timeout.reconciliation", "0", Some("0s"), false),
        (Cm, "timeout.reconciliation", "0", None, true),
        (Cm, "helm.enable", "true", None, false),
        (Cm, "helm.enable", "True", None, true),
        (Cm, "application.sync.impersonation.enforced", "yes", None, false),
        (Cm, "helm.valuesFileSchemes", "http, https", None, false),
        (Cm, "helm.valuesFileSchemes", "", None, true),
        (Cm, "kustomize.buildOptions", "", None, false),
        (Cm, "application.instanceLabelKey", "argocd.argoproj.io/instance", None, false),
        (Cm, "application.resourceTrackingMethod", "annotation", None, false),
        (Cm, "resource.exclusions", rules, Some(sent_rules), false),
        (Cm, "resource.exclusions", rules, Some("[]"), true),
        (Cm, "resource.inclusions", "[]", None, false),
        (Cm, "resource.customizations.health.a_B", "a = 1 \n\nreturn a\n", Some("a = 1\nreturn a"), false),
        (Cm, "resource.customizations.health.a_B", "return #a", Some("return #b"), true),
        (Cm, "cluster.inClusterEnabled", "false", None, false),
        (Cm, "oidc.config", "name: a", None, false),
        (Cm, "of.later.version", "a", Some("a\n"), false),
        (Cm, "of.later.version", "a", None, true),
        (Params, "controller.diff.server.side", "TRUE", Some("true"), false),
        (Params, "controller.diff.server.side", "true", None, true),
        (Params, "controller.ignore.normalizer.jq.timeout", "0s", Some("1s"), false),
        (Params, "controller.repo.server.timeout.seconds", "60", None, false),
        (Params, "controller.log.level", "debug", None, false),
        (Params, "server.insecure", "true", None, false),
        (Params, "controller.of.later.version", "1", Some("2"), true),
    ] {
        let keys = differing(&with(place, key, Some(one)), &with(place, key, other), ALL);
        assert_eq!(keys, Vec::from_iter(differs.then_some(key)), "{one:?} and {other:?}");
    }
}

#[test]
fn key_counts_only_where_it_has_an_effect() {
    let none = Configuration::default();
    let rendered = Scope { rendering: Rendering::ControlPlane, ..ALL };
    for (place, key, value, scope) in [
        (Place::Cm, "kustomize.buildOptions", "--enable-helm", rendered),
        (Place::Params, "reposerver.enable.git.submodule", "false", rendered),
        (Place::Params, "reposerver.of.later.version", "1", rendered),
        (Place::Params, "application.namespaces", "team-*", Scope { by_destination: false, ..ALL }),
    ] {
        let control = with(place, key, Some(value));
        assert_eq!(differing(&control, &none, ALL), [key]);
        assert!(differing(&control, &none, scope).is_empty(), "{key}");
    }
}

#[test]
fn flag_wins_over_variable_over_config_map() {
    let key = "controller.diff.server.side";
    let from_map = reference(SERVER_SIDE_DIFF, Place::Params, key);
    let literal = json!({"name": SERVER_SIDE_DIFF, "value": "literal"});
    for (args, env, expected) in [
        (&[][..], vec![from_map.clone()], Some("configured")),
        (&[], vec![from_map.clone(), literal.clone()], Some("literal")),
        (&["--server-side-diff-enabled", "--loglevel", "info"], vec![literal], Some("true")),
        (&["-c", "exec controller --server-side-diff-enabled=0"], vec![from_map], Some("false")),
        // As in the operator's pods, which do not refer to the ConfigMap.
        (&[], vec![json!({"name": "HOME", "value": "/home/argocd"})], None),
    ] {
        let configuration = with_controller(&json!({key: "configured"}), &container(args, &env));
        assert_eq!(configuration.value(Place::Params, key), expected, "{args:?} {env:?}");
    }
}

#[test]
fn flags_are_read_in_the_spelling_of_their_keys() {
    let args = ["--app-resync", "300", "--app-resync-jitter=5", "--application-namespaces=b"];
    let configuration = with_controller(&json!({"application.namespaces": "a"}), &container(&args, &[]));
    assert_eq!(configuration.value(Place::Cm, "timeout.reconciliation"), Some("300s"));
    assert_eq!(configuration.value(Place::Cm, "timeout.reconciliation.jitter"), Some("5s"));
    assert_eq!(configuration.value(Place::Params, "application.namespaces"), Some("a,b"));
}

#[test]
fn value_from_secret_is_neither_compared_nor_copied() {
    let key = "controller.diff.server.side";
    let env =
        json!({"name": SERVER_SIDE_DIFF, "valueFrom": {"secretKeyRef": {"name": "own", "key": "diff"}}});
    let control = with_controller(&json!({key: "true"}), &container(&[], &[env]));
    assert!(differing(&control, &with(Place::Params, key, Some("true")), ALL).is_empty());
    assert!(control.to_install(ALL, false).is_empty());
}

#[test]
fn config_map_that_cluster_keeps_is_not_compared() {
    let mut cm = config_map(&json!({"installationID": "own"}));
    cm.metadata.annotations = Some([(ADOPTION_POLICY.to_owned(), "never".to_owned())].into());
    let keeping = Configuration::read(Sources { cm: Some(&cm), ..Sources::default() });
    let other = with(Place::Params, "redis.compression", Some("none"));
    assert_eq!(Vec::from_iter(other.differences(&received(&keeping), ALL).into_keys()), [Place::Params]);
    // At the control plane, the annotation means nothing.
    assert_eq!(keeping.differences(&other, ALL).len(), 2);
}

#[test]
fn installed_cluster_has_no_differences() {
    let cm = config_map(&json!({
        "application.instanceLabelKey": "example.com/app",
        "application.resourceTrackingMethod": "label",
        "helm.valuesFileSchemes": "",
        "installationID": "one",
        "oidc.config": "name: a",
        "resource.customizations.health.a_B": "return {}\n".repeat(20),
        "timeout.hard.reconciliation": "0s",
    }));
    let params = config_map(&json!({"controller.later": "1", "redis.server": "own:6379"}));
    let later = reference("ARGOCD_LATER", Place::Params, "controller.later");
    let controller = container(&["--app-resync=30", "--application-namespaces=a"], &[later]);
    let timeout = json!({"name": "ARGOCD_EXEC_TIMEOUT", "value": "5m"});
    let repo_server = container(&["--plugin-tar-exclude=a", "--plugin-tar-exclude", "b"], &[timeout]);
    let (controller, repo_server) = (Some(&controller), Some(&repo_server));
    let control =
        Configuration::read(Sources { cm: Some(&cm), params: Some(&params), controller, repo_server });
    assert_eq!(control.unknown_keys(), ["controller.later"]);

    for scope in [ALL, Scope { rendering: Rendering::ControlPlane, by_destination: false }] {
        let cluster = installed(&control.to_install(scope, false));
        assert!(differing(&control, &cluster, scope).is_empty(), "{cluster:?}");
    }
    let lists = control.to_install(ALL, true);
    let awaited = differing(&control, &installed(&lists), ALL);
    assert_eq!(awaited, ["helm.valuesFileSchemes", "resource.customizations.health.a_B"]);
    assert_eq!(lists[&Place::Cm].len(), 4, "{lists:?}");
    let expected = json!([
        {"name": "application.namespaces", "value": "a"},
        {"name": "controller.later", "value": "1", "variable": "ARGOCD_LATER"},
        {"name": "reposerver.plugin.tar.exclusions", "value": "a;b"},
    ]);
    assert_eq!(json!(lists[&Place::Params]), expected);
}

#[test]
fn report_has_no_value_of_unknown_key() {
    let report = with(Place::Cm, "own.token", Some("hunter2")).to_report();
    // Other releases compare this digest, so it must not change.
    let expected = json!({"values": {"own.token": "digest:f52fbd32b2b3b86ff88ef6c490628285"}});
    assert_eq!(json!(report)["cm"], expected);
    assert_eq!(report.to_report(), report);
}

#[test]
fn digest_from_agent_with_older_table_is_equal() {
    for (value, control) in [("90s", Some("90s")), ("2m", None)] {
        let unknown = with(Place::Cm, "unknown", Some(value)).to_report();
        let mut report = Configuration::default();
        let digest = unknown.value(Place::Cm, "unknown").unwrap();
        report.cm_mut().insert("timeout.reconciliation".to_owned(), digest.to_owned());
        assert!(with(Place::Cm, "timeout.reconciliation", control).differences(&report, ALL).is_empty());
    }
}

#[test]
fn bounded_report_is_small_and_has_only_valid_keys() {
    let mut values: BTreeMap<String, String> =
        (0..5000).map(|number| (format!("key.{number}"), "x".repeat(1000))).collect();
    values.extend(["$(reboot)", "a b", ""].map(|key| (key.to_owned(), "1".to_owned())));
    let section = json!({"values": values, "unreadable": ["$(reboot)"]});
    let report: Configuration = serde_json::from_value(json!({"cm": section, "variables": values})).unwrap();
    let bounded = report.bounded();
    let text = json!(bounded).to_string();
    assert!(text.len() < 150_000 && !text.contains("reboot"));
    assert!(bounded.unknown_keys().iter().all(|key| key.starts_with("key.")));
}
