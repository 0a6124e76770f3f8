//! Each test has a history that breaks a promise, beside the most similar ones that keep it.

use super::Breach::*;
use super::Exception::*;
use super::*;
use crate::history::{Action, Fact, Observation, Outcome, Row, SyncRequest, SyncResult, Version, Workload};
use crate::intent::Intent;
use crate::report::{Detail, Report};
use crate::script::Features;
use crate::step::{FleetStep, Step};

/// Reads a history of 300 s in which all workloads begin with version 1. Its entries are separated by `;`, and each begins
/// with its second. A step can be followed by `=COMMIT` and by `!` if it fails. An observation begins with its Application.
fn history(features: &str, entries: &str) -> History {
    let features: Features = format!("features: {features}").parse().unwrap();
    let first = |target| Observation { at: Duration::ZERO, target, fact: fact("runs 1") };
    let mut observations: Vec<_> = Intent::new(&features).targets().into_iter().map(first).collect();
    let mut actions = Vec::new();
    for entry in entries.split(';').map(str::trim).filter(|entry| !entry.is_empty()) {
        let (second, text) = entry.split_once(' ').unwrap();
        let at = Duration::from_secs(second.parse().unwrap());
        match text.split_once(' ').filter(|(first, _)| first.contains('/')) {
            Some((target, text)) => {
                observations.push(Observation { at, target: target.parse().unwrap(), fact: fact(text) });
            }
            None => actions.push(action(at, text)),
        }
    }
    actions.sort_by_key(|action| action.began);
    observations.sort_by_key(|observation| observation.at);
    History {
        origin: "seed 7, team1".to_owned(),
        features,
        actions,
        observations,
        notes: Vec::new(),
        end: Duration::from_secs(300),
    }
}

fn action(began: Duration, text: &str) -> Action {
    let outcome = if text.ends_with('!') { Outcome::Failed("timed out".to_owned()) } else { Outcome::Done };
    let mut parts = text.trim_end_matches('!').split('=');
    let step: Step = parts.next().unwrap().parse().unwrap();
    let duration = match step {
        Step::Fleet(FleetStep::Fault(.., duration) | FleetStep::KillPrincipal(duration)) => duration,
        _ => began.min(Duration::from_secs(1)),
    };
    let commit = parts.next().map(|commit| commit.trim().parse().unwrap());
    Action { step, began, ended: began + duration, outcome, commit }
}

fn fact(text: &str) -> Fact {
    match text.split(' ').collect::<Vec<_>>()[..] {
        [verb @ ("runs" | "fails"), version] => {
            let (commit, edit) = version.split_once('.').unwrap_or((version, "0"));
            let version = Version { commit: commit.parse().unwrap(), edit: edit.parse().unwrap() };
            Fact::Runs(Some(Workload { version, is_healthy: verb == "runs" }))
        }
        ["gone"] => Fact::Runs(None),
        ["refresh"] => Fact::RefreshArrived,
        ["refreshed"] => Fact::RefreshDone,
        ["hangs"] => Fact::HookHangs,
        [verb @ ("shows" | "doubts"), time, ref id @ ..] => Fact::ResultShown(SyncResult {
            phase: "Failed".to_owned(),
            finished_at: time.to_owned(),
            id: id.first().map(|&id| id.to_owned()),
            is_unconfirmed: verb == "doubts",
        }),
        ["claim"] => Fact::ClaimCreated,
        ["unclaim"] => Fact::ClaimDeleted,
        [kind @ ("manual" | "automated"), commit] => {
            Fact::SyncArrived(SyncRequest { commit: commit.parse().ok(), is_automated: kind == "automated" })
        }
        ["listed", sync, commit, ref message @ ..] => Fact::Listed(Row {
            sync: sync.to_owned(),
            health: "Healthy".to_owned(),
            commit: commit.parse().ok(),
            is_problem: sync != "Synced",
            message: message.join(" "),
        }),
        _ => panic!("{text:?} is no fact"),
    }
}

/// Histories with a common part, of which only one promise is judged.
struct Case {
    promise: Promise,
    features: &'static str,
    common: &'static str,
}

