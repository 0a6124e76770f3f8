//! Slow and broken links between the control plane and a cluster.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use kube::api::ListParams;
use serde_json::{Value, json};
use tiphys_model::argocd::label::{DISCONNECT_GRACE_PERIOD, QUEUE_SYNCS_FOR};
use tiphys_test::chaos::proxy::Order;
use tokio::time::sleep;

use crate::cases::delivery::nights;
use crate::cases::{
    automated, config_map, has_condition, has_ended, is_compared, is_synced_to, phase, rounds, stays, text,
};
use crate::journey::{Journey, wait};
use crate::place::{self, EDGE, Place, SECOND};
use crate::view;

/// A pipeline refreshes and syncs good and bad commits in turn, over round trips of 0 to 1 s, while statuses keep coming.
pub(crate) async fn busy(on: &Journey<'_>) -> anyhow::Result<()> {
    let commits = rounds().unwrap_or(6);
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "busy"}});
    on.git.commit(std::slice::from_ref(&secret)).await?;
    on.create(on.application(on.name, json!({}))).await?;
    on.click(on.name).await?;
    let set_round_trip =
        async |time| on.all(async |place| Ok(place.link().map(|(link, _)| link.set_round_trip(time)))).await;
    let pipeline = async {
        let mut wrong = Vec::new();
        for round in 1..=commits {
            let (is_good, round_trip) =
                (round % 2 == 0, Duration::from_millis([300, 1000, 0, 100, 600][round as usize % 5]));
            set_round_trip(round_trip).await?;
            let manifest = config_map(if is_good { "one" } else { "Not_A_Name" }, &round.to_string());
            let commit = on.git.commit(&[secret.clone(), manifest]).await?;
            let faults = on.all(async |place| deploy(place, on.name, &commit, is_good).await).await?;
            wrong.extend(faults.concat().iter().map(|fault| format!("{fault} at {round_trip:?}")));
            let has_synced = |it: &Value| {
                has_ended(it) && text(it, "/status/operationState/syncResult/revision") == commit
            };
            on.until(on.name, "the end of the sync", has_synced).await?;
        }
        println!("  wrong answers to {commits} refreshes and as many syncs in each place: {}", wrong.len());
        ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
        Ok(())
    };
    let outcome = tokio::select! {
        outcome = pipeline => outcome,
        outcome = keep_busy(on) => outcome,
    };
    set_round_trip(Duration::ZERO).await?;
    outcome
}

/// Makes the cluster's controller write statuses, without a refresh that could be taken for the user's. Returns only after an error.
async fn keep_busy(on: &Journey<'_>) -> anyhow::Result<()> {
    for turn in 0.. {
        let health = ["Healthy", "Suspended"][turn % 2];
        on.change_workload("Secret", "busy", json!({"metadata": {"labels": {"health": health}}})).await?;
        sleep(Duration::from_millis(300)).await;
    }
    Ok(())
}

/// Returns the wrong answers of the `argocd` command.
async fn deploy(place: &Place, name: &str, commit: &str, is_good: bool) -> anyhow::Result<Vec<String>> {
    let shown: Value =
        serde_json::from_str(&place.run(&format!("app get {EDGE}/{name} --refresh -o json")).await?)?;
    let is_stale = text(&shown, "/status/sync/revision") != commit;
    let synced = place.run(&format!("app sync {EDGE}/{name}")).await;
    let said = synced.as_ref().map_or_else(|error| format!("{error:#}"), String::clone);
    let is_wrong = synced.is_ok() != is_good || !said.contains(commit);
    let faults =
        [is_stale.then(|| "a stale refresh".to_owned()), is_wrong.then(|| format!("a wrong sync: {said}"))];
    Ok(faults.into_iter().flatten().map(|fault| format!("{}: {fault}", place.name)).collect())
}

