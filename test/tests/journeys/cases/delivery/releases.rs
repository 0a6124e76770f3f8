//! Commits and commands that a gated rollout has to tell apart: which are changes, and which change each command means.

use anyhow::{Context as _, ensure};
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_rules::rollouts::report::Stage;
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::rollouts::rollouts;
use tokio::time::Instant;

use super::shop::{Shop, TWO, canary_first, is_at, is_in, version};
use crate::cases::charts::Charts;
use crate::cases::{config_map, rounds, text};
use crate::journey::{Journey, wait};
use crate::place::{EDGE, SECOND, workloads};

/// The exit code of `tiphys rollout wait` for a rejected change.
const REJECTED: i32 = 3;
/// The exit code of `tiphys rollout wait` if nothing is decided in time.
const TIMED_OUT: i32 = 4;

/// A user rolls a change back, and somebody else edits a README. The change stays away, and a hotfix ends the incident.
pub(crate) async fn vetoed(on: &Journey<'_>) -> anyhow::Result<()> {
    let spec = json!({"waves": canary_first(&json!({"soak": "1d"}))});
    let shop = Shop::open(on, TWO, &version("v1"), spec).await?;
    shop.release(&version("v2")).await?;
    shop.until("the change", |it| is_at(it, 1, "canary")).await?;
    shop.steer("rollback --change 1").await?;
    shop.until_all_run("v1").await?;

    shop.until_scouting().await?;
    let readme = shop.edit_readme("typo").await?;
    shop.announce().await?;
    let is_held = |newer: &String| newer.contains(&readme[..7]);
    let report = shop.until("the held commit", |it| it.newer.as_ref().is_some_and(is_held)).await?;
    ensure!(is_in(&report, 1, Stage::RolledBack), "the README has begun a change: {report:?}");
    shop.spares(EDGE, &readme).await?;

    let fix = on.git.commit(&version("v3")).await?;
    shop.steer(&format!("hotfix --revision {fix} --reason checkout-fails --yes")).await?;
    shop.until_all_run("v3").await
}

/// In a monorepo, commits to other directories need neither the soak nor the approver, and the release does not wait for them. A
/// commit to production's directory alone needs both.
pub(crate) async fn unrelated(on: &Journey<'_>) -> anyhow::Result<()> {
    let shop = Shop::new(on, TWO)?;
    on.git.commit(&version("v1")).await?;
    on.git.commit_to("production", &version("v1")).await?;
    let mut production = shop.application(SECOND);
    production["spec"]["source"]["path"] = json!("production");
    on.create(shop.application(EDGE)).await?;
    on.create(production).await?;
    shop.hold(json!({"waves": canary_first(&json!({"soak": "1h", "approvers": ["qa"]}))})).await?;

    let commits = rounds().unwrap_or(2);
    let began = Instant::now();
    for round in 0..commits {
        let commit = shop.edit_readme(&round.to_string()).await?;
        shop.steer(&format!("wait --revision {commit} --timeout 2m")).await?;
    }
    let changes = shop.until("the report", |_| true).await?.history.len();
    println!(
        "  {commits} commits to other directories are accepted after {:.1?}, with {changes} changes",
        began.elapsed()
    );
    ensure!(changes == 0, "a commit to another directory has become a change");

    let released = Instant::now();
    shop.release(&version("v2")).await?;
    shop.until_runs(EDGE, "v2").await?;
    let deployed = released.elapsed();
    shop.until("the release's change", |it| is_at(it, 1, "canary")).await?;
    println!(
        "  the next release is on the canary after {deployed:.1?}, and its wave is open after {:.1?}",
        released.elapsed()
    );
    shop.steer("vote yes --change 1 --wave canary --yes").await?;
    shop.until_state(1, Stage::Accepted).await?;

    shop.until_scouting().await?;
    let overlay = on.git.commit_to("production", &version("v2")).await?;
    shop.announce().await?;
    shop.until("the change of production's directory", |it| is_at(it, 2, "canary")).await?;
    ensure!(!shop.has_synced(SECOND, &overlay).await?, "production has passed the canary");
    Ok(())
}

