//! The control plane's own application controller: whether it can skip a cluster, and giving a cluster back to it.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::ResourceExt as _;
use tiphys_kube::cluster_secret::is_skipped;
use tiphys_model::argocd::annotation::{REFRESH, SKIP_RECONCILE};
use tiphys_model::argocd::{Application, COMPARISON_ERROR, Condition};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::versions::MinorVersion;
use tiphys_model::{Kind, Object, ResourceKey};
use tokio::time::{Instant, sleep};

use super::cluster::{MovingCluster, Progress, SECRET_LAG};
use super::secret::{Stage, give_to_control_plane};
use crate::failure::Failure;
use crate::operator::Site;
use crate::operator::argocd::{self, CONTROLLER, SKIPS_CLUSTERS_SINCE};
use crate::operator::installation::workloads;

/// How many Applications are refreshed at the same time.
const CONCURRENCY: usize = 16;

/// The controller is given this multiple of the time of a refresh to show that it does not skip a cluster.
const PROBE_FACTOR: u32 = 3;

/// Whether the controller obeys `skip-reconcile` on a cluster Secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Skipping {
    /// The controller's version can skip a cluster, or no controller runs in a pod.
    Known,
    /// The controller's image names no version, so a [`Probe`] has to find out.
    Unknown,
}

/// Finds out from its version whether the controller can skip a cluster, and fails if it cannot.
pub(super) async fn check_version(site: &Site) -> Result<Skipping, Failure> {
    let components = argocd::components(&workloads(site).await?);
    let Some(controller) = components.get(CONTROLLER) else { return Ok(Skipping::Known) };
    match controller.version.as_deref().and_then(MinorVersion::parse) {
        Some(version) if version < SKIPS_CLUSTERS_SINCE => Err(cannot_skip()),
        Some(_) => Ok(Skipping::Known),
        None => Ok(Skipping::Unknown),
    }
}

pub(super) fn cannot_skip() -> Failure {
    Failure::new("the control plane's Argo CD cannot skip a cluster, so two controllers would deploy")
        .remedy(format!("upgrade it to {SKIPS_CLUSTERS_SINCE} or newer, or see \"Argo CD 3.2 and 3.3\" in \"Move existing clusters\" in the manual"))
}

/// An Application by which the controller shows whether it still works on a cluster.
pub(super) struct Probe {
    key: ResourceKey,
    /// How long the controller has taken for a refresh.
    duration: Duration,
}

impl Probe {
    /// Measures a refresh. Call it before the controller is told to skip the cluster. Returns `None` if no Application is of use.
    pub(super) async fn prepare(cluster: &MovingCluster<'_>) -> Result<Option<Self>, Failure> {
        let Some(application) = first_without_error(&cluster.list_applications(&[])).cloned() else {
            return Ok(None);
        };
        let key = application.key(Kind::Application);
        let began = Instant::now();
        cluster.applications.refresh(&key).await?;
        Ok(Some(Self { key, duration: began.elapsed() }))
    }

    /// Returns true if the controller still compares the Application. One that skips the cluster ignores the request or, if it had
    /// the Application in its queue, answers with an error.
    pub(super) async fn is_answered(&self, cluster: &MovingCluster<'_>) -> Result<bool, Failure> {
        cluster.applications.request_refresh(&self.key).await?;
        sleep(SECRET_LAG.max(self.duration * PROBE_FACTOR)).await;
        let found = cluster.applications.read(&self.key).await?;
        Ok(found.is_some_and(|it| {
            it.annotation(REFRESH).is_none() && Application::of(&it).condition(COMPARISON_ERROR).is_none()
        }))
    }
}

/// Returns the first Application that a controller has compared without an error.
pub(super) fn first_without_error(applications: &[Arc<Object>]) -> Option<&Arc<Object>> {
    applications.iter().find(|object| {
        let application = Application::of(object);
        application.sync_status().is_some()
            && !application.skips_reconcile()
            && !application.conditions().any(Condition::is_error)
    })
}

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

/// Has the controller compare an Application, and returns the result. Fails early if it is told to skip the cluster again.
pub(super) async fn refresh(
    cluster: &MovingCluster<'_>,
    application: &Object,
) -> Result<Option<Arc<Object>>, Failure> {
    let skipped_again = async {
        loop {
            sleep(SECRET_LAG).await;
            let secret = cluster.secret().await?;
            if is_skipped(&secret) {
                return Err(Failure::new(format!(
                    "no controller deploys, because Secret {} has got {SKIP_RECONCILE} back",
                    secret.name_any()
                ))
                .remedy("remove the annotation where the Secret is declared, and run this again"));
            }
        }
    };
    let key = application.key(Kind::Application);
    tokio::select! {
        biased;
        refreshed = cluster.applications.refresh(&key) => refreshed,
        failed = skipped_again => failed,
    }
}

/// Has the controller compare these Applications. By itself, it would look at them only after minutes.
pub(super) async fn refresh_all(
    cluster: &MovingCluster<'_>,
    applications: &[Arc<Object>],
) -> Result<(), Failure> {
    let refresh_one = async |application: &Arc<Object>| refresh(cluster, application).await;
    let mut results = stream::iter(applications).map(refresh_one).buffer_unordered(CONCURRENCY);
    let mut progress = Progress::new();
    let mut count = 0;
    while let Some(result) = results.next().await {
        result?;
        count += 1;
        progress.report(cluster, format!("the control plane has compared {count} of {}", applications.len()));
    }
    Ok(())
}