impl Case {
    #[track_caller]
    fn expect(&self, entries: &str, breaches: &[Breach]) -> Verdict {
        let history = history(self.features, &format!("{}; {entries}", self.common));
        let verdict = check(&history);
        let found = Vec::from_iter(verdict.breaches().into_iter().filter(|it| it.promise() == self.promise));
        assert_eq!(
            found,
            breaches,
            "\n{}",
            Report { history: &history, verdict: &verdict, detail: Detail::Full }
        );
        verdict
    }

    #[track_caller]
    fn breaks(&self, entries: &str, breach: Breach) {
        self.expect(entries, &[breach]);
    }

    #[track_caller]
    fn keeps(&self, entries: &str) {
        assert_eq!(self.expect(entries, &[]).exceptions, BTreeSet::new());
    }

    #[track_caller]
    fn needs(&self, entries: &str, exception: Exception) {
        assert_eq!(self.expect(entries, &[]).exceptions, BTreeSet::from([exception]));
    }
}

#[test]
fn older_version_without_request_went_back() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "automated rollout",
        common: "0 rollout create; 50 commit good by poll; 52 edge-1/web runs 2; 90 edge-1/web runs 1",
    };
    case.breaks("", WentBack);
    case.keeps("85 rollout rollback");
    case.breaks("85 rollout rollback =2", WentBack);
    case.breaks("10 rollout rollback", WentBack);
    case.keeps("10 rollout rollback; 5 cut-link edge-1 for 80s");
    case.keeps("90 restore-image edge-1/web =1");
    case.breaks("60 edge-1/web fails 2", WentBack);

    let case = Case { features: "automated rollout auto-rollback", ..case };
    case.breaks("", WentBack);
    case.keeps("60 edge-1/web fails 2");
    case.breaks("35 edge-2/web fails 1; 36 edge-2/web runs 1", WentBack);
    case.breaks("60 edge-2/web fails 1", WentBack);
    case.breaks("60 terminate edge-1/web!", WentBack);
}

#[test]
fn automated_sync_that_undoes_a_manual_one_went_back() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "automated",
        common: "50 commit good by poll; 51 sync edge-1/web =2; 51 edge-1/web manual 2; 52 edge-1/web runs 2",
    };
    case.keeps("53 edge-1/web automated 2");
    case.breaks("53 edge-1/web automated 1; 54 edge-1/web runs 1; 55 edge-1/web runs 2", WentBack);
    case.breaks("53 edge-1/web automated 1; 54 edge-1/web runs 1", WentBack);
}

#[test]
fn older_edit_without_request_went_back() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "automated",
        common: "5 edit; 6 edge-1/web runs 1.1; 10 commit good by poll",
    };
    case.keeps("12 edge-1/web runs 2.1");
    case.breaks("12 edge-1/web runs 2.0", WentBack);
}

#[test]
fn given_up_sync_of_reverted_commit_must_not_deploy() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "automated",
        common: "5 commit add-claim by poll; 6 edge-1/web runs 2; 10 pause; 20 commit drop-claim by poll;
            25 sync edge-1/web =3!; 60 resume; 61 edge-1/web manual 3; 62 edge-1/web unclaim; 63 edge-1/web runs 3",
    };
    case.keeps("");
    case.expect("40 commit revert by poll", &[AbandonedSyncDeployed, ClaimLost]);
    Case { features: "", ..case }.keeps("40 commit revert by poll");
}

#[test]
fn given_up_sync_may_deploy_the_commit_of_its_dependency() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "automated db dependency",
        common: "5 commit good by poll; 10 pause; 25 sync edge-1/web =2!; 40 commit good by poll; 60 resume;
            65 edge-1/web manual 2; 66 edge-1/web runs 2",
    };
    case.keeps("6 edge-1/db runs 2");
    case.breaks("", AbandonedSyncDeployed);
    case.breaks("6 edge-1/db runs 2; 61 edge-1/db runs 3", AbandonedSyncDeployed);
}

