//! Applications with secrets fail, and somebody reports it.

use anyhow::ensure;
use k8s_openapi::api::events::v1::Event;
use kube::api::{Api, ListParams};
use serde_json::{Value, json};
use tokio::process::Command;

use crate::cases::{annotated, config_map, hook};
use crate::journey::{Journey, wait};
use crate::place::{self, Place, output_of};

/// Every secret of the journey contains this, and nothing else does.
const MARK: &str = "hidden-";

/// Twenty secrets in specs, Helm values, URLs and hooks reach no support bundle, no metric and no Event of Tiphys, although
/// Argo CD repeats them in its errors.
pub(crate) async fn discreet(on: &Journey<'_>) -> anyhow::Result<()> {
    let place = on.only_place()?;
    commit_manifests(on).await?;
    on.create(place::project(on.name, json!({"sourceRepos": ["nothing"]}))).await?;
    let applications = applications(on);
    for (name, spec) in &applications {
        let mut application = on.application(name, spec.clone());
        application["metadata"]["annotations"] = json!({"example.com/token": "hidden-19-annotation"});
        application["metadata"]["labels"] = json!({"token": "hidden-20-label"});
        on.create(application).await?;
    }
    for (name, _) in &applications {
        let has_error = |it: &Value| errors(it).contains(MARK);
        on.refresh_until(name, "an error that repeats a secret", has_error).await?;
    }
    let look = async || own_events(place).await;
    let has_failed_syncs = |events: &Value| {
        let is_about = |name: &str| {
            let mut events = events.as_array().into_iter().flatten();
            events.any(|event| event["reason"] == "OperationCompleted" && event["regarding"]["name"] == name)
        };
        is_about("discreet-hook") && is_about("discreet-manifest")
    };
    let events = wait("the Events about the failed syncs", look, has_failed_syncs).await?.to_string();

    for (what, text, expected) in [
        ("the bundle", support_bundle(place).await?, "specifications of the schema"),
        ("the metrics", place.metrics()?, "oci://***@127.0.0.1:1/shop"),
        ("the Events", events, "Sync operation failed"),
    ] {
        ensure!(text.contains(expected), "{expected:?} is missing from {what}");
        let leaks: Vec<&str> = text.split_whitespace().filter(|word| word.contains(MARK)).collect();
        ensure!(leaks.is_empty(), "secrets in {what}: {leaks:?}");
    }
    for (name, _) in &applications {
        on.delete("Application", name).await?;
    }
    Ok(())
}

/// Commits a chart whose schema refuses the values, and a hook and a manifest that the API server refuses.
async fn commit_manifests(on: &Journey<'_>) -> anyhow::Result<()> {
    let chart = json!({"apiVersion": "v2", "name": "shop", "version": "0.1.0"});
    let letters = json!({"type": "string", "pattern": "^[a-z]+$"});
    let schema = json!({"properties": {"password": letters, "token": letters, "key": letters}});
    on.git.commit_files("chart", [("Chart.yaml", &chart), ("values.schema.json", &schema)]).await?;

    let mut migration = hook("migrate", "PreSync");
    migration["metadata"]["labels"] = json!({"token": "hidden-15-hook-label!"});
    migration["spec"]["containers"][0]["env"] =
        json!([{"name": "PASSWORD", "value": "hidden-16-hook-variable"}]);
    on.git.commit_to("hook", &[migration, config_map("one", "1")]).await?;

    let mut settings = annotated(config_map("two", "hidden-17-data"), &[("sync-wave", "1")]);
    settings["metadata"]["labels"] = json!({"token": "hidden-18-manifest-label!"});
    on.git.commit_to("manifest", &[settings]).await.map(drop)
}

/// Returns the names and specs of Applications that fail, each for another reason.
fn applications(on: &Journey<'_>) -> Vec<(&'static str, Value)> {
    let in_git = |path: &str| json!({"repoURL": on.git.url(), "targetRevision": "main", "path": path});
    let at = |url: &str| json!({"repoURL": url, "targetRevision": "1.0.0", "path": "."});
    let with_helm = |helm: Value| {
        let mut source = in_git("chart");
        source["helm"] = helm;
        json!({"source": source})
    };
    let synced_once =
        |path: &str| json!({"source": in_git(path), "syncPolicy": {"automated": {}, "retry": {"limit": 0}}});
    let mut plugin = in_git("manifest");
    plugin["plugin"] =
        json!({"name": "hidden-11-plugin", "env": [{"name": "A", "value": "hidden-12-variable"}]});
    vec![
        (
            "discreet-git",
            json!({
                "project": on.name,
                "source": at("http://bot:hidden-1-git@127.0.0.1:1/shop.git?token=hidden-2-query"),
                "info": [{"name": "login", "value": "hidden-3-info"}],
            }),
        ),
        (
            "discreet-oci",
            json!({"project": on.name, "source": at("oci://bot:a/hidden-4-oci@127.0.0.1:1/shop")}),
        ),
        ("discreet-scp", json!({"project": on.name, "source": at("bot:hidden-5-scp@127.0.0.1:shop.git")})),
        (
            "discreet-chart",
            json!({"source": {"repoURL": "http://bot:hidden-6-chart@127.0.0.1:1", "chart": "a", "targetRevision": "1.0.0"}}),
        ),
        ("discreet-object", with_helm(json!({"valuesObject": {"password": "hidden-7-object"}}))),
        (
            "discreet-values",
            with_helm(json!({
                "values": "token: hidden-8-values",
                "parameters": [{"name": "key", "value": "hidden-9-set"}, {"name": "b", "value": "` hidden-10-quote"}],
            })),
        ),
        ("discreet-plugin", json!({"source": plugin})),
        (
            "discreet-server",
            json!({"project": on.name, "source": at("https://hidden-13-token@127.0.0.1:1/a"), "info": [{"name": "hidden-14-name", "value": "a"}]}),
        ),
        ("discreet-hook", synced_once("hook")),
        ("discreet-manifest", synced_once("manifest")),
    ]
}

/// Returns the text of an Application's conditions and of the message of its last sync.
fn errors(application: &Value) -> String {
    let status = &application["status"];
    format!("{} {}", status["conditions"], status["operationState"]["message"])
}

/// Returns the Events that the principal and the agent have written. Those of Argo CD repeat its errors.
async fn own_events(place: &Place) -> anyhow::Result<Value> {
    let mut events = Vec::new();
    for client in [&place.control, &place.cluster] {
        events.extend(Api::<Event>::all(client.clone()).list(&ListParams::default()).await?);
    }
    events.retain(|event| event.reporting_controller.as_ref().is_some_and(|name| name.contains("tiphys")));
    Ok(json!(events))
}

/// Returns the text of all files in the control plane's support bundle.
async fn support_bundle(place: &Place) -> anyhow::Result<String> {
    let archive = tempfile::NamedTempFile::new()?;
    // The command writes the bundle even if it finds errors.
    place.operator()?.attempt(&format!("validate principal --bundle {}", archive.path().display())).await?;
    output_of(Command::new("tar").args(["--extract", "--to-stdout", "--file"]).arg(archive.path())).await
}