/// A pipeline runs `argocd app set` and, up to 0.2 s later, `argocd app wait`, for a cluster that is 150 ms away. Prints how many
/// waits pass on the status of the old spec, and how many hang. Argo CD's own race (argo-cd#10274) remains, so a few may.
pub(crate) async fn hasty(on: &Journey<'_>) -> anyhow::Result<()> {
    const PATHS: [&str; 2] = ["even", "odd"];
    const COMPARED_PATH: &str = "/status/sync/comparedTo/source/path";
    let edits = rounds().unwrap_or(20);
    let mut commit = String::new();
    for path in PATHS {
        commit = on.git.commit_to(path, &[config_map("one", path)]).await?;
    }
    let mut application = on.application(on.name, automated());
    application["spec"]["source"]["path"] = json!(PATHS[0]);
    let set_round_trip =
        async |time| on.all(async |place| Ok(place.link().map(|(link, _)| link.set_round_trip(time)))).await;
    let pipeline = async |place: &Place| {
        let mut early = 0;
        let mut hung = 0;
        for round in 1..=edits {
            let path = PATHS[round as usize % 2];
            place.run(&format!("app set {EDGE}/{} --path {path}", on.name)).await?;
            sleep(Duration::from_millis(100) * (round % 3)).await;
            let shown = place.run(&format!("app wait {EDGE}/{} --timeout 30 -o json", on.name)).await;
            match shown {
                Ok(shown) => early += u32::from(text(&serde_json::from_str(&shown)?, COMPARED_PATH) != path),
                Err(error) if format!("{error:#}").contains("timed out") => hung += 1,
                Err(error) => return Err(error),
            }
            on.until(on.name, "the edit", |it| text(it, COMPARED_PATH) == path && is_synced_to(&commit)(it))
                .await?;
        }
        println!(
            "  {}: of {edits} waits, {hung} have hung, and {early} have passed on the old spec",
            place.name
        );
        ensure!(10 * hung.max(early) <= edits, "more than a tenth of the waits have gone wrong");
        Ok(())
    };

    // The principal measures the distance anew for each session.
    set_power(on, false).await?;
    set_round_trip(Duration::from_millis(150)).await?;
    set_power(on, true).await?;
    on.create(application).await?;
    on.until(on.name, "the first sync", is_synced_to(&commit)).await?;
    let outcome = on.each(pipeline).await;
    set_round_trip(Duration::ZERO).await?;
    outcome
}

const CANARY_RINGS: [&str; 2] = ["ring-canary", "ring-prod"];

/// The way in which the canary of a progressive sync is disconnected or stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    LinkCut,
    ControllerFrozen,
}

impl Outage {
    async fn set(self, on: &Journey<'_>, is_away: bool) -> anyhow::Result<()> {
        match self {
            Self::LinkCut => set_power(on, !is_away).await,
            Self::ControllerFrozen => on.each(async |place| place.set_controller_frozen(is_away).await).await,
        }
    }

    /// Returns the type of the condition that the canary gets.
    fn condition(self) -> &'static str {
        match self {
            Self::LinkCut => "ClusterUnreachableError",
            Self::ControllerFrozen => "ControllerStalledError",
        }
    }
}

/// A commit arrives while the first cluster of a progressive sync is disconnected or stalled. The second one waits for it.
pub(crate) async fn canary(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "first")]).await?;
    create_rolling_set(on, CANARY_RINGS, "x", &first).await?;
    let trials = rounds().unwrap_or(1);
    let mut passes = 0;
    for trial in 0..trials {
        let outage = if trial % 2 == 0 { Outage::LinkCut } else { Outage::ControllerFrozen };
        let moment = Duration::from_secs([0, 1, 2, 4, 8][trial as usize / 2 % 5]);
        until_rolled_out(on, on.name).await?;
        outage.set(on, true).await?;
        let while_away = async {
            sleep(moment).await;
            let commit = on.git.commit(&[config_map("one", &trial.to_string())]).await?;
            announce_in_outage(on, &commit, outage, moment).await?;
            sleep(crate::cases::CALM).await;
            let has_passed = has_production(on, &trial.to_string()).await?;
            anyhow::Ok((commit, has_passed))
        };
        let outcome = while_away.await;
        outage.set(on, false).await?;
        let (commit, has_passed) = outcome?;
        println!("  {outage:?}, a commit {moment:?} later: production has passed: {has_passed}");
        passes += u32::from(has_passed);
        on.until(CANARY_RINGS[1], "the next rollout", is_synced_to(&commit)).await?;
    }
    println!("  production has passed a canary that was away in {passes} of {trials} trials");
    ensure!(passes == 0, "production did not wait");
    Ok(())
}

