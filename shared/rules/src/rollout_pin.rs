//! What a rollout says about a pin, and what the agent says about the spec that it holds in its place.
//!
//! A cluster that follows a branch can deploy a commit while its pin is on the way, which during an outage takes hours. Only the
//! agent can know that, and only the planner knows the order of commits. So such a pin is a compare-and-swap: it names the
//! deployment that it replaces. If the cluster has another one, the agent keeps that and reports it, and the planner decides anew.
//! A look for commits names no deployment, so the comparison is made with the pin that follows it.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::{Display, EnumString};
use tiphys_model::Object;
use tiphys_model::argocd::{AHEAD_OF_ROLLOUT, Application, PINNED_BY_DEPENDENCY, WAITING_FOR_DEPENDENCY};
use tiphys_model::argocd::{DEPENDENCY_ERROR, Operation, annotation, field};
use tiphys_model::object::ObjectExt as _;

use crate::pinning::{DeploymentId, Spec};
use crate::readiness::{Status, deployments, line};
use crate::sync::ownership::Decision;
use crate::sync::{held_spec, operations};

/// The reason for which a rollout gives a cluster a spec.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Display, EnumString)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Purpose {
    /// The cluster runs this spec already, and is to stay there.
    Stay,
    /// The cluster's turn for a change has come.
    Step,
    Hotfix,
    Rollback,
    /// The scout compares itself with its branches for a moment, and deploys nothing.
    Look,
}

impl Purpose {
    pub(crate) fn waits_for_dependencies(self) -> bool {
        match self {
            Self::Step => true,
            Self::Stay | Self::Hotfix | Self::Rollback | Self::Look => false,
        }
    }
}

/// The annotation [`annotation::ROLLOUT_PIN`], whose text is `PURPOSE [REPLACES]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pin {
    pub purpose: Purpose,
    /// A deployment of which the planner knows that this pin may replace it.
    pub replaces: Option<DeploymentId>,
}

impl Pin {
    /// Returns `None` if the Application has no such annotation, or one with a purpose that this release does not know.
    pub fn of(application: &Object) -> Option<Self> {
        let mut words = application.annotation(annotation::ROLLOUT_PIN)?.split(' ');
        let purpose = words.next()?.parse().ok()?;
        Some(Self { purpose, replaces: words.next().map(|id| DeploymentId(id.to_owned())) })
    }
}

impl fmt::Display for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.replaces {
            Some(DeploymentId(id)) => write!(f, "{} {id}", self.purpose),
            None => write!(f, "{}", self.purpose),
        }
    }
}

/// Returns true if `wanted` has a version of a rollout's entry that has not been written to its `copy` yet.
pub(crate) fn is_arriving(wanted: &Object, copy: &Object) -> bool {
    wanted.annotation(annotation::ROLLOUT) != copy.annotation(annotation::ROLLOUT)
}

/// Returns the spec that a copy keeps in the place of the pin in `wanted`, or `None` if it may take that pin.
pub(crate) fn kept_spec(wanted: &Object, copy: &Object) -> Option<Spec> {
    let pin = Pin::of(wanted)?;
    if copy.source_uid() != wanted.source_uid() {
        return None;
    }
    // Argo CD can start a sync from its last comparison with the branch just after a pin (`autoSync`, 3.4 to 3.6).
    let late_sync = deployments::automated_sync_of_branch(copy);
    let running = if held_spec::is_ahead_of_rollout(copy) {
        late_sync.unwrap_or_else(|| Spec::of_application(copy))
    } else if is_arriving(wanted, copy) {
        possibly_newer(copy, &Spec::of_application(wanted), pin.purpose)?
    } else if pin.purpose == Purpose::Rollback {
        return None;
    } else {
        late_sync?
    };
    let pinned = Spec::of_application(wanted);
    let id = running.deployment_id();
    let is_expected = id == pinned.deployment_id() || Some(id) == pin.replaces;
    (!is_expected && !pinned.floats()).then_some(running)
}

/// Returns true if `wanted` is a look for commits, and no pin has been compared with what its `copy` has deployed by itself.
pub(crate) fn looks_after_following(wanted: &Object, copy: &Object) -> bool {
    is_look(wanted)
        && (follows_branch(copy)
            || held_spec::is_ahead_of_rollout(copy)
            || held_spec::has_followed_before_look(copy))
}

