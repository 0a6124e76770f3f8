//! Rollouts beside outages, dependencies, new clusters and other teams.

use super::agent::Database;
use super::*;
use crate::rollouts::command;
use crate::rollouts::record::{At, Phase, Subject};
use crate::rollouts::user_syncs::is_futile;
use crate::rollouts::waits::{self, WaitKind};

const DATABASES: [Database; 2] = [Database::SameBranch, Database::Fixed];

fn hotfix(of: Subject) -> Command {
    Command::Hotfix { of, reason: "incident".to_owned() }
}

impl Fleet {
    fn pair() -> Self {
        Self::new(&[1, 1], &json!({}))
    }

    fn needing_approval(mut self) -> Self {
        self.spec["waves"][0]["approvers"] = json!(["qa"]);
        self.apply();
        self
    }

    fn break_databases(&mut self) {
        for site in &mut self.sites {
            site.local.is_database_broken = true;
        }
    }

    /// Pushes a commit. The first cluster reports its sync, but not yet the comparison that has found it.
    fn sync_ahead_of_status(&mut self, has_started: bool) {
        self.push(None);
        let copy = self.sites[0].copy.clone().unwrap();
        let sync = json!({"source": copy.data["spec"]["source"], "revision": commit(self.head)});
        let operation = json!({"sync": sync, "initiatedBy": {"automated": true}});
        let mut original = self.original(0).unwrap();
        if has_started {
            let state = json!({"phase": "Running", "startedAt": self.now, "operation": operation, "syncResult": sync});
            original.edit_status(|status| status["operationState"] = state);
        }
        original.set_field("operation", Some(operation));
        self.store(0, original.clone());
        self.pass(usize::MAX);

        original.set_field("operation", None);
        self.store(0, original);
        self.reconcile(0);
    }

    /// Adds a cluster to the second wave, whose Application has these settings for Helm. Returns its index.
    fn join(&mut self, helm: Value) -> usize {
        let site = self.sites.len();
        self.sites.push(Site::new(site, 1));
        self.create(site);
        let mut original = self.original(site).unwrap();
        original.data["spec"]["source"]["helm"] = helm;
        self.store(site, original);
        site
    }
}

#[test]
fn former_scout_keeps_the_commit_from_its_outage() {
    let mut fleet = Fleet::new(&[2, 1], &json!({}));
    fleet.sites[0].agent.is_connected = false;
    fleet.push(None);
    assert_eq!(fleet.after(120), (Stage::Accepted, vec![1, 1, 1]));
    fleet.sites[0].agent.is_connected = true;
    fleet.deliver(0);
    fleet.reconcile(0);
    fleet.run(ENOUGH);
    assert_eq!(fleet.sites[0].deployed, [0, 1]);
    assert_eq!(fleet.status().accepted.healthy, 3);
}

#[test]
fn returning_cluster_skips_a_change_older_than_its_commit() {
    let mut fleet = Fleet::new(&[2, 1], &json!({})).needing_approval();
    fleet.sites[0].agent.is_connected = false;
    fleet.push(None);
    fleet.run(120);
    fleet.push(None);
    fleet.run(1);
    fleet.sites[0].agent.is_connected = true;
    assert_eq!(fleet.after(ENOUGH), (Stage::Progressing, vec![2, 1, 0]));
    let original = fleet.original(0).unwrap();
    assert_eq!(fleet.stored.records.without_hearsay(fleet.entry(0).unwrap(), &original), None);

    fleet.command(&rollback()).unwrap();
    assert_eq!(fleet.after(2).1, [0, 0, 0]);
}

