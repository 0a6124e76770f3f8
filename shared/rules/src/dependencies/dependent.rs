//! Decides which spec one dependent has.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use tiphys_model::argocd::{Application, Operation, SyncOperation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Object, ResourceKey};

use super::standing::{Standing, rollout_of};
use super::{Clock, QUIET, Wait, names};
use crate::pinning::{Revisions, Spec};
use crate::readiness::{Readiness, Status, deployments};
use crate::rollout_pin::{Pin, Purpose, is_arriving};
use crate::sync::resync::digest;
use crate::sync::{held_spec, refused};

/// Decides by which rule a dependent gets its next spec. It is `Following` whenever it has the spec that it would get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// It lacks at most commits, and takes each one at which its direct dependencies are ready. Any other difference leads to
    /// `Changed`.
    Following,
    /// It may differ by more than commits, or be ahead of its dependencies. The next plan leads to `Gathering`.
    Changed,
    /// It waits until this time, and until its dependencies are at rest. Then it gets its spec, and is `Following`.
    Gathering { until: Timestamp },
}

/// The result of one plan for a dependent, as far as its own dependents need it.
pub(super) struct Step {
    /// The spec that it had before this plan. Its status can only be about that one.
    pub(super) before: Spec,
    /// True if `before` is the wanted spec at commits that have come from the dependencies, so that others may follow it.
    pub(super) is_current: bool,
    /// True if this plan has given it another spec.
    pub(super) has_moved: bool,
    pub(super) wait: Option<Wait>,
    /// The reason for which one of its dependencies is not at rest.
    pub(super) unsettled_above: Option<Wait>,
}

impl Step {
    /// Returns the step of an Application that has this spec, and waits for nothing.
    pub(super) fn at_rest(spec: Spec) -> Self {
        Self { before: spec, is_current: true, has_moved: false, wait: None, unsettled_above: None }
    }
}

/// The specs before and after a copy was pinned to the commit that it ran. The copy cannot tell such a pin from a step, which
/// a sync of an older commit must not move.
#[derive(Debug)]
struct PinInPlace {
    followed: Spec,
    pinned: Spec,
}

impl PinInPlace {
    /// Returns the spec that pins the same sources to the commits of `running`.
    fn moved_to(&self, running: &Spec) -> Spec {
        let mut targets = self.followed.targets().to_vec();
        for ((target, pin), commit) in targets.iter_mut().zip(self.pinned.targets()).zip(running.targets()) {
            if target != pin {
                target.clone_from(commit);
            }
        }
        self.followed.with_targets(targets)
    }
}

/// The memory about an Application that has dependencies.
#[derive(Debug)]
pub(super) struct Dependent {
    /// The last desired state.
    original: Arc<Object>,
    /// The spec of `original`.
    wanted: Spec,
    /// The spec that the copy may have.
    given: Spec,
    stage: Stage,
    /// The branches that it shares with its dependencies, and that are therefore pinned.
    shared: BTreeSet<String>,
    /// The dependencies from which it gets its commits, including those that have left the shared branch since.
    commit_sources: BTreeSet<ResourceKey>,
    /// The spec to which it returns when its rollout has looked for commits.
    before_look: Option<Spec>,
    /// The spec to which it returns if a user's sync is withdrawn before it has begun.
    before_sync: Option<Spec>,
    last_pin_in_place: Option<PinInPlace>,
    /// True if its dependencies are to be refreshed.
    needs_refresh: bool,
    /// True if its copy has to get other commit sources, or another spec because of a withdrawn or late sync.
    is_unwritten: bool,
    /// The revisions of its dependencies when they were last refreshed because those differed.
    disagreement: Vec<Revisions>,
    has_git: bool,
}

