//! The record of one Application, and the steps that change it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_model::Object;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::object::ObjectExt as _;

use super::{Change, MAX_UNDONE, keep_last};
use crate::pinning::{DeploymentId, Spec};
use crate::readiness::deployments;
use crate::rollout_pin::{Pin, Purpose};
use crate::sync::rollout_mark::RolloutMark;

/// The entries of one agent, by `NAMESPACE/NAME` of the Application at the control plane.
pub type Entries = BTreeMap<String, Entry>;

/// The record of one Application that a rollout holds, which means that this record, and not the original, decides which spec
/// the cluster gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// Name of the rollout that holds the Application.
    pub rollout: String,
    /// Increases each time that the cluster gets another pinned spec, or `at` or `rollout` changes. The agent refuses a spec with
    /// a lower version than its copy has.
    pub version: u64,
    /// When `version` last increased.
    pub since: Timestamp,
    pub at: At,
    /// The spec of the last accepted change that the cluster has got or, before any, the one with which the rollout took the
    /// Application over. A rollback returns to it.
    pub accepted: Spec,
    /// True if the accepted spec comes from the cluster's own report, so that nobody may ever have written it at the control plane.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reported: bool,
    /// The spec that the cluster has in place of the accepted one, and that a rollback takes away: that of an unaccepted
    /// change, or the `late` one until the cluster has voted yes on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trial: Option<Spec>,
    /// The spec that the last captured change has for this Application, or `None` if it has none or that was accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Next>,
    /// The spec of the newest accepted change, if that was accepted without this cluster. The cluster is a latecomer then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub late: Option<Spec>,
    /// The specs that the last accepted changes have replaced, the oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub formers: Vec<Former>,
    /// Since when the Application has been missing at the control plane, or `None` while it exists. The entry is kept for a day,
    /// and an Application that is created again in that time goes on with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone: Option<Timestamp>,
    /// Why the cluster has its pinned spec. It is `None` in an entry that an earlier release has written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purpose: Option<Purpose>,
    /// The last deployment to which the cluster is known to have followed its branches, and which a pin may therefore replace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<DeploymentId>,
    /// True if the trial comes from the cluster's own report, because it had deployed that before its pin arrived.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_trial_reported: bool,
    /// Takes the place of `next` if the cluster has no part in that change, because it may run a newer commit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skipped: Option<Next>,
    /// Set while the accepted spec only stands in for the first one that the cluster may deploy, and so lacks automated sync.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newcomer: Option<Newcomer>,
}

/// The kind of a new Application that cannot simply begin with the accepted commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Newcomer {
    /// Its cluster is new. It needs no change if the accepted commits and specs are the newest.
    Cluster,
    /// It is added to a cluster that has other Applications, and goes through the waves.
    Workload,
}

/// Says which spec a cluster gets for an Application: the one that the rollout has pinned, or the original. It gets the original
/// if it looks for new commits on the rollout's behalf, or if the rollout has released the Application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum At {
    /// The cluster gets the entry's trial, or else its accepted spec.
    Pinned,
    /// The cluster gets the original spec and follows its branches, so that the rollout notices new commits.
    Scout,
    /// The cluster gets the original spec without automated sync. That is how a scout looks for commits without deploying
    /// them: after a rollback, and for a moment at a time during a change.
    Preview,
    /// The rollout no longer holds the Application, and the cluster gets the original spec.
    Released,
}

/// The spec that the last captured change has for one Application. Storing it deploys nothing: the cluster gets it as a trial
/// when its turn comes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Next {
    /// The [`Change::id`] of the change that this is a part of.
    pub change: String,
    pub spec: Spec,
    /// True once the cluster has been given this spec as its trial.
    #[serde(default)]
    pub is_given: bool,
    /// True if the cluster has had a rejected change before, whose sync may still be running.
    #[serde(default)]
    pub supersedes: bool,
    /// The start time of a failed sync that does not count as a no, because a user has asked for another try.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub overruled: Option<String>,
    /// True if the Application has been Synced at this spec, so that OutOfSync means drift. The planner knows that from its
    /// memory, and stores it here for the case of a restart.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_synced: bool,
}

