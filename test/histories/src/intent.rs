//! What a team has asked for with its steps so far: the commits, the specs and the clusters. It says nothing of what is deployed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;

use crate::history::Version;
use crate::script::{Feature, Features};
use crate::step::{App, Change, Cluster, FleetStep, Notice, Operation, RolloutCommand, Step, Target};

/// The contents of a commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Commit {
    /// The first commit has the number 1.
    pub number: u32,
    /// The workload that is never healthy with this commit.
    pub broken: Option<App>,
    /// True if each directory has a volume claim.
    pub has_claims: bool,
    /// `web`, or `site` after the rename.
    pub frontend: App,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RolloutState {
    NotCreated,
    Exists,
    Deleted,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HookFault {
    Hangs,
    Fails,
}

#[derive(Clone, Debug)]
pub struct Intent {
    pub features: Features,
    pub head: Commit,
    earlier_commits: Vec<Commit>,
    /// The number of edits so far.
    edits: u32,
    is_edited_since_commit: bool,
    /// The commit in the `targetRevision` of `db`, unless that is the branch.
    pub db_revision: Option<u32>,
    pub clusters: BTreeSet<Cluster>,
    deleted_clusters: BTreeSet<Cluster>,
    pub rollout: RolloutState,
    pub(crate) paused: Vec<Cluster>,
    pub(crate) crashed: BTreeSet<Target>,
    pub broken_hooks: BTreeMap<Target, HookFault>,
    /// The Applications whose names their clusters have taken.
    pub refused: BTreeSet<Target>,
    /// The Applications that a person has taken off the newest commit. Argo CD does not return them to it by itself.
    pub(crate) overridden: BTreeSet<Target>,
}

impl Intent {
    pub fn new(features: &Features) -> Self {
        let mut clusters = BTreeSet::from([Cluster::First, Cluster::Second]);
        if features.has(Feature::TwoCanaries) {
            clusters.insert(Cluster::Third);
        }
        Self {
            features: features.clone(),
            head: Commit { number: 1, broken: None, has_claims: false, frontend: App::Web },
            earlier_commits: Vec::new(),
            edits: 0,
            is_edited_since_commit: false,
            db_revision: features.has(Feature::FixedDb).then_some(1),
            clusters,
            deleted_clusters: BTreeSet::new(),
            rollout: RolloutState::NotCreated,
            paused: Vec::new(),
            crashed: BTreeSet::new(),
            broken_hooks: BTreeMap::new(),
            refused: BTreeSet::new(),
            overridden: BTreeSet::new(),
        }
    }

    pub(crate) fn commit(&self, number: u32) -> Option<&Commit> {
        self.earlier_commits.iter().chain([&self.head]).find(|commit| commit.number == number)
    }

    pub fn apps(&self) -> Vec<App> {
        let db = self.features.has(Feature::Db).then_some(App::Db);
        db.into_iter().chain([self.head.frontend]).collect()
    }

    /// Returns the Applications that should exist.
    pub fn targets(&self) -> Vec<Target> {
        let of_cluster = |&cluster| self.apps().into_iter().map(move |app| Target { cluster, app });
        self.clusters.iter().flat_map(of_cluster).collect()
    }

    /// Returns the version that Git and the specs have.
    pub fn version(&self, app: App) -> Version {
        match app {
            App::Db => Version { commit: self.db_revision.unwrap_or(self.head.number), edit: 0 },
            App::Web | App::Site => Version { commit: self.head.number, edit: self.edits },
        }
    }

    pub fn has_db_left_branch(&self) -> bool {
        self.db_revision.is_some() && !self.features.has(Feature::FixedDb)
    }

    /// Returns the version that a workload should reach, or `None` if it should not exist.
    pub(crate) fn wanted(&self, target: Target) -> Option<Version> {
        self.targets().contains(&target).then(|| self.version(target.app))
    }

    /// Fails if a step has no meaning now.
    pub(crate) fn check(&self, step: Step) -> anyhow::Result<()> {
        let has = |feature| self.features.has(feature);
        match step {
            Step::Commit(change, _) => self.check_commit(change)?,
            Step::PinDb => {
                ensure!(has(Feature::Db) && self.db_revision.is_none(), "no db follows the branch");
                ensure!(!self.earlier_commits.is_empty(), "there is no earlier commit");
                ensure!(
                    !has(Feature::Rollout),
                    "the checker knows only one commit for each change of a rollout"
                );
            }
            Step::UnpinDb => {
                ensure!(self.has_db_left_branch(), "it needs `pin-db`");
            }
            Step::AddCluster(cluster) => {
                let is_known = self.clusters.contains(&cluster) || self.deleted_clusters.contains(&cluster);
                ensure!(!is_known, "the cluster is not new");
            }
            Step::Delete(cluster) => {
                ensure!(self.clusters.contains(&cluster), "the cluster has no Applications");
                ensure!(!self.features.is_canary(cluster), "canaries stay");
            }
            Step::FreeNames => ensure!(!self.refused.is_empty(), "no names are taken"),
            Step::On(operation, target) => self.check_operation(operation, target)?,
            Step::Rollout(RolloutCommand::Create) => {
                ensure!(has(Feature::Rollout), "it needs the feature rollout");
                ensure!(self.rollout == RolloutState::NotCreated, "a scenario has only one rollout");
            }
            Step::Rollout(command) => {
                ensure!(self.rollout == RolloutState::Exists, "there is no rollout");
                let lacks_approver = command == RolloutCommand::Approve && !has(Feature::Approval);
                ensure!(!lacks_approver, "it needs the feature approval");
            }
            Step::Fleet(FleetStep::Pause(_)) => ensure!(self.paused.is_empty(), "there is a pause already"),
            Step::Fleet(FleetStep::Resume) => ensure!(!self.paused.is_empty(), "there is no pause"),
            Step::Refresh(_)
            | Step::Edit
            | Step::Fleet(FleetStep::Fault(..) | FleetStep::KillPrincipal(_)) => {}
        }
        Ok(())
    }

    fn check_commit(&self, change: Change) -> anyhow::Result<()> {
        let has = |feature| self.features.has(feature);
        match change {
            Change::Good | Change::BreakWeb => {}
            Change::BreakDb => {
                ensure!(has(Feature::Db) && !has(Feature::FixedDb), "no db follows the branch");
            }
            Change::AddClaim => {
                ensure!(!self.head.has_claims, "the claims exist");
                ensure!(!has(Feature::RollingSync), "a RollingSync would never prune the claims");
            }
            Change::DropClaim => ensure!(self.head.has_claims, "there are no claims"),
            Change::Revert => {
                let before = self.earlier_commits.last().map(|commit| commit.frontend);
                ensure!(
                    before == Some(self.head.frontend),
                    "the first commit and a rename cannot be reverted"
                );
            }
            Change::Rename => {
                ensure!(self.head.frontend == App::Web, "web is renamed already");
                ensure!(has(Feature::Automated), "it needs the feature automated");
            }
        }
        Ok(())
    }

    fn check_operation(&self, operation: Operation, target: Target) -> anyhow::Result<()> {
        ensure!(self.targets().contains(&target), "there is no such Application");
        match operation {
            Operation::Sync | Operation::Wait | Operation::Terminate | Operation::RestoreImage => {}
            Operation::Rollback => {
                ensure!(!self.features.has(Feature::Automated), "Argo CD refuses it with automated sync");
            }
            Operation::Pass => ensure!(self.paused.contains(&target.cluster), "its cluster is not paused"),
            Operation::Crash => ensure!(!self.crashed.contains(&target), "it has crashed already"),
            Operation::Recover => ensure!(self.crashed.contains(&target), "it has not crashed"),
            Operation::HangHook | Operation::FailHook => {
                ensure!(self.features.has(Feature::Hooks), "it needs the feature hooks");
                ensure!(!self.features.is_add_on(target.app), "no commit would repair an add-on");
                ensure!(!self.broken_hooks.contains_key(&target), "its hook is broken already");
            }
            Operation::MendHook => ensure!(self.broken_hooks.contains_key(&target), "its hook is not broken"),
        }
        Ok(())
    }

    pub fn apply(&mut self, step: Step) {
        match step {
            Step::Commit(change, _) => self.push(change),
            Step::Edit => {
                self.edits += 1;
                self.is_edited_since_commit = true;
            }
            Step::PinDb => {
                let good = self.earlier_commits.iter().rfind(|commit| commit.broken != Some(App::Db));
                self.db_revision = good.map(|commit| commit.number);
            }
            Step::UnpinDb => self.db_revision = None,
            Step::AddCluster(cluster) => {
                self.clusters.insert(cluster);
                if self.features.has(Feature::NamesTaken) {
                    self.refused.extend(self.apps().into_iter().map(|app| Target { cluster, app }));
                }
            }
            Step::FreeNames => self.refused.clear(),
            Step::On(Operation::HangHook, target) => {
                self.broken_hooks.insert(target, HookFault::Hangs);
            }
            Step::On(Operation::FailHook, target) => {
                self.broken_hooks.insert(target, HookFault::Fails);
            }
            Step::On(Operation::MendHook, target) => {
                // Argo CD does not try a commit again whose sync has failed.
                if self.broken_hooks.remove(&target) == Some(HookFault::Fails) {
                    self.overridden.insert(target);
                }
            }
            Step::Delete(cluster) => {
                self.clusters.remove(&cluster);
                self.deleted_clusters.insert(cluster);
            }
            Step::On(Operation::Crash, target) => {
                self.crashed.insert(target);
            }
            Step::On(Operation::Recover, target) => {
                self.crashed.remove(&target);
            }
            Step::On(Operation::Rollback | Operation::RestoreImage | Operation::Terminate, target) => {
                self.overridden.insert(target);
            }
            Step::Rollout(RolloutCommand::Create) => self.rollout = RolloutState::Exists,
            Step::Rollout(RolloutCommand::Delete) => self.rollout = RolloutState::Deleted,
            Step::Fleet(FleetStep::Pause(None)) => self.paused = Cluster::ALL.to_vec(),
            Step::Fleet(FleetStep::Pause(Some(cluster))) => self.paused = vec![cluster],
            Step::Fleet(FleetStep::Resume) => self.paused.clear(),
            Step::Refresh(_)
            | Step::On(Operation::Sync | Operation::Wait | Operation::Pass, _)
            | Step::Rollout(_)
            | Step::Fleet(FleetStep::Fault(..) | FleetStep::KillPrincipal(_)) => {}
        }
    }

    fn push(&mut self, change: Change) {
        let good = Commit { number: self.head.number + 1, broken: None, ..self.head };
        let commit = match change {
            Change::Good => good,
            Change::BreakWeb => Commit { broken: Some(good.frontend), ..good },
            Change::BreakDb => Commit { broken: Some(App::Db), ..good },
            Change::AddClaim => Commit { has_claims: true, ..good },
            Change::DropClaim => Commit { has_claims: false, ..good },
            Change::Revert => Commit { number: good.number, ..*self.earlier_commits.last().unwrap_or(&good) },
            Change::Rename => Commit { frontend: App::Site, ..good },
        };
        self.earlier_commits.push(self.head);
        self.head = commit;
        // A commit does not reach a `db` with a fixed revision.
        self.overridden.retain(|target| target.app == App::Db && self.db_revision.is_some());
        self.is_edited_since_commit = false;
    }

    /// Returns the steps that end the team's own troubles, so that every workload can become healthy at the wanted version.
    ///
    /// They include a commit only if one is needed, because a commit would also free a cluster that is stuck.
    pub fn repairs(&self) -> Vec<Step> {
        let mut steps =
            Vec::from_iter(self.crashed.iter().map(|&target| Step::On(Operation::Recover, target)));
        steps.extend(self.broken_hooks.keys().map(|&target| Step::On(Operation::MendHook, target)));
        steps.extend([Step::FreeNames, Step::UnpinDb].into_iter().filter(|&step| self.check(step).is_ok()));
        // `updateApplicationSetApplicationStatus` of Argo CD 3.4 takes an edit for deployed, because the old spec is still Synced.
        let has_lost_edit = self.is_edited_since_commit && self.features.has(Feature::RollingSync);
        let has_failing_hook = self.broken_hooks.values().any(|fault| *fault == HookFault::Fails);
        if self.head.broken.is_some() || !self.overridden.is_empty() || has_lost_edit || has_failing_hook {
            steps.push(Step::Commit(Change::Good, Notice::Webhook));
        }
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repairs_have_commit_only_if_argo_cd_needs_one() {
        let commit = "commit good by webhook";
        for (features, step, expected) in [
            ("automated", "edit", ""),
            ("automated", "crash edge-1/web", "recover edge-1/web"),
            ("automated", "commit break-web by poll", commit),
            ("automated", "restore-image edge-1/web", commit),
            ("by-destination rolling-sync", "edit", commit),
        ] {
            let mut intent = Intent::new(&format!("features: {features}").parse().unwrap());
            intent.apply(step.parse().unwrap());
            assert_eq!(String::from_iter(intent.repairs().iter().map(Step::to_string)), expected, "{step}");
        }
    }
}
