//! Evidence about the application controller that does not come from Applications: its heartbeat in Redis, and its pods.
//!
//! Evidence can postpone an alarm and name its cause. It never raises one, so Redis and the pods may both be unreadable.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerStatus, Pod};
use kube::api::{Api, ListParams, ResourceExt as _};
use tiphys_core::process::clock;
use tiphys_kube::pod_status::{NotRunning, Outlook};
use tiphys_model::argocd::IN_CLUSTER_SERVER;
use tiphys_model::cluster::{ClusterInfo, Compression};
use tiphys_sync::redis::Redis;
use tokio::time::timeout;

/// The label that has `NAME-application-controller` on the controller's pods, with Argo CD's manifests, Helm chart and operator.
const NAME_LABEL: &str = "app.kubernetes.io/name";
/// The timeout of each read. A slow Redis or API server must not delay an alarm by more than this.
const READ_TIMEOUT: Duration = Duration::from_secs(4);
/// The greatest age of a running controller's heartbeat. Its timer fires every ten seconds, and it skips every other time.
const MAX_HEARTBEAT_AGE: SignedDuration = SignedDuration::from_secs(40);
/// A container counts as starting for this long.
const START_TIME: SignedDuration = SignedDuration::from_mins(2);
/// A container is in a crash loop if its last run has failed within this time. The kubelet resets its backoff after the same.
const STABLE_RUN: SignedDuration = SignedDuration::from_mins(10);

/// The state of the entry about its own cluster that the controller keeps writing to Redis.
///
/// The writes also stop while a working controller lists all resources of the cluster, which can take minutes. It does that
/// before its first comparison, every twelve hours, and when its settings for resources change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Heartbeat {
    /// Redis cannot be read, or lacks the entry. The entry expires ten minutes after the last write.
    Unknown,
    Beating,
    Stopped,
}

impl Heartbeat {
    fn of(info: &ClusterInfo, now: Timestamp) -> Self {
        let written = info.connection_state.attempted_at.as_deref();
        let Some(written) = written.and_then(|text| text.parse::<Timestamp>().ok()) else {
            return Self::Unknown;
        };
        let age = now.duration_since(written);
        if age > MAX_HEARTBEAT_AGE {
            Self::Stopped
        } else if age < -MAX_HEARTBEAT_AGE {
            // The clocks of the nodes differ too much to tell.
            Self::Unknown
        } else {
            Self::Beating
        }
    }
}

/// The state of the controller's pods. If the pods of several shards differ, the later variant counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pods {
    /// The pods cannot be listed, for example for lack of the permission.
    Unknown,
    Missing,
    /// A pod runs and passes its readiness probe, which a frozen process does not.
    Ready,
    /// A pod cannot start, keeps crashing, or is not ready. The text names the pod and the cause.
    Failing(String),
    Starting,
}

impl Pods {
    fn of_all(pods: &[Pod], now: Timestamp) -> Self {
        pods.iter().map(|pod| Self::of(pod, now)).max().unwrap_or(Self::Missing)
    }

    fn of(pod: &Pod, now: Timestamp) -> Self {
        let Some(found) = NotRunning::suspected(pod, now) else {
            let containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
            let states = containers.map(|container| Self::of_running(pod, container, now));
            return states.max().unwrap_or(Self::Ready);
        };
        match found.outlook {
            Outlook::Starting => Self::Starting,
            Outlook::Retrying | Outlook::Invalid => {
                Self::Failing(format!("its pod {} does not run: {}", found.pod, found.cause))
            }
            // An evicted pod can stay for days beside the one that has replaced it.
            Outlook::Ended => Self::Missing,
        }
    }

    /// Judges a container that runs. One that has just started need not be ready, but may run only between two crashes.
    fn of_running(pod: &Pod, container: &ContainerStatus, now: Timestamp) -> Self {
        let started = container.state.as_ref().and_then(|state| state.running.as_ref()?.started_at.as_ref());
        let is_young = started.is_some_and(|started| now.duration_since(started.0) < START_TIME);
        let failing = |how: &str| Self::Failing(format!("its pod {} {how}", pod.name_any()));
        if !is_young {
            return if container.ready { Self::Ready } else { failing("is not ready") };
        }
        match early_crash(container) {
            Some(reason) => failing(&format!("keeps restarting: {reason}")),
            None => Self::Starting,
        }
    }
}