#[test]
fn cluster_that_returns_during_a_capture_keeps_its_newer_commit() {
    let mut fleet = Fleet::new(&[2, 1], &json!({}));
    fleet.sites[0].agent.is_connected = false;
    fleet.push(None);
    // The second cluster takes over, and reports that commit.
    fleet.run(62);
    fleet.sites[1].agent.is_connected = false;
    fleet.push(None);
    fleet.run(9);
    fleet.sites[0].agent.is_connected = true;
    fleet.sites[1].agent.is_connected = true;
    fleet.run(1);
    assert_eq!(fleet.stored.records.states[NAME].change.as_ref().unwrap().phase, Phase::Capturing);

    assert_eq!(fleet.after(2 * ENOUGH), (Stage::Accepted, vec![2, 2, 2]));
    assert_eq!(fleet.sites[0].deployed, [0, 1, 2]);
}

#[test]
fn sync_ahead_of_its_comparison_outlasts_a_capture() {
    for has_started in [false, true] {
        let mut fleet = Fleet::pair();
        fleet.push(None);
        fleet.run(5);
        fleet.wait(10);
        fleet.sync_ahead_of_status(has_started);
        assert_eq!(fleet.stored.records.states[NAME].change.as_ref().unwrap().phase, Phase::Capturing);
        assert_eq!(fleet.after(2 * ENOUGH), (Stage::Accepted, vec![2, 2]));
        assert_eq!(fleet.sites[0].deployed, [0, 1, 2], "started: {has_started}");
    }
}

#[test]
fn sync_ahead_of_its_comparison_outlasts_the_first_pin() {
    for has_started in [false, true] {
        let mut fleet = Fleet::pair();
        fleet.command(&Command::Release { only_unselected: false }).unwrap();
        fleet.run(5);
        fleet.stored.records.states.clear();
        fleet.pass(usize::MAX);
        fleet.sync_ahead_of_status(has_started);
        // The pin arrives before the cluster becomes the scout.
        fleet.deliver(0);
        fleet.reconcile(0);
        assert_eq!(fleet.after(2 * ENOUGH), (Stage::Accepted, vec![1, 1]));
        assert_eq!(fleet.sites[0].deployed, [0, 1], "started: {has_started}");
    }
}

#[test]
fn health_from_the_second_of_the_sync_is_refreshed() {
    let mut fleet = Fleet::new(&[2, 1], &json!({"quorum": 100}));
    fleet.sites[1].health = Some("Suspended");
    fleet.push(None);
    fleet.run(ENOUGH);
    let mut original = fleet.original(1).unwrap();
    original.edit_status(|status| {
        let result = json!({"revision": commit(1)});
        status["operationState"] =
            json!({"phase": "Succeeded", "finishedAt": status["reconciledAt"], "syncResult": result});
        status["sync"]["status"] = json!("OutOfSync");
        status["health"]["status"] = json!("Healthy");
    });
    fleet.store(1, original);

    let mut memory = Memory::default();
    let mut refreshes_after = |seconds| {
        fleet.wait(seconds);
        let requests = fleet.plan_from(&fleet.stored, &mut memory).unwrap().requests;
        let refreshes = requests.iter().filter(|it| matches!(it.action, Action::Refresh(_)));
        refreshes.map(|it| key_of(&it.application.object)).collect::<Vec<_>>()
    };
    assert!(refreshes_after(0).is_empty());
    assert_eq!(refreshes_after(2), ["edge-1/shop"]);
}

#[test]
fn pods_that_start_while_the_pin_arrives_have_to_settle() {
    let mut fleet = Fleet::pair();
    fleet.push(None);
    while fleet.entry(0).unwrap().at == At::Scout {
        fleet.reconcile(0);
        fleet.report(0);
        fleet.wait(1);
        fleet.pass(usize::MAX);
    }
    fleet.sites[0].health = Some("Progressing");
    fleet.reconcile(0);
    fleet.report(0);
    fleet.sites[0].health = None;
    assert_eq!(fleet.after(9), (Stage::Progressing, vec![1, 0]));
    assert_eq!(fleet.after(ENOUGH), (Stage::Accepted, vec![1, 1]));
}

