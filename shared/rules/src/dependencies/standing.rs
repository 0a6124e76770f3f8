//! Judges how far a dependency has come.

use std::collections::BTreeSet;

use jiff::Timestamp;
use tiphys_model::argocd::{Application, HealthStatus, SyncStatus, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Object, ResourceKey};

use super::dependent::Step;
use super::{Clock, Wait};
use crate::pinning::{Revisions, Spec};
use crate::readiness::evidence::Evidence;
use crate::readiness::{Readiness, Status};
use crate::sync::rollout_mark::RolloutMark;

/// The evidence about a dependency since the end of its last sync.
#[derive(Debug)]
pub(super) struct SinceSync {
    /// The end of that sync, as Argo CD has written it.
    sync_ended: Option<String>,
    evidence: Evidence,
}

impl SinceSync {
    fn new(copy: &Object, now: Timestamp) -> Self {
        let sync_ended = Application::of(copy).operation_finished_at().map(str::to_owned);
        Self { sync_ended, evidence: Evidence::new(Spec::of_application(copy), now) }
    }

    /// Returns the evidence with which a restart releases nothing: if the dependency is OutOfSync, it has drifted.
    pub(super) fn after_restart(copy: &Object, now: Timestamp) -> Self {
        let mut assumed = Self::new(copy, now);
        assumed.evidence.was_synced = true;
        assumed
    }
}

/// The state of a dependency, as its dependents see it.
#[derive(Debug)]
pub(super) struct Standing {
    pub(super) key: ResourceKey,
    /// The spec that its owner wants.
    pub(super) wanted: Spec,
    /// The branches that `wanted` follows.
    pub(super) branches: BTreeSet<String>,
    /// The commit of each of these branches in Argo CD's last comparison, whether or not it is ready there. The map is empty if
    /// they are not known.
    pub(super) revisions: Revisions,
    /// The reason for which it is not ready at `revisions`.
    pub(super) unready: Option<Wait>,
    /// The reason for which it is not at rest: it is not ready, is about to change, or has a dependency that is not at rest.
    pub(super) unsettled: Option<Wait>,
    /// The reason for which it waits itself.
    pub(super) behind: Option<Wait>,
    /// True if its copy follows a branch, so that a refresh can find a commit.
    pub(super) floats: bool,
    /// True if its readiness is known only after a refresh, which nobody has requested yet.
    pub(super) needs_refresh: bool,
    /// When its copy was created, or `None` if it has none yet.
    pub(super) created: Option<Timestamp>,
    /// The name of the rollout that holds it.
    pub(super) rollout: Option<String>,
}

impl Standing {
    /// Judges a dependency by the status of its `copy`. If it is a dependent itself, `step` tells how it has fared in this plan.
    pub(super) fn new(
        key: &ResourceKey,
        original: &Object,
        copy: Option<&Object>,
        step: Option<Step>,
        observed: &mut Option<SinceSync>,
        clock: &mut Clock,
    ) -> Self {
        let wanted = Spec::of_application(original);
        let step = step.unwrap_or_else(|| Step::at_rest(wanted.clone()));
        let behind = match step.wait {
            Some(Wait::Mistake(_)) => {
                Some(Wait::for_application(key, "has a mistake in its own dependencies"))
            }
            other @ (Some(Wait::For(_) | Wait::Moment) | None) => other,
        };

        let mut revisions = Revisions::new();
        let mut is_refreshing = false;
        let mut needs_refresh = false;
        let unready = match copy {
            _ if !step.is_current => Some(behind.clone().unwrap_or(Wait::Moment)),
            None => Some(Wait::for_application(key, "has not been created on the cluster")),
            Some(copy) if copy.is_deleting() => Some(Wait::for_application(key, "is being deleted")),
            Some(copy) => {
                let status = Status::of(copy);
                let deployed = with_hydrated_source(&step.before, copy);
                let compared = status.revisions_of(&deployed);
                revisions = compared.and_then(|compared| wanted.resolve(compared)).unwrap_or_default();
                is_refreshing = status.is_refreshing;
                let unready = obstacle(key, copy, &status, &deployed, observed, clock);
                let due_at = observed.as_ref().and_then(|observed| observed.evidence.refresh_due_at());
                needs_refresh = !is_refreshing && due_at.is_some_and(|due_at| !clock.awaits(due_at));
                unready
            }
        };
        let reasons = [
            behind.clone(),
            unready.clone(),
            step.unsettled_above,
            is_refreshing.then(|| Wait::for_application(key, "is being refreshed")),
            step.has_moved.then_some(Wait::Moment),
        ];
        Self {
            key: key.clone(),
            branches: wanted.branches().flatten().collect(),
            wanted,
            revisions,
            unready,
            unsettled: reasons.into_iter().flatten().next(),
            behind,
            floats: copy.is_some() && step.before.floats(),
            needs_refresh,
            created: copy.and_then(|copy| copy.metadata.creation_timestamp.as_ref()).map(|time| time.0),
            rollout: rollout_of(original),
        }
    }
}

