//! Notices that this cluster's API server does not answer, and tells the readiness check and the principal. On a machine without
//! Kubernetes, it reports why the machine cannot run commands instead.

use std::time::Duration;

use kube::Api;
use serde_json::json;
use tiphys_core::process::readiness::Condition;
use tiphys_kube::client::api_message;
use tiphys_kube::informer::{Store, current_resource_version};
use tiphys_model::cluster::Health;
use tiphys_model::{EventKind, Object, Target};
use tiphys_sync::session::features::Feature;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::fleet::sessions::report::{Report, ReportTopic};

/// The time between two checks that the watch of Applications is open.
const INTERVAL: Duration = Duration::from_secs(2);
/// An outage is reported once it has lasted this long. This is also the timeout of a request to the API server.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The report that tells the principal why this cluster's API server cannot be used or its application controller is stalled or,
/// on a machine without Kubernetes, why commands cannot run. The principal assumes that each session begins in good health, so
/// the start of a session sends the report only if that is not so.
pub(super) const REPORT: Report<Health> = Report {
    target: &[Target::ClusterCacheInfo],
    kind: EventKind::ClusterHealth,
    name: "health",
    feature: Feature::ClusterHealth,
    is_due: |health, occasion| !occasion.is_new_session || *health != Health::default(),
    document: |health| Some(json!(health)),
};

/// Reports the beginning and the end of each outage of the API server that lasts at least `TIMEOUT`, to the principal and to
/// `readiness`. Never returns.
///
/// The API server is probed only while the watch that fills `store` is interrupted. The probe tells an outage from a long list,
/// and notices its end earlier than the watch's next attempt would.
pub(super) async fn follow_api_server(
    topic: &ReportTopic<Health>,
    store: &Store,
    applications: &Api<Object>,
    readiness: &Condition,
) {
    let mut last_success = Instant::now();
    loop {
        sleep(INTERVAL).await;
        let mut problem = if store.is_current() { None } else { find_problem(applications).await };
        if problem.is_none() {
            last_success = Instant::now();
        } else if last_success.elapsed() < TIMEOUT {
            // The outage is still too short to be reported.
            problem = None;
        }
        if topic.value().problem == problem {
            continue;
        }

        match &problem {
            Some(problem) => {
                tracing::warn!(problem, "cannot use the API server of this cluster; retrying");
                readiness.not_ready(format!("its API server cannot be used: {problem}"));
            }
            None => {
                tracing::info!("the API server of this cluster answers again");
                readiness.ready();
            }
        }
        topic.update(|health| health.problem = problem);
    }
}

/// Reports the health of a machine without Kubernetes, after each change and at each `interval`. `problem` has the reason while
/// the machine cannot run commands. Returns when its sender is dropped.
pub(super) async fn follow_machine(
    topic: &ReportTopic<Health>,
    mut problem: watch::Receiver<Option<String>>,
    interval: Duration,
) {
    loop {
        topic.update_and_queue(|health| health.problem.clone_from(&problem.borrow_and_update()));
        if let Ok(Err(_closed)) = timeout(interval, problem.changed()).await {
            return;
        }
    }
}

/// Sends one request to the API server. Returns the reason if it fails, and `None` if it works.
async fn find_problem(applications: &Api<Object>) -> Option<String> {
    match timeout(TIMEOUT, current_resource_version(applications)).await {
        Ok(Ok(_)) => None,
        Ok(Err(error)) => Some(api_message(&error)),
        Err(_) => Some(format!("no answer within {TIMEOUT:?}")),
    }
}