#[test]
fn cluster_that_skipped_a_change_is_rolled_back_to_it() {
    let mut fleet = Fleet::new(&[2, 1], &json!({"onReject": "rollback"}));
    fleet.push(None);
    while fleet.status().state != Stage::Progressing {
        fleet.run(1);
    }
    fleet.push(Some(0));
    assert_eq!(fleet.after(2 * ENOUGH), (Stage::RolledBack, vec![1, 1, 1]));
}

#[test]
fn latecomer_with_a_newer_change_never_gets_the_older_one() {
    let mut fleet = Fleet::new(&[1, 2], &json!({}));
    fleet.sites[2].agent.is_connected = false;
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.sites[1].health = Some("Progressing");
    fleet.push(Some(1));
    fleet.run(ENOUGH);
    fleet.sites[2].agent.is_connected = true;
    assert_eq!(fleet.after(ENOUGH).0, Stage::Rejected);
    fleet.push(Some(0));
    fleet.run(ENOUGH);
    assert_eq!(fleet.sites[2].deployed, [0, 2]);
}

#[test]
fn scout_that_outruns_its_pin_starts_a_newer_change() {
    let mut fleet = Fleet::pair();
    fleet.push(None);
    while fleet.status().state != Stage::Progressing {
        fleet.run(1);
    }
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Stage::Accepted, vec![2, 2]));
    assert_eq!(fleet.sites[0].deployed, [0, 1, 2]);
    assert_eq!(fleet.sites[1].deployed, [0, 2]);
}

#[test]
fn scout_that_outruns_its_pin_goes_on_to_a_third_commit() {
    for seconds in 0..8 {
        let mut fleet = Fleet::pair();
        fleet.push(None);
        while fleet.status().state != Stage::Progressing {
            fleet.run(1);
        }
        fleet.push(None);
        fleet.run(seconds);
        fleet.push(None);
        assert_eq!(fleet.after(2 * ENOUGH), (Stage::Accepted, vec![3, 3]), "{seconds}");
        assert!(fleet.sites[0].deployed.is_sorted(), "{seconds}");
    }
}

#[test]
fn latecomer_is_served_while_the_scout_is_a_dependent() {
    for database in DATABASES {
        let mut fleet = Fleet::pair().depending_on(Some(database));
        fleet.sites[1].agent.is_connected = false;
        fleet.push(None);
        assert_eq!(fleet.after(2 * ENOUGH), (Stage::Accepted, vec![1, 0]), "{database:?}");
        fleet.sites[1].agent.is_connected = true;
        assert_eq!(fleet.after(ENOUGH).1, [1, 1], "{database:?}");
    }
}

#[test]
fn rollback_and_hotfix_pass_a_broken_dependency() {
    for database in DATABASES {
        let mut fleet = Fleet::pair().depending_on(Some(database));
        fleet.push(None);
        fleet.run(2 * ENOUGH);
        fleet.break_databases();
        fleet.command(&Command::GoBack { to: 0, reason: String::new() }).unwrap();
        assert_eq!(fleet.after(1).1, [0, 0], "{database:?}");
        for fix in [2, 3] {
            fleet.run(ENOUGH);
            fleet.push(None);
            fleet.command(&hotfix(Subject::Revision(commit(fix)))).unwrap();
            assert_eq!(fleet.after(8), (Stage::Accepted, vec![fix, fix]), "{database:?}");
        }
    }
}

#[test]
fn step_waits_for_a_dependency_until_it_becomes_a_hotfix() {
    let mut fleet = Fleet::pair().depending_on(Some(Database::Fixed));
    fleet.sites[1].local.is_database_broken = true;
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Stage::Progressing, vec![1, 0]));
    assert_eq!(fleet.status().waves[1].clusters[0].reason, "waits for db, which is Degraded");
    fleet.command(&hotfix(Subject::Change(1))).unwrap();
    assert_eq!(fleet.after(2).1, [1, 1]);
}