impl Dependent {
    /// Begins with the spec of the `existing` copy. Without a copy, or if that is of another Application, it begins as a new one.
    pub(super) fn new(original: &Arc<Object>, existing: Option<&Object>, has_git: bool) -> Self {
        // After a failover or a restore, the same Application can have another UID.
        let is_same = |copy: &&Object| match copy.source_uid() {
            Some(uid) if Some(&uid) == original.source_uid().as_ref() => true,
            Some(_) => held_spec::as_wanted(copy).field("spec") == original.field("spec"),
            None => false,
        };
        let wanted = Spec::of_application(original);
        let existing = existing.filter(is_same);
        let given = existing.map_or_else(|| wanted.without_automated_sync(), Spec::of_application);
        let mut dependent = Self {
            original: Arc::clone(original),
            wanted,
            given,
            stage: Stage::Changed,
            shared: BTreeSet::new(),
            commit_sources: existing.map(held_spec::commit_sources).unwrap_or_default(),
            before_look: None,
            before_sync: None,
            last_pin_in_place: None,
            needs_refresh: false,
            is_unwritten: false,
            disagreement: Vec::new(),
            has_git,
        };
        dependent.give_at_once();
        dependent
    }

    /// Returns true if this desired state is of the same original.
    pub(super) fn is_of(&self, original: &Object) -> bool {
        self.original.source_uid() == original.source_uid()
    }

    /// Takes the present desired state of the same original.
    pub(super) fn set_wanted(&mut self, original: &Arc<Object>) {
        // The reconciler replaces a desired state by the form in which the API server has stored it. That is no edit.
        if Arc::ptr_eq(&self.original, original) || digest::is_altered(original) {
            return;
        }
        let wanted = Spec::of_application(original);
        if wanted != self.wanted || !names(original).eq(names(&self.original)) {
            self.stage = Stage::Changed;
        }
        if !wanted.branches().eq(self.wanted.branches()) {
            self.commit_sources.clear();
        }
        if Pin::of(original).is_some_and(|pin| pin.purpose == Purpose::Look) {
            self.before_look.get_or_insert_with(|| self.given.clone());
        } else if let Some(before) = self.before_look.take() {
            self.given = before;
        }
        self.original = Arc::clone(original);
        self.wanted = wanted;
        self.give_at_once();
    }

    /// Gives it as much of the wanted spec as needs no wait. Without automated sync, a spec deploys nothing.
    fn give_at_once(&mut self) {
        let cannot_be_held = self.given.is_automated() && !self.has_git;
        if !self.wanted.is_automated() || cannot_be_held {
            self.given = self.wanted.clone();
        } else if !self.given.is_automated() {
            self.given = self.wanted.without_automated_sync();
        }
    }

    /// Draws the conclusions from its copy that need no plan.
    pub(super) fn on_copy(&mut self, copy: &Object) {
        if copy.source_uid() == self.original.source_uid() {
            self.undo_withdrawn_sync(copy);
            self.follow_late_sync(copy);
            self.apply_rollout_pin(copy);
        }
    }

    fn undo_withdrawn_sync(&mut self, copy: &Object) {
        // The agent removes the last result when it sets a sync, so a withdrawn one leaves none.
        let application = Application::of(copy);
        if self.before_sync.is_some()
            && !application.has_operation()
            && Spec::of_application(copy) == self.given
        {
            let before = self.before_sync.take();
            if let (Some(before), None) = (before, application.operation_phase()) {
                self.given = before;
                self.stage = Stage::Changed;
                self.is_unwritten = true;
            }
        }
    }

    /// Moves a pin in place to the commit of a sync that Argo CD has started from its last comparison with the branch (`autoSync`,
    /// 3.4 to 3.6). The pin would otherwise take the workload back.
    fn follow_late_sync(&mut self, copy: &Object) {
        let Some(pin) = self.last_pin_in_place.as_mut().filter(|pin| pin.pinned == self.given) else {
            return;
        };
        let Some(running) = deployments::automated_sync_of_branch(copy) else { return };
        pin.pinned = pin.moved_to(&running);
        if pin.pinned != self.given {
            self.given = pin.pinned.clone();
            self.stage = Stage::Changed;
            self.is_unwritten = true;
        }
    }

    fn give_pin_in_place(&mut self, pinned: Spec) {
        let followed = std::mem::replace(&mut self.given, pinned.clone());
        self.last_pin_in_place = Some(PinInPlace { followed, pinned });
    }