/// Refreshes both steps, as Git's webhook does. Returns when the canary shows the outage, and production has compared the commit.
async fn announce_in_outage(
    on: &Journey<'_>,
    commit: &str,
    outage: Outage,
    moment: Duration,
) -> anyhow::Result<()> {
    let [canary, production] = CANARY_RINGS;
    let shows_outage = |it: &Value| !is_compared(it) && has_condition(outage.condition())(it);
    on.refresh(canary).await?;
    // Production may pass until the principal knows of the loss, or the controller has missed the refresh.
    let is_known = outage == Outage::LinkCut && !moment.is_zero();
    if !is_known {
        on.until(canary, "the outage", shows_outage).await?;
    }
    on.refresh(production).await?;
    on.until(canary, "the outage", shows_outage).await?;
    on.until(production, "the next commit", |it| text(it, "/status/sync/revision") == commit).await
}

/// Returns true if the ConfigMap `one` has this value on [`SECOND`] in any place.
async fn has_production(on: &Journey<'_>, value: &str) -> anyhow::Result<bool> {
    let has_value = async |place: &Place| {
        let cluster = place.second.as_ref().context("no second cluster")?;
        let deployed = view::workloads(cluster, "ConfigMap", on.name).await?;
        Ok(text(&deployed, "/one/a") == value)
    };
    Ok(on.all(has_value).await?.contains(&true))
}

/// The link is down while users request syncs, and the cluster deploys a newer commit by itself. When it returns, no sync rolls
/// the cluster back, and a progressive sync has not synced for the outage's sake. With `TIPHYS_ROUNDS`, the
/// [`nights`] of that many progressive syncs follow.
pub(crate) async fn overnight(on: &Journey<'_>) -> anyhow::Result<()> {
    const RINGS: [&str; 2] = ["night-canary", "night-prod"];
    on.git.commit(&[config_map("one", "1")]).await?;
    let first = on.git.commit_to("rings", &[config_map("ring", "1")]).await?;
    on.create(on.application(on.name, automated())).await?;
    create_rolling_set(on, RINGS, "rings", &first).await?;
    on.until(on.name, "the first sync", is_synced_to(&first)).await?;
    let last_sync_of_canary = async || {
        let started = async |place: &Place| {
            Ok(view::on_cluster(place, RINGS[0]).await?[0]["status"]["operationState"]["startedAt"].take())
        };
        on.all(started).await
    };
    let before = last_sync_of_canary().await?;

    let while_off = async {
        request_syncs_while_off(on, RINGS[0]).await?;
        workload_versions(on).await
    };
    let versions = during_night(on, while_off).await?;

    let is_dropped = |it: &Value| has_ended(it) && sync_message(it).contains("would undo");
    on.until(on.name, "the end of the queued sync", is_dropped).await?;
    let is_back = |it: &Value| text(it, "/status/sync/status") == "Synced" && has_ended(it);
    on.until(RINGS[0], "the canary's return", is_back).await?;
    stays(on, &json!({"one": {"a": "2"}, "claim": {"a": "1"}, "ring": {"a": "1"}})).await?;
    let later_versions = workload_versions(on).await?;
    let changed = versions.iter().filter(|version| !later_versions.contains(version)).count();
    println!("  workloads changed or deleted after the link's return: {changed} of {}", versions.len());
    let has_synced = last_sync_of_canary().await? != before;
    println!("  syncs caused by the canary's outage: {}", u32::from(has_synced));
    ensure!(changed == 0, "the link's return has changed a workload");
    ensure!(!has_synced, "the outage has caused a sync");

    let Some(sets) = rounds() else { return Ok(()) };
    Box::pin(nights::production_is_off(on, sets)).await
}

/// Takes steps while the link of [`EDGE`] is cut, and its grace period is short.
pub(crate) async fn during_night<T>(
    on: &Journey<'_>,
    steps: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let set_grace_period = async |period: Value| {
        let patch = json!({"metadata": {"labels": {DISCONNECT_GRACE_PERIOD: period}}});
        on.change("Secret", &format!("cluster-{EDGE}"), patch).await
    };
    set_grace_period(json!("2s")).await?;
    set_power(on, false).await?;
    let outcome = steps.await;
    set_power(on, true).await?;
    set_grace_period(Value::Null).await?;
    outcome
}

/// Returns name and resource version of each of the journey's ConfigMaps on [`EDGE`].
async fn workload_versions(on: &Journey<'_>) -> anyhow::Result<Vec<Value>> {
    let versions = async |place: &Place| {
        let api = place::workloads(&place.cluster, "ConfigMap", on.name);
        let maps = api.list(&ListParams::default()).await?;
        Ok(Vec::from_iter(maps.iter().map(|map| json!([map.metadata.name, map.metadata.resource_version]))))
    };
    Ok(on.all(versions).await?.concat())
}