#[test]
fn rollback_stays_until_next_request() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "by-destination rolling-sync",
        common:
            "5 commit good by poll; 6 edge-2/web runs 2; 30 rollback edge-2/web =1; 30 edge-2/web manual 1;
            31 edge-2/web runs 1",
    };
    case.breaks("60 edge-2/web automated 2; 61 edge-2/web runs 2", RollbackUndone);
    case.keeps("60 sync edge-2/web =2; 60 edge-2/web manual 2; 61 edge-2/web runs 2");
    case.breaks(
        "60 edge-2/web manual 2; 61 edge-2/web runs 2; 99 edge-2/web manual 1; 99 edge-2/web runs 1",
        WentBack,
    );
    case.keeps("59 commit good by poll; 60 edge-2/web automated 3; 61 edge-2/web runs 3");

    let common =
        "5 commit good by poll; 6 edge-2/web runs 2; 30 rollback edge-2/web =1!; 41 edge-2/web runs 1;
        60 edge-2/web automated 2; 61 edge-2/web runs 2";
    let failed = Case { common, ..case };
    failed.breaks("40 edge-2/web manual 1", RollbackUndone);
    failed.keeps("40 restore-image edge-2/web =1");

    let common = "5 commit good by poll; 6 edge-2/db runs 2; 6 edge-2/web runs 2; 30 rollback edge-2/db =1;
        30 edge-2/db manual 1; 31 edge-2/db runs 1; 40 commit good by poll; 60 edge-2/db automated 2; 61 edge-2/db runs 2";
    let pinned = Case { features: "by-destination rolling-sync db", common, ..case };
    pinned.breaks("", RollbackUndone);
    pinned.keeps("58 pin-db =2");
}

#[test]
fn rolling_sync_may_repeat_pin_of_scout() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "by-destination rolling-sync rollout",
        common: "0 rollout create; 5 commit good by poll; 6 edge-1/web runs 2; 30 rollback edge-1/web =1;
            30 edge-1/web manual 1; 31 edge-1/web runs 1; 60 edge-1/web automated 2; 61 edge-1/web runs 2",
    };
    case.needs("58 commit good by webhook", RollingSyncRepeatsPin);
    case.breaks("", RollbackUndone);

    let common = "0 rollout create; 5 commit good by poll; 20 edge-2/web runs 2; 30 rollback edge-2/web =1;
        30 edge-2/web manual 1; 31 edge-2/web runs 1; 60 edge-2/web automated 2; 61 edge-2/web runs 2";
    Case { common, ..case }.breaks("58 commit good by webhook", RollbackUndone);
}

#[test]
fn claim_goes_only_with_commit_or_application() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "automated",
        common: "5 commit add-claim by poll; 6 edge-2/web automated 2; 7 edge-2/web runs 2; 50 edge-2/web unclaim",
    };
    case.breaks("", ClaimLost);
    case.keeps("45 delete edge-2");
    case.keeps("45 commit drop-claim by poll; 49 edge-2/web automated 3; 51 edge-2/web runs 3");
    case.expect("49 edge-2/web automated 1; 51 edge-2/web runs 1", &[WentBack, ClaimLost]);
}

#[test]
fn workload_goes_only_if_deleted_or_replaced() {
    let case = Case {
        promise: Promise::NoRegression,
        features: "automated db dependency",
        common: "50 edge-2/web gone",
    };
    case.breaks("", WorkloadLost);
    case.keeps("45 delete edge-2");
    case.breaks("45 commit rename by poll", WorkloadLost);
    case.keeps("45 commit rename by poll; 48 edge-2/db runs 2; 55 edge-2/site runs 2");
    case.needs("45 commit rename by poll; 40 edge-2/db fails 1", RenamedDependentWaits);
    case.needs("45 commit rename by poll; 47 pin-db =1", RenamedDependentWaits);
}

