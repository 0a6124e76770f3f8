//! The state in which the demo starts: labels, a broken release on one cluster, a chain of Applications that waits for it, and a
//! disconnected cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::api::{Patch, PatchParams, PostParams};
use serde_json::json;
use tiphys_kube::kinds;
use tiphys_model::argocd::{Application, HealthStatus, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};

use super::cluster::Cluster;
use super::guestbook::guestbook;
use crate::failure::{Failure, OrFail as _};

/// The name of the Application that runs on every cluster. The demo leaves it alone after the start, so users can repair it.
pub(super) const APPLICATION: &str = "guestbook";
/// The Applications that wait for the broken release. The first depends on it, and each other on the one before.
const CHAIN: [&str; 2] = ["gateway", "smoke-test"];
const STABLE_RELEASE: &str = "v1.4.2";
pub(super) const BROKEN_RELEASE: &str = "v1.5.0";
pub(super) const BROKEN_MESSAGE: &str = "Deployment \"guestbook-ui\" exceeded its progress deadline";
/// The position, from 0, of the cluster that gets the broken release. A demo with fewer clusters shows no problems.
pub(super) const BROKEN_CLUSTER: usize = 2;
/// The label selector that the demo suggests to users. It matches the first two clusters of every four, and never the
/// disconnected one.
pub(super) const SELECTOR: &str = "region=eu";
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);
const FAILED: &str = "cannot create the guestbook";

pub(super) type Labels = BTreeMap<String, String>;

/// Returns the labels for the Secret of the connected cluster at this position. The first cluster, which is the rollout's
/// canary, has `env=staging`.
pub(super) fn labels(position: usize) -> Labels {
    let region = if position % 4 < 2 { "eu" } else { "us" };
    labels_of(region, if position == 0 { "staging" } else { "prod" })
}

/// Returns the labels of the disconnected cluster. It has an `env` of its own, so that a command for `env=prod` does not wait
/// for it.
pub(super) fn labels_of_disconnected() -> Labels {
    labels_of("us", "edge")
}

fn labels_of(region: &str, env: &str) -> Labels {
    [("region", region), ("env", env)].map(|(key, value)| (key.to_owned(), value.to_owned())).into()
}

/// Deploys the stable release of the guestbook to the connected clusters, and waits until each Application has any status. The
/// third cluster then gets the broken release and the [`CHAIN`].
pub(super) async fn deploy(control: &Cluster, clusters: &[Cluster]) -> Result<(), Failure> {
    for cluster in clusters {
        create(control, &guestbook(&cluster.name, APPLICATION, STABLE_RELEASE)).await?;
    }
    for cluster in clusters {
        wait_for_status(control, &cluster.name, APPLICATION).await?;
    }
    if let Some(broken) = clusters.get(BROKEN_CLUSTER) {
        deploy_broken_release(control, &broken.name).await?;
        deploy_chain(control, &broken.name).await?;
    }
    Ok(())
}

/// Changes the guestbook of one cluster to the broken release, and waits until it is degraded.
async fn deploy_broken_release(control: &Cluster, agent: &str) -> Result<(), Failure> {
    let api = kinds::api(&control.client, Kind::Application, Some(agent));
    let patch = Patch::Merge(json!({"spec": {"source": {"targetRevision": BROKEN_RELEASE}}}));
    let mut application = api.patch(APPLICATION, &PatchParams::default(), &patch).await.or_fail(FAILED)?;
    while Application::of(&application).health_status() != Some(HealthStatus::Degraded) {
        tokio::time::sleep(POLL_INTERVAL).await;
        application = api.get(APPLICATION).await.or_fail(FAILED)?;
    }
    Ok(())
}

async fn deploy_chain(control: &Cluster, agent: &str) -> Result<(), Failure> {
    let mut dependency = APPLICATION;
    for name in CHAIN {
        let mut application = guestbook(agent, name, STABLE_RELEASE);
        application.annotate(annotation::DEPENDS_ON, dependency);
        create(control, &application).await?;
        wait_for_status(control, agent, name).await?;
        dependency = name;
    }
    Ok(())
}

/// Deploys two Applications to the cluster that is about to disconnect, and waits for their statuses, so that the control
/// plane has a last known state of it.
pub(super) async fn deploy_before_disconnect(control: &Cluster, agent: &str) -> Result<(), Failure> {
    for name in [APPLICATION, "guestbook-1"] {
        create(control, &guestbook(agent, name, STABLE_RELEASE)).await?;
        wait_for_status(control, agent, name).await?;
    }
    Ok(())
}

async fn create(control: &Cluster, application: &Object) -> Result<(), Failure> {
    let api = kinds::api(&control.client, Kind::Application, Some(application.namespace()));
    api.create(&PostParams::default(), application).await.map(drop).or_fail(FAILED)
}

async fn wait_for_status(control: &Cluster, agent: &str, name: &str) -> Result<(), Failure> {
    let api = kinds::api(&control.client, Kind::Application, Some(agent));
    while api.get(name).await.or_fail(FAILED)?.status.is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