/// Requests a sync that fails, queues one and terminates it, and queues another. Then the cluster deploys a newer commit.
async fn request_syncs_while_off(on: &Journey<'_>, step: &str) -> anyhow::Result<()> {
    let Err(failure) = on.argocd("app sync APP --prune --timeout 100").await else {
        anyhow::bail!("a sync of a cluster that is off has succeeded")
    };
    let failure = format!("{failure:#}");
    ensure!(failure.contains("disconnected") && !failure.contains("timed out"), "{failure}");
    on.until(step, "the failure of the progressive sync", |it| phase(it) == "Error").await?;

    let queue = format!("app sync APP --prune --async --info {QUEUE_SYNCS_FOR}=1h");
    let is_queued = |it: &Value| sync_message(it).starts_with("Queued until");
    on.argocd(&queue).await?;
    on.until(on.name, "the queued sync", is_queued).await?;
    on.argocd("app terminate-op APP").await?;
    on.until(on.name, "its termination", has_ended).await?;
    on.argocd(&queue).await?;
    on.until(on.name, "the second queued sync", is_queued).await?;

    // A sync counts as newer than a request only if it begins some seconds later.
    sleep(Duration::from_secs(3)).await;
    on.git.commit(&[config_map("one", "2"), config_map("claim", "1")]).await?;
    on.refresh_on_cluster().await?;
    on.until_deployed("ConfigMap", json!({"one": {"a": "2"}, "claim": {"a": "1"}, "ring": {"a": "1"}})).await
}

fn sync_message(application: &Value) -> &str {
    text(application, "/status/operationState/message")
}

/// Creates an `ApplicationSet` that syncs one Application on [`EDGE`], and then one on [`SECOND`]. Returns when both have the first
/// commit.
pub(crate) async fn create_rolling_set(
    on: &Journey<'_>,
    rings: [&str; 2],
    path: &str,
    first: &str,
) -> anyhow::Result<()> {
    on.create(rolling_set(on, on.name, rings, [EDGE, SECOND], path)).await?;
    on.until(rings[1], "the first rollout", is_synced_to(first)).await?;
    until_rolled_out(on, on.name).await
}

/// Returns an `ApplicationSet` that syncs the Applications `rings` one after the other, each on its cluster.
pub(crate) fn rolling_set(
    on: &Journey<'_>,
    name: &str,
    rings: [&str; 2],
    clusters: [&str; 2],
    path: &str,
) -> Value {
    let mut spec = on.application(on.name, json!({}))["spec"].take();
    spec["destination"]["name"] = json!("{{.cluster}}");
    spec["source"]["path"] = json!(path);
    let elements = [0, 1].map(|step| json!({"ring": rings[step], "cluster": clusters[step]}));
    let steps =
        rings.map(|ring| json!({"matchExpressions": [{"key": "ring", "operator": "In", "values": [ring]}]}));
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "metadata": {"name": name, "namespace": EDGE},
        "spec": {
            "goTemplate": true, "generators": [{"list": {"elements": elements}}],
            "strategy": {"type": "RollingSync", "rollingSync": {"steps": steps}},
            "template": {"metadata": {"name": "{{.ring}}", "labels": {"ring": "{{.ring}}"}}, "spec": spec},
        },
    })
}

/// Waits until both steps of an `ApplicationSet` are healthy, and have no sync. Its controller requests one more sync just before
/// it finds a step healthy. That sync names no revision, so it would deploy the next commit.
pub(crate) async fn until_rolled_out(on: &Journey<'_>, name: &str) -> anyhow::Result<()> {
    on.each(async |place| {
        let look = async || {
            let set = place.api("ApplicationSet").get(name).await?.data;
            Ok(set["status"]["applicationStatus"].clone())
        };
        let is_done = |steps: &Value| (0..2).all(|step| steps[step]["status"] == "Healthy");
        let steps = wait("the end of the rollout", look, is_done).await?;
        for step in 0..2 {
            let look = async || view::application(place, text(&steps[step], "/application")).await;
            wait("the end of the last sync", look, |it| it["operation"].is_null()).await?;
        }
        Ok(())
    })
    .await
}

/// Cuts or mends the link of [`EDGE`].
pub(crate) async fn set_power(on: &Journey<'_>, is_on: bool) -> anyhow::Result<()> {
    on.each(async |place| {
        let (link, principal) = place.link().context("it has no link")?;
        link.lead_to(is_on.then_some(principal).into_iter().collect());
        link.order(Order::Cut);
        Ok(())
    })
    .await
}