/// Changes a decision that gives a copy a look for commits, so that its open sync still deploys the former spec.
///
/// A sync under a pin names no sources. Argo CD takes them from the spec at each attempt (`newSyncOperationResult`, 3.4 to 3.6), so
/// it would deploy the newest commit and edit, which the look is only meant to find.
pub fn with_open_sync_pinned(decision: Decision, existing: Option<&Object>) -> Decision {
    match (decision, existing) {
        (Decision::Replace(mut next), Some(copy)) if is_look(&next) && !is_look(copy) => {
            pin_open_sync(&mut next, &Spec::of_application(copy));
            Decision::Replace(next)
        }
        (decision, _) => decision,
    }
}

/// Writes a spec into the operation of a copy, unless that names what it deploys.
fn pin_open_sync(copy: &mut Object, pinned: &Spec) {
    let Some(operation) = Application::of(copy).operation() else { return };
    if deployments::names_its_content(operation.sync()) {
        return;
    }
    let mut operation = operation.json().clone();
    pinned.write_into(&mut operation);
    copy.set_field(field::OPERATION, Some(operation));
    // Argo CD retries a sync from the request in its state.
    if operations::is_running(copy) {
        copy.edit_status(|status| pinned.write_into(&mut status[field::OPERATION_STATE][field::OPERATION]));
    }
}

/// Returns true if a copy has its spec only to find new commits, so that nothing may sync it to that spec.
pub fn is_look(application: &Object) -> bool {
    Pin::of(application).is_some_and(|pin| pin.purpose == Purpose::Look)
}

/// Returns true if a copy's spec gets deployed without a person: by automated sync, or by an ApplicationSet's RollingSync.
fn deploys_by_itself(copy: &Object) -> bool {
    let is_step = Application::of(copy).last_operation().is_some_and(Operation::is_progressive_sync);
    Spec::of_application(copy).is_automated() || (is_step && !is_look(copy))
}

/// Returns true if a copy deploys the commits of its branches. A dependent does so by the pins of its agent.
fn follows_branch(copy: &Object) -> bool {
    deploys_by_itself(copy) && Spec::of_application(&held_spec::as_wanted(copy)).floats()
}

/// Returns the exact spec that a copy deploys, if that may be newer than `pinned` without the planner's knowledge.
fn possibly_newer(copy: &Object, pinned: &Spec, purpose: Purpose) -> Option<Spec> {
    let written = Spec::of_application(copy);
    let may_be_ahead = match purpose {
        Purpose::Stay => deploys_by_itself(copy) || held_spec::has_followed_before_look(copy),
        Purpose::Step => follows_branch(copy) || held_spec::has_followed_before_look(copy),
        // After a look, a hotfix has the newest commit, and a rollback is meant to go back.
        Purpose::Hotfix | Purpose::Rollback | Purpose::Look => follows_branch(copy),
    };
    if !may_be_ahead {
        return None;
    }
    if !written.floats() {
        return Some(written);
    }
    let newest = Status::of(copy).exact_spec(&written);
    let is_newest = newest.as_ref().is_some_and(|newest| newest.deployment_id() == pinned.deployment_id());
    if is_newest && !Application::of(copy).has_operation() {
        return None;
    }
    // The controller may have read the branch from the spec already, and then deploys its newest commit whatever is written there.
    if newest.is_some() && !is_newest && deployments::has_unresolved_sync(copy) {
        return newest;
    }
    deployments::sync_of_branch(copy).or_else(|| deployments::last_begun(copy, &written))
}

/// The agent's word on an Application whose copy has another spec than the rollout has sent.
#[derive(Clone, Debug, Default)]
pub(crate) struct AgentHold {
    /// The status is about a deployment that the agent keeps, because the pin does not name it.
    pub(crate) is_ahead: bool,
    /// The status is about the last commits at which the Application's dependencies were ready.
    pub(crate) follows_dependencies: bool,
    /// Why the Application's dependencies keep it from its next spec.
    pub(crate) wait: Option<String>,
}

