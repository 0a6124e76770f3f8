//! The decisions of a gated rollout when clusters crash, drift, are paused or are off.

use anyhow::ensure;
use serde_json::{Value, json};
use tiphys_rules::rollouts::report::{Report, Stage};
use tiphys_test::rollouts::wave;

use super::shop::{Shop, THREE, TWO, canary_first, is_at, version};
use crate::cases::sync::links::set_power;
use crate::cases::{is_synced_to, text};
use crate::journey::Journey;
use crate::place::{EDGE, SECOND, THIRD};

/// Somebody puts the old version back on the canary by hand. It is Healthy then, but proves nothing.
pub(crate) async fn repaired(on: &Journey<'_>) -> anyhow::Result<()> {
    let spec = json!({"waves": canary_first(&json!({"approvers": ["qa"]}))});
    let shop = Shop::open(on, TWO, &version("v1"), spec).await?;
    let commit = shop.release(&version("v2")).await?;
    shop.until_yes(EDGE).await?;
    let repair = async || shop.change(EDGE, "ConfigMap", "one", json!({"data": {"a": "v1"}})).await;
    // Argo CD takes the pin for a new source, so it undoes the first repair even without self-healing.
    repair().await?;
    let has_synced_pin = |it: &Value| {
        is_synced_to(&commit)(it)
            && text(it, "/status/operationState/syncResult/source/targetRevision") == commit
    };
    on.until(&shop.name(EDGE), "the sync of the pin", has_synced_pin).await?;
    shop.until_yes(EDGE).await?;
    repair().await?;
    shop.until_reason(EDGE, "OutOfSync").await?;
    shop.steer("vote yes --as qa --change 1").await?;
    shop.spares(SECOND, &commit).await?;

    shop.change(EDGE, "ConfigMap", "one", json!({"data": {"a": "v2"}})).await?;
    shop.until_runs(SECOND, "v2").await
}

/// The default quorum accepts a change that breaks one of three clusters. The status names that cluster, and a user goes back.
pub(crate) async fn scarred(on: &Journey<'_>) -> anyhow::Result<()> {
    let spec = json!({"waves": [{"name": "all"}], "onReject": "rollback"});
    let shop = Shop::open(on, THREE, &version("v1"), spec).await?;
    shop.set_health(THIRD, "v2", "Degraded").await?;
    shop.release(&version("v2")).await?;
    shop.until("the broken cluster", |it| it.state == Stage::Accepted && !it.accepted.broken.is_empty())
        .await?;
    let status = shop.steer("status").await?;
    let names_it = |line: &str| line.contains(THIRD) && line.contains("Degraded");
    ensure!(status.lines().any(names_it) && status.contains("--to 0"), "{status}");

    shop.steer("rollback --to 0 --reason checkout-fails").await?;
    shop.until_all_run("v1").await?;
    let history = shop.steer("history").await?;
    ensure!(history.contains("checkout-fails"), "{history}");
    Ok(())
}

/// A version is healthy for a moment and then crashes, and the rollout has no deadline. The fix replaces it without a command.
pub(crate) async fn stuck(on: &Journey<'_>) -> anyhow::Result<()> {
    // The approver keeps the wave open until the crash, however slow the machine is.
    let waves = canary_first(&json!({"approvers": ["qa"]}));
    let spec = json!({"waves": waves, "healthTimeout": "100s", "onReject": "rollback"});
    let shop = Shop::open(on, TWO, &version("v1"), spec).await?;
    let broken = shop.release(&version("v2")).await?;
    shop.until_yes(EDGE).await?;
    shop.set_health(EDGE, "v2", "Progressing").await?;
    shop.release(&version("v3")).await?;
    let report = shop.until("the fix's change", |it| is_at(it, 2, "canary")).await?;
    let reason = report.history.last().and_then(|first| first.reason.as_deref()).unwrap_or_default();
    ensure!(reason.contains("stuck"), "the fix has waited for the end of the broken change: {reason}");
    shop.until_runs(EDGE, "v3").await?;
    ensure!(!shop.has_synced(SECOND, &broken).await?, "production has deployed the broken version");
    Ok(())
}

/// Two of three clusters are paused while a change is accepted, and it breaks just those. After the resume, one gets it and votes
/// no, and the other is spared.
pub(crate) async fn window(on: &Journey<'_>) -> anyhow::Result<()> {
    let spec = json!({"waves": [{"name": "all", "quorum": 100}], "maxParallel": 1, "onReject": "rollback"});
    let shop = Shop::open(on, THREE, &version("v1"), spec).await?;
    let latecomers = [SECOND, THIRD];
    for cluster in latecomers {
        shop.set_health(cluster, "v2", "Degraded").await?;
        let patch = json!({"metadata": {"labels": {"hours": "shop"}}});
        on.change("Secret", &format!("cluster-{cluster}"), patch).await?;
    }
    let while_paused = async {
        shop.tiphys.run("fleet pause --name window -l hours=shop --wait").await?;
        let commit = shop.release(&version("v2")).await?;
        shop.until_state(1, Stage::Accepted).await.map(|_| commit)
    };
    let commit = while_paused.await;
    shop.tiphys.run("fleet resume --name window").await?;
    let commit = commit?;

    let is_halted =
        |it: &Report| it.accepted.waiting_for.as_ref().is_some_and(|why| why.contains("rejected"));
    shop.until("the latecomers' no", is_halted).await?;
    for cluster in latecomers {
        shop.until_runs(cluster, "v1").await?;
    }
    let spared = if shop.has_synced(SECOND, &commit).await? { THIRD } else { SECOND };
    shop.spares(spared, &commit).await
}

/// The only cluster of the middle wave is off during two releases. They reach the others, and it gets the second when it returns.
pub(crate) async fn dark(on: &Journey<'_>) -> anyhow::Result<()> {
    // Only the link of `EDGE` can be cut.
    let waves = json!([wave("canary", &[SECOND]), wave("half", &[EDGE]), {"name": "rest"}]);
    let spec = json!({"waves": waves, "deadline": "20s"});
    let shop = Shop::open(on, &[SECOND, EDGE, THIRD], &version("v1"), spec).await?;
    set_power(on, false).await?;
    let while_off = async {
        for (number, name) in [(1, "v2"), (2, "v3")] {
            shop.until_scouting().await?;
            shop.release(&version(name)).await?;
            shop.until_state(number, Stage::Accepted).await?;
            shop.until_runs(THIRD, name).await?;
        }
        anyhow::Ok(())
    };
    let outcome = while_off.await;
    set_power(on, true).await?;
    outcome?;
    shop.until_all_run("v3").await
}