/// Returns the reason for the end of a container's last run, if that has failed within [`STABLE_RUN`].
fn early_crash(container: &ContainerStatus) -> Option<&str> {
    let last = container.last_state.as_ref()?.terminated.as_ref()?;
    let lasted = last.finished_at.as_ref()?.0.duration_since(last.started_at.as_ref()?.0);
    let reason = last.reason.as_deref().unwrap_or("Error");
    (last.exit_code != 0 && lasted < STABLE_RUN).then_some(reason)
}

/// The controller's heartbeat and pods at one moment.
#[derive(Clone, Debug)]
pub(super) struct Evidence {
    pub(super) heartbeat: Heartbeat,
    pub(super) pods: Pods,
}

impl Evidence {
    /// Returns true if the controller runs or is starting, so that it may merely be slow.
    pub(super) fn suggests_life(&self) -> bool {
        self.heartbeat == Heartbeat::Beating || matches!(self.pods, Pods::Starting | Pods::Ready)
    }

    /// Returns the likely cause of a stall, or `None` if the evidence shows none.
    pub(super) fn cause(&self) -> Option<String> {
        match (&self.pods, self.heartbeat) {
            (Pods::Failing(cause), _) => Some(cause.clone()),
            (Pods::Starting, _) => Some("its pod is starting".to_owned()),
            // The pods of other installers may have another label, so the heartbeat comes before a missing pod.
            (_, Heartbeat::Beating) | (Pods::Ready, _) => {
                Some("the controller runs, but hangs or is overloaded".to_owned())
            }
            (Pods::Missing, _) => {
                Some(format!("no pod with the label {NAME_LABEL}=*-application-controller runs"))
            }
            (Pods::Unknown, Heartbeat::Stopped) => {
                Some("the controller has stopped writing to Redis".to_owned())
            }
            (Pods::Unknown, Heartbeat::Unknown) => None,
        }
    }
}

/// Reads the heartbeat from the Redis of this cluster's Argo CD. Without one, and after any error, it is unknown.
pub(super) async fn read_heartbeat(redis: Option<&Redis>) -> Heartbeat {
    let Some(redis) = redis else { return Heartbeat::Unknown };
    let key = ClusterInfo::key(IN_CLUSTER_SERVER, Compression::Gzip);
    let Ok(Ok(Some(entry))) = timeout(READ_TIMEOUT, redis.get(&key)).await else { return Heartbeat::Unknown };
    match ClusterInfo::decode(&entry, Compression::Gzip) {
        Ok(info) => Heartbeat::of(&info, clock::now()),
        Err(_) => Heartbeat::Unknown,
    }
}

pub(in crate::fleet::cluster_info) async fn controller_pods(api: &Api<Pod>) -> kube::Result<Vec<Pod>> {
    let mut pods = api.list(&ListParams::default().labels(NAME_LABEL)).await?.items;
    pods.retain(|pod| {
        pod.labels().get(NAME_LABEL).is_some_and(|name| name.ends_with("-application-controller"))
    });
    Ok(pods)
}

