//! Gives a cluster back to the control plane's own application controller.

use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use tiphys_model::argocd::Application;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tokio::time::sleep;

use super::cluster::{MovingCluster, Progress, SECRET_LAG};
use super::secret::{Stage, give_to_control_plane};
use crate::failure::Failure;

/// How many Applications are refreshed at the same time.
const CONCURRENCY: usize = 16;

/// Lets the controller deploy again to a cluster whose agent has no Applications, and whose Secret is at this `stage`. Returns the
/// Applications that the controller has to compare.
///
/// Each has a refresh pending by then. Otherwise the controller could sync it back to an older commit that its repo-server has cached.
pub(super) async fn resume(cluster: &MovingCluster<'_>, stage: Stage) -> Result<Vec<Arc<Object>>, Failure> {
    let mut applications = cluster.list_applications(&[]);
    applications
        .retain(|it| !Application::of(it).skips_reconcile() && Application::of(it).sync_status().is_some());
    let request = async |application: &Arc<Object>| {
        cluster.applications.request_refresh(&application.key(Kind::Application)).await
    };
    stream::iter(&applications).map(request).buffer_unordered(CONCURRENCY).try_collect::<()>().await?;

    cluster.edit_secret(stage, |secret| give_to_control_plane(secret, cluster.agent)).await?;
    cluster.say("the control plane's controller is responsible now");
    sleep(SECRET_LAG).await;
    Ok(applications)
}

/// Has the controller compare these Applications. By itself, it would look at them only after minutes.
pub(super) async fn refresh_all(
    cluster: &MovingCluster<'_>,
    applications: &[Arc<Object>],
) -> Result<(), Failure> {
    let refresh = async |application: &Arc<Object>| {
        cluster.applications.refresh(&application.key(Kind::Application)).await
    };
    let mut results = stream::iter(applications).map(refresh).buffer_unordered(CONCURRENCY);
    let mut progress = Progress::new();
    let mut count = 0;
    while let Some(result) = results.next().await {
        result?;
        count += 1;
        progress.report(cluster, format!("the control plane has compared {count} of {}", applications.len()));
    }
    Ok(())
}
