//! Wakes an application controller that has missed a refresh or a sync.
//!
//! Argo CD's `writeBackToInformer` stores the answer to a patch in the controller's cache without comparing resource
//! versions. A request that is written just after that patch can so vanish from the cache until the Application's next change.
//! This hits about one in 1,000 requests for a busy Application, with and without Tiphys.
//!
//! Only requests that are on the cluster count, and the write changes no field that an agent reports. So a request or a
//! status that Tiphys loses still fails its journey.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use kube::Client;
use kube::api::{Api, ListParams, Patch, PatchParams};
use serde_json::json;
use tiphys_core::model::Object;
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_sync::protocol::operations;

use super::place::{self, Place};

/// A request counts as missed if its Application does not change for this long.
const INTERVAL: Duration = Duration::from_secs(5);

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
        waiting.retain(has_open_request);
        for application in waiting.iter().filter(|it| before.contains(&state(it))) {
            println!("{place}: waking Argo CD, which has not begun a request for {}", application.name());
            touch(cluster, application).await?;
        }
        before = waiting.iter().map(state).collect();
    }
}

fn has_open_request(application: &Object) -> bool {
    application.annotation(annotation::REFRESH).is_some()
        || (application.field("operation").is_some() && !operations::is_running(application))
}

/// Sets and removes a field that has no meaning after an object's creation.
async fn touch(cluster: &Client, application: &Object) -> anyhow::Result<()> {
    let api = place::workloads(cluster, "Application", application.namespace());
    for value in [Some("touched-"), None] {
        let patch = Patch::Merge(json!({"metadata": {"generateName": value}}));
        match api.patch(application.name(), &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => break,
            outcome => outcome?,
        };
    }
    Ok(())
}
