//! Refreshes an Application that its controller has left stuck, as a user would. A run that needs this often fails.
//!
//! `writeBackToInformer` of Argo CD 3.4 stores the answer to a patch in the controller's cache without comparing resource
//! versions. A request that is written just after that patch can so vanish from the cache until the Application's next change.
//! The same cache can hide the controller's own last write, which leaves the Application `OutOfSync` until the next poll,
//! although all its resources are synced.
//!
//! The agent writes these objects, too, and could have the same effect. That is why the refreshes are counted. They are made on the
//! cluster, so a request that Tiphys loses still fails its journey.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use kube::Client;
use kube::api::{Api, ListParams, Patch, PatchParams};
use parking_lot::Mutex;
use serde_json::json;
use tiphys_kube::client::{is_conflict, is_not_found};
use tiphys_model::Object;
use tiphys_model::argocd::{Application, SyncStatus, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::operations;
use tokio::time::Instant;

use super::cases::STOP_THE_CONTROLLER;
use super::place::{self, Place};

/// The time between two lists of a cluster's Applications.
const INTERVAL: Duration = Duration::from_secs(5);
/// An Application that waits for its controller is stuck if it does not change for this long.
const STUCK_AFTER: Duration = Duration::from_secs(10);
/// If more Applications than this wait on a cluster, its controller has a backlog, and is left alone.
const MAX_WAITING: usize = 10;
/// The most refreshes that a run may need, in all its journeys together.
const MAX_NEEDED: usize = 5;

/// The refreshes that a run has needed.
#[derive(Default)]
pub(crate) struct Refreshes {
    /// The place and the Application of each.
    needed: Mutex<Vec<String>>,
}

/// The wait of one Application for its controller. It gets one refresh at most.
enum Wait {
    Unchanged { resource_version: Option<String>, since: Instant },
    Refreshed,
}

impl Refreshes {
    /// Refreshes the stuck Applications of these places. Returns only after an error, or without places.
    pub(crate) async fn watch(&self, places: &[Place]) -> anyhow::Result<()> {
        let watches = places.iter().flat_map(|place| {
            place.clusters().map(async |cluster| {
                let outcome = self.watch_cluster(place.name, cluster).await;
                outcome.context("cannot look for stuck Applications").context(place.name)
            })
        });
        try_join_all(watches).await.map(drop)
    }

    /// Fails if the run has needed more than a few refreshes.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let needed = self.needed.lock();
        println!("stuck Applications that needed a refresh: {} of at most {MAX_NEEDED}", needed.len());
        ensure!(needed.len() <= MAX_NEEDED, "too many Applications needed a refresh: {}", needed.join("; "));
        Ok(())
    }

    async fn watch_cluster(&self, place: &str, cluster: &Client) -> anyhow::Result<()> {
        let all = Api::<Object>::all_with(cluster.clone(), &place::resource("Application"));
        let mut waits = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let mut waiting = all.list(&ListParams::default()).await?.items;
            waiting.retain(waits_for_controller);
            if waiting.len() > MAX_WAITING {
                // This time does not count, or the last Applications of each backlog would seem stuck.
                waits.clear();
                continue;
            }

            let mut earlier_waits = std::mem::take(&mut waits);
            for application in waiting {
                let version = &application.metadata.resource_version;
                let wait = match earlier_waits.remove(&application.metadata.uid) {
                    Some(Wait::Refreshed) => Wait::Refreshed,
                    Some(Wait::Unchanged { resource_version, since }) if resource_version == *version => {
                        let is_stuck = since.elapsed() >= STUCK_AFTER;
                        if is_stuck && self.refresh(place, cluster, &application).await? {
                            Wait::Refreshed
                        } else {
                            Wait::Unchanged { resource_version, since }
                        }
                    }
                    Some(Wait::Unchanged { .. }) | None => {
                        Wait::Unchanged { resource_version: version.clone(), since: Instant::now() }
                    }
                };
                waits.insert(application.metadata.uid, wait);
            }
        }
    }

    /// Requests a refresh, and counts it. Returns false if the Application has changed or gone meanwhile.
    async fn refresh(&self, place: &str, cluster: &Client, application: &Object) -> anyhow::Result<bool> {
        // A request for the refresh that already waits would change nothing, so the controller would not hear of it.
        let kind =
            if application.annotation(annotation::REFRESH) == Some("normal") { "hard" } else { "normal" };
        let patch = json!({"metadata": {
            "resourceVersion": application.metadata.resource_version,
            "annotations": {annotation::REFRESH: kind},
        }});
        let name = application.name();
        let api = place::workloads(cluster, "Application", application.namespace());
        match api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
            Ok(_) => {
                println!("{place}: {name} is stuck, and gets a {kind} refresh");
                self.needed.lock().push(format!("{name}, {place}"));
                Ok(true)
            }
            Err(error) if is_not_found(&error) || is_conflict(&error) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

fn waits_for_controller(application: &Object) -> bool {
    // Each journey deploys to a namespace of its own name.
    let journey = Application::of(application).spec().destination().namespace();
    !STOP_THE_CONTROLLER.contains(&journey)
        && (has_open_request(application) || has_outdated_sync_status(application))
}

fn has_open_request(application: &Object) -> bool {
    application.annotation(annotation::REFRESH).is_some()
        || (application.field("operation").is_some() && !operations::is_running(application))
}

fn has_outdated_sync_status(application: &Object) -> bool {
    let status = Application::of(application).status();
    status.sync().status() == Some(SyncStatus::OutOfSync)
        && status.resources().next().is_some()
        && status.resources().all(|resource| resource.sync_status() == Some(SyncStatus::Synced))
}
