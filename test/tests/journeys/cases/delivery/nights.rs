//! Many progressive syncs whose production cluster is off. [`SECOND`] is their canary, because only [`EDGE`] can lose its link.

use anyhow::{Context as _, ensure};
use kube::api::{Api, DynamicObject, ListParams};
use serde_json::{Value, json};
use tokio::time::sleep;

use crate::cases::sync::links::{during_night, rolling_set, until_rolled_out};
use crate::cases::{CALM, config_map, is_compared, is_synced_to, text};
use crate::journey::Journey;
use crate::place::{self, EDGE, Place, SECOND};

/// The beginning of the names of all sets and of their Applications.
const PREFIX: &str = "shop-night-";

/// An `ApplicationSet` with its two Applications. Its folder in Git and its workloads have the set's name.
struct Set {
    name: String,
    canary: String,
    production: String,
}

impl Set {
    fn new(number: u32) -> Self {
        let name = format!("{PREFIX}{number}");
        Self { canary: format!("{name}-canary"), production: format!("{name}-prod"), name }
    }
}

/// Production is off twice: without any commit, and during one that fails on the canary.
pub(crate) async fn production_is_off(on: &Journey<'_>, count: u32) -> anyhow::Result<()> {
    let sets: Vec<Set> = (0..count).map(Set::new).collect();
    let mut first = String::new();
    for set in &sets {
        first = on.git.commit_to(&set.name, &[config_map(&set.name, "good")]).await?;
    }
    for set in &sets {
        let rings = [set.canary.as_str(), set.production.as_str()];
        on.create(rolling_set(on, &set.name, rings, [SECOND, EDGE], &set.name)).await?;
    }
    for set in &sets {
        on.until(&set.production, "the first rollout", is_synced_to(&first)).await?;
        until_rolled_out(on, &set.name).await?;
    }

    let syncs = count_needless_syncs(on, &sets).await?;
    println!("  syncs caused by production's outage without a commit: {syncs} for {count} progressive syncs");
    let deployments = count_bad_deployments(on, &sets).await?;
    println!("  production has deployed the commit that failed on its canary: {deployments} of {count}");
    ensure!(syncs == 0, "the outage has caused a sync");
    ensure!(deployments == 0, "production has passed a failed canary");
    Ok(())
}

/// Returns the number of Applications that begin a sync during an outage without a commit, or after it.
async fn count_needless_syncs(on: &Journey<'_>, sets: &[Set]) -> anyhow::Result<usize> {
    let before = on.all(async |place| last_syncs(place).await).await?.concat();
    let night = async {
        until_unknown(on, sets).await?;
        sleep(CALM).await;
        anyhow::Ok(())
    };
    during_night(on, night).await?;
    for set in sets {
        on.until(&set.production, "production's return", is_compared).await?;
        until_rolled_out(on, &set.name).await?;
    }
    sleep(CALM).await;
    let after = on.all(async |place| last_syncs(place).await).await?.concat();
    Ok(after.iter().filter(|sync| !before.contains(sync)).count())
}

/// Returns the number of sets whose production deploys a commit that has made their canary degraded during the outage.
async fn count_bad_deployments(on: &Journey<'_>, sets: &[Set]) -> anyhow::Result<usize> {
    let night = async {
        until_unknown(on, sets).await?;
        let mut bad = String::new();
        for set in sets {
            let metadata = json!({"name": set.name, "labels": {"health": "Degraded"}});
            let degraded = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata});
            bad = on.git.commit_to(&set.name, &[config_map(&set.name, "bad"), degraded]).await?;
        }
        // As Git's webhook does.
        for set in sets {
            on.refresh(&set.canary).await?;
            on.refresh(&set.production).await?;
        }
        let has_failed =
            |it: &Value| is_synced_to(&bad)(it) && text(it, "/status/health/status") == "Degraded";
        for set in sets {
            on.until(&set.canary, "the canary's failure", has_failed).await?;
        }
        anyhow::Ok(bad)
    };
    let bad = during_night(on, night).await?;
    for set in sets {
        on.until(&set.production, "the bad commit", |it| text(it, "/status/sync/revision") == bad).await?;
    }
    sleep(CALM).await;
    let deployed = on.deployed("ConfigMap").await?;
    Ok(sets.iter().filter(|set| deployed.iter().any(|maps| maps[&set.name]["a"] != "good")).count())
}

async fn until_unknown(on: &Journey<'_>, sets: &[Set]) -> anyhow::Result<()> {
    for set in sets {
        on.until(&set.production, "the outage", |it| !is_compared(it)).await?;
    }
    Ok(())
}

/// Returns the name of each of the sets' Applications on both clusters, with the start of its last sync.
async fn last_syncs(place: &Place) -> anyhow::Result<Vec<Value>> {
    let mut syncs = Vec::new();
    for cluster in place.clusters() {
        let all = Api::<DynamicObject>::all_with(cluster.clone(), &place::resource("Application"));
        for application in all.list(&ListParams::default()).await?.items {
            let name = application.metadata.name.context("an Application has no name")?;
            if name.starts_with(PREFIX) {
                syncs.push(json!([name, text(&application.data, "/status/operationState/startedAt")]));
            }
        }
    }
    Ok(syncs)
}