    fn apply_rollout_pin(&mut self, copy: &Object) {
        let is_urgent = Pin::of(&self.original).is_some_and(|pin| !pin.purpose.waits_for_dependencies());
        if is_urgent && is_arriving(&self.original, copy) {
            self.given = self.wanted.clone();
            self.before_sync = None;
            self.last_pin_in_place = None;
        } else if self.given.floats() && !self.wanted.floats() && rollout_of(&self.original).is_some() {
            // While a step waits, the copy must not follow a branch past the rollout.
            let found = Status::of(copy)
                .exact_spec(&self.given)
                .filter(|found| found.targets() == self.wanted.targets());
            match found.or_else(|| deployments::last_begun(copy, &self.given)) {
                Some(pinned) => self.give_pin_in_place(pinned),
                None => self.given = self.wanted.without_automated_sync(),
            }
        }
    }

    /// Returns true if it is on a rollout's scout, and its status is about commits that have come from its dependencies.
    pub(super) fn stands_for_branches(&self, copy: &Object) -> bool {
        self.stage == Stage::Following
            && !self.shared.is_empty()
            && rollout_of(&self.original).is_some()
            && Status::of(copy).is_about(&self.given)
    }

    /// Returns the desired state `original` with the spec that the copy may have.
    pub(super) fn copy(&self, original: Arc<Object>) -> Arc<Object> {
        if self.given == self.wanted {
            return original;
        }
        let spec = self.given.complete(Application::of(&original).spec().json());
        let mut held = held_spec::hold_for_dependencies(&original, spec, &self.commit_sources);
        // Users turn `selfHeal` or `prune` off to repair something by hand, which must not wait for a broken dependency.
        if !self.given.has_shape_of(&self.wanted) {
            refused::stop_automation(&mut held, &original);
        }
        Arc::new(held)
    }

    /// Gives it the wanted spec, pinned to the revisions of a user's sync as far as that names them.
    pub(super) fn follow_sync(&mut self, sync: SyncOperation<'_>) {
        let requested: Vec<String> = sync.revisions().iter().map(str::to_owned).collect();
        let revisions = self.wanted.resolve(&requested).unwrap_or_default();
        let synced = self.pin(&self.wanted, &revisions);
        self.before_look = None;
        if self.wanted.is_automated() && synced != self.given {
            self.before_sync = Some(std::mem::replace(&mut self.given, synced));
            self.stage = Stage::Changed;
        }
    }

    pub(super) fn on_refresh(&mut self) {
        self.needs_refresh |= !self.shared.is_empty();
    }

    /// Returns true once for each time that its dependencies are to be refreshed.
    pub(super) fn take_refresh(&mut self) -> bool {
        std::mem::take(&mut self.needs_refresh)
    }

    /// Leaves it as it is, until a user changes its dependencies.
    pub(super) fn stop(&mut self, wait: Wait) -> Step {
        self.stage = Stage::Changed;
        Step { is_current: false, wait: Some(wait), ..Step::at_rest(self.given.clone()) }
    }

