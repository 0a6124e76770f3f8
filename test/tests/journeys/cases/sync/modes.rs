//! Requests from the control plane that work in both modes, and an app of apps on an autonomous cluster.

use serde_json::{Value, json};

use crate::cases::{
    CASCADE, annotated, config_map, config_maps, has_ended, hook, is_gone, is_out_of_sync, phase, stays,
};
use crate::journey::{Journey, wait};
use crate::place::EDGE;

/// Hooks before and after a sync, a pod that hangs and is terminated, and a hook after the deletion.
pub(crate) async fn lifecycle(on: &Journey<'_>) -> anyhow::Result<()> {
    let hooked = |name, when| annotated(config_map(name, "1"), &[("hook", when)]);
    let lasting = [config_map("main", "1"), hooked("last", "PostDelete")];
    on.git
        .commit(&[&lasting[..], &[hooked("before", "PreSync"), hooked("after", "PostSync")]].concat())
        .await?;
    on.create(on.cascading(on.name, json!({}))).await?;
    on.click(on.name).await?;
    on.until_deployed("ConfigMap", config_maps(&["after", "before", "main"])).await?;

    on.git.commit(&[&lasting[..], &[hook("waits", "PreSync")]].concat()).await?;
    on.argocd("app sync APP --async").await?;
    on.until_deployed("Pod", json!({"waits": null})).await?;
    on.until_hanging().await?;
    on.argocd("app terminate-op APP").await?;
    on.until(on.name, "the end", |it| phase(it) == "Failed" && has_ended(it)).await?;

    on.remove(on.name).await?;
    on.until_deployed("ConfigMap", config_maps(&["last"])).await
}

/// A resource is pruned, and its Application deleted, only after a confirmation at the control plane.
pub(crate) async fn approved(on: &Journey<'_>) -> anyhow::Result<()> {
    let precious =
        annotated(config_map("precious", "1"), &[("sync-options", "Prune=confirm,Delete=confirm")]);
    let (all, both) = ([config_map("main", "1"), precious], config_maps(&["main", "precious"]));
    on.git.commit(&all).await?;
    on.create(on.cascading(on.name, json!({}))).await?;
    on.click(on.name).await?;

    on.git.commit(&all[..1]).await?;
    on.refresh_until(on.name, "the difference", is_out_of_sync).await?;
    on.argocd("app sync APP --prune --async").await?;
    on.until(on.name, "the sync", |it| phase(it) == "Running").await?;
    stays(on, &both).await?;
    on.argocd("app confirm-deletion APP").await?;
    on.until(on.name, "the pruning", |it| phase(it) == "Succeeded" && has_ended(it)).await?;
    on.until_deployed("ConfigMap", config_maps(&["main"])).await?;

    on.git.commit(&all).await?;
    on.refresh(on.name).await?;
    on.click(on.name).await?;
    on.start_removal(on.name).await?;
    stays(on, &both).await?;
    on.argocd("app confirm-deletion APP").await?;
    on.until(on.name, "the deletion", is_gone).await?;
    on.until_deployed("ConfigMap", json!({})).await
}

/// The control plane shows and syncs the child of a cluster's own Application, and loses both with the parent.
pub(crate) async fn family(on: &Journey<'_>) -> anyhow::Result<()> {
    let mut child: Value = on.application("child", json!({}));
    child["metadata"] = json!({"name": "child", "namespace": "argocd", "finalizers": [CASCADE]});
    child["spec"]["source"]["path"] = json!("child");
    child["spec"]["destination"]["name"] = json!("in-cluster");
    on.git.commit_to("child", &[config_map("main", "1")]).await?;
    on.git.commit(&[child]).await?;
    on.create(on.cascading(on.name, json!({}))).await?;
    on.click(on.name).await?;
    on.click("child").await?;
    on.argocd("app wait APP --resource argoproj.io:Application:child --sync --timeout 60").await?;
    // The UI links to a child by the namespace in the tree.
    on.each(async |place| {
        let path = format!("/api/v1/applications/{}/resource-tree?appNamespace={EDGE}", on.name);
        let look = async || Ok(place.ask("GET", &path, None).await.unwrap_or_default());
        wait("the child's namespace", look, |tree| tree["nodes"][0]["namespace"] == EDGE).await.map(drop)
    })
    .await?;
    on.until_deployed("ConfigMap", config_maps(&["main"])).await?;
    on.remove(on.name).await?;
    on.until_removed("child").await
}
