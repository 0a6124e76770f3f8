//! Reads from a pod's status why it does not run.

use std::fmt;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod, PodCondition};
use kube::ResourceExt as _;
use tiphys_core::process::options::Problem;
use tiphys_model::text::with_cause;

/// `NotRunning::suspected` reports a pod as failing if it is still starting this long after its creation. It usually waits
/// for a volume or a Secret, which only its Events show.
const LONGEST_START: SignedDuration = SignedDuration::from_mins(5);

/// The chance that a pod which does not run will do so if one just waits: it is still starting, is retried after a failure,
/// has an invalid spec, or has ended. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// Nothing has failed so far.
    Starting,
    /// The scheduler or the kubelet has failed, and tries again.
    Retrying,
    /// The pod cannot start without a change of its spec.
    Invalid,
    /// The pod has run to its end, or was evicted.
    Ended,
}

/// The reason why a pod does not run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotRunning {
    pub pod: String,
    namespace: String,
    /// The reason and the message that Kubernetes gives, joined for display.
    pub cause: String,
    pub outlook: Outlook,
    /// The name of the container that has crashed, if any. Its log tells more.
    crashed: Option<String>,
}

/// The part of a [`NotRunning`] that does not name the pod.
struct Diagnosis {
    outlook: Outlook,
    cause: String,
    crashed: Option<String>,
}

impl Diagnosis {
    fn without_crash(outlook: Outlook, cause: String) -> Self {
        Self { outlook, cause, crashed: None }
    }

    fn of_crash(container: &ContainerStatus, ended: &ContainerStateTerminated) -> Self {
        let cause = format!("container {} keeps ending: {}", container.name, termination(ended));
        Self { outlook: Outlook::Retrying, cause, crashed: Some(container.name.clone()) }
    }
}

impl NotRunning {
    fn new(pod: &Pod, Diagnosis { outlook, cause, crashed }: Diagnosis) -> Self {
        Self { pod: pod.name_any(), namespace: pod.namespace().unwrap_or_default(), cause, outlook, crashed }
    }

    /// Returns why a pod does not run, or `None` if all its containers run, whether they are ready or not.
    pub fn of(pod: &Pod) -> Option<Self> {
        diagnose_pod(pod).map(|diagnosis| Self::new(pod, diagnosis))
    }

    /// Like [`Self::of`], for callers that need only the container `name`: returns `None` if that one runs, even if its
    /// sidecars fail. Otherwise the result describes the whole pod, and may be about another container.
    pub fn of_container(pod: &Pod, name: &str) -> Option<Self> {
        let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        let runs = containers.any(|container| {
            container.name == name
                && container.state.as_ref().is_some_and(|state| state.running.is_some())
                && diagnose_container(container).is_none()
        });
        Self::of(pod).filter(|found| !runs || found.outlook == Outlook::Ended)
    }

    /// Like [`Self::of`], but stricter, for troubleshooting: it also reports a pod whose node is not ready, and counts
    /// a start that takes too long as a failure.
    pub fn suspected(pod: &Pod, now: Timestamp) -> Option<Self> {
        let Some(mut found) = Self::of(pod) else {
            if !has_lost_its_node(pod) {
                return None;
            }
            let cause = "its node is not ready".to_owned();
            return Some(Self::new(pod, Diagnosis::without_crash(Outlook::Retrying, cause)));
        };
        let age = pod.creation_timestamp().map(|created| now.duration_since(created.0)).unwrap_or_default();
        if found.outlook == Outlook::Starting && age > LONGEST_START {
            found.outlook = Outlook::Retrying;
            found.cause = format!("{} for {} minutes", found.cause, age.as_mins());
        }
        Some(found)
    }

    /// Returns advice with the kubectl command that shows more: the log of a crashed container, or else the pod's Events.
    pub fn remedy(&self) -> String {
        let Self { pod, namespace, .. } = self;
        match &self.crashed {
            Some(container) => format!("read its log: kubectl -n {namespace} logs {pod} -c {container}"),
            None => format!("read its events: kubectl -n {namespace} describe pod {pod}"),
        }
    }
}

impl fmt::Display for NotRunning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "pod {}/{} does not run: {}", self.namespace, self.pod, self.cause)
    }
}

