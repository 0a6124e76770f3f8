use bytes::Bytes;
use serde_json::json;
use tiphys_proto::manifests::Verification;

use super::Unverified::{IgnoredByController, IgnoredByRepoServer, Unsigned};
use super::*;
use crate::source;

const GIT: &str = "https://git.example.com/team/shop.git";

/// The version of a cluster's application controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Controller {
    Old,
    New,
}
use Controller::{New, Old};

fn query(controller: Controller) -> Query {
    let source_integrity = (controller == New).then(|| Bytes::from_static(b"policies"));
    Query { verification: Some(Verification { signature: true, source_integrity }), ..Query::default() }
}

fn object(json: Value) -> Object {
    serde_json::from_value(json).unwrap()
}

fn keys() -> Value {
    json!({"signatureKeys": [{"keyID": "4AEE18F83AFDEB23"}]})
}

fn policy(repos: &[&str], mode: &str) -> Value {
    let repos: Vec<Value> = repos.iter().map(|url| json!({ "url": url })).collect();
    let policy = json!({"repos": repos, "gpg": {"mode": mode, "keys": ["4AEE18F83AFDEB23"]}});
    json!({"sourceIntegrity": {"git": {"policies": [policy]}}})
}

/// Returns the manifests of a source without any result of a check.
fn unchecked(source: &Value, source_type: &str) -> Rendered {
    Rendered {
        source: source::encode(source, "source").unwrap(),
        revision: "abc".to_owned(),
        source_type: source_type.to_owned(),
        ..Rendered::default()
    }
}

fn unsigned() -> Rendered {
    unchecked(&json!({"repoURL": GIT, "path": "shop"}), "Directory")
}

fn check(spec: &Value, controller: Controller, rendered: &Rendered) -> Result<(), Unverified> {
    let application = object(json!({"metadata": {"name": "shop"}}));
    let project = object(json!({"metadata": {"name": "default"}, "spec": spec}));
    Demand { query: &query(controller), application: &application, project: Some(&project) }.check(rendered)
}

#[test]
fn manifests_pass_only_if_the_controller_judges_them() {
    let unsigned = unsigned();
    let signed = Rendered { verify_result: "gpg: Signature made".to_owned(), ..unsigned.clone() };
    let judged = Rendered { integrity_result: Some(Bytes::from_static(b"checks")), ..unsigned.clone() };
    let without_checks = Rendered { integrity_result: Some(Bytes::new()), ..signed.clone() };
    let strict = policy(&["*"], "strict");
    let both =
        json!({"signatureKeys": keys()["signatureKeys"], "sourceIntegrity": strict["sourceIntegrity"]});
    let not_signed = || Err(Unsigned("abc".to_owned()));
    for (project, controller, rendered, expected) in [
        (&json!({}), Old, &unsigned, Ok(())),
        (&keys(), Old, &unsigned, Ok(())),
        (&keys(), New, &unsigned, not_signed()),
        (&keys(), New, &signed, Ok(())),
        (&keys(), New, &judged, Ok(())),
        (&keys(), New, &without_checks, not_signed()),
        (&strict, Old, &signed, Err(IgnoredByController)),
        (&strict, New, &unsigned, Err(IgnoredByRepoServer)),
        (&strict, New, &signed, Err(IgnoredByRepoServer)),
        (&strict, New, &without_checks, Err(IgnoredByRepoServer)),
        (&strict, New, &judged, Ok(())),
        (&both, New, &signed, Err(IgnoredByRepoServer)),
        // The controller has another version of the project.
        (&json!({}), New, &signed, Err(IgnoredByRepoServer)),
        (&json!({}), New, &judged, Ok(())),
    ] {
        assert_eq!(check(project, controller, rendered), expected, "{project} {controller:?} {rendered:?}");
    }
}

#[test]
fn policy_concerns_only_the_repositories_that_it_names() {
    for (project, is_required) in [
        (policy(&["https://git.example.com/*"], "head"), true),
        (policy(&["https://git.example.com/Team/shop"], "head"), true),
        (policy(&["*", "!*/bank.git"], "head"), true),
        (policy(&["*"], "a future mode"), true),
        (policy(&["*"], "none"), false),
        (policy(&["*/bank.git"], "head"), false),
        (policy(&["!*/bank.git"], "head"), false),
        (policy(&["!*/shop.git", "*"], "head"), false),
        (json!({"sourceIntegrity": {}}), false),
    ] {
        for controller in [Old, New] {
            assert_eq!(check(&project, controller, &unsigned()).is_err(), is_required, "{project}");
        }
    }
}

#[test]
fn source_that_argo_cd_never_verifies_needs_no_result() {
    for (source, source_type, is_required) in [
        (json!({"repoURL": "https://charts.example.com", "chart": "shop"}), "Helm", false),
        (json!({"repoURL": "oci://registry.example.com/shop", "path": "."}), "Directory", false),
        (json!({"repoURL": GIT, "ref": "values"}), "", false),
        (json!({"repoURL": GIT, "ref": "values", "path": "shop"}), "Directory", true),
        (json!({"repoURL": GIT}), "Kustomize", true),
    ] {
        for project in [keys(), policy(&["*"], "head")] {
            let outcome = check(&project, New, &unchecked(&source, source_type));
            assert_eq!(outcome.is_err(), is_required, "{source} {project}");
        }
    }
}

#[test]
fn unknown_field_of_a_policy_is_refused_by_name() {
    let mut project = policy(&["*"], "head");
    project["sourceIntegrity"]["helm"] = json!({"policies": []});
    let judged = Rendered { integrity_result: Some(Bytes::from_static(b"checks")), ..unsigned() };
    let refusal = check(&project, New, &judged).unwrap_err().to_string();
    assert!(refusal.contains("does not know the field spec.sourceIntegrity.helm"), "{refusal}");
}

#[test]
fn deletion_needs_a_result_only_if_the_controller_asks() {
    let application =
        object(json!({"metadata": {"name": "shop", "deletionTimestamp": "2026-01-01T00:00:00Z"}}));
    let project = object(json!({"metadata": {"name": "default"}, "spec": policy(&["*"], "head")}));
    for (query, expected) in [(Query::default(), Ok(())), (query(New), Err(IgnoredByRepoServer))] {
        let demand = Demand { query: &query, application: &application, project: Some(&project) };
        assert_eq!(demand.check(&unsigned()), expected);
    }
}