/// Lists the controller's pods. A failure is no warning, because roles of earlier releases lack the permission.
pub(super) async fn read_pods(api: &Api<Pod>) -> Pods {
    match timeout(READ_TIMEOUT, controller_pods(api)).await {
        Ok(Ok(pods)) => Pods::of_all(&pods, clock::now()),
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot list the pods of the application controller");
            Pods::Unknown
        }
        Err(_elapsed) => Pods::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the time that many seconds before the tests look at their evidence.
    fn ago(seconds: i64) -> Timestamp {
        Timestamp::from_second(100_000 - seconds).unwrap()
    }

    fn pod(status: &Value) -> Pod {
        let metadata = json!({"name": "c-0", "creationTimestamp": ago(60).to_string()});
        serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap()
    }

    fn with_container(state: &Value, last_state: &Value) -> Pod {
        let container = json!({"name": "main", "state": state, "lastState": last_state});
        pod(&json!({"phase": "Running", "containerStatuses": [container]}))
    }

    fn long_running(is_ready: bool) -> Pod {
        let container = json!({"name": "main", "state": running_for(3600), "ready": is_ready});
        pod(&json!({"phase": "Running", "containerStatuses": [container]}))
    }

    fn running_for(seconds: i64) -> Value {
        json!({"running": {"startedAt": ago(seconds).to_string()}})
    }

    fn killed_after(seconds: i64) -> Value {
        let started = ago(20 + seconds).to_string();
        let finished = ago(20).to_string();
        json!({"terminated": {"reason": "OOMKilled", "exitCode": 137, "startedAt": started, "finishedAt": finished}})
    }

    #[test]
    fn heartbeat_is_judged_by_its_age() {
        let cases = [
            (Some(21), Heartbeat::Beating),
            (Some(-5), Heartbeat::Beating),
            (Some(45), Heartbeat::Stopped),
            (Some(-3600), Heartbeat::Unknown),
            (None, Heartbeat::Unknown),
        ];
        for (age, expected) in cases {
            let mut info = ClusterInfo::default();
            info.connection_state.attempted_at = age.map(|age| ago(age).to_string());
            assert_eq!(Heartbeat::of(&info, ago(0)), expected, "{age:?}");
        }
    }

    #[test]
    fn restart_of_a_pod_is_told_from_a_crash_loop() {
        let none = json!({});
        let running = || long_running(true);
        let evicted = || pod(&json!({"phase": "Failed", "reason": "Evicted"}));
        let backing_off =
            with_container(&json!({"waiting": {"reason": "CrashLoopBackOff"}}), &killed_after(30));
        let unschedulable = pod(&json!({"conditions": [{"type": "PodScheduled", "status": "False"}]}));
        let failing = |cause: &str| Pods::Failing(format!("its pod c-0 {cause}"));
        let cases = [
            (vec![], Pods::Missing),
            (vec![evicted()], Pods::Missing),
            (vec![evicted(), running()], Pods::Ready),
            (vec![long_running(false)], failing("is not ready")),
            (vec![running(), pod(&none)], Pods::Starting),
            (vec![with_container(&running_for(10), &none)], Pods::Starting),
            (vec![with_container(&running_for(10), &killed_after(3600))], Pods::Starting),
            (
                vec![with_container(&running_for(10), &killed_after(30))],
                failing("keeps restarting: OOMKilled"),
            ),
            (vec![unschedulable], failing("does not run: Unschedulable")),
            (
                vec![running(), backing_off],
                failing(
                    "does not run: CrashLoopBackOff: container main keeps ending: OOMKilled, exit code 137",
                ),
            ),
        ];
        for (pods, expected) in cases {
            assert_eq!(Pods::of_all(&pods, ago(0)), expected, "{pods:?}");
        }
    }

    #[test]
    fn evidence_gives_sign_of_life_and_cause() {
        let failing = || Pods::Failing("OOMKilled".to_owned());
        let cases = [
            (Heartbeat::Beating, Pods::Missing, true, "hangs"),
            (Heartbeat::Beating, failing(), true, "OOMKilled"),
            (Heartbeat::Stopped, Pods::Starting, true, "starting"),
            (Heartbeat::Stopped, Pods::Ready, true, "hangs"),
            (Heartbeat::Stopped, Pods::Unknown, false, "Redis"),
            (Heartbeat::Stopped, Pods::Missing, false, "no pod"),
            (Heartbeat::Unknown, Pods::Ready, true, "hangs"),
            (Heartbeat::Unknown, failing(), false, "OOMKilled"),
        ];
        for (heartbeat, pods, suggests_life, cause) in cases {
            let evidence = Evidence { heartbeat, pods };
            assert_eq!(evidence.suggests_life(), suggests_life, "{evidence:?}");
            assert!(evidence.cause().unwrap().contains(cause), "{evidence:?}");
        }
    }
}