#[test]
fn scout_behind_a_broken_dependency_says_so() {
    let mut fleet = Fleet::pair().depending_on(Some(Database::SameBranch));
    fleet.break_databases();
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Stage::Idle, vec![0, 0]));
    let expected = "the scout edge-0 sees no new commits of edge-0/shop: waits for db, which is Degraded";
    assert_eq!(fleet.status().waiting_for.as_deref(), Some(expected));
}

#[test]
fn waiting_edit_takes_no_dependent_scout_back() {
    // Only a dependent that follows its branch by itself still finds the newest commit.
    for (database, stage) in [(Database::SameBranch, Stage::Idle), (Database::Fixed, Stage::Progressing)] {
        let mut fleet = Fleet::pair().depending_on(Some(database));
        fleet.push(None);
        fleet.run(4);
        fleet.break_databases();
        fleet.edit_path("moved");
        assert_eq!(fleet.after(ENOUGH), (stage, vec![1, 0]), "{database:?}");

        for site in &mut fleet.sites {
            site.local.is_database_broken = false;
        }
        assert_eq!(fleet.after(2 * ENOUGH), (Stage::Accepted, vec![1, 1]), "{database:?}");
        assert!(fleet.sites[0].deployed.is_sorted(), "{database:?}");
    }
}

#[test]
fn replacement_on_a_dependent_scout_has_the_newest_commit() {
    for database in DATABASES {
        let mut fleet = Fleet::pair().needing_approval().depending_on(Some(database));
        fleet.push(None);
        fleet.run(ENOUGH);
        fleet.push(None);
        fleet.command(&Command::Replace { change: 1 }).unwrap();
        // The scout takes a while to answer.
        for _ in 0..5 {
            fleet.pass(usize::MAX);
        }
        assert_eq!(fleet.after(ENOUGH).1, [2, 0], "{database:?}");
    }
}

#[test]
fn new_cluster_with_own_files_never_gets_an_older_commit() {
    let mut fleet = Fleet::pair().needing_approval();
    fleet.push(None);
    let with_file = fleet.join(json!({"valueFiles": ["edge-2.yaml"], "ignoreMissingValueFiles": true}));
    let with_parameter = fleet.join(json!({"parameters": [{"name": "cluster", "value": "edge-3"}]}));
    fleet.run(ENOUGH);
    assert!(fleet.sites[with_file].deployed.is_empty());
    assert!(fleet.entry(with_file).unwrap().awaits_first_change());
    assert_eq!(fleet.sites[with_parameter].deployed, [0]);

    fleet.command(&hotfix(Subject::Change(1))).unwrap();
    fleet.run(ENOUGH);
    assert_eq!(fleet.sites[with_file].deployed, [1]);
    assert!(!fleet.entry(with_file).unwrap().awaits_first_change());
}

#[test]
fn new_cluster_needs_no_change_at_the_newest_commit() {
    let mut fleet = Fleet::pair();
    fleet.push(None);
    fleet.run(ENOUGH);
    let mut fleet = fleet.needing_approval();
    fleet.join(json!({"valueFiles": ["edge-2.yaml"], "ignoreMissingValueFiles": true}));
    assert_eq!(fleet.after(ENOUGH), (Stage::Accepted, vec![1, 1, 1]));
    fleet.command(&Command::GoBack { to: 0, reason: String::new() }).unwrap();
    assert_eq!(fleet.after(ENOUGH).1, [0, 0, 1], "its file may be missing in the earlier commit");
}

#[test]
fn proposal_is_offered_only_after_a_newer_commit() {
    let mut fleet = Fleet::pair().needing_approval();
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.command(&rollback()).unwrap();
    fleet.run(ENOUGH);
    assert_eq!(fleet.status().remedies, []);
    fleet.push(None);
    fleet.run(5);
    assert_eq!(fleet.status().remedies[0].command, "tiphys rollout propose shop --change 1");
}

