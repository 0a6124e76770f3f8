//! Reads from a pod's status why it does not run.

use std::fmt;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::apps::v1::Deployment;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, Pod};
use kube::ResourceExt as _;
use tiphys_core::process::options::Problem;
use tiphys_core::text::with_cause;

/// A pod that takes longer to start usually waits for a volume or a Secret, which only its events tell.
const LONGEST_START: SignedDuration = SignedDuration::from_mins(5);

/// Whether waiting helps. The worst comes last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// Nothing has failed so far.
    Starting,
    /// The scheduler or the kubelet has failed, and tries again.
    Retrying,
    /// It cannot start without a change of its spec.
    Invalid,
    /// It has run to its end, or was evicted.
    Ended,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotRunning {
    pub pod: String,
    namespace: String,
    /// Kubernetes' reason and message.
    pub cause: String,
    pub outlook: Outlook,
    /// The container whose log tells more.
    crashed: Option<String>,
}

impl NotRunning {
    fn new(pod: &Pod, outlook: Outlook, cause: String, crashed: Option<String>) -> Self {
        Self { pod: pod.name_any(), namespace: pod.namespace().unwrap_or_default(), cause, outlook, crashed }
    }

    /// `None` if all containers run, ready or not.
    pub fn of(pod: &Pod) -> Option<Self> {
        let status = pod.status.clone().unwrap_or_default();
        let found = |outlook, cause, crashed| Self::new(pod, outlook, cause, crashed);
        let containers =
            status.init_container_statuses.iter().flatten().chain(status.container_statuses.iter().flatten());
        let mut conditions = status.conditions.iter().flatten();
        let phase = status.phase.as_deref().unwrap_or("Pending");
        if ["Failed", "Succeeded"].contains(&phase) {
            let ended = containers.filter_map(|it| it.state.as_ref()?.terminated.as_ref()).next_back();
            let cause = match (&status.reason, ended) {
                (None, Some(ended)) => termination(ended),
                (reason, _) => described(reason.as_deref().unwrap_or(phase), status.message.as_deref()),
            };
            return Some(found(Outlook::Ended, cause, None));
        }
        if let Some(unscheduled) = conditions.find(|it| it.type_ == "PodScheduled" && it.status == "False") {
            let reason = unscheduled.reason.as_deref().unwrap_or("Unschedulable");
            return Some(found(Outlook::Retrying, described(reason, unscheduled.message.as_deref()), None));
        }
        let worst = containers.filter_map(container).max_by_key(|(outlook, ..)| *outlook);
        let pending = || (phase != "Running").then(|| (Outlook::Starting, phase.to_owned(), None));
        worst.or_else(pending).map(|(outlook, cause, crashed)| found(outlook, cause, crashed))
    }

    /// For clients of one container: `None` if it runs, whatever its sidecars do.
    pub fn of_container(pod: &Pod, name: &str) -> Option<Self> {
        let mut all = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
        let runs = all.any(|it| {
            it.name == name
                && it.state.as_ref().is_some_and(|it| it.running.is_some())
                && container(it).is_none()
        });
        Self::of(pod).filter(|found| !runs || found.outlook == Outlook::Ended)
    }

    /// For diagnosis: also a pod whose node is lost, and a start that takes too long is a failure.
    pub fn suspected(pod: &Pod, now: Timestamp) -> Option<Self> {
        let Some(mut found) = Self::of(pod) else {
            let conditions = pod.status.as_ref()?.conditions.as_ref()?;
            let is = |name: &str, status: &str| {
                conditions.iter().any(|it| it.type_ == name && it.status == status)
            };
            let has_gates = pod.spec.as_ref().is_some_and(|spec| spec.readiness_gates.is_some());
            // The node controller changes only this one condition.
            let is_lost = is("Ready", "False") && is("ContainersReady", "True") && !has_gates;
            return is_lost
                .then(|| Self::new(pod, Outlook::Retrying, "its node is not ready".to_owned(), None));
        };
        let age = pod.creation_timestamp().map(|created| now.duration_since(created.0)).unwrap_or_default();
        if found.outlook == Outlook::Starting && age > LONGEST_START {
            found.outlook = Outlook::Retrying;
            found.cause = format!("{} for {} minutes", found.cause, age.as_mins());
        }
        Some(found)
    }

    /// The command that shows more.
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

/// Why the API server refuses the pods of a Deployment, as for a quota or Pod Security.
pub fn refusal(deployment: &Deployment) -> Option<Problem> {
    let mut conditions = deployment.status.as_ref()?.conditions.iter().flatten();
    let failure = conditions.find(|it| it.type_ == "ReplicaFailure" && it.status == "True")?;
    let (name, namespace) = (deployment.name_any(), deployment.namespace().unwrap_or_default());
    let cause = described(failure.reason.as_deref().unwrap_or("ReplicaFailure"), failure.message.as_deref());
    Some(Problem::new(
        format!("Deployment {namespace}/{name} gets no pod: {cause}"),
        format!(
            "correct that; to try again at once: kubectl -n {namespace} rollout restart deployment {name}"
        ),
    ))
}

fn container(status: &ContainerStatus) -> Option<(Outlook, String, Option<String>)> {
    let state = status.state.as_ref()?;
    let crash = |ended| {
        let cause = format!("container {} keeps ending: {}", status.name, termination(ended));
        (Outlook::Retrying, cause, Some(status.name.clone()))
    };
    let last = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());
    if let Some(ended) = &state.terminated {
        // Init containers end with 0.
        return (ended.exit_code != 0).then(|| crash(ended));
    }
    let Some(waiting) = &state.waiting else {
        // A container in a crash loop runs for moments, and does not pass its startup probe.
        return last.filter(|_| status.started == Some(false)).map(crash);
    };
    let reason = waiting.reason.as_deref().unwrap_or("ContainerCreating");
    let outlook = match (reason, last) {
        ("CrashLoopBackOff", Some(last)) => {
            let (outlook, cause, crashed) = crash(last);
            return Some((outlook, with_cause(reason, &cause), crashed));
        }
        ("ContainerCreating" | "PodInitializing", _) => Outlook::Starting,
        ("InvalidImageName", _) => Outlook::Invalid,
        _ => Outlook::Retrying,
    };
    Some((outlook, described(reason, waiting.message.as_deref()), None))
}

fn termination(ended: &ContainerStateTerminated) -> String {
    let reason = ended.reason.as_deref().unwrap_or("Error");
    described(&format!("{reason}, exit code {}", ended.exit_code), ended.message.as_deref())
}

/// A termination message can be a whole log.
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