/// A spec that was accepted until a change replaced it. It returns if a user undoes that change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Former {
    /// The [`Change::id`] of the change that has replaced the spec.
    replaced_by: String,
    /// The `targetRevision` of each source.
    revisions: Vec<String>,
    /// The whole spec is stored only if the change has edited more than revisions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    spec: Option<Spec>,
}

impl Next {
    pub(crate) fn new(change: &Change, spec: Spec) -> Self {
        Self {
            change: change.id.clone(),
            spec,
            is_given: false,
            supersedes: false,
            overruled: None,
            was_synced: false,
        }
    }
}

impl Entry {
    pub(crate) fn new(rollout: &str, accepted: Spec, now: Timestamp) -> Self {
        Self {
            rollout: rollout.to_owned(),
            version: 1,
            since: now,
            at: At::Pinned,
            accepted,
            is_reported: false,
            trial: None,
            next: None,
            late: None,
            formers: Vec::new(),
            gone: None,
            purpose: Some(Purpose::Step),
            replaces: None,
            is_trial_reported: false,
            skipped: None,
            newcomer: None,
        }
    }

    /// Returns the annotation that the Application's copy gets, by which its agent refuses older versions of this entry.
    pub fn mark(&self) -> RolloutMark {
        let Self { rollout, version, since, .. } = self;
        RolloutMark {
            rollout: rollout.clone(),
            version: *version,
            since: *since,
            is_released: !self.is_held(),
        }
    }

    /// Returns the annotation that tells the agent why it gets this spec, or `None` if it gets the original.
    fn pin(&self) -> Option<Pin> {
        let purpose = self.purpose?;
        match self.at {
            At::Pinned => Some(Pin { purpose, replaces: self.replaces.clone() }),
            At::Preview => Some(Pin { purpose: Purpose::Look, replaces: None }),
            At::Scout | At::Released => None,
        }
    }

    /// Gives an original that is about to be sent the spec and the annotations of this entry.
    pub fn write_into(&self, application: &mut Object) {
        let original = Application::of(application).spec().json();
        if let Some(spec) = self.spec(|| Spec::of(original)).map(|spec| spec.complete(original)) {
            application.set_field("spec", Some(spec));
        }
        application.annotate(annotation::ROLLOUT, self.mark().to_string());
        // A deletion gets no pin, or the agent might keep the spec that it has, with automated sync.
        if let Some(pin) = self.pin()
            && !application.is_deleting()
        {
            application.annotate(annotation::ROLLOUT_PIN, pin.to_string());
        }
    }

    /// Returns true if the Application is new, and its cluster may not deploy it yet.
    pub fn awaits_first_change(&self) -> bool {
        self.newcomer.is_some() && self.trial.is_none() && matches!(self.at, At::Pinned | At::Preview)
    }

    /// Returns true while the rollout controls the Application's spec, and false once it has released the Application.
    pub fn is_held(&self) -> bool {
        self.at != At::Released
    }

    /// Returns the spec that the cluster gets while the entry is `At::Pinned`: the trial, or else the accepted one. The result
    /// does not depend on `at`.
    pub fn pinned(&self) -> &Spec {
        self.trial.as_ref().unwrap_or(&self.accepted)
    }

    /// Returns the spec that the cluster gets, or `None` if it gets the original unchanged.
    pub fn spec(&self, original: impl FnOnce() -> Spec) -> Option<Spec> {
        match self.at {
            At::Pinned => Some(self.pinned().clone()),
            At::Preview => Some(original().without_automated_sync()),
            At::Scout | At::Released => None,
        }
    }

    pub(crate) fn next_of(&self, change: &Change) -> Option<&Next> {
        self.next.as_ref().filter(|next| next.change == change.id)
    }

    /// Returns the spec of the newest accepted change, whether the cluster has got it or not.
    pub fn newest_accepted(&self) -> &Spec {
        self.late.as_ref().unwrap_or(&self.accepted)
    }

    /// Returns the spec that this change has replaced, if it is the newest accepted one that has affected the entry.
    pub(crate) fn replaced_by(&self, change: &Change) -> Option<Spec> {
        let Former { spec, revisions, .. } = self.formers.last().filter(|it| it.replaced_by == change.id)?;
        Some(spec.clone().unwrap_or_else(|| self.newest_accepted().with_targets(revisions.clone())))
    }