/// Returns why the API server refuses to create the pods of a Deployment, for example because of a quota or Pod
/// Security. Returns `None` if the Deployment reports no such failure.
pub fn refusal(deployment: &Deployment) -> Option<Problem> {
    let mut conditions = deployment.status.as_ref()?.conditions.iter().flatten();
    let failure =
        conditions.find(|condition| condition.type_ == "ReplicaFailure" && condition.status == "True")?;
    let name = deployment.name_any();
    let namespace = deployment.namespace().unwrap_or_default();
    let cause = described(failure.reason.as_deref().unwrap_or("ReplicaFailure"), failure.message.as_deref());
    Some(Problem::new(
        format!("Deployment {namespace}/{name} gets no pod: {cause}"),
        format!(
            "correct that; to try again at once: kubectl -n {namespace} rollout restart deployment {name}"
        ),
    ))
}

/// Finds out why a pod does not run: it has ended, it cannot be scheduled, or one of its containers does not run. Of
/// several such containers, the one with the worst outlook is reported.
fn diagnose_pod(pod: &Pod) -> Option<Diagnosis> {
    let status = pod.status.clone().unwrap_or_default();
    let init_containers = status.init_container_statuses.iter().flatten();
    let containers = init_containers.chain(status.container_statuses.iter().flatten());
    let phase = status.phase.as_deref().unwrap_or("Pending");

    if ["Failed", "Succeeded"].contains(&phase) {
        let last_ended =
            containers.filter_map(|container| container.state.as_ref()?.terminated.as_ref()).next_back();
        let cause = match (&status.reason, last_ended) {
            (None, Some(ended)) => termination(ended),
            (reason, _) => described(reason.as_deref().unwrap_or(phase), status.message.as_deref()),
        };
        return Some(Diagnosis::without_crash(Outlook::Ended, cause));
    }

    if let Some(unscheduled) = find_condition(pod, "PodScheduled", "False") {
        let reason = unscheduled.reason.as_deref().unwrap_or("Unschedulable");
        let cause = described(reason, unscheduled.message.as_deref());
        return Some(Diagnosis::without_crash(Outlook::Retrying, cause));
    }

    let worst = containers.filter_map(diagnose_container).max_by_key(|diagnosis| diagnosis.outlook);
    if worst.is_none() && phase != "Running" {
        return Some(Diagnosis::without_crash(Outlook::Starting, phase.to_owned()));
    }
    worst
}

/// Finds out why a container does not run. Returns `None` if it runs, or has ended successfully as init containers do.
fn diagnose_container(container: &ContainerStatus) -> Option<Diagnosis> {
    let state = container.state.as_ref()?;
    if let Some(ended) = &state.terminated {
        return (ended.exit_code != 0).then(|| Diagnosis::of_crash(container, ended));
    }

    let last_end = container.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    let Some(waiting) = &state.waiting else {
        // A container in a crash loop runs for moments, but does not pass its startup probe.
        if container.started == Some(false) {
            return last_end.map(|ended| Diagnosis::of_crash(container, ended));
        }
        return None;
    };

    let reason = waiting.reason.as_deref().unwrap_or("ContainerCreating");
    let outlook = match (reason, last_end) {
        ("CrashLoopBackOff", Some(ended)) => {
            let crash = Diagnosis::of_crash(container, ended);
            return Some(Diagnosis { cause: with_cause(reason, &crash.cause), ..crash });
        }
        ("ContainerCreating" | "PodInitializing", _) => Outlook::Starting,
        ("InvalidImageName", _) => Outlook::Invalid,
        _ => Outlook::Retrying,
    };
    Some(Diagnosis::without_crash(outlook, described(reason, waiting.message.as_deref())))
}

/// Returns true if the node of a pod is not ready. The node controller then sets only the pod's condition `Ready` to
/// false, and leaves `ContainersReady` true. Readiness gates can have the same effect, so pods with them are left out.
fn has_lost_its_node(pod: &Pod) -> bool {
    let has_gates = pod.spec.as_ref().is_some_and(|spec| spec.readiness_gates.is_some());
    find_condition(pod, "Ready", "False").is_some()
        && find_condition(pod, "ContainersReady", "True").is_some()
        && !has_gates
}

fn find_condition<'a>(pod: &'a Pod, condition_type: &str, status: &str) -> Option<&'a PodCondition> {
    let conditions = pod.status.as_ref()?.conditions.as_ref()?;
    conditions.iter().find(|condition| condition.type_ == condition_type && condition.status == status)
}

fn termination(ended: &ContainerStateTerminated) -> String {
    let reason = ended.reason.as_deref().unwrap_or("Error");
    described(&format!("{reason}, exit code {}", ended.exit_code), ended.message.as_deref())
}