/// QA copies the printed approval, and tests its change. That reaches its deadline, and another takes its place.
pub(crate) async fn misapproved(on: &Journey<'_>) -> anyhow::Result<()> {
    let spec = json!({"waves": canary_first(&json!({"approvers": ["qa"]}))});
    let shop = Shop::open(on, TWO, &version("v1"), spec).await?;
    let set_deadline = async |deadline: Value| {
        let patch = Patch::Merge(json!({"spec": {"deadline": deadline}}));
        rollouts(&shop.place.control, ARGOCD).patch(on.name, &PatchParams::default(), &patch).await
    };
    shop.release(&version("v2")).await?;
    let outdated = printed_approval(&shop, 1).await?;
    set_deadline(json!("1s")).await?;
    shop.until_state(1, Stage::Rejected).await?;
    set_deadline(Value::Null).await?;

    shop.until_scouting().await?;
    let untested = shop.release(&version("v3")).await?;
    let current = printed_approval(&shop, 2).await?;
    let answer = shop.tiphys.attempt(&outdated).await?;
    ensure!(answer.code != Some(0) && answer.text.contains("change 1"), "{outdated}: {answer:?}");
    shop.spares(SECOND, &untested).await?;
    shop.tiphys.run(&current).await?;
    shop.until_runs(SECOND, "v3").await
}

/// Waits for the change with this number, and returns the command for its approval as the status prints it.
async fn printed_approval(shop: &Shop<'_>, number: u64) -> anyhow::Result<String> {
    shop.until(&format!("change {number}"), |it| is_at(it, number, "canary")).await?;
    let status = shop.steer("status").await?;
    let line =
        status.lines().filter(|line| line.contains("approve")).find_map(|line| line.split_once("tiphys "));
    let (_, command) = line.with_context(|| format!("the status has no approval: {status}"))?;
    Ok(command.trim().to_owned())
}

/// An `ApplicationSet` takes a chart's version from a file in Git. A pipeline pushes a version, and waits for it before the
/// `ApplicationSet` has seen it.
pub(crate) async fn awaited(on: &Journey<'_>) -> anyhow::Result<()> {
    let charts = Charts::serve(None).await?;
    let push = async |version: &str| {
        on.git.commit_files("release", [("version.json", &json!({"version": version}))]).await
    };
    charts.publish("1.0.0").await?;
    charts.publish("1.1.0").await?;
    push("1.0.0").await?;
    let shop = Shop::new(on, TWO)?;
    on.create(set_of_charts(&shop, &charts)).await?;
    // The approver never votes, so each change is rejected.
    shop.hold(json!({"waves": canary_first(&json!({"approvers": ["qa"]})), "deadline": "3s"})).await?;

    push("1.1.0").await?;
    let early = shop.tiphys.attempt(&shop.command("wait --revision 1.1.0 --timeout 2s")).await?;
    ensure!(early.code == Some(TIMED_OUT), "before the change: {early:?}");
    let refresh =
        json!({"metadata": {"annotations": {"argocd.argoproj.io/application-set-refresh": "true"}}});
    on.change("ApplicationSet", on.name, refresh).await?;
    let late = shop.tiphys.attempt(&shop.command("wait --revision 1.1.0 --timeout 4m")).await?;
    ensure!(late.code == Some(REJECTED), "after the change: {late:?}");
    // The pipeline of the accepted version does not fail by somebody else's change.
    shop.steer("wait --revision 1.0.0 --timeout 1m").await.map(drop)
}

/// Returns an `ApplicationSet` that gives each cluster the chart, in the version that `release/version.json` has.
fn set_of_charts(shop: &Shop<'_>, charts: &Charts) -> Value {
    let on = shop.on;
    let mut application = shop.application("{{.cluster}}");
    application["spec"]["source"] = json!({
        "repoURL": charts.url, "chart": "shop", "targetRevision": "{{.version}}",
        "helm": {"parameters": [{"name": "a", "value": "shop"}]},
    });
    let metadata =
        json!({"name": application["metadata"]["name"], "labels": application["metadata"]["labels"]});
    let file = json!({"git": {"repoURL": on.git.url(), "revision": "main", "files": [{"path": "release/version.json"}]}});
    let clusters = json!({"list": {"elements": [{"cluster": EDGE}, {"cluster": SECOND}]}});
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "metadata": {"name": on.name, "namespace": EDGE},
        "spec": {
            "goTemplate": true, "generators": [{"matrix": {"generators": [file, clusters]}}],
            "template": {"metadata": metadata, "spec": application["spec"]},
        },
    })
}