    /// Returns true if the last accepted change has edited more than revisions.
    pub(crate) fn has_accepted_edit(&self) -> bool {
        self.formers.last().is_some_and(|former| former.spec.is_some())
    }

    /// Returns true if the cluster is a latecomer that has been given the accepted change, and has not voted yes yet.
    pub fn is_catching_up(&self) -> bool {
        self.late.is_some() && self.trial == self.late
    }

    /// Gives the cluster this change as its trial. Does nothing if the entry has no spec of this change.
    pub(crate) fn give(&mut self, change: &Change) {
        if let Some(next) = self.next.as_mut().filter(|next| next.change == change.id) {
            next.is_given = true;
            let spec = next.spec.clone();
            // The change contains the accepted one, which must not follow it.
            self.skip_late();
            self.step_to(spec);
        }
    }

    /// Gives the cluster the spec of a change as its trial.
    pub(crate) fn step_to(&mut self, spec: Spec) {
        if *self.pinned() != spec {
            self.purpose = Some(Purpose::Step);
        }
        self.trial = Some(spec);
        self.is_trial_reported = false;
    }

    /// Pins the cluster to a spec that it has deployed by itself. That is its trial, so that a rollback takes it away.
    pub(crate) fn stay_at(&mut self, running: Spec) {
        self.withdraw();
        self.trial = Some(running);
        self.is_trial_reported = true;
        self.purpose = Some(Purpose::Stay);
    }

    pub(crate) fn mark_as_rollback(&mut self) {
        self.purpose = Some(Purpose::Rollback);
    }

    /// Gives the cluster `spec`, which has the commits of the `accepted` change, in the place of a newcomer's stand-in or a
    /// reported trial. `original` is the Application's own spec.
    pub(crate) fn admit(&mut self, spec: Spec, original: &Spec, accepted: Option<&Change>) {
        // A newcomer's files may have come with that change, so undoing it must not deploy the commit before.
        if self.newcomer.take().is_some()
            && let Some(change @ Change { replaces: Some(baseline), .. }) = accepted
            && let Some(former) = original.without_automated_sync().pinned(&baseline.revisions)
        {
            let revisions = former.targets().to_vec();
            self.formers.push(Former { replaced_by: change.id.clone(), revisions, spec: Some(former) });
        }
        self.withdraw();
        self.accepted = spec;
        self.purpose = Some(Purpose::Step);
    }

    /// Notes that a change is accepted. If the cluster has not been given it, it keeps its spec and becomes a latecomer. Does
    /// nothing if the entry has no spec of this change.
    pub(crate) fn accept(&mut self, change: &Change) {
        let skipped = self.skipped.take().filter(|skipped| skipped.change == change.id);
        let may_be_ahead = skipped.is_some() && self.is_trial_reported;
        let Some(next) = skipped.or_else(|| self.next.take_if(|next| next.change == change.id)) else {
            return;
        };
        let replaced = self.newest_accepted().clone();
        if replaced != next.spec {
            let revisions = replaced.targets().to_vec();
            let spec = (!replaced.has_shape_of(&next.spec)).then_some(replaced);
            self.formers.push(Former { replaced_by: change.id.clone(), revisions, spec });
            keep_last(&mut self.formers, MAX_UNDONE);
        }
        let has_it = *self.pinned() == next.spec;
        self.late = Some(next.spec);
        if has_it {
            self.catch_up();
        } else if may_be_ahead {
            self.skip_late();
        }
    }

    /// Notes that a latecomer has got past the newest accepted change, so that a rollback returns to that one.
    pub(crate) fn skip_late(&mut self) {
        if self.is_catching_up() {
            self.trial = None;
            self.is_trial_reported = false;
        }
        if let Some(late) = self.late.take() {
            self.accepted = late;
            self.is_reported = false;
            self.newcomer = None;
        }
    }

    /// Gives a latecomer the newest accepted spec for good. Does nothing for other entries.
    pub(crate) fn catch_up(&mut self) {
        if self.late.is_some() {
            self.skip_late();
            self.trial = None;
            self.is_trial_reported = false;
        }
    }