#[test]
fn paused_cluster_must_not_deploy() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated",
        common: "5 commit good by poll; 60 edge-1/web runs 2; 90 resume",
    };
    case.breaks("10 pause", PassedPause);
    case.breaks("10 pause!", PassedPause);
    case.keeps("10 pause edge-2");
    case.keeps("10 pause; 55 pass edge-1/web");
    case.breaks("10 pause; 55 pass edge-2/web", PassedPause);
    case.needs("10 pause!; 8 cut-link edge-1 for 70s", HoldNotDelivered);
    case.breaks("10 pause; 8 cut-link edge-1 for 70s", PassedPause);
    case.needs("10 pause!; 9 edge-1/web manual 2", SyncAlreadyOnCluster);
}

#[test]
fn production_needs_healthy_canary_and_approval() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated rollout approval",
        common: "50 commit good by poll; 90 edge-2/web runs 2",
    };
    case.keeps("0 rollout create; 52 edge-1/web runs 2; 80 rollout approve =2");
    case.breaks("0 rollout create; 52 edge-1/web fails 2; 80 rollout approve =2", PassedRollout);
    case.breaks("0 rollout create; 52 edge-1/web runs 2", PassedRollout);
    case.breaks("0 rollout create; 52 edge-1/web runs 2; 80 rollout approve =1", PassedRollout);
    case.keeps("0 rollout create; 80 rollout hotfix =2");
    case.keeps("0 rollout create; 80 rollout delete");
    case.breaks("10 rollout create", PassedRollout);
    case.breaks("1 rollout create!", PassedRollout);
    case.breaks("0 rollout create; 80 pass edge-2/web =2", PassedRollout);
    let taken_back = "0 rollout create; 52 edge-1/web runs 2; 53 rollout approve =2; 55 edge-2/web runs 2;
        57 rollout rollback; 59 edge-2/web runs 1";
    case.breaks(taken_back, PassedRollout);
    case.keeps(&format!("{taken_back}; 85 rollout approve =2"));
    case.needs("10 rollout create; 5 kill-agent edge-2 for 99s", HoldNotDelivered);
}

#[test]
fn new_cluster_gets_untested_edit_only_by_hand() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated rollout",
        common: "0 rollout create; 10 edit; 11 add-cluster edge-3; 50 edge-3/web runs 1.1",
    };
    case.breaks("", PassedRollout);
    case.needs("49 edge-3/web manual 1", NewApplicationSynced);
}

#[test]
fn commit_during_refresh_needs_no_reason() {
    let case = Case {
        promise: Promise::Reasons,
        features: "automated",
        common: "10 commit good by webhook; 13 edge-1/web runs 2; 90 edge-1/web listed Synced 2",
    };
    case.needs("12 commit good by webhook", CommitNotSeen);
    case.breaks("30 commit good by webhook", NoReason);
}

#[test]
fn commit_during_a_refresh_of_another_cause_needs_no_reason() {
    let case = Case {
        promise: Promise::Reasons,
        features: "automated",
        common: "30 commit good by webhook; 90 edge-1/web listed Synced 1",
    };
    case.needs("27 edge-1/web refresh; 28 edge-1/web refreshed", CommitNotSeen);
    case.breaks("10 edge-1/web refresh; 11 edge-1/web refreshed", NoReason);
    case.breaks(
        "27 edge-1/web refresh; 28 edge-1/web refreshed; 31 edge-1/web refresh; 32 edge-1/web refreshed",
        NoReason,
    );
}

#[test]
fn version_that_is_taken_back_during_an_outage_needs_no_reason() {
    let case = Case {
        promise: Promise::Reasons,
        features: "automated db",
        common: "10 commit good by webhook; 80 kill-principal for 9s; 82 edge-1/db listed absent 0",
    };
    case.keeps("85 pin-db =1");
    case.breaks("", NoReason);
}

#[test]
fn refresh_is_no_reason_for_an_old_version() {
    let case = Case {
        promise: Promise::Reasons,
        features: "automated",
        common: "10 commit good by webhook; 90 edge-1/web listed OutOfSync 2",
    };
    case.breaks("11 edge-1/web refresh", NoReason);
    case.breaks("89 edge-1/web refresh", NoReason);
}

