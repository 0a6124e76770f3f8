//! Resources that need more than a plain apply: health checks, server-side apply, and Applications.

use anyhow::ensure;
use serde_json::{Value, json};

use crate::cases::{CASCADE, annotated, automated, config_map, has_condition, is_gone, is_synced_to, text};
use crate::journey::{Journey, wait};
use crate::place::{ALONE, EDGE, Place, project};
use crate::view;

/// A health check that `argocd-cm` has on both sides decides about the Application's health. When an administrator excludes a kind
/// at the control plane, the next sync does not prune its resources.
pub(crate) async fn customized(on: &Journey<'_>) -> anyhow::Result<()> {
    let metadata = json!({"name": "one", "labels": {"health": "Suspended"}});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "orders"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
    });
    let claim = annotated(claim, &[("ignore-healthcheck", "true")]);
    let first = on.git.commit(&[secret.clone(), claim.clone()]).await?;
    on.create(on.application(on.name, json!({"syncPolicy": {"automated": {"prune": true}}}))).await?;
    let is_suspended = |it: &Value| text(it, "/status/health/status") == "Suspended";
    on.until(on.name, "the health", |it| is_synced_to(&first)(it) && is_suspended(it)).await?;
    on.same("suspended", on.name).await?;

    let exclusions = json!([{"apiGroups": [""], "kinds": ["PersistentVolumeClaim"]}]);
    on.change("ConfigMap", "argocd-cm", json!({"data": {"resource.exclusions": exclusions.to_string()}}))
        .await?;
    on.refresh_until(on.name, "the exclusion", has_condition("ExcludedResourceWarning")).await?;
    let second = on.git.commit(&[secret, claim, config_map("next", "1")]).await?;
    on.refresh(on.name).await?;
    let is_applied = |it: &Value| text(it, "/status/operationState/syncResult/revision") == second;
    on.until(on.name, "the second commit", |it| is_synced_to(&second)(it) && is_applied(it)).await?;
    let claims = on.deployed("PersistentVolumeClaim").await?;
    ensure!(claims.iter().all(|found| found.get("orders").is_some()), "the claim was pruned: {claims:?}");
    Ok(())
}

/// A custom resource is created and changed with `ServerSideApply=true`. Argo CD needs its type from the API server's
/// OpenAPI document to compare it. `argocd app diff` finds the change in the earlier commit, and none in the deployed one.
pub(crate) async fn applied(on: &Journey<'_>) -> anyhow::Result<()> {
    let custom = |description: &str| {
        let mut custom = project("custom", json!({"description": description}));
        custom["metadata"]["namespace"] = json!(on.name);
        custom
    };
    let first = on.git.commit(&[custom("1")]).await?;
    let mut spec = automated();
    spec["syncPolicy"]["syncOptions"] = json!(["ServerSideApply=true"]);
    on.create(on.application(on.name, spec)).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.same("created", on.name).await?;
    let second = on.git.commit(&[custom("2")]).await?;
    on.refresh(on.name).await?;
    let is_applied = |it: &Value| text(it, "/status/operationState/syncResult/revision") == second;
    on.until(on.name, "the second commit", |it| is_synced_to(&second)(it) && is_applied(it)).await?;
    on.same("changed", on.name).await?;

    let diff = format!("app diff {EDGE}/{} --exit-code=false", on.name);
    on.each(async |place| {
        // Argo CD's cache may still have the live state from before the sync.
        let look = async || changed_lines(place, &format!("{diff} --revision={second}")).await;
        wait("an empty diff", look, |lines| *lines == json!([])).await?;
        let plain = changed_lines(place, &diff).await?;
        ensure!(plain == json!([]), "the diff without a revision is {plain}");
        let earlier = changed_lines(place, &format!("{diff} --revision={first}")).await?;
        let expected = json!([r#"<   description: "2""#, r#">   description: "1""#]);
        ensure!(earlier == expected, "the diff with the earlier commit is {earlier}");
        Ok(())
    })
    .await
}

/// Runs a command `argocd app diff`, and returns the lines that it reports as removed or added.
async fn changed_lines(place: &Place, command: &str) -> anyhow::Result<Value> {
    let diff = place.run(command).await?;
    Ok(diff.lines().filter(|line| line.starts_with(['<', '>'])).collect())
}

/// An app of apps deploys a child to its own cluster, shows that the child is degraded, and is deleted with the child and the
/// child's workload.
pub(crate) async fn nested(on: &Journey<'_>) -> anyhow::Result<()> {
    let mut child = on.application("nested-child", automated());
    child["metadata"] = json!({"name": "nested-child", "namespace": "argocd", "finalizers": [CASCADE]});
    child["spec"]["source"]["path"] = json!("child");
    child["spec"]["destination"] = json!({"server": "https://kubernetes.default.svc", "namespace": on.name});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "two"}});
    on.git.commit_to("child", &[config_map("one", "1"), secret]).await?;
    let first = on.git.commit(&[child]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the first commit", is_synced_to(&first)).await?;
    on.until_on_cluster("nested-child", "the child's sync", |found| is_synced_to(&first)(&found[0])).await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "1"}})).await?;
    on.same("deployed", on.name).await?;

    on.change_workload("Secret", "two", json!({"metadata": {"labels": {"health": "Degraded"}}})).await?;
    on.each(async |place| {
        // Argo CD alone lists the child itself.
        if place.name == ALONE {
            return Ok(());
        }
        let look = async || view::application(place, on.name).await;
        wait("the degraded child", look, has_condition("ChildApplicationWarning")).await.map(drop)
    })
    .await?;

    on.ask("DELETE", on.name, "?cascade=true", Value::Null).await?;
    on.until(on.name, "the deletion", is_gone).await?;
    on.until_on_cluster("nested-child", "the child's deletion", |found| *found == json!([])).await?;
    on.until_deployed("ConfigMap", json!({})).await
}