    /// Gives it the spec that its dependencies allow.
    pub(super) fn step(
        &mut self,
        copy: Option<&Object>,
        dependencies: &[&Standing],
        clock: &mut Clock,
    ) -> Step {
        if let Some(source) = dependencies.iter().find(|it| self.is_left_by(it)) {
            self.shared = self.wanted.branches().flatten().collect();
            let before = self.given.clone();
            self.pin_in_place(copy);
            let state =
                "has left the branch that both followed: put it back, or take it out of tiphys.io/depends-on";
            let has_moved = self.given != before;
            return Step { has_moved, ..self.stop(Wait::for_application(&source.key, state)) };
        }
        let shared = self.shared_with(dependencies);
        let commit_sources = dependencies.iter().filter(|it| !it.branches.is_disjoint(&shared));
        let commit_sources: BTreeSet<ResourceKey> = commit_sources.map(|it| it.key.clone()).collect();
        self.is_unwritten |= commit_sources != self.commit_sources;
        self.commit_sources = commit_sources;
        if shared != self.shared {
            self.shared = shared;
            self.stage = Stage::Changed;
        }
        let unsettled_above = dependencies.iter().find_map(|it| it.unsettled.clone());
        let step = Step { unsettled_above, ..Step::at_rest(self.given.clone()) };

        let target = self.target(dependencies);
        if target.as_ref() == Some(&self.given) {
            self.stage = Stage::Following;
            // A commit that is held back from a dependency is held back from this Application, too.
            let mut followed = dependencies.iter().filter(|it| !it.branches.is_disjoint(&self.shared));
            return Step { wait: followed.find_map(|it| it.behind.clone()), ..step };
        }

        let is_current = self.stage == Stage::Following;
        if self.stage == Stage::Changed {
            self.begin_gathering(dependencies, clock.now);
        }
        let mut wait = match self.stage {
            Stage::Following if target.is_some() => dependencies.iter().find_map(|it| it.unready.clone()),
            Stage::Following | Stage::Changed => step.unsettled_above.clone(),
            Stage::Gathering { until } => {
                let quiet = clock.awaits(until).then_some(Wait::Moment);
                step.unsettled_above.clone().or(quiet)
            }
        };
        match target {
            _ if wait.is_some() => self.pin_in_place(copy),
            Some(target) => {
                self.given = target;
                self.before_sync = None;
                self.stage = Stage::Following;
            }
            None => wait = Some(self.await_agreement(dependencies)),
        }
        Step { is_current, has_moved: self.given != step.before, wait, ..step }
    }

    /// Returns true if a dependency has given it commits, and has been set to another revision since.
    /// The pin of a rollout that does not select both Applications lasts for ever, so it only causes a warning.
    fn is_left_by(&self, dependency: &Standing) -> bool {
        let is_in_other_rollout =
            dependency.rollout.is_some() && dependency.rollout != rollout_of(&self.original);
        self.commit_sources.contains(&dependency.key)
            && self.wanted.is_automated()
            && self.shared_with(&[dependency]).is_empty()
            && self.wanted.diverges_from(&dependency.wanted)
            && !is_in_other_rollout
    }

    /// Returns true once after each change of its copy that is no step.
    pub(super) fn take_unwritten(&mut self) -> bool {
        std::mem::take(&mut self.is_unwritten)
    }

    /// Returns the branches that have to be pinned.
    fn shared_with(&self, dependencies: &[&Standing]) -> BTreeSet<String> {
        if !self.has_git || !self.wanted.is_automated() {
            return BTreeSet::new();
        }
        let is_shared = |branch: &String| dependencies.iter().any(|it| it.branches.contains(branch));
        self.wanted.branches().flatten().filter(is_shared).collect()
    }

    /// Returns the wanted spec at the commits of the dependencies, or `None` if those differ or are not known.
    fn target(&self, dependencies: &[&Standing]) -> Option<Spec> {
        let mut revisions = Revisions::new();
        for dependency in dependencies {
            for branch in dependency.branches.intersection(&self.shared) {
                let revision = dependency.revisions.get(branch)?;
                if revisions.insert(branch.clone(), revision.clone()).is_some_and(|other| other != *revision)
                {
                    return None;
                }
            }
        }
        Some(self.pin(&self.wanted, &revisions))
    }

    /// Returns `spec` with those shared branches pinned that `revisions` has.
    fn pin(&self, spec: &Spec, revisions: &Revisions) -> Spec {
        let mut targets = spec.targets().to_vec();
        for (target, branch) in targets.iter_mut().zip(spec.branches()) {
            let shared = branch.filter(|branch| self.shared.contains(branch));
            if let Some(revision) = shared.and_then(|branch| revisions.get(&branch)) {
                target.clone_from(revision);
            }
        }
        spec.with_targets(targets)
    }

    /// Begins the time in which the same change can reach the dependencies. Those of a new cluster need none, because they have
    /// only just arrived.
    fn begin_gathering(&mut self, dependencies: &[&Standing], now: Timestamp) {
        let are_new = dependencies
            .iter()
            .all(|it| it.created.is_none_or(|created| now.duration_since(created) < QUIET));
        self.needs_refresh |= !are_new;
        self.stage = Stage::Gathering { until: if are_new { now } else { now + QUIET } };
    }