    /// Returns to the spec that was accepted before this change. Does nothing if the entry is back already, or the change has
    /// not affected it.
    pub(crate) fn undo(&mut self, change: &Change, original: Option<&Spec>) {
        let undone = self.newest_accepted().clone();
        let former = match self.replaced_by(change) {
            Some(former) => {
                self.formers.pop();
                Some(former)
            }
            // An entry that is younger than the change has no former spec, but its branches have former revisions.
            None => original
                .filter(|original| original.pinned(&change.revisions).as_ref() == Some(&undone))
                .and_then(|original| original.pinned(&change.replaces.as_ref()?.revisions)),
        };
        let Some(former) = former.filter(|former| *former != undone) else { return };
        self.withdraw();
        self.mark_as_rollback();
        if self.late.is_some() {
            self.late = (former != self.accepted).then_some(former);
        } else {
            self.accepted = former;
        }
    }

    /// Takes the trial spec away from the cluster. Returns false if it had none.
    pub(crate) fn withdraw(&mut self) -> bool {
        if let Some(next) = &mut self.next {
            next.is_given = false;
        }
        self.is_trial_reported = false;
        let withdrawn = self.trial.take();
        if withdrawn.as_ref().is_some_and(|trial| *trial != self.accepted) {
            self.mark_as_rollback();
        }
        withdrawn.is_some()
    }

    /// Returns `next` as the successor of this entry, with a higher version if the cluster has to be told of it.
    pub(crate) fn followed_by(&self, mut next: Self, now: Timestamp) -> Self {
        let has_other_spec = next.at == At::Pinned && next.pinned() != self.pinned();
        if has_other_spec || next.at != self.at || next.rollout != self.rollout || next.pin() != self.pin() {
            next.purpose.get_or_insert(Purpose::Step);
            next.version = self.version.saturating_add(1);
            next.since = now;
        }
        next
    }

    /// Builds a new entry from a cluster's copy whose rollout annotation (its mark) is newer than the `known` entry, as after
    /// the record was lost or restored from a backup. With that entry, the cluster keeps the spec that it runs.
    ///
    /// Returns `None` if the copy has no mark, or its agent would accept `known`.
    pub fn recovered(known: Option<&Self>, copy: &Object, now: Timestamp) -> Option<Self> {
        let mark = RolloutMark::of(copy)?;
        if !mark.refuses(known.map(Self::mark).as_ref()) {
            return None;
        }
        let running = running_spec(copy, known);
        let mut entry = Self::new(&mark.rollout, running.clone(), now);
        entry.version = mark.version.saturating_add(1);
        entry.is_reported = true;
        entry.purpose = Some(Purpose::Stay);

        if mark.is_released {
            entry.at = At::Released;
        } else if let Some(known) = known.filter(|known| known.is_held() && known.rollout == mark.rollout) {
            if known.accepted == running {
                // The cluster has not been given the current change.
                entry.is_reported = known.is_reported;
                entry.next = known.next.clone().map(|next| Next { is_given: false, ..next });
                entry.late = known.late.clone();
                entry.formers = known.formers.clone();
            } else if let Some(next) = known.next.as_ref().filter(|next| next.spec == running) {
                // The cluster runs the current change as a trial, and can be rolled back.
                entry.is_reported = known.is_reported;
                entry.accepted = known.accepted.clone();
                entry.trial = Some(running);
                entry.next = Some(Next { is_given: true, ..next.clone() });
                entry.late = known.late.clone();
                entry.formers = known.formers.clone();
            }
        }
        Some(entry)
    }
}

/// Returns a spec with which the cluster of this copy stays as it is. Branches are pinned to the deployed revisions. If those are
/// unknown, automated sync is turned off instead.
fn running_spec(copy: &Object, known: Option<&Entry>) -> Spec {
    let written = Spec::of_application(copy);
    if !written.floats() {
        return written;
    }
    let Some(deployed) = deployments::deployed(copy, &written) else {
        return written.without_automated_sync();
    };
    // A scout lacks automated sync only while it looks for commits. A rollback to a spec without it would deploy nothing.
    match known.filter(|known| known.accepted.without_automated_sync().has_shape_of(&deployed)) {
        Some(known) => known.accepted.with_targets(deployed.targets().to_vec()),
        None => deployed,
    }
}