#[test]
fn dependent_needs_healthy_dependency_with_its_commit() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated db dependency",
        common: "10 commit break-db by poll; 50 edge-1/web runs 2",
    };
    case.breaks("", PassedDependency);
    case.keeps("12 edge-1/db runs 2");
    case.breaks("12 edge-1/db runs 2; 14 edge-1/db fails 2", PassedDependency);
    case.breaks("12 edge-2/db runs 2", PassedDependency);
    case.breaks("12 edge-1/db fails 2; 40 restore-image edge-1/db =1; 40 edge-1/db runs 1", PassedDependency);
    case.needs("49 edge-1/web manual 2", OrderNeedsAutomatedSync);
    Case { features: "automated db", ..case }.keeps("");
}

#[test]
fn pinned_dependency_holds_only_older_dependents() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated db dependency",
        common: "5 commit break-db by poll; 10 pin-db =1",
    };
    case.breaks("50 edge-1/web runs 2", PassedDependency);
    case.keeps("12 add-cluster edge-3; 13 edge-3/db runs 1; 15 edge-3/web runs 2");

    let common =
        "5 commit break-db by poll; 10 pin-db =1; 12 add-cluster edge-3; 13 edge-3/db runs 1; 20 unpin-db;
        30 edge-3/web runs 2";
    let unpinned = Case { common, ..case };
    unpinned.keeps("19 edge-3/web automated 2");
    unpinned.breaks("29 edge-3/web automated 2", PassedDependency);
}

#[test]
fn dependency_under_rollout_holds_its_dependent() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated db dependency rollout",
        common: "0 rollout create; 100 commit break-db by poll; 120 edge-1/web runs 2",
    };
    case.breaks("110 edge-1/db fails 2", PassedDependency);
    case.breaks("", PassedDependency);
}

#[test]
fn exemption_must_deploy_the_pin_that_it_names() {
    let case = Case {
        promise: Promise::Truth,
        features: "automated rollout",
        common: "0 rollout create; 5 commit good by poll; 8 pause; 10 commit good by poll; 50 pass edge-1/web =2",
    };
    case.keeps("52 edge-1/web runs 2");
    case.needs("45 sync edge-1/web =2!", PassRunsQueuedSync);
    case.breaks("", CommandWithoutEffect);
}

#[test]
fn rollback_leaves_only_a_renamed_application() {
    let case = Case {
        promise: Promise::Truth,
        features: "automated rollout",
        common: "0 rollout create; 50 rollout rollback",
    };
    case.needs("5 commit rename by poll; 20 edge-1/site runs 2", NewApplicationNotRolledBack);
    case.breaks("5 commit good by poll; 20 edge-1/web runs 2", CommandWithoutEffect);
}

#[test]
fn rollback_may_leave_cluster_added_during_edit() {
    let case = Case {
        promise: Promise::Truth,
        features: "automated rollout",
        common: "0 rollout create; 5 commit good by poll; 10 add-cluster edge-3; 50 rollout rollback =1",
    };
    case.needs("6 edit; 20 edge-3/web runs 2.1", NewApplicationNotRolledBack);
    case.breaks("20 edge-3/web runs 2", CommandWithoutEffect);
    case.breaks("6 edit; 11 edge-3/web runs 1; 20 edge-3/web runs 2.1", CommandWithoutEffect);
}

#[test]
fn deletion_may_wait_only_for_the_retries_of_a_sync() {
    let case = Case {
        promise: Promise::Convergence,
        features: "automated",
        common: "45 edge-1/web manual 1; 45 edge-2/web manual 1; 50 delete edge-2",
    };
    case.needs("250 edge-2/web listed Unknown 1 Retrying attempt #4", DeletionWaitsForSync);
    case.breaks("200 edge-2/web manual 1; 250 edge-2/web listed Unknown 1 Retrying attempt #1", NeverArrived);
    case.breaks("", NeverArrived);
    case.breaks(
        "150 edge-2/web listed Unknown 1 Retrying attempt #5; 250 edge-2/web listed Unknown 1 sync has failed",
        NeverArrived,
    );
    case.breaks(
        "60 edge-2/web gone; 70 commit good by poll; 250 edge-1/web listed Unknown 1 Retrying attempt #4",
        NeverArrived,
    );
}

