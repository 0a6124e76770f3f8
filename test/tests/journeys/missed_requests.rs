//! Wakes an application controller that has missed a refresh or a sync.
//!
//! Argo CD's `writeBackToInformer` stores the answer to a patch in the controller's cache without comparing resource
//! versions. A request that is written just after that patch can so vanish from the cache until the Application's next change.
//! This hits about one in 1,000 requests for a busy Application, with and without Tiphys.
//!
//! The same cache can hide the controller's own last write. Its next patch then lacks the sync status, and leaves the Application
//! `OutOfSync` until the next poll, although all resources are synced. That status is corrected here, too.
//!
//! Only the Applications on the cluster count. So a request or a status that Tiphys loses still fails its journey.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use kube::Client;
use kube::api::{Api, ListParams, Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::argocd::{Application, SyncStatus, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_rules::sync::operations;

use super::place::{self, Place};

/// A request counts as missed if its Application does not change for this long.
const INTERVAL: Duration = Duration::from_secs(5);
/// If more Applications than this wait on a cluster, its controller has a backlog, and is left alone.
const MAX_WAITING: usize = 10;

/// Returns only after an error, or without places.
pub(crate) async fn wake_controllers(places: &[Place]) -> anyhow::Result<()> {
    let watches = places.iter().flat_map(|place| {
        place.clusters().map(async |cluster| {
            wake_controller(place.name, cluster).await.context("cannot wake Argo CD").context(place.name)
        })
    });
    try_join_all(watches).await.map(drop)
}

async fn wake_controller(place: &str, cluster: &Client) -> anyhow::Result<()> {
    let all = Api::<Object>::all_with(cluster.clone(), &place::resource("Application"));
    let state = |application: &Object| {
        (application.metadata.uid.clone(), application.metadata.resource_version.clone())
    };
    let mut before = BTreeSet::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        let mut waiting = all.list(&ListParams::default()).await?.items;
        waiting.retain(|it| has_open_request(it) || has_outdated_sync_status(it));
        if waiting.len() > MAX_WAITING {
            continue;
        }
        for application in waiting.iter().filter(|it| before.contains(&state(it))) {
            let name = application.name();
            if has_open_request(application) {
                println!("{place}: waking Argo CD, which has not begun a request for {name}");
                touch(cluster, application).await?;
            } else {
                println!("{place}: Argo CD has left {name} OutOfSync, although all its resources are synced");
                mark_synced(cluster, application).await?;
            }
        }
        before = waiting.iter().map(state).collect();
    }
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

/// Sets and removes a field that has no meaning after an object's creation.
async fn touch(cluster: &Client, application: &Object) -> anyhow::Result<()> {
    for value in [Some("touched-"), None] {
        merge(cluster, application, json!({"metadata": {"generateName": value}})).await?;
    }
    Ok(())
}

/// Makes the write that the controller has left out, unless the Application has changed meanwhile.
async fn mark_synced(cluster: &Client, application: &Object) -> anyhow::Result<()> {
    let metadata = json!({"resourceVersion": application.metadata.resource_version});
    merge(cluster, application, json!({"metadata": metadata, "status": {"sync": {"status": "Synced"}}})).await
}

/// Patches an Application. One that is gone, or has another resource version than the patch names, needs no patch.
async fn merge(cluster: &Client, application: &Object, patch: Value) -> anyhow::Result<()> {
    let api = place::workloads(cluster, "Application", application.namespace());
    match api.patch(application.name(), &PatchParams::default(), &Patch::Merge(patch)).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.is_not_found() || status.is_conflict() => Ok(()),
        Err(error) => Err(error.into()),
    }
}