/// Returns the name of the rollout that holds an Application, if one does.
pub(super) fn rollout_of(application: &Object) -> Option<String> {
    RolloutMark::of(application).filter(|mark| !mark.is_released).map(|mark| mark.rollout)
}

/// Returns the spec that Argo CD compares. One with the source hydrator names no source, so that is taken from the status.
fn with_hydrated_source(spec: &Spec, copy: &Object) -> Spec {
    if !spec.is_hydrated() {
        return spec.clone();
    }
    let status = Application::of(copy).status();
    let with_source = status.sync().compared_to().and_then(|compared| spec.with_sources(compared.sources()));
    with_source.unwrap_or_else(|| spec.clone())
}

/// Returns true if an Application is out of sync, and its automated sync passes over commits to other Applications' files.
fn may_stay_out_of_sync(copy: &Object) -> bool {
    let application = Application::of(copy);
    copy.annotation(annotation::GENERATE_PATHS).is_some()
        && application.sync_status() == Some(SyncStatus::OutOfSync)
        && !application.has_operation()
        && application.spec().sync_policy().automated().is_some_and(|automated| !automated.heals_itself())
}

/// Returns why a dependency is not ready at `spec`, or `None` if it is.
///
/// The message has none of Argo CD's own, which can change every second. Each new one would be a write for every dependent.
fn obstacle(
    key: &ResourceKey,
    copy: &Object,
    status: &Status,
    spec: &Spec,
    observed: &mut Option<SinceSync>,
    clock: &mut Clock,
) -> Option<Wait> {
    let application = Application::of(copy);
    observed.take_if(|observed| observed.sync_ended.as_deref() != application.operation_finished_at());
    let evidence = &mut observed.get_or_insert_with(|| SinceSync::new(copy, clock.now)).evidence;
    evidence.add(status.assess(spec, None), None, clock.now);
    let state = match evidence.readiness() {
        Readiness::Ready => return clock.awaits(clock.now + evidence.uncertain_for()).then_some(Wait::Moment),
        Readiness::Drifted => "has drifted from Git: sync it, or add the difference to its ignoreDifferences".to_owned(),
        Readiness::Pending if evidence.refresh_due_at().is_some() => "is not compared with its last sync yet".to_owned(),
        Readiness::Pending if application.health_status() == Some(HealthStatus::Suspended) => {
            format!("is {}", HealthStatus::Suspended)
        }
        Readiness::Pending if !spec.is_automated() && !application.has_operation() => {
            "is not synced, and has no automated sync".to_owned()
        }
        Readiness::Pending if status.is_about(spec) && may_stay_out_of_sync(copy) => {
            "is OutOfSync, and needs a manual sync or selfHeal unless the commit touches its manifest-generate-paths".to_owned()
        }
        Readiness::Pending => "is not synced yet".to_owned(),
        Readiness::Unhealthy | Readiness::Degraded => {
            format!("is {}", application.health_status().unwrap_or(HealthStatus::Unknown))
        }
        Readiness::SyncFailed | Readiness::NeedsSync => {
            "has failed its last sync, and needs another".to_owned()
        }
        Readiness::Unrendered => "cannot be compared with its source".to_owned(),
    };
    Some(Wait::for_application(key, &state))
}
