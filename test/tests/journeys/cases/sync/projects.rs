//! Restrictions of AppProjects. An Application can reach the cluster before its project, so these journeys refresh it.

use serde_json::{Value, json};
use tiphys_test::installation::realm::ARGOCD;

use crate::cases::{
    CASCADE, automated, config_map, config_maps, has_condition, is_compared, is_gone, is_synced_to, stays,
};
use crate::journey::{Journey, wait};
use crate::place::{EDGE, project, workloads};

/// True if a project that exists forbids the Application.
fn is_forbidden(application: &Value) -> bool {
    let conditions = application["status"]["conditions"].to_string();
    conditions.contains("InvalidSpecError") && !conditions.contains("does not exist")
}

/// Projects that do not allow the cluster, the namespace or the repository.
pub(crate) async fn barred(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let elsewhere = json!({"name": "elsewhere", "server": "https://elsewhere.example.com", "namespace": "*"});
    let other_namespace = json!({"name": "*", "server": "*", "namespace": "other"});
    for (name, restriction) in [
        ("barred-cluster", json!({"destinations": [elsewhere]})),
        ("barred-everywhere", json!({"destinations": []})),
        ("barred-namespace", json!({"destinations": [other_namespace]})),
        ("barred-repository", json!({"sourceRepos": ["https://example.com/*"]})),
    ] {
        on.create(project(name, restriction)).await?;
        let mut spec = automated();
        spec["project"] = json!(name);
        on.create(on.application(name, spec)).await?;
        on.refresh_until(name, "the refusal", is_forbidden).await?;
        on.same(name, name).await?;
    }
    let all = json!({"spec": {"destinations": [{"name": "*", "server": "*", "namespace": "*"}]}});
    on.change("AppProject", "barred-everywhere", all).await?;
    on.refresh_until("barred-everywhere", "the first commit", is_synced_to(&first)).await?;
    on.same("allowed", "barred-everywhere").await
}

/// A project is deleted while an Application uses it: nothing more is deployed.
pub(crate) async fn deserted(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    on.create(project("deserted", json!({}))).await?;
    let mut spec = automated();
    spec["project"] = json!("deserted");
    on.create(on.application(on.name, spec)).await?;
    on.refresh_until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.delete("AppProject", "deserted").await?;
    on.refresh_until(on.name, "the refusal", has_condition("InvalidSpecError")).await?;
    on.git.commit(&[config_map("one", "2")]).await?;
    on.refresh(on.name).await?;
    let is_refreshed = |it: &Value| it["metadata"]["annotations"]["argocd.argoproj.io/refresh"].is_null();
    on.until(on.name, "the comparison", is_refreshed).await?;
    // The reason in the condition is another one, see the manual.
    on.until_deployed("ConfigMap", json!({"one": {"a": "1"}})).await
}

/// A global project forbids syncs to the projects with its label.
pub(crate) async fn frozen(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    let window = json!({"kind": "deny", "schedule": "* * * * *", "duration": "24h", "clusters": [EDGE]});
    on.create(project("freeze", json!({"syncWindows": [window]}))).await?;
    let mut frozen = project("frozen", json!({}));
    frozen["metadata"]["labels"] = json!({"tier": "frozen"});
    on.create(frozen).await?;
    let mut spec = automated();
    spec["project"] = json!("frozen");
    on.create(on.application(on.name, spec)).await?;
    on.refresh_until(on.name, "a comparison", is_compared).await?;
    on.same("frozen", on.name).await?;
    on.sync(json!({})).await?;
    // Argo CD merges a project with the global ones again when the project itself changes.
    on.change("AppProject", "frozen", json!({"metadata": {"labels": null}})).await?;
    on.refresh_until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.same("thawed", on.name).await
}

/// A project loses a kind, and the namespace, that its Application deploys.
pub(crate) async fn narrowed(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    on.create(project("narrowed", json!({}))).await?;
    let mut spec = automated();
    spec["project"] = json!("narrowed");
    on.create(on.application(on.name, spec)).await?;
    on.refresh_until(on.name, "the first commit", is_synced_to(&first)).await?;
    let other = json!({"spec": {"destinations": [{"name": "*", "server": "*", "namespace": "other"}]}});
    on.change("AppProject", "narrowed", other).await?;
    on.refresh_until(on.name, "the refusal", has_condition("InvalidSpecError")).await?;
    on.same("narrowed", on.name).await
}

/// A deleted project with Argo CD's finalizer stays as long as its Application, and then goes on both sides.
pub(crate) async fn retained(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit(&[config_map("one", "1")]).await?;
    let mut retained = project(on.name, json!({}));
    retained["metadata"]["finalizers"] = json!([CASCADE]);
    on.create(retained).await?;
    // If the Application overtook its project, Argo CD could keep an error about that, and fail the first sync with it.
    on.each(async |place| {
        let projects = workloads(&place.cluster, "AppProject", ARGOCD);
        let look = async || Ok(json!(projects.get_opt(on.name).await?));
        wait("the project on the cluster", look, |it| !is_gone(it)).await.map(drop)
    })
    .await?;
    on.create(on.cascading(on.name, json!({"project": on.name}))).await?;
    on.refresh_until(on.name, "a comparison", is_compared).await?;
    on.click(on.name).await?;
    on.delete("AppProject", on.name).await?;
    stays(on, &config_maps(&["one"])).await?;
    on.remove(on.name).await?;
    on.until_deployed("ConfigMap", json!({})).await?;
    on.each(async |place| {
        for side in [&place.control, &place.cluster] {
            let look = async || Ok(json!(workloads(side, "AppProject", ARGOCD).get_opt(on.name).await?));
            wait("the project's deletion", look, is_gone).await?;
        }
        Ok(())
    })
    .await
}
