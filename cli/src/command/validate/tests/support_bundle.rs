//! The contents of the support bundle. The journey `discreet` does the same with the errors of a real Argo CD.

use std::io::Read as _;

use super::*;
use crate::command::validate::bundle::Bundle;
use crate::command::validate::check::Check;
use crate::operator::installation::Part;

/// Returns the text of all files in the control plane's bundle.
async fn bundle_of(world: &World, findings: &[Finding]) -> String {
    let control = gather::control_plane(&world.control, &OwnOptions::default()).await.unwrap();
    let bundle = Bundle::collect(findings, &[(&world.control, Part::Principal, &control.facts)]).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("bundle.tar.gz");
    bundle.write(&path).unwrap();

    let mut text = String::new();
    let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(std::fs::File::open(path).unwrap()));
    for file in archive.entries().unwrap() {
        file.unwrap().read_to_string(&mut text).unwrap();
    }
    text
}

#[tokio::test]
async fn bundle_has_states_and_no_free_text() {
    let world = sound().await;
    let mut repository = secret("repo-shop", "Opaque", &json!({"password": b64(b"hunter2")}));
    repository["metadata"]["annotations"] = json!({"last-applied": "hunter2-before"});
    repository["metadata"]["labels"] = json!({"own": "hunter2-label"});
    world.act(Create(Control, "secret", repository)).await;
    let held = json!({"total": 1, "held": [{"name": "held-shop", "reason": "too-many", "new": "hunter2"}]});
    for (name, data) in [
        (
            "argocd-cm",
            json!({"oidc.config": "hunter2-sso", "kustomize.buildOptions": "--token=hunter2", "hunter2": "1"}),
        ),
        ("tiphys-principal-values", json!({"values.yaml": "hunter2-flux"})),
        ("tiphys-fleet-0000000001", json!({"command": "pause", "name": "freeze", "reason": "hunter2-pause"})),
        ("tiphys-held-deletions", json!({"listing": held.to_string()})),
        ("tiphys-agents-0", json!({"edge-9": r#"{"versions": {"argocd": "v3.4.3"}, "new": "hunter2"}"#})),
    ] {
        let mut map = named("ConfigMap", name);
        map["data"] = data;
        world.act(Create(Control, "ConfigMap", map)).await;
    }
    let mut failing = application(json!({}));
    failing["spec"]["source"]["helm"] = json!({"values": "password: hunter2-values"});
    let message = "application repo http://bot:hunter2@git/shop.git is not permitted in project 'narrow'";
    failing["status"] = json!({"conditions": [{"type": "InvalidSpecError", "message": message}]});
    world.act(Create(Control, "application", failing)).await;
    let finding = Finding {
        check: Check::SecretKeys,
        severity: Severity::Error,
        side: "control plane",
        what: "repo-shop has hunter2".to_owned(),
        remedy: "remove hunter2".to_owned(),
    };

    let text = bundle_of(&world, &[finding]).await;
    assert!(!text.contains("hunter2") && !text.contains("PRIVATE KEY"), "{text}");
    for kept in [
        "secret-keys",
        "\"names\": [\n        \"repo-shop\"",
        "InvalidSpecError",
        "not permitted",
        "require-registration",
        "kustomize.buildOptions",
        "freeze",
        "held-shop",
        "too-many",
        "v3.4.3",
    ] {
        assert!(text.contains(kept), "{kept}: {text}");
    }
}

#[tokio::test]
async fn bundle_keeps_names_that_a_secret_repeats() {
    let world = sound().await;
    let token = secret("deployer-token", "Opaque", &json!({"namespace": b64(b"argocd")}));
    world.act(Create(Control, "secret", token)).await;
    let text = bundle_of(&world, &[]).await;
    assert!(text.contains("argocd-agent-ca"), "{text}");
}