#[test]
fn manual_sync_of_a_pinned_rolling_sync_is_counted() {
    let case = Case {
        promise: Promise::Convergence,
        features: "by-destination rolling-sync rollout",
        common: "50 sync edge-1/web =1",
    };
    case.needs("0 rollout create", RollingSyncMissesPin);
    case.keeps("");
}

#[test]
fn rollback_that_a_rolling_sync_replaces_is_no_success() {
    let case = Case {
        promise: Promise::Truth,
        features: "by-destination rolling-sync",
        common: "48 edge-1/web runs 2; 50 rollback edge-1/web =1",
    };
    case.breaks("45 commit good by poll; 51 edge-1/web automated 2", FalseSuccess);
    case.breaks("45 commit good by poll; 47 edge-1/web automated 2", FalseSuccess);
}

#[test]
fn status_may_miss_only_a_change_without_a_controller() {
    let case = Case {
        promise: Promise::Truth,
        features: "automated",
        common: "15 edge-1/web fails 1; 90 edge-1/web listed Synced 1",
    };
    case.needs("10 kill-controller edge-1 for 10s", ChangedWithoutController);
    case.needs("10 kill-controller edge-1 for 10s; 88 edge-1/web fails 2", ChangedWithoutController);
    case.breaks("10 kill-controller edge-1 for 10s; 60 edge-1/web fails 2", FalseStatus);
    case.breaks("10 kill-controller edge-1 for 1s", FalseStatus);
    case.breaks("10 kill-controller edge-1 for 10s; 300 edge-1/web listed Synced 1", FalseStatus);
    case.breaks("10 kill-agent edge-1 for 10s", FalseStatus);
}

#[test]
fn drift_without_a_controller_needs_no_reason() {
    let case = Case {
        promise: Promise::Reasons,
        features: "automated self-heal",
        common: "5 commit good by poll; 6 edge-1/web runs 2; 35 restore-image edge-1/web =1;
            35 edge-1/web runs 1; 130 edge-1/web listed Synced 2",
    };
    case.needs("30 kill-controller edge-1 for 10s", ChangedWithoutController);
    case.breaks("30 kill-controller edge-1 for 1s", NoReason);
    case.breaks("30 kill-controller edge-1 for 10s; 80 commit good by poll", NoReason);
}

#[test]
fn only_a_rollback_to_an_accepted_version_skips_the_dependency() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated db dependency rollout auto-rollback two-canaries",
        common: "0 rollout create; 5 commit good by poll; 6 edge-1/db runs 2; 40 commit break-db by poll;
            70 edge-2/web automated 2; 71 edge-2/web runs 2",
    };
    case.needs("7 edge-1/web runs 2; 41 edge-1/db fails 3", RollbackSkipsDependency);
    case.needs("7 edge-1/web runs 2; 60 rollout rollback =2", RollbackSkipsDependency);
    case.breaks("7 edge-1/web runs 2", PassedDependency);
    case.breaks("7 edge-1/web runs 2; 41 edge-1/db fails 2", PassedDependency);
    case.breaks("7 edge-1/web runs 2; 60 rollout rollback =1", PassedDependency);
    case.breaks("41 edge-1/db fails 3", PassedDependency);

    let production = Case { features: "automated db dependency rollout auto-rollback", ..case };
    production.breaks("7 edge-1/web runs 2; 41 edge-1/db fails 3", PassedDependency);
}

#[test]
fn dependent_may_miss_only_a_crash_without_a_controller() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated db dependency fixed-db",
        common: "15 edge-1/db fails 1; 90 edit; 96 edge-1/web runs 1.1",
    };
    case.needs("10 kill-controller edge-1 for 10s", ChangedWithoutController);
    case.breaks("10 kill-controller edge-1 for 1s", PassedDependency);
    case.breaks("10 kill-controller edge-1 for 10s; 5 edge-1/db fails 1", PassedDependency);
    case.breaks("10 kill-agent edge-1 for 10s", PassedDependency);
}