#[test]
fn fix_during_a_pause_needs_the_scout_and_a_hotfix() {
    let mut fleet = Fleet::pair();
    let is_sync_futile = |fleet: &Fleet| is_futile(&fleet.original(1).unwrap(), fleet.entry(1).unwrap());
    for site in &mut fleet.sites {
        site.agent.is_paused = true;
    }
    fleet.push(None);
    let fix = hotfix(Subject::Revision(commit(1)));
    assert!(is_sync_futile(&fleet) && fix.needs_scout(&fleet.stored.records.states[NAME]));
    assert_eq!(fleet.status().paused_scout(), Some(&fleet.sites[0].name));

    fleet.sites[0].agent.is_paused = false;
    assert_eq!(fleet.status().paused_scout(), None);
    fleet.command(&fix).unwrap();
    fleet.run(ENOUGH);
    assert!(!is_sync_futile(&fleet));
}

#[test]
fn hotfix_names_the_paused_canary_if_the_other_is_offline() {
    let mut fleet = Fleet::new(&[2, 1], &json!({}));
    fleet.sites[1].agent.is_paused = true;
    assert_eq!(fleet.status().paused_scout(), None);
    fleet.sites[0].agent.is_connected = false;
    assert_eq!(fleet.status().paused_scout(), Some(&fleet.sites[1].name));
}

#[test]
fn pinned_application_says_why_no_commit_can_arrive() {
    let mut fleet = Fleet::pair();
    let reason = |fleet: &mut Fleet| {
        fleet.run(ENOUGH);
        let report = fleet.status();
        let wait = waits::of_next_commit(&fleet.original(1).unwrap(), fleet.entry(1).unwrap(), &report);
        wait.map(|wait| wait.reason).unwrap_or_default()
    };
    assert_eq!(reason(&mut fleet), "");
    fleet.sites[0].agent.is_paused = true;
    assert!(reason(&mut fleet).contains("first wave is paused"));

    fleet.sites[0].agent.is_paused = false;
    fleet.sites[0].health = Some("Progressing");
    fleet.push(None);
    assert!(reason(&mut fleet).contains("finishes change 1 before"));
    fleet.command(&rollback()).unwrap();
    fleet.sites[0].health = None;
    fleet.push(None);
    assert!(reason(&mut fleet).contains("blocks a newer commit"));
}

#[test]
fn unhealthy_cluster_is_shown_as_back_after_a_rollback() {
    let mut fleet = Fleet::pair();
    fleet.sites[1].health = Some("Degraded");
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.command(&rollback()).unwrap();
    fleet.run(5);
    assert_eq!(fleet.status().waves[1].clusters[0].reason, "back, but shop is Degraded");
}

#[test]
fn hotfix_terminates_the_older_sync_of_its_scout() {
    for (later_commits, actions) in [(0, vec![Action::Terminate]), (1, vec![])] {
        let mut fleet = Fleet::pair();
        fleet.push(None);
        fleet.command(&hotfix(Subject::Revision(commit(1)))).unwrap();
        fleet.run(ENOUGH);
        fleet.head += later_commits;
        fleet.run(1);
        let mut scout = fleet.original(0).unwrap();
        scout.set_field("operation", Some(json!({"sync": {}})));
        let running = json!({"phase": "Running", "syncResult": {"revision": commit(fleet.head - 1)}});
        scout.edit_status(|status| status["operationState"] = running);
        fleet.store(0, scout);
        let plan = fleet.plan_from(&fleet.stored, &mut Memory::default()).unwrap();
        assert_eq!(Vec::from_iter(plan.requests.into_iter().map(|it| it.action)), actions);
    }
}