/// Production is held at its second version, without automated sync. Argo CD's own commands ask for the third and for the first.
/// They fail, and name the command to use.
pub(crate) async fn overruled(on: &Journey<'_>) -> anyhow::Result<()> {
    let shop = Shop::new(on, TWO)?;
    on.git.commit(&[config_map("one", "v1")]).await?;
    for cluster in TWO {
        let mut application = shop.application(cluster);
        application["spec"]["syncPolicy"] = json!({});
        on.create(application).await?;
    }
    let [canary, production] = [EDGE, SECOND].map(|cluster| shop.name(cluster));
    on.click(&production).await?;
    shop.release(&[config_map("one", "v2")]).await?;
    tokio::try_join!(on.click(&canary), on.click(&production))?;
    shop.hold(json!({"waves": canary_first(&json!({"approvers": ["qa"]}))})).await?;
    let newest = shop.release(&[config_map("one", "v3")]).await?;

    let is_refusal = |said: &str| {
        said.contains("tiphys rollout")
            && !said.contains("successfully synced")
            && !said.contains("timed out")
    };
    let synced =
        shop.place.run(&format!("app sync {EDGE}/{production} --revision {newest} --timeout 60")).await;
    ensure!(synced.as_ref().is_err_and(|error| is_refusal(&format!("{error:#}"))), "the sync: {synced:?}");
    // This command prints the operation, but its exit code does not depend on the result.
    let rolled_back = shop.place.run(&format!("app rollback {EDGE}/{production} 0 --timeout 60")).await;
    let said = rolled_back.unwrap_or_else(|error| format!("{error:#}"));
    ensure!(is_refusal(&said), "the rollback: {said}");
    shop.until_runs(SECOND, "v2").await?;
    ensure!(!shop.has_synced(SECOND, &newest).await?, "production has passed the canary");

    let says_held = |it: &Value| {
        let mut conditions = it["status"]["conditions"].as_array().into_iter().flatten();
        conditions.any(|condition| text(condition, "/message").to_lowercase().contains("rollout"))
    };
    on.until(&production, "the condition about the rollout", says_held).await?;
    let listed = shop.tiphys.run(&format!("apps {production}")).await?.to_lowercase();
    ensure!(listed.contains("held") || listed.contains("rollout"), "{listed}");
    Ok(())
}

/// A directory and its Applications are renamed, and the resources keep their names. Production does not delete them.
pub(crate) async fn refiled(on: &Journey<'_>) -> anyhow::Result<()> {
    let shop = Shop::new(on, TWO)?;
    let application = |cluster| {
        let mut application = shop.application(cluster);
        application["metadata"]["finalizers"] = json!(["resources-finalizer.argocd.argoproj.io"]);
        application["spec"]["syncPolicy"]["automated"]["selfHeal"] = json!(true);
        application
    };
    let uid_in_production = async || {
        let config_maps = workloads(shop.place.cluster_named(SECOND)?, "ConfigMap", on.name);
        config_maps.get("one").await?.metadata.uid.context("the ConfigMap has no UID")
    };
    on.git.commit(&version("v1")).await?;
    for cluster in TWO {
        on.create(application(cluster)).await?;
    }
    shop.hold(json!({"waves": canary_first(&json!({}))})).await?;
    let before = uid_in_production().await?;

    on.git.commit_to("moved", &version("v2")).await?;
    for cluster in TWO {
        let mut renamed = application(cluster);
        renamed["metadata"]["name"] = json!(format!("{}-new", shop.name(cluster)));
        renamed["spec"]["source"]["path"] = json!("moved");
        on.create(renamed).await?;
        on.delete("Application", &shop.name(cluster)).await?;
    }
    shop.until_all_run("v2").await?;
    let old = async || Ok(json!(shop.place.api("Application").get_opt(&shop.name(SECOND)).await?));
    wait("the end of the old Application", old, Value::is_null).await?;
    ensure!(uid_in_production().await? == before, "production has lost its ConfigMap");
    Ok(())
}