impl AgentHold {
    /// Reads the conditions that the agent has added to the status of an original.
    pub(crate) fn of(original: &Object) -> Self {
        let mut hold = Self::default();
        for condition in Application::of(original).status().conditions() {
            let kind = condition.kind();
            hold.is_ahead |= kind == AHEAD_OF_ROLLOUT;
            hold.follows_dependencies |= kind == PINNED_BY_DEPENDENCY;
            if [WAITING_FOR_DEPENDENCY, DEPENDENCY_ERROR].contains(&kind) {
                hold.wait = Some(line(condition.message()));
            }
        }
        hold
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn source(target: &str) -> Value {
        json!({"repoURL": "https://git.example.com/shop.git", "path": "web", "targetRevision": target})
    }

    fn application(target: &str, mark: &str) -> Object {
        let spec = json!({"source": source(target), "syncPolicy": {"automated": {}}});
        serde_json::from_value(
            json!({"metadata": {"annotations": {annotation::ROLLOUT: mark}}, "spec": spec}),
        )
        .unwrap()
    }

    fn commit(digit: char) -> String {
        digit.to_string().repeat(40)
    }

    #[test]
    fn pin_has_the_text_that_other_releases_read() {
        let mut copy = application(&commit('1'), "");
        let pin = Pin { purpose: Purpose::Step, replaces: Some(Spec::of_application(&copy).deployment_id()) };
        assert_eq!(pin.to_string(), "step 4129dbb75c117bc5");
        copy.annotate(annotation::ROLLOUT_PIN, pin.to_string());
        assert_eq!(Pin::of(&copy), Some(pin));
    }

    #[test]
    fn running_sync_of_the_branch_is_kept() {
        // The pin has commit 1.
        for (case, purpose, has_pin, requested, resolved, expected) in [
            ("before the pin", "step", false, '2', None, Some('2')),
            ("just after the pin", "step", true, '2', None, Some('2')),
            ("of the pinned commit", "step", false, '1', Some('1'), None),
            ("retried with a newer commit", "step", false, '1', Some('3'), Some('3')),
            ("after a rollback", "rollback", true, '2', None, None),
        ] {
            let mut wanted = application(&commit('1'), "new");
            wanted.annotate(annotation::ROLLOUT_PIN, purpose);
            let mut copy = if has_pin { wanted.clone() } else { application("main", "old") };
            let sync = |digit| json!({"source": source("main"), "revision": commit(digit)});
            copy.set_field(
                "operation",
                Some(json!({"sync": sync(requested), "initiatedBy": {"automated": true}})),
            );
            let state = resolved.map(|digit| json!({"phase": "Running", "syncResult": sync(digit)}));
            copy.set_field("status", Some(json!({"operationState": state})));
            let kept = kept_spec(&wanted, &copy).map(|spec| spec.targets()[0].clone());
            assert_eq!(kept, expected.map(commit), "{case}");
        }
    }

    #[test]
    fn kept_deployment_follows_a_late_sync() {
        let mut wanted = application(&commit('1'), "new");
        wanted.annotate(annotation::ROLLOUT_PIN, "stay");
        let mut copy =
            held_spec::hold_for_rollout(&wanted, application(&commit('2'), "").data["spec"].clone());
        assert_eq!(kept_spec(&wanted, &copy).unwrap().targets(), [commit('2')]);

        let sync = json!({"source": source("main"), "revision": commit('3')});
        copy.set_field("operation", Some(json!({"sync": sync, "initiatedBy": {"automated": true}})));
        assert_eq!(kept_spec(&wanted, &copy).unwrap().targets(), [commit('3')]);
    }

    #[test]
    fn look_remembers_that_the_copy_has_deployed_by_itself() {
        let pinned = application(&commit('1'), "old");
        let ahead = held_spec::hold_for_rollout(&pinned, application(&commit('2'), "").data["spec"].clone());
        let noted = held_spec::note_followed_before_look(&pinned);
        for (case, purpose, copy, expected) in [
            ("on the branch", "look", &application("main", "old"), true),
            ("ahead of the rollout", "look", &ahead, true),
            ("noted before", "look", &noted, true),
            ("under a pin", "look", &pinned, false),
            ("no look", "step", &ahead, false),
        ] {
            let mut wanted = application("main", "new");
            wanted.annotate(annotation::ROLLOUT_PIN, purpose);
            assert_eq!(looks_after_following(&wanted, copy), expected, "{case}");
        }
    }

    #[test]
    fn manual_sync_that_has_not_begun_is_kept() {
        for (is_dry_run, expected) in [(false, Some('2')), (true, None)] {
            let mut wanted = application(&commit('1'), "new");
            wanted.annotate(annotation::ROLLOUT_PIN, "stay");
            let mut copy = application("main", "old");
            let sync = json!({"source": source("main"), "revision": commit('2'), "dryRun": is_dry_run});
            copy.set_field("operation", Some(json!({"sync": sync, "initiatedBy": {"username": "admin"}})));
            let kept = kept_spec(&wanted, &copy).map(|spec| spec.targets()[0].clone());
            assert_eq!(kept, expected.map(commit), "dry run: {is_dry_run}");
        }
    }

    #[test]
    fn sync_that_is_open_during_a_look_deploys_the_pin() {
        let of_pin = json!({"prune": true, "source": source(&commit('1')), "revision": commit('1')});
        let plain = json!({"prune": true});
        let named = json!({"revision": commit('2')});
        for (case, purpose, sync, phase, expected) in [
            ("waiting", "look", &plain, None, &of_pin),
            ("to be retried", "look", &plain, Some("Running"), &of_pin),
            ("with its own revision", "look", &named, None, &named),
            ("before another pin", "step", &plain, None, &plain),
        ] {
            let mut copy = application(&commit('1'), "old");
            copy.set_field("operation", Some(json!({"sync": sync})));
            let state = phase.map(|phase| json!({"phase": phase, "operation": {"sync": sync}}));
            copy.set_field("status", Some(json!({"operationState": state})));
            let mut next = copy.clone();
            next.set_field("spec", Some(json!({"source": source("main")})));
            next.annotate(annotation::ROLLOUT_PIN, purpose);

            let decision = with_open_sync_pinned(Decision::Replace(Box::new(next)), Some(&copy));
            let Decision::Replace(written) = decision else { panic!("{case}: nothing is written") };
            assert_eq!(written.data["operation"]["sync"], *expected, "{case}");
            let retried = Application::of(&written).last_operation().map(|it| &it.json()["sync"]);
            assert_eq!(retried, phase.map(|_| expected), "{case}");
        }
    }

    #[test]
    fn commit_of_a_rolling_sync_is_kept() {
        for (purpose, purpose_of_copy, expected) in
            [("step", None, Some('2')), ("stay", None, Some('2')), ("step", Some("look"), None)]
        {
            let mut wanted = application(&commit('1'), "new");
            wanted.annotate(annotation::ROLLOUT_PIN, purpose);
            let mut copy = application("main", "old");
            copy.set_field("spec", Some(json!({"source": source("main")})));
            if let Some(purpose) = purpose_of_copy {
                copy.annotate(annotation::ROLLOUT_PIN, purpose);
            }
            let state = json!({
                "operation": {"initiatedBy": {"username": "applicationset-controller"}},
                "syncResult": {"source": source("main"), "revision": commit('2')},
            });
            copy.set_field("status", Some(json!({"operationState": state})));
            let kept = kept_spec(&wanted, &copy).map(|spec| spec.targets()[0].clone());
            assert_eq!(kept, expected.map(commit), "{purpose} after {purpose_of_copy:?}");
        }
    }

    #[test]
    fn rolling_sync_without_a_result_is_kept_at_the_newest_commit() {
        let request = |is_dry_run| {
            let initiator = json!({"username": "applicationset-controller", "automated": true});
            json!({"sync": {"dryRun": is_dry_run}, "initiatedBy": initiator})
        };
        let result = |digit| json!({"source": source("main"), "revision": commit(digit)});
        // The pin and the history have commit 1, and the last comparison has found commit 2.
        for (case, is_dry_run, result_of_state, expected) in [
            ("begun", false, None, Some('2')),
            (
                "blocked by a sync window",
                false,
                Some(json!({"source": source("main"), "revision": ""})),
                Some('2'),
            ),
            ("resolved to the pin", false, Some(result('1')), None),
            ("resolved to a later commit", false, Some(result('3')), Some('3')),
            ("dry run", true, None, None),
        ] {
            let mut wanted = application(&commit('1'), "new");
            wanted.annotate(annotation::ROLLOUT_PIN, "step");
            let mut copy = application("main", "old");
            copy.set_field("spec", Some(json!({"source": source("main")})));
            copy.set_field("operation", Some(request(is_dry_run)));
            let status = json!({
                "sync": {"status": "OutOfSync", "revision": commit('2'), "comparedTo": {"source": source("main")}},
                "history": [result('1')],
                "operationState": {"phase": "Running", "operation": request(is_dry_run), "syncResult": result_of_state},
            });
            copy.set_field("status", Some(status));
            let kept = kept_spec(&wanted, &copy).map(|spec| spec.targets()[0].clone());
            assert_eq!(kept, expected.map(commit), "{case}");
        }
    }

    #[test]
    fn pin_of_the_newest_commit_replaces_an_older_sync() {
        let mut wanted = application(&commit('2'), "new");
        wanted.annotate(annotation::ROLLOUT_PIN, "step");
        let mut copy = application("main", "old");
        let sync =
            json!({"status": "Synced", "revision": commit('2'), "comparedTo": {"source": source("main")}});
        let history = json!([{"source": source("main"), "revision": commit('1')}]);
        copy.set_field("status", Some(json!({"sync": sync, "history": history})));
        assert_eq!(kept_spec(&wanted, &copy), None);
    }
}
