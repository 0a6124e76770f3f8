use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use super::*;
use crate::routing::mapping::project_of_repository;

const GIT_ERROR: &str = "failed to list refs: authentication required";

fn secret(name: &str, kind: &str, entries: &[(&str, &str)]) -> Object {
    let encode = |(key, value): &(&str, &str)| ((*key).to_owned(), Value::from(STANDARD.encode(value)));
    let data: Map<String, Value> = entries.iter().chain(&[("password", "word")]).map(encode).collect();
    let metadata = json!({"name": name, "labels": {label::SECRET_TYPE: kind}});
    serde_json::from_value(json!({"metadata": metadata, "data": data})).unwrap()
}

/// Calls `ask` with a cluster that gets only the Secrets of the project `shop`.
fn with_cluster(stored: &[Object], ask: impl FnOnce(&Cluster<'_>) -> Option<String>) -> String {
    let secrets: Vec<_> = stored.iter().filter_map(RepositorySecret::read).collect();
    let cluster = Cluster {
        agent: &AgentName::new("edge-1").unwrap(),
        namespace: "argocd",
        secrets: &secrets,
        excluding_rule: &|secret| match project_of_repository(secret).as_deref() {
            Some("shop") => None,
            Some(_) => Some(Rule::Destination),
            None => Some(Rule::ProjectOfRepository),
        },
    };
    ask(&cluster).unwrap_or_default()
}

fn explain(stored: &[Object], error: &str) -> String {
    let spec = json!({"project": "shop", "source": {"repoURL": "https://git.example.com/team/shop.git"}});
    let application = serde_json::from_value(json!({"metadata": {"name": "till"}, "spec": spec})).unwrap();
    with_cluster(stored, |cluster| cluster.missing_credentials(&application, &error.to_lowercase()))
}

#[test]
fn secret_that_argo_cd_would_use_is_named_with_its_patch() {
    let url = ("url", "https://git.example.com/team/shop");
    let mut stored = vec![secret("all", "repo-creds", &[("url", "https://git.example.com")])];
    let patch =
        r#"`kubectl --namespace argocd patch secret all --patch '{"stringData":{"project":"shop"}}'`"#;
    assert!(explain(&stored, GIT_ERROR).contains(patch));
    assert_eq!(explain(&stored, "app path does not exist"), "");

    stored.push(secret("team", "repo-creds", &[("url", "https://git.example.com/team")]));
    assert!(explain(&stored, GIT_ERROR).starts_with("The credential template team was not sent"));
    stored.push(secret("repo", "repository", &[url]));
    assert!(explain(&stored, GIT_ERROR).starts_with("The repository Secret repo was not sent"));
    stored.push(secret("sent", "repository", &[url, ("project", "shop")]));
    assert_eq!(explain(&stored, GIT_ERROR), "");
}

#[test]
fn secret_of_another_project_is_not_named() {
    let entries = [("url", "https://git.example.com/team/shop"), ("project", "bank")];
    assert_eq!(explain(&[secret("vault", "repository", &entries)], GIT_ERROR), "");
    let text = explain(&[secret("vault", "repo-creds", &entries)], GIT_ERROR);
    assert!(text.contains("another project") && !text.contains("vault") && !text.contains("bank"), "{text}");
}

#[test]
fn dependency_of_a_chart_is_found_by_the_error() {
    let stored = [
        secret(
            "charts",
            "repository",
            &[("url", "https://charts.example.com/"), ("type", "helm"), ("name", "own")],
        ),
        secret("images", "repo-creds", &[("url", "registry.example.com"), ("enableOCI", "true")]),
        secret("near", "repository", &[("url", "https://charts.example.co"), ("type", "helm")]),
    ];
    for (error, expected) in [
        ("failed to add helm repository https://charts.example.com: 401 Unauthorized", "Secret charts"),
        ("`helm dependency build` failed: no repository definition for @own.", "Secret charts"),
        (
            "`helm repo add own ` failed exit status 1: Error: could not find protocol handler for: ",
            "Secret charts",
        ),
        (
            "`helm repo add --pass-credentials own ` failed: could not find protocol handler for: ",
            "Secret charts",
        ),
        (
            "`helm dependency build` failed: could not download oci://registry.example.com/a/b: 401",
            "template images",
        ),
    ] {
        let text = explain(&stored, error);
        assert!(text.contains(expected) && text.matches("was not sent").count() == 1, "{error}: {text}");
    }
}

#[test]
fn parent_names_the_secrets_that_children_cannot_have() {
    let url = ("url", "https://git.example.com");
    let mut stored = vec![secret("vault", "repository", &[url, ("project", "bank")])];
    assert_eq!(with_cluster(&stored, |cluster| cluster.missing_for_children()), "");
    stored.push(secret("all", "repo-creds", &[url]));
    assert!(with_cluster(&stored, |cluster| cluster.missing_for_children()).contains("cluster: all."));
}

#[test]
fn project_that_is_no_name_stays_out_of_the_command() {
    assert!(patch_with_project("kubectl", "all", "a'; b").contains(r#""project":"PROJECT""#));
}