/// Joins a reason with the last line of its message. The rest is left out, because a termination message can be a whole log.
fn described(reason: &str, message: Option<&str>) -> String {
    with_cause(reason, message.and_then(|text| text.trim().lines().next_back()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::Outlook::*;
    use super::*;

    fn of(status: &Value) -> Option<NotRunning> {
        NotRunning::of(&pod(status))
    }

    fn with(phase: &str, state: &Value, last: &Value, started: bool) -> Value {
        let main = json!({"name": "main", "state": state, "lastState": last, "started": started});
        json!({"phase": phase, "containerStatuses": [main]})
    }

    fn waiting(reason: &str) -> Value {
        json!({"waiting": {"reason": reason, "message": "why"}})
    }

    #[test]
    fn pod_that_does_not_run_has_cause_and_outlook() {
        let (none, running) = (json!({}), json!({"running": {}}));
        let killed = json!({"terminated": {"reason": "OOMKilled", "exitCode": 137}});
        let ends = "container main keeps ending: OOMKilled, exit code 137";
        let unscheduled =
            json!({"type": "PodScheduled", "status": "False", "message": "Insufficient memory"});
        let mut init = with("Pending", &waiting("PodInitializing"), &none, false);
        init["initContainerStatuses"] = json!([{"name": "init", "state": waiting("ErrImagePull")}]);
        for (status, outlook, cause) in [
            (none.clone(), Starting, "Pending"),
            (
                with("Pending", &waiting("ContainerCreating"), &none, false),
                Starting,
                "ContainerCreating: why",
            ),
            (with("Pending", &waiting("ImagePullBackOff"), &none, false), Retrying, "ImagePullBackOff: why"),
            (with("Pending", &waiting("InvalidImageName"), &none, false), Invalid, "InvalidImageName: why"),
            (init, Retrying, "ErrImagePull: why"),
            (json!({"conditions": [unscheduled]}), Retrying, "Unschedulable: Insufficient memory"),
            (with("Running", &killed, &none, false), Retrying, ends),
            (with("Running", &running, &killed, false), Retrying, ends),
            (
                with("Running", &waiting("CrashLoopBackOff"), &killed, false),
                Retrying,
                &format!("CrashLoopBackOff: {ends}"),
            ),
            (with("Failed", &killed, &none, false), Ended, "OOMKilled, exit code 137"),
            (
                json!({"phase": "Failed", "reason": "Evicted", "message": "no disk"}),
                Ended,
                "Evicted: no disk",
            ),
        ] {
            let found = of(&status).unwrap();
            assert_eq!((found.outlook, found.cause.as_str()), (outlook, cause), "{status}");
            assert_eq!(found.remedy().contains("kubectl -n n logs p -c main"), cause.contains(ends));
        }
    }

    fn pod(status: &Value) -> Pod {
        let metadata = json!({"name": "p", "namespace": "n", "creationTimestamp": "2026-01-01T00:00:00Z"});
        serde_json::from_value(json!({"metadata": metadata, "status": status})).unwrap()
    }

    #[test]
    fn container_serves_beside_broken_sidecar() {
        let containers = json!([
            {"name": "main", "state": {"running": {}}}, {"name": "sidecar", "state": waiting("ErrImagePull")},
        ]);
        let pod = pod(&json!({"phase": "Pending", "containerStatuses": containers}));
        assert_eq!(NotRunning::of_container(&pod, "main"), None);
        assert_eq!(NotRunning::of_container(&pod, "sidecar").unwrap().cause, "ErrImagePull: why");
    }

    #[test]
    fn long_start_and_lost_node_are_suspected() {
        let at = |status: Value, minute: u8| {
            let now = format!("2026-01-01T00:0{minute}:00Z").parse().unwrap();
            NotRunning::suspected(&pod(&status), now).map(|found| (found.outlook, found.cause))
        };
        assert_eq!(at(json!({}), 4), Some((Starting, "Pending".to_owned())));
        assert_eq!(at(json!({}), 6), Some((Retrying, "Pending for 6 minutes".to_owned())));
        let unready = |containers: &str| {
            let conditions = [("Ready", "False"), ("ContainersReady", containers)];
            json!({"phase": "Running", "conditions": conditions.map(|(name, is)| json!({"type": name, "status": is}))})
        };
        assert_eq!(at(unready("True"), 6), Some((Retrying, "its node is not ready".to_owned())));
        assert_eq!(at(unready("False"), 6), None);
    }

    #[test]
    fn pod_runs_despite_earlier_crash_and_ended_init() {
        let killed = json!({"terminated": {"exitCode": 137}});
        let mut status = with("Running", &json!({"running": {}}), &killed, true);
        status["initContainerStatuses"] = json!([{"name": "init", "state": {"terminated": {"exitCode": 0}}}]);
        assert_eq!(of(&status), None);
    }
}
