//! A control plane that keeps its application controller.

use anyhow::ensure;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_model::argocd::{DUPLICATE_CONTROLLER, IN_CLUSTER, IN_CLUSTER_SERVER, annotation};
use tiphys_test::installation::realm::ARGOCD;

use crate::cases::{automated, config_map, config_maps, has_condition, is_out_of_sync};
use crate::journey::{Journey, ask_until, wait};
use crate::place::{self, EDGE, Place};

/// An app of apps at the control plane creates a child for the agent's cluster. Syncs of the child work, also after
/// `argocd cluster set` has replaced the annotations of the cluster Secret. The child's workload is deleted with the root.
pub(crate) async fn hybrid(on: &Journey<'_>) -> anyhow::Result<()> {
    // Before 3.4, the controller cannot skip a cluster, so the manual keeps it out of the agents' namespaces.
    let is_old = place::is_argocd_before(3, 4)?;
    let namespaces = if is_old { ARGOCD } else { "*" };
    let _controllers = on.all(async |place| place.start_controller(on.name, namespaces)).await?;

    on.git.commit(&[config_map("main", "1")]).await?;
    on.git.commit_to("apps", &[on.cascading(on.name, json!({}))]).await?;
    let mut root = on.cascading("root", automated());
    root["metadata"]["namespace"] = json!(ARGOCD);
    root["spec"]["source"]["path"] = json!("apps");
    root["spec"]["destination"] = json!({"server": IN_CLUSTER_SERVER, "namespace": EDGE});
    on.create(root).await?;
    on.each(until_root_is_synced).await?;
    on.click(on.name).await?;
    on.until_deployed("ConfigMap", config_maps(&["main"])).await?;

    on.argocd(&format!("cluster set {EDGE} --annotation team=shop")).await?;
    on.each(until_cluster_is_skipped).await?;
    on.git.commit(&[config_map("main", "1"), config_map("more", "1")]).await?;
    on.refresh_until(on.name, "the difference", is_out_of_sync).await?;
    on.click(on.name).await?;
    on.until_deployed("ConfigMap", config_maps(&["main", "more"])).await?;

    on.each(async |place| {
        let roots = place::workloads(&place.control, "Application", ARGOCD);
        roots.delete("root", &DeleteParams::default()).await?;
        let look = async || Ok(serde_json::to_value(roots.get_opt("root").await?)?);
        wait("the deletion of the root", look, Value::is_null).await.map(drop)
    })
    .await?;
    on.until_removed(on.name).await?;
    on.until_deployed("ConfigMap", json!({})).await
}

/// An Application for `in-cluster` in the agent's namespace gets a condition, until its destination names the agent's cluster.
pub(crate) async fn doubled(on: &Journey<'_>) -> anyhow::Result<()> {
    let controllers = on.all(async |place| place.start_controller(on.name, "*")).await?;
    on.git.commit(&[config_map("main", "1")]).await?;
    let destination = json!({"name": IN_CLUSTER, "namespace": on.name});
    on.create(on.cascading(on.name, json!({"destination": destination}))).await?;
    let is_doubled = has_condition(DUPLICATE_CONTROLLER);
    on.refresh_until(on.name, "the condition", &is_doubled).await?;

    // Both controllers compare the new commit, and the status of either has to keep the condition.
    let revision = on.git.commit(&[config_map("main", "2")]).await?;
    let is_compared = |it: &Value| it["status"]["sync"]["revision"] == revision && is_doubled(it);
    on.refresh_until(on.name, "the condition beside the new commit", is_compared).await?;

    // A controller before 3.4 would go on handling the Application.
    drop(controllers);
    on.change("Application", on.name, json!({"spec": {"destination": {"name": EDGE}}})).await?;
    on.until(on.name, "the end of the condition", |it| !is_doubled(it)).await?;
    on.remove(on.name).await
}

/// Waits for the root's automated sync. A comparison fails while the new repo-server starts, so it is then requested again.
async fn until_root_is_synced(place: &Place) -> anyhow::Result<()> {
    let roots = place::workloads(&place.control, "Application", ARGOCD);
    let refresh = Patch::Merge(json!({"metadata": {"annotations": {annotation::REFRESH: "normal"}}}));
    let request = async || Ok(roots.patch("root", &PatchParams::default(), &refresh).await.map(drop)?);
    let look = async || Ok(roots.get("root").await?.data["status"]["sync"]["status"].clone());
    let synced = async { wait("the sync of the root", look, |status| status == "Synced").await.map(drop) };
    ask_until(request, synced).await
}

/// Waits until the cluster Secret has `skip-reconcile` again, beside the annotation that has replaced it.
async fn until_cluster_is_skipped(place: &Place) -> anyhow::Result<()> {
    let name = format!("cluster-{EDGE}");
    let look = async || Ok(json!(place.api("Secret").get(&name).await?.metadata.annotations));
    let found = wait("skip-reconcile", look, |it| it[annotation::SKIP_RECONCILE] == "true").await?;
    ensure!(found["team"] == "shop", "the user's annotation is missing in {found}");
    Ok(())
}
