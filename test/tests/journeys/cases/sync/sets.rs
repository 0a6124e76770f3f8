//! ApplicationSets.

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_model::argocd::label;

use crate::cases::{
    CALM, CASCADE, automated, config_map, config_maps, is_gone, is_out_of_sync, is_synced_to, phase, text,
};
use crate::journey::Journey;
use crate::place::EDGE;

/// Elements come and go, an Application is edited by hand, and the set is deleted.
pub(crate) async fn sets(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let elements = |names: &[&str]| -> Value {
        let names: Vec<Value> = names.iter().map(|name| json!({"name": name})).collect();
        json!([{"list": {"elements": names}}])
    };
    let application = on.application("{{.name}}", automated());
    let template = json!({
        "metadata": {"name": "{{.name}}", "labels": {"of": "set"}, "finalizers": [CASCADE]},
        "spec": application["spec"],
    });
    on.create(json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet",
        "metadata": {"name": on.name, "namespace": EDGE},
        "spec": {"goTemplate": true, "generators": elements(&["set-a"]), "template": template},
    }))
    .await?;
    on.until("set-a", "the first commit", is_synced_to(&first)).await?;
    on.same("one element", "set-a").await?;

    on.change("Application", "set-a", json!({"metadata": {"labels": {"of": "hand"}}})).await?;
    on.until("set-a", "the label of the template", |it| it["metadata"]["labels"]["of"] == "set").await?;
    on.change("ApplicationSet", on.name, json!({"spec": {"generators": elements(&["set-b"])}})).await?;
    on.until("set-a", "the deletion", is_gone).await?;
    on.until("set-b", "the first commit", is_synced_to(&first)).await?;
    on.same("another element", "set-b").await?;

    on.delete("ApplicationSet", on.name).await?;
    on.until("set-b", "the deletion", is_gone).await?;
    on.same("deleted", "set-b").await
}

/// An ApplicationSet whose Applications have the name and deploy the directory `name`, which may be a template.
fn set(on: &Journey<'_>, set: &str, generator: Value, name: &str, cluster: &str) -> Value {
    let mut spec = on.application(name, json!({}))["spec"].take();
    (spec["source"]["path"], spec["destination"]["name"]) = (json!(name), json!(cluster));
    let template = json!({"metadata": {"name": name, "labels": {"name": name}}, "spec": spec});
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "metadata": {"name": set, "namespace": EDGE},
        "spec": {"goTemplate": true, "generators": [generator], "template": template},
    })
}

/// Applications for the clusters with a label, and for the directories of a repository, synced one after the other.
pub(crate) async fn generated(on: &Journey<'_>) -> anyhow::Result<()> {
    const WAVES: [&str; 2] = ["wave-1", "wave-2"];
    for name in ["everywhere", WAVES[0], WAVES[1]] {
        on.git.commit_to(name, &[config_map(name, "1")]).await?;
    }
    let clusters = json!({"clusters": {"selector": {"matchLabels": {label::AGENT_NAME: EDGE}}}});
    on.create(set(on, "everywhere", clusters, "everywhere", "{{.name}}")).await?;
    on.click("everywhere").await?;

    let directories =
        json!({"git": {"repoURL": on.git.url(), "revision": "main", "directories": [{"path": "wave-*"}]}});
    let mut waves = set(on, "waves", directories, "{{.path.basename}}", EDGE);
    let steps =
        WAVES.map(|name| json!({"matchExpressions": [{"key": "name", "operator": "In", "values": [name]}]}));
    waves["spec"]["strategy"] = json!({"type": "RollingSync", "rollingSync": {"steps": steps}});
    on.create(waves).await?;
    for name in WAVES {
        on.until(name, "its wave", |it| {
            phase(it) == "Succeeded" && text(it, "/status/sync/status") == "Synced"
        })
        .await?;
    }
    on.until_deployed("ConfigMap", config_maps(&["everywhere", WAVES[0], WAVES[1]])).await?;
    on.each(async |place| {
        // Only the first sync counts: the controller may sync twice if its own watch lags behind.
        let began = async |name| {
            let application = place.api("Application").get(name).await?;
            anyhow::Ok(
                text(&application.data, "/status/history/0/deployStartedAt").parse::<jiff::Timestamp>()?,
            )
        };
        ensure!(began(WAVES[0]).await? <= began(WAVES[1]).await?, "the second wave was first");
        Ok(())
    })
    .await?;

    for name in ["everywhere", "waves"] {
        on.delete("ApplicationSet", name).await?;
    }
    for name in ["everywhere", WAVES[0], WAVES[1]] {
        on.until_removed(name).await?;
    }
    on.until_deployed("ConfigMap", json!({})).await
}

/// One click syncs a set's Application once, with about as many writes as Argo CD alone needs until it is quiet.
pub(crate) async fn counted(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit_to(on.name, &[config_map("one", "1")]).await?;
    on.create(set(on, on.name, json!({"list": {"elements": [{}]}}), on.name, EDGE)).await?;
    on.until(on.name, "a comparison", is_out_of_sync).await?;
    let read = async || on.all(async |place| Ok(place.api("Application").get(on.name).await?)).await;
    let before = read().await?;
    on.click(on.name).await?;
    tokio::time::sleep(CALM).await;
    // The generation counts all writes, because Applications have no status subresource.
    let mut writes = Vec::new();
    for (before, after) in before.iter().zip(read().await?) {
        ensure!(text(&after.data, "/status/health/status") == "Healthy", "it is not healthy");
        let history = &after.data["status"]["history"];
        ensure!(history.as_array().is_some_and(|syncs| syncs.len() == 1), "its history is {history}");
        writes.push(
            after.metadata.generation.unwrap_or_default() - before.metadata.generation.unwrap_or_default(),
        );
    }
    println!("  writes for one click, alone and with Tiphys: {writes:?}");
    // One more is left to the order in which Argo CD's own controllers run.
    ensure!(
        writes[0] > 0 && writes.iter().all(|count| (count - 1) * 10 <= writes[0] * 12),
        "too many writes"
    );
    Ok(())
}
