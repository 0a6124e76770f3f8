//! The situations in which the fleet is replaced. Each holds something back, and has to deliver it when it ends.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tiphys_rules::rollouts::report::{Report, Stage};

use super::Transition;
use super::fleet::{APPROVER, Fleet};
use super::syncs::WaitingSync;
use crate::cases::delivery::shop::{is_at, is_in};
use crate::cases::sync::links::during_night;
use crate::cases::{config_map, has_condition, is_compared, is_synced_to, text};
use crate::journey::wait;
use crate::place::{EDGE, SECOND};
use crate::view;

#[derive(Clone, Copy)]
pub(super) enum Situation {
    Rollout,
    Pause,
    Outage,
}

impl Situation {
    pub(super) const ALL: [Self; 3] = [Self::Rollout, Self::Pause, Self::Outage];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Rollout => "a rollout",
            Self::Pause => "a pause",
            Self::Outage => "an outage",
        }
    }

    pub(super) fn connected_clusters(self) -> &'static [&'static str] {
        match self {
            Self::Rollout | Self::Pause => &[EDGE, SECOND],
            Self::Outage => &[SECOND],
        }
    }

    /// Returns true if a requested sync reaches [`SECOND`].
    pub(super) fn allows_syncs(self) -> bool {
        match self {
            Self::Rollout | Self::Outage => true,
            Self::Pause => false,
        }
    }
}

/// Brings the transition's situation about, replaces principal and agents, and ends the situation.
pub(super) async fn replace_during(fleet: &Fleet<'_>, transition: Transition) -> anyhow::Result<()> {
    match transition.situation {
        Situation::Rollout => Box::pin(during_rollout(fleet, transition)).await?,
        Situation::Pause => Box::pin(during_pause(fleet, transition)).await?,
        Situation::Outage => Box::pin(during_outage(fleet, transition)).await?,
    }
    fleet.check_completed(transition).await.with_context(|| format!("after {}", transition.situation.name()))
}

/// The canary has a commit, and production gets it only after the approval.
async fn during_rollout(fleet: &Fleet<'_>, transition: Transition) -> anyhow::Result<()> {
    let shop = &fleet.shop;
    let value = transition.number.to_string();
    let begin = async {
        let before = shop.until("the report", |_| true).await?;
        let change = before.change.map_or(1, |change| change.number + 1);
        shop.until_scouting().await?;
        let commit = shop.release(&[config_map("one", &value)]).await?;
        shop.until_runs(EDGE, &value).await?;
        fleet.ledger.expect_sync(&shop.name(EDGE));
        shop.until("the change", |report| is_at(report, change, "canary")).await?;
        anyhow::Ok((change, commit))
    };
    let (change, commit) = begin.await.context("when the rollout begins")?;

    // A principal decides nothing just after its start. It has looked at the wave once it asks for the approval.
    let awaits_approval = |report: &Report| {
        is_at(report, change, "canary") && report.waiting_for.as_ref().is_some_and(|it| it.contains(APPROVER))
    };
    let check_holds = async || {
        let is_decided = |report: &Report| awaits_approval(report) || is_in(report, change, Stage::Accepted);
        let report = shop.until(&format!("the wait of change {change} for its approval"), is_decided).await?;
        ensure!(awaits_approval(&report), "change {change} is accepted without its approval");
        let deployed =
            view::workloads(fleet.place.cluster_named(SECOND)?, "ConfigMap", fleet.on.name).await?;
        ensure!(text(&deployed, "/one/a") != value, "{SECOND} has deployed {commit} before its wave");
        Ok(())
    };
    fleet.replace_all(transition, check_holds).await?;

    let end = async {
        shop.steer(&format!("vote yes --as {APPROVER} --change {change} --wave canary")).await?;
        shop.until_runs(SECOND, &value).await?;
        fleet.ledger.expect_sync(&shop.name(SECOND));
        shop.until_state(change, Stage::Accepted).await.map(drop)
    };
    end.await.context("when the change is approved")
}

/// The principal holds a requested sync back, and the agent's sync window holds a commit back.
async fn during_pause(fleet: &Fleet<'_>, transition: Transition) -> anyhow::Result<()> {
    let on = fleet.on;
    let value = transition.number.to_string();
    let begin = async {
        fleet.shop.tiphys.run("fleet pause --wait --timeout 2m").await?;
        let sync = WaitingSync::request(fleet, &value).await?;
        let commit = fleet.git.commit_to(on.name, &[config_map(on.name, &value)]).await?;
        anyhow::Ok((sync, commit))
    };
    let (sync, commit) = begin.await.context("when the pause begins")?;

    let check_holds = async || {
        // Without a sync window, Argo CD would start a sync before it records this comparison.
        on.refresh_on_cluster().await?;
        let is_refreshed = |it: &Value| {
            text(it, "/status/sync/revision") == commit
                && it["metadata"]["annotations"]["argocd.argoproj.io/refresh"].is_null()
        };
        let look = async || Ok(view::on_cluster(fleet.place, on.name).await?[0].take());
        let copy = wait("the comparison with the held commit", look, is_refreshed).await?;
        let is_held = copy["operation"].is_null() && text(&copy, "/status/sync/status") == "OutOfSync";
        ensure!(is_held, "{EDGE} has synced {commit} during the pause: {copy}");
        sync.check(fleet).await?;
        until_paused(fleet).await
    };
    fleet.replace_all(transition, check_holds).await?;

    let end = async {
        fleet.shop.tiphys.run("fleet resume").await?;
        on.until(on.name, "the held commit", is_synced_to(&commit)).await?;
        fleet.ledger.expect_sync(on.name);
        sync.until_succeeded(fleet).await
    };
    end.await.context("when the fleet is resumed")
}

/// Waits until the principal shows both agents as paused.
async fn until_paused(fleet: &Fleet<'_>) -> anyhow::Result<()> {
    let look = async || {
        let shown = fleet.shop.tiphys.get("/api/fleet").await?;
        let agents = shown["agents"].as_array().into_iter().flatten();
        Ok(agents.map(|agent| (text(agent, "/name"), text(agent, "/state"))).collect())
    };
    let wanted = json!({EDGE: "paused", SECOND: "paused"});
    wait("the pause of both agents", look, |states| *states == wanted).await.map(drop)
}

/// [`EDGE`] has no link. Its Applications are shown as Unknown, and a sync is queued for it. Its agent is replaced together
/// with the other one, and so starts without a principal.
async fn during_outage(fleet: &Fleet<'_>, transition: Transition) -> anyhow::Result<()> {
    let on = fleet.on;
    let is_unreachable = |it: &Value| !is_compared(it) && has_condition("ClusterUnreachableError")(it);
    let while_offline = async {
        let begin = async {
            on.until(on.name, "the status Unknown", is_unreachable).await?;
            WaitingSync::queue(fleet, &transition.number.to_string()).await
        };
        let sync = begin.await.context("when the outage begins")?;

        let check_holds = async || {
            let shown = view::application(fleet.place, on.name).await?;
            ensure!(is_unreachable(&shown), "the control plane does not show the outage: {shown}");
            sync.check(fleet).await
        };
        fleet.replace_all(transition, check_holds).await?;
        Ok(sync)
    };
    let sync = during_night(on, while_offline).await?;

    let end = async {
        let is_back = |it: &Value| is_compared(it) && !has_condition("ClusterUnreachableError")(it);
        on.until(on.name, "the cluster's own status", is_back).await?;
        sync.until_succeeded(fleet).await
    };
    end.await.context("when the cluster is back")
}