#[test]
fn edit_of_dependent_needs_healthy_add_on() {
    let case = Case {
        promise: Promise::Holds,
        features: "automated db dependency fixed-db",
        common: "5 edge-1/db fails 1",
    };
    case.breaks("50 edit; 60 edge-1/web runs 1.1", PassedDependency);
    case.keeps("50 edit; 55 edge-1/db runs 1; 60 edge-1/web runs 1.1");
    case.keeps("50 commit good by poll; 60 edge-1/web runs 2");
    case.keeps(
        "1 edit; 2 edge-1/web runs 1.1; 20 restore-image edge-1/web =1; 20 edge-1/web runs 1; \
         50 commit good by poll; 60 edge-1/web runs 2.1",
    );
}

#[test]
fn successful_command_must_be_true() {
    let case = Case {
        promise: Promise::Truth,
        features: "automated rollout",
        common: "0 rollout create; 5 commit good by poll",
    };
    case.breaks("50 sync edge-1/web =2", FalseSuccess);
    case.keeps("50 sync edge-1/web =2!");
    case.keeps("50 sync edge-1/web =2; 51 edge-1/web runs 2");
    case.breaks("8 pause; 10 edit; 50 wait edge-1/web", FalseSuccess);
    case.breaks("8 pause; 44 edit; 50 wait edge-1/web", FalseSuccess);
    case.keeps("44 edit; 50 wait edge-1/web; 55 edge-1/web runs 2.1");
    case.keeps("10 edit; 12 edge-1/web runs 2.1; 50 wait edge-1/web");
    case.breaks("6 edge-1/web fails 2; 50 wait edge-1/web", FalseSuccess);
    case.breaks("6 edge-1/web fails 2; 50 rollout wait =2", FalseSuccess);
    case.keeps("6 edge-1/web runs 2; 50 rollout wait =2");
}

#[test]
fn status_must_have_been_true_a_moment_ago() {
    let case =
        Case { promise: Promise::Truth, features: "automated", common: "50 edge-1/web listed Synced 1" };
    case.keeps("");
    case.breaks("10 edit", FalseStatus);
    case.keeps("45 edit");
    case.breaks("10 commit good by poll; 12 edge-1/web runs 2", FalseStatus);
    case.breaks("10 edge-1/web fails 1", FalseStatus);
    case.needs("10 edge-1/web fails 1; 8 cut-link edge-1 for 50s", LastKnownStatus);
    case.breaks("10 edge-1/web fails 1; 8 slow-link edge-1 for 50s", FalseStatus);
}

#[test]
fn result_may_be_earlier_only_if_it_confirms_a_sync() {
    let case =
        Case { promise: Promise::Truth, features: "automated", common: "50 edge-1/web doubts 10:05 one" };
    case.keeps("60 edge-1/web shows 10:06 two");
    case.keeps("60 edge-1/web shows 10:04 one");
    case.breaks("60 edge-1/web shows 10:04 two", ResultWentBack);
    case.breaks("60 edge-1/web doubts 10:04 one", ResultWentBack);
    case.breaks("60 edge-1/web shows 10:04 one; 70 edge-1/web shows 10:03 one", ResultWentBack);
    case.breaks("60 edge-1/web shows 10:06; 70 edge-1/web shows 10:04", ResultWentBack);
}

