//! How soon a gated rollout, and an `ApplicationSet`'s progressive sync beside it, go on to production.

use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _};
use kube::api::{Api, DynamicObject};
use kube::runtime::watcher::watch_object;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::rollouts::Pair;
use crate::cases::sync::links::create_rolling_set;
use crate::cases::{config_map, is_synced_to, rounds, text};
use crate::journey::Journey;
use crate::place::{self, EDGE, Place};
use crate::view;

const RINGS: [&str; 2] = ["paced-first", "paced-second"];

/// Prints the times from the canary's healthy status at the control plane until production's Application is changed on its cluster.
/// In the rollout, that is the status with which the canary confirms its pin.
pub(crate) async fn paced(on: &Journey<'_>) -> anyhow::Result<()> {
    on.git.commit_to("set", &[config_map("two", "0")]).await?;
    let first = on.git.commit(&[config_map("one", "0")]).await?;
    let pair = Pair::held(on, json!({})).await?;
    create_rolling_set(on, RINGS, "set", &first).await?;
    for round in 1..=(rounds().unwrap_or(0) / 6).max(1) {
        on.git.commit_to("set", &[config_map("two", &round.to_string())]).await?;
        let commit = on.git.commit(&[config_map("one", &round.to_string())]).await?;
        let is_healthy = |it: &Value| {
            text(it, "/status/sync/status") == "Synced" && text(it, "/status/sync/revision") == commit
        };
        let is_pinned = |it: &Value| {
            is_healthy(it) && text(it, "/status/sync/comparedTo/source/targetRevision") == commit
        };
        let has_pin = |it: &Value| text(it, "/spec/source/targetRevision") == commit;
        let is_asked = |it: &Value| it["operation"].is_object() || is_synced_to(&commit)(it);
        let measure = on.each(async |place| {
            let (gated, rolling) = tokio::try_join!(
                delay(place, (&pair.canary, is_pinned), (&pair.production, has_pin)),
                delay(place, (RINGS[0], is_synced_to(&commit)), (RINGS[1], is_asked)),
            )?;
            println!("  last vote → next wave: rollout {gated:.0?}, progressive sync {rolling:.0?}");
            Ok(())
        });
        let announce = async {
            on.refresh(RINGS[0]).await?;
            on.refresh(RINGS[1]).await?;
            pair.announce().await
        };
        tokio::try_join!(measure, announce)?;
        pair.until(round.into(), "accepted", &commit[..7]).await?;
        on.until(RINGS[1], "the progressive sync", is_synced_to(&commit)).await?;
    }
    Ok(())
}

async fn delay(
    place: &Place,
    (canary, has_voted): (&str, impl Fn(&Value) -> bool),
    (production, is_told): (&str, impl Fn(&Value) -> bool),
) -> anyhow::Result<Duration> {
    let namespace = view::on_cluster(place, canary).await?[0]["metadata"]["namespace"].take();
    let cluster = place.second.as_ref().context("no second cluster")?;
    let copies = place::workloads(cluster, "Application", namespace.as_str().unwrap_or(EDGE));
    let (voted, told) = tokio::try_join!(
        when(place.api("Application"), canary, has_voted),
        when(copies, production, is_told)
    )?;
    Ok(told.saturating_duration_since(voted))
}

async fn when(
    api: Api<DynamicObject>,
    name: &str,
    is_so: impl Fn(&Value) -> bool,
) -> anyhow::Result<Instant> {
    let mut states = watch_object(api, name).boxed();
    while !is_so(&json!(states.try_next().await?.context("the watch has ended")?)) {}
    Ok(Instant::now())
}
