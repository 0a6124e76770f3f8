//! The alarm about a stalled application controller, with the defaults of Argo CD and of the agent.

use std::time::Duration;

use anyhow::ensure;
use kube::api::{Api, DynamicObject, ListParams};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::cases::{automated, config_map, has_condition, is_synced_to, text};
use crate::journey::{Journey, wait, wait_within};
use crate::place::{self, EDGE, Place, Polling, SECOND};
use crate::view;

/// The time for which a restart leaves the cluster without a controller.
const DOWNTIME: Duration = Duration::from_secs(20);
/// A silence after which the agent would have probed the controller, and the probe would be overdue.
const SILENCE: Duration = Duration::from_mins(7);
const NEW_APPLICATIONS: usize = 500;
/// The time limit of the waits that take minutes.
const LIMIT: Duration = Duration::from_mins(20);

/// A controller that restarts, does not poll, is slow, or has no Applications raises no alarm. A dead one does, without a refresh.
pub(crate) async fn alarms(on: &Journey<'_>) -> anyhow::Result<()> {
    let first = on.git.commit(&[config_map("one", "1")]).await?;
    on.create(on.application(on.name, automated())).await?;
    on.until(on.name, "the first sync", is_synced_to(&first)).await?;

    restart_with_waiting_refresh(on).await?;
    ensure_no_alarm(on, EDGE, "a restart while a refresh waits").await?;

    on.each(async |place| place.restart_controller(Polling::Off).await).await?;
    sleep(SILENCE).await;
    ensure_no_alarm(on, EDGE, &format!("{SILENCE:?} with polling turned off")).await?;

    on.each(async |place| place.restart_controller(Polling::Default).await).await?;
    let begun = Instant::now();
    sync_many(on).await?;
    let slow = format!("the first sync of {NEW_APPLICATIONS} Applications in {:.0?}", begun.elapsed());
    ensure_no_alarm(on, EDGE, &slow).await?;
    ensure_no_alarm(on, SECOND, "a cluster that has had no Applications all that time").await?;

    on.each(async |place| {
        place.kill_controller().await?;
        let killed = Instant::now();
        let look = async || view::application(place, on.name).await;
        wait_within(LIMIT, "the stall", look, has_condition("ControllerStalledError")).await?;
        println!("  without a refresh, a dead controller is shown after {:.0?}", killed.elapsed());
        // A true alarm proves that a false one would have been counted.
        let alarms = async || count_alarms(place, EDGE).await.map(Value::from);
        wait("the Event of the stall", alarms, |count| count != 0).await.map(drop)
    })
    .await
}

async fn restart_with_waiting_refresh(on: &Journey<'_>) -> anyhow::Result<()> {
    on.each(async |place| place.kill_controller().await).await?;
    let next = on.git.commit(&[config_map("one", "2")]).await?;
    on.refresh(on.name).await?;
    sleep(DOWNTIME).await;
    on.each(async |place| place.restart_controller(Polling::Default).await).await?;
    on.until(on.name, "the sync after the restart", is_synced_to(&next)).await
}

/// Creates Applications with one ConfigMap each, and waits until all have synced.
async fn sync_many(on: &Journey<'_>) -> anyhow::Result<()> {
    let name = |number: usize| format!("many-{number}");
    let manifests = Vec::from_iter((0..NEW_APPLICATIONS).map(|number| config_map(&name(number), "1")));
    let commit = on.git.commit_to("many", &manifests).await?;
    for number in 0..NEW_APPLICATIONS {
        let mut application = on.application(&name(number), automated());
        application["spec"]["source"]["path"] = json!("many");
        application["spec"]["source"]["directory"] = json!({"include": format!("{number}.yaml")});
        on.create(application).await?;
    }
    on.each(async |place| {
        for number in 0..NEW_APPLICATIONS {
            let look = async || view::application(place, &name(number)).await;
            wait_within(LIMIT, "the first sync", look, is_synced_to(&commit)).await?;
        }
        Ok(())
    })
    .await
}

async fn ensure_no_alarm(on: &Journey<'_>, agent: &str, occasion: &str) -> anyhow::Result<()> {
    on.each(async |place| {
        let alarms = count_alarms(place, agent).await?;
        println!("  {alarms} false alarms: {occasion}");
        ensure!(alarms == 0, "a false alarm: {occasion}");
        Ok(())
    })
    .await
}

/// Counts the principal's Events about stalls of an agent. Unlike a condition, they outlast the shortest stall.
async fn count_alarms(place: &Place, agent: &str) -> anyhow::Result<usize> {
    let api = Api::<DynamicObject>::all_with(place.control.clone(), &place::resource("Event"));
    let events = api.list(&ListParams::default()).await?;
    let is_alarm =
        |event: &Value| event["reason"] == "ControllerStalled" && text(event, "/message").contains(agent);
    Ok(events.iter().filter(|event| is_alarm(&event.data)).count())
}
