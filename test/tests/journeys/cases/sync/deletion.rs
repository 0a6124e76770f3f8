//! Deletion of Applications.

use serde_json::{Value, json};

use crate::cases::{
    CASCADE, annotated, automated, config_map, config_maps, has_ended, hook, is_compared, is_gone,
    is_synced_to, text,
};
use crate::journey::Journey;
use crate::place::EDGE;

/// With the workload: by Argo CD's API and by kubectl. An Application of that name is made again.
pub(crate) async fn cascade(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let mut application = on.application(on.name, automated());
    application["metadata"]["finalizers"] = json!([CASCADE]);
    on.create(application.clone()).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.delete("Application", on.name).await?;
    on.until(on.name, "the deletion", is_gone).await?;
    on.same("by kubectl", on.name).await?;

    on.create(application).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.same("made again", on.name).await?;
    on.ask("DELETE", on.name, "?cascade=true", Value::Null).await?;
    on.until(on.name, "the deletion", is_gone).await?;
    on.same("by Argo CD", on.name).await
}

/// Without the workload, which the next Application of that name takes over.
pub(crate) async fn orphan(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let application = on.application(on.name, automated());
    on.create(application.clone()).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.ask("DELETE", on.name, "?cascade=false", Value::Null).await?;
    on.until(on.name, "the deletion", is_gone).await?;
    on.same("deleted", on.name).await?;
    // A copy that is still there would keep its history.
    on.until_on_cluster(on.name, "the end of the copy", |found| *found == json!([])).await?;
    on.create(application).await?;
    on.until(on.name, "a comparison", is_compared).await?;
    on.same("made again", on.name).await
}

/// With a workload whose deletion somebody has to confirm.
pub(crate) async fn confirmed(on: &Journey<'_>) -> anyhow::Result<()> {
    let precious = annotated(config_map("one", "1"), &[("sync-options", "Delete=confirm")]);
    let first = on.git.commit(&[precious]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.ask("DELETE", on.name, "?cascade=true", Value::Null).await?;
    on.until(on.name, "its deletion", |it| !it["metadata"]["deletionTimestamp"].is_null()).await?;
    on.same("not confirmed", on.name).await?;
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let approval = json!({"argocd.argoproj.io/deletion-approved": now});
    on.change("Application", on.name, json!({"metadata": {"annotations": approval}})).await?;
    on.until(on.name, "the deletion", is_gone).await?;
    on.same("confirmed", on.name).await
}

/// With a PostDelete hook that runs for a while. The Application is shown until the hook has ended.
pub(crate) async fn haunted(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1"), hook("clean", "PostDelete")]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    let has_hook = |found: &Value| found.to_string().contains("post-delete");
    on.until_on_cluster(on.name, "the hook's finalizer", has_hook).await?;
    on.ask("DELETE", on.name, "?cascade=false", Value::Null).await?;
    on.until_deployed("Pod", json!({"clean": null})).await?;
    on.same("the hook runs", on.name).await?;
    on.end_pod("clean", "Succeeded").await?;
    on.until(on.name, "the deletion", is_gone).await?;
    on.same("deleted", on.name).await
}

/// In each way of Argo CD's user interface, with the agent running and with the agent killed.
pub(crate) async fn propagated(on: &Journey<'_>) -> anyhow::Result<()> {
    const WAYS: [(&str, &str); 3] = [
        ("foreground", "--propagation-policy=foreground"),
        ("background", "--propagation-policy=background"),
        ("orphan", "--cascade=false"),
    ];
    let names = |when: &str| WAYS.map(|(way, _)| format!("{way}-{when}"));
    let all = [names("connected"), names("killed")].concat();
    for name in &all {
        on.git.commit_to(name, &[config_map(name, "1")]).await?;
    }
    for name in &all {
        let mut application = on.cascading(name, automated());
        application["spec"]["source"]["path"] = json!(name);
        on.create(application).await?;
    }
    for name in &all {
        on.until(name, "the sync", |it| has_ended(it) && text(it, "/status/sync/status") == "Synced").await?;
    }
    let delete = async |when| {
        for (name, (_, option)) in names(when).iter().zip(WAYS) {
            on.argocd(&format!("app delete {EDGE}/{name} --yes {option}")).await?;
        }
        anyhow::Ok(())
    };
    delete("connected").await?;
    for name in names("connected") {
        on.until_removed(&name).await?;
    }
    on.each(async |place| place.kill_agent().await).await?;
    delete("killed").await?;
    on.each(async |place| place.start_agent().await).await?;
    for name in names("killed") {
        on.until_removed(&name).await?;
    }
    on.until_deployed("ConfigMap", config_maps(&["orphan-connected", "orphan-killed"])).await
}