#[test]
fn successful_request_must_have_its_effect() {
    let case = Case {
        promise: Promise::Truth,
        features: "automated rollout",
        common: "0 rollout create; 5 commit good by poll; 6 edge-1/web runs 2",
    };
    case.breaks("20 commit good by poll; 50 rollout propose; 70 rollout approve =2", CommandWithoutEffect);
    case.keeps("20 commit good by poll; 50 rollout propose; 70 rollout approve =3");
    case.breaks("20 commit good by poll; 50 rollout rollback; 90 edge-1/web runs 1", CommandWithoutEffect);
    case.keeps("20 commit good by poll; 50 rollout rollback; 90 edge-1/web runs 3");
    case.breaks("50 rollout hotfix =2", CommandWithoutEffect);
    case.keeps("50 rollout hotfix =2; 55 edge-2/web runs 2");
    case.keeps("40 pause edge-2; 50 rollout hotfix =2; 120 resume; 125 edge-2/web runs 2");
    case.breaks("50 rollout rollback", CommandWithoutEffect);
    case.breaks("30 edge-2/web runs 2; 50 rollout rollback; 55 edge-1/web runs 1", CommandWithoutEffect);
    case.keeps("30 edge-2/web runs 2; 50 rollout rollback; 55 edge-1/web runs 1; 55 edge-2/web runs 1");
    case.breaks("40 pause; 50 pass edge-2/web =2", CommandWithoutEffect);
    case.keeps("40 pause; 50 pass edge-2/web =2; 55 edge-2/web runs 2");
    case.breaks(
        "50 terminate edge-2/web; 70 edge-2/web manual 2; 71 edge-2/web runs 2",
        CommandWithoutEffect,
    );
}

#[test]
fn each_cluster_must_end_with_wanted_version() {
    let case = Case {
        promise: Promise::Convergence,
        features: "automated",
        common: "5 commit add-claim by poll; 6 edge-1/web runs 2; 6 edge-1/web claim",
    };
    case.breaks("", NeverArrived);
    case.breaks("7 edge-2/web runs 2", NeverArrived);
    case.keeps("7 edge-2/web runs 2; 7 edge-2/web claim");
    case.breaks("7 edge-2/web runs 2; 7 edge-2/web claim; 9 add-cluster edge-3", NeverArrived);
    case.breaks("9 delete edge-2", NeverArrived);
    case.keeps("9 delete edge-2; 10 edge-2/web gone");
}

#[test]
fn cluster_that_is_behind_must_have_reason() {
    let case = Case {
        promise: Promise::Reasons,
        features: "automated rollout",
        common: "0 rollout create; 0 edge-2/web listed Synced 1 pinned; 10 commit good by webhook",
    };
    case.breaks("50 edge-2/web listed Synced 1", NoReason);
    case.breaks("50 edge-2/web listed Synced 1 pinned", NoReason);
    case.keeps("50 edge-2/web listed Synced 1 rollout holds v2 until its wave has its turn");
    for untrue in
        ["holds v2 for the approval of qa", "has rejected v2", "cluster is disconnected", "is paused"]
    {
        case.breaks(&format!("50 edge-2/web listed Synced 1 {untrue}"), NoReason);
    }
    case.keeps("12 edge-1/web fails 2; 50 edge-2/web listed Synced 1 has rejected v2");
    case.breaks("50 edge-2/web listed Synced 1 idle; 90 edge-1/web runs 2; 90 edge-2/web runs 2; 200 edge-1/web listed Synced 2 idle", NoReason);
    case.keeps("15 edge-2/web listed Synced 1");
    case.breaks("5 pause; 50 edge-2/web listed Synced 1 something", NoReason);
    case.keeps("5 pause; 50 edge-2/web listed Synced 1 Paused by ada");
    case.breaks("5 pause edge-1; 50 edge-2/web listed Synced 1", NoReason);
    case.needs("5 pause edge-1; 20 resume; 50 edge-2/web listed Synced 1", CommitNotSeen);
    Case { common: "0 rollout create; 10 commit good by poll", ..case }
        .needs("50 edge-2/web listed Synced 1", CommitNotSeen);
    Case { features: "", common: "10 commit good by poll", ..case }.keeps("50 edge-2/web listed OutOfSync 2");
}

#[test]
fn each_exception_and_breach_stands_in_manual() {
    let manual = include_str!("../../../../docs/src/histories.md");
    for exception in Exception::VARIANTS {
        assert!(manual.contains(&format!("`{exception}`")), "{exception}");
    }
    for breach in Breach::VARIANTS {
        assert!(manual.contains(&format!("`{breach}`")), "{breach}");
    }
}
