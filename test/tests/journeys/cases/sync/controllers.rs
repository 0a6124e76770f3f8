//! Features that need further controllers or settings of Argo CD.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_test::installation::realm::ARGOCD;
use tokio::time::Instant;

use crate::cases::{
    CALM, config_map, config_maps, has_condition, has_ended, is_compared, is_out_of_sync, phase,
};
use crate::journey::{Journey, wait};
use crate::place::{SERVER, project};

/// The cluster's Argo CD renders manifests into a Git branch once for each change, and deploys them from there.
pub(crate) async fn hydrated(on: &Journey<'_>) -> anyhow::Result<()> {
    let hydrator = json!({
        "drySource": {"repoURL": on.git.url(), "targetRevision": "main", "path": "x"},
        "syncSource": {"targetBranch": "rendered", "path": "x"},
    });
    on.git.commit(&[config_map("main", "1")]).await?;
    on.create(on.cascading(on.name, json!({"source": null, "sourceHydrator": hydrator}))).await?;
    on.click(on.name).await?;
    on.until_deployed("ConfigMap", config_maps(&["main"])).await?;

    on.git.commit(&[config_map("main", "1"), config_map("more", "1")]).await?;
    on.argocd("app get APP --refresh").await?;
    on.click(on.name).await?;
    on.until_deployed("ConfigMap", config_maps(&["main", "more"])).await?;
    let commits = on.git.count("rendered").await?;
    tokio::time::sleep(CALM).await;
    ensure!(on.git.count("rendered").await? == commits, "it is rendered again and again");
    on.remove(on.name).await
}

/// The cluster's application controller hangs. Its Application becomes `Unknown` after a refresh, and recovers with it.
pub(crate) async fn stalled(on: &Journey<'_>) -> anyhow::Result<()> {
    let is_marked = has_condition("ControllerStalledError");
    on.git.commit(&[config_map("main", "1")]).await?;
    on.create(on.cascading(on.name, json!({}))).await?;
    on.until(on.name, "the comparison", is_compared).await?;

    on.each(async |place| place.set_controller_frozen(true).await).await?;
    let while_frozen = async {
        let refreshed = Instant::now();
        on.refresh(on.name).await?;
        on.until_timed(refreshed, on.name, "the stall", |it| is_marked(it) && !is_compared(it)).await
    };
    let outcome = while_frozen.await;
    on.each(async |place| place.set_controller_frozen(false).await).await?;
    outcome?;

    on.until(on.name, "the recovery", |it| !is_marked(it) && is_compared(it)).await?;
    on.remove(on.name).await
}

/// The notifications controller of the control plane tells of a sync once.
pub(crate) async fn notified(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit(&[config_map("main", "1")]).await?;
    let mut application = on.cascading(on.name, json!({}));
    application["metadata"]["annotations"] =
        json!({"notifications.argoproj.io/subscribe.on-synced.desk": ""});
    on.create(application).await?;
    on.click(on.name).await?;
    on.each(async |place| {
        wait("the notification", async || Ok(json!(place.notifications())), |count| count != 0).await?;
        tokio::time::sleep(Duration::from_secs(10)).await;
        ensure!(place.notifications() == 1, "{} notifications", place.notifications());
        Ok(())
    })
    .await?;
    on.remove(on.name).await
}

/// Syncs run as the service account that the AppProject names for the cluster's URL at the control plane.
pub(crate) async fn impersonated(on: &Journey<'_>) -> anyhow::Result<()> {
    let switch = async |value: &str| {
        let data = json!({"data": {"application.sync.impersonation.enabled": value}});
        on.change_on_cluster("ConfigMap", ARGOCD, "argocd-cm", data).await
    };
    let account_in = |namespace: &str| {
        let account = json!({"server": SERVER, "namespace": namespace, "defaultServiceAccount": "deployer"});
        json!({"destinationServiceAccounts": [account]})
    };
    switch("true").await?;
    on.create(project(on.name, account_in(on.name))).await?;
    on.git.commit(&[config_map("main", "1")]).await?;
    on.create(on.cascading(on.name, json!({"project": on.name}))).await?;
    on.refresh_until(on.name, "a comparison", is_out_of_sync).await?;
    on.argocd("app sync APP --async").await?;
    let is_refused =
        |it: &Value| has_ended(it) && it["status"]["operationState"].to_string().contains(":deployer");
    on.until(on.name, "the refusal of an account without permissions", is_refused).await?;

    on.create_on_cluster(json!({
        "apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
        "metadata": {"name": "deployer", "namespace": on.name},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
        "subjects": [{"kind": "ServiceAccount", "name": "deployer", "namespace": on.name}],
    }))
    .await?;
    on.click(on.name).await?;
    on.until_deployed("ConfigMap", config_maps(&["main"])).await?;

    on.change("AppProject", on.name, json!({"spec": account_in("elsewhere")})).await?;
    on.git.commit(&[config_map("main", "2")]).await?;
    on.refresh_until(on.name, "the difference", is_out_of_sync).await?;
    on.argocd("app sync APP --async").await?;
    on.until(on.name, "the error without an account", |it| phase(it) == "Error").await?;
    switch("false").await?;
    on.remove(on.name).await
}