#[test]
fn projects_keep_a_rollout_from_another_team() {
    for (fields, pinned, warnings) in [
        (json!({}), 3, 1),
        (json!({"projects": ["default"]}), 2, 0),
        (json!({"projects": ["default", "pay"]}), 3, 0),
    ] {
        let mut fleet = Fleet::new(&[1, 1], &fields);
        let site = fleet.join(json!({}));
        let mut original = fleet.original(site).unwrap();
        original.data["spec"]["project"] = json!("pay");
        fleet.store(site, original);
        fleet.run(5);
        let report = fleet.status();
        assert_eq!((report.applications, report.warnings.len()), (pinned, warnings), "{fields}");
    }
}

#[test]
fn only_a_state_with_other_waits_may_differ() {
    let mut fleet = Fleet::new(&[1, 1, 1], &json!({}));
    fleet.spec["waves"][1]["approvers"] = json!(["qa"]);
    fleet.apply();
    let state = |fleet: &mut Fleet| {
        fleet.run(ENOUGH);
        fleet.stored.records.states[NAME].clone()
    };
    fleet.sites[0].health = Some("Progressing");
    fleet.push(None);
    let in_first_wave = state(&mut fleet);

    fleet.sites[0].health = None;
    fleet.sites[1].health = Some("Progressing");
    let in_second_wave = state(&mut fleet);
    assert_ne!(in_first_wave, in_second_wave);
    assert!(!waits::may_differ(&in_first_wave, &in_second_wave));

    fleet.sites[1].health = None;
    assert!(waits::may_differ(&in_second_wave, &state(&mut fleet)));
}

#[test]
fn canary_says_that_a_rejection_blocks_its_fix() {
    let mut fleet = Fleet::new(&[2, 1], &json!({})).needing_approval();
    fleet.edit_path("bad");
    fleet.run(ENOUGH);
    fleet.command(&vote(false, None)).unwrap();
    fleet.edit_path("fix");
    assert_eq!(fleet.paths(), ["fix", "bad", "deploy"], "only the scout gets a blocked edit");

    let state = &fleet.stored.records.states[NAME];
    let wait = waits::of(&fleet.original(1).unwrap(), fleet.entry(1).unwrap(), state).unwrap();
    assert_eq!(wait.kind, WaitKind::Stopped);
    assert!(wait.reason.contains("an operator may have to propose"), "{}", wait.reason);
}

#[test]
fn waiting_application_names_who_ends_its_wait() {
    let mut fleet = Fleet::new(&[1, 1, 1], &json!({}));
    fleet.spec["waves"][0]["approvers"] = json!(["qa"]);
    fleet.apply();
    let wait = |fleet: &mut Fleet| {
        fleet.run(ENOUGH);
        let state = &fleet.stored.records.states[NAME];
        let wait = waits::of(&fleet.original(2).unwrap(), fleet.entry(2).unwrap(), state).unwrap();
        assert_eq!(fleet.status().is_approval_due, wait.kind == WaitKind::Approval);
        wait
    };
    fleet.sites[0].health = Some("Progressing");
    fleet.sites[1].agent.is_paused = true;
    fleet.push(None);
    assert_eq!(wait(&mut fleet).kind, WaitKind::Turn);

    fleet.sites[0].agent.is_connected = false;
    assert!(wait(&mut fleet).reason.contains("disconnected clusters of wave w0"));

    fleet.sites[0].agent.is_connected = true;
    fleet.sites[0].health = None;
    assert!(wait(&mut fleet).reason.contains("for the approval of qa in wave w0"));

    let vote = command::Vote { is_yes: true, approver: Some("qa".to_owned()), ..Default::default() };
    fleet.command(&Command::Vote(vote)).unwrap();
    let paused = wait(&mut fleet);
    assert_eq!(paused.kind, WaitKind::Stopped);
    assert!(paused.reason.contains("a pause in wave w1"));

    fleet.spec["waves"] = json!("mistyped");
    fleet.apply();
    assert!(wait(&mut fleet).reason.contains("is not ready"));
}