    /// Returns the wait for dependencies that are at rest at different commits. Argo CD polls each at its own time, so with frequent
    /// commits they might never agree without a refresh.
    fn await_agreement(&mut self, dependencies: &[&Standing]) -> Wait {
        let revisions: Vec<Revisions> = dependencies.iter().map(|it| it.revisions.clone()).collect();
        self.needs_refresh |= revisions != self.disagreement;
        self.disagreement = revisions;
        Wait::For("waits until its dependencies are at the same commit".to_owned())
    }

    /// Pins a waiting copy that still follows a shared branch, as one does that has just got the annotation, to the commit that it
    /// runs.
    fn pin_in_place(&mut self, copy: Option<&Object>) {
        let follows_shared = self.given.branches().flatten().any(|branch| self.shared.contains(&branch));
        let Some(copy) = copy else { return };
        if !follows_shared || Application::of(copy).spec().sync_policy().automated().is_none() {
            return;
        }
        let status = Status::of(copy);
        // A sync that is under way may deploy a newer commit than that of the status.
        let assessment = status.assess(&self.given, None);
        if (assessment.readiness != Readiness::Pending || assessment.needs_comparison)
            && let Some(revisions) = status.revisions_of(&self.given).and_then(|it| self.given.resolve(it))
        {
            self.give_pin_in_place(self.pin(&self.given, &revisions));
        }
    }

    /// Returns the message for users if it can be deployed before its dependencies are ready.
    pub(super) fn warning(&self, copy: Option<&Object>, dependencies: &[&Standing]) -> Option<String> {
        if !self.wanted.is_automated() {
            let last = Application::of(copy?).last_operation();
            return last.is_some_and(Operation::is_progressive_sync).then(|| {
                "the progressive syncs of an ApplicationSet do not wait for dependencies: use automated sync with a gated \
                 rollout instead"
                    .to_owned()
            });
        }
        if !self.has_git {
            return Some(
                "this cluster has no Git access, so only the first deployment waits for dependencies, and new commits and \
                 edits do not"
                    .to_owned(),
            );
        }
        let own_rollout = rollout_of(&self.original);
        let is_outrun = |dependency: &&&Standing| {
            // A rollout gives both the same commit if they follow one branch.
            let are_pins_complete = own_rollout.is_some()
                && dependency.rollout == own_rollout
                && dependency.unsettled.is_none()
                && self.given == self.wanted;
            // Each of two rollouts takes a commit through its waves at its own pace.
            let has_other_rollout = own_rollout.is_some()
                && dependency.rollout.is_some()
                && dependency.rollout != own_rollout
                && self.wanted.shares_repository_with(&dependency.wanted);
            self.given.diverges_from(&dependency.wanted)
                || has_other_rollout
                || (are_pins_complete && self.given.has_other_revision_than(&dependency.wanted))
        };
        let outrun = dependencies.iter().find(is_outrun)?;
        let name = &outrun.key.name;
        Some(match &outrun.rollout {
            Some(rollout) if outrun.rollout != own_rollout => format!(
                "rollout {rollout} pins {name}, but not this Application, whose new commits therefore do not wait: let the \
                 rollout select both"
            ),
            Some(_) | None => {
                format!(
                    "new commits do not wait for {name}, because it has another targetRevision in the same repository"
                )
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(targets: [&str; 2]) -> Spec {
        let source =
            |target| json!({"repoURL": "https://git.example.com/shop.git", "targetRevision": target});
        let application = json!({"metadata": {}, "spec": {"sources": targets.map(source)}});
        Spec::of_application(&serde_json::from_value(application).unwrap())
    }

    #[test]
    fn pin_in_place_moves_only_the_sources_that_it_has_pinned() {
        let [first, second, third] = ["1", "2", "3"].map(|digit| digit.repeat(40));
        let pin = PinInPlace { followed: spec(["main", "values"]), pinned: spec([&first, "values"]) };
        assert_eq!(pin.moved_to(&spec([&second, &third])).targets(), [second.as_str(), "values"]);
    }
}
