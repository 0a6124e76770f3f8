//! A person who requests syncs during a commit, and waits for their results and for changes of health.

use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tiphys_model::argocd::field;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::controllers::Controllers;
use super::hub::Hub;
use super::objects::application_name;
use super::originals::Originals;
use super::report::Waits;
use crate::load::latency::{Latencies, Summary};
use crate::load::pace::Pace;

pub(super) struct Person<'a> {
    pub(super) hub: &'a Hub,
    pub(super) controllers: &'a Controllers,
    pub(super) originals: &'a Originals,
    /// The revision of the commit.
    pub(super) revision: &'a str,
}

impl Person<'_> {
    /// Takes turns at this `pace` until `done`, and then waits for the open ones. In each turn, one Application is synced and the
    /// health of another changes. None of the `applications` is used twice.
    pub(super) async fn work(
        &self,
        applications: usize,
        pace: Pace,
        done: &CancellationToken,
    ) -> anyhow::Result<Waits<Option<Summary>>> {
        let mut order: Vec<usize> = (0..applications).collect();
        fastrand::shuffle(&mut order);
        let start = Instant::now();
        let when_due = |turn: usize| async move {
            sleep_until(pace.due(start, turn).unwrap_or(start)).await;
            turn
        };
        let turns: Vec<Waits<Duration>> = stream::iter(0..applications / 2)
            .then(when_due)
            .take_until(done.cancelled())
            .map(|turn| self.take_turn(order[2 * turn], order[2 * turn + 1]))
            .buffer_unordered(pace.in_flight())
            .try_collect()
            .await?;
        Ok(Waits {
            sync_stored: summarise(&turns, |turn| turn.sync_stored)?,
            sync_on_cluster: summarise(&turns, |turn| turn.sync_on_cluster)?,
            sync_result: summarise(&turns, |turn| turn.sync_result)?,
            health: summarise(&turns, |turn| turn.health)?,
        })
    }

    /// Syncs the Application `synced`, and changes the health of `changed`. All times count from before the first write.
    async fn take_turn(&self, synced: usize, changed: usize) -> anyhow::Result<Waits<Duration>> {
        // The name tells this sync from one during an earlier commit.
        let user = format!("reviewer-of-{}", self.revision);
        let start = Instant::now();
        let has_result = self.originals.until(synced, |shown| shown.synced_by.as_ref() == Some(&user));
        let (sync_stored, sync_on_cluster, sync_result, health) = tokio::try_join!(
            time_since(start, self.request_sync(synced, &user)),
            time_since(start, self.controllers.until_requested(synced, &user)),
            time_since(start, has_result),
            time_since(start, self.see_health_change(changed)),
        )?;
        Ok(Waits { sync_stored, sync_on_cluster, sync_result, health })
    }

    /// Makes the write of argocd-server. That server itself would first ask a repo-server for the revision.
    async fn request_sync(&self, application: usize, user: &str) -> anyhow::Result<()> {
        let name = application_name(application);
        let operation = json!({"initiatedBy": {"username": user}, "sync": {"revision": self.revision}});
        let patch = Patch::Merge(json!({"operation": operation, "status": {field::OPERATION_STATE: null}}));
        let api = self.hub.api_of(application);
        let written = api.patch(&name, &PatchParams::default(), &patch).await;
        written.map(drop).with_context(|| format!("cannot request a sync of {name}"))
    }

    async fn see_health_change(&self, application: usize) -> anyhow::Result<()> {
        let health = Some(self.controllers.change_health(application).await?);
        self.originals.until(application, |shown| shown.health == health).await
    }
}

async fn time_since(
    start: Instant,
    work: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<Duration> {
    work.await?;
    Ok(start.elapsed())
}

fn summarise(
    turns: &[Waits<Duration>],
    wait: fn(&Waits<Duration>) -> Duration,
) -> anyhow::Result<Option<Summary>> {
    let mut latencies = Latencies::new()?;
    for turn in turns {
        latencies.record(wait(turn));
    }
    Ok(latencies.summary())
}
