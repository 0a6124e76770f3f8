//! Examples for the rules in the documentation of the planner, and for the commands that bypass them.

use Stage::{Accepted, Idle, Progressing, Rejected, RolledBack};

use super::*;
use crate::rollouts::command::Vote;
use crate::rollouts::record::Subject;

const PROGRESSING: Option<&str> = Some("Progressing");
const DEGRADED: Option<&str> = Some("Degraded");

impl Fleet {
    fn with_repo_server(mut self) -> Self {
        self.comparisons = Comparisons::Answered([].into());
        self
    }

    fn with_approver(mut self) -> Self {
        self.spec["waves"][0]["approvers"] = json!(["qa"]);
        self.apply();
        self
    }

    fn push_unrelated(&mut self) {
        self.push(None);
        self.unrelated.insert(self.head);
    }

    /// The first canary is healthy and then Progressing for these times, over and over.
    fn flicker(&mut self, healthy: usize, progressing: usize, rounds: usize) {
        for _ in 0..rounds {
            self.sites[0].health = None;
            self.run(healthy);
            self.sites[0].health = PROGRESSING;
            self.run(progressing);
        }
    }
}

fn approval(change: u64) -> Command {
    Command::Vote(Vote { is_yes: true, approver: Some("qa".into()), change: Some(change), ..Vote::default() })
}

#[test]
fn canary_that_crashes_after_its_wave_stops_the_change() {
    let mut fleet = Fleet::new(&[1, 1, 1], &json!({}));
    fleet.sites[1].health = PROGRESSING;
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.sites[0].health = PROGRESSING;
    fleet.sites[1].health = None;
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 1, 0]));
    let lacking = "wave w0 has 0 of the 1 healthy clusters that it needs; edge-0: Progressing";
    assert_eq!(fleet.status().waiting_for.unwrap(), lacking);
    assert_eq!(fleet.after(600), (Rejected, vec![1, 1, 0]));
}

#[test]
fn crash_loop_never_passes_and_becomes_a_no() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"healthTimeout": "1m"}));
    fleet.push(None);
    fleet.flicker(5, 20, 6);
    assert_eq!(fleet.after(0), (Rejected, vec![1, 0]));
}

#[test]
fn autoscaler_does_not_restart_the_soak() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
    fleet.push(None);
    fleet.flicker(20, 3, 3);
    assert_eq!(fleet.after(0).1, [1, 1]);
}

#[test]
fn degraded_canary_does_not_wait_for_a_long_soak() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1d"}));
    fleet.push(Some(0));
    assert_eq!(fleet.after(70), (Rejected, vec![1, 0]));
}

#[test]
fn canary_repaired_by_hand_waits_also_after_a_restart() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
    fleet.push(None);
    fleet.run(ENOUGH);
    let mut original = fleet.original(0).unwrap();
    original.edit_status(|status| {
        status["sync"]["status"] = json!("OutOfSync");
        status["operationState"] = json!({"phase": "Succeeded", "syncResult": {"revision": commit(1)}});
    });
    fleet.store(0, original);
    fleet.memory = Memory::default();
    for _ in 0..100 {
        fleet.pass(usize::MAX);
        fleet.wait(1);
    }
    let expected = "OutOfSync: it has drifted from the change, and needs a sync";
    assert_eq!(fleet.status().waves[0].clusters[0].reason, expected);
}

#[test]
fn latecomer_that_breaks_spares_the_next_one() {
    let mut fleet = Fleet::new(&[3], &json!({"maxParallel": 1, "quorum": 100, "onReject": "rollback"}));
    for site in &mut fleet.sites[1..] {
        site.agent.is_paused = true;
        site.health = DEGRADED;
    }
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 0, 0]));
    for site in &mut fleet.sites {
        site.agent.is_paused = false;
    }
    fleet.run(ENOUGH);
    assert_eq!([&fleet.sites[1].deployed[..], &fleet.sites[2].deployed], [&[0, 1, 0][..], &[0]]);
    for site in &mut fleet.sites {
        site.health = None;
    }
    fleet.command(&Command::Propose).unwrap();
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1, 1]));
}

#[test]
fn accepted_change_names_broken_clusters_and_is_undone() {
    let mut fleet = Fleet::new(&[3], &json!({}));
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.sites[2].health = DEGRADED;
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2, 2]));
    let report = fleet.status();
    assert_eq!(report.accepted.broken[0].agent.as_str(), "edge-2");
    assert_eq!(report.remedies[0].command, "tiphys rollout rollback shop --to 1");
    assert_eq!(
        fleet.command(&rollback()).unwrap_err().explain(NAME),
        "change 2 is accepted: undo it on all clusters with `tiphys rollout rollback shop --to 1`"
    );

    fleet.command(&Command::GoBack { to: 0, reason: "outage".into() }).unwrap();
    assert_eq!(fleet.after(1), (RolledBack, vec![0, 0, 0]));
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (RolledBack, vec![0, 0, 0]));
    assert_eq!(fleet.status().history[1].reason.as_deref(), Some("ada went back to change 0: outage"));
}

#[test]
fn cluster_that_joins_during_an_edit_gets_it_in_its_wave() {
    let mut fleet = Fleet::new(&[1, 2], &json!({})).with_approver();
    fleet.edit_path("next");
    let mut late = fleet.original(2).unwrap();
    late.set_field("status", None);
    fleet.stored.applications.remove(&fleet.key(2));
    fleet.stored.records.entries.remove(&fleet.sites[2].name);
    fleet.run(ENOUGH);
    fleet.store(2, late);
    fleet.run(2);
    fleet.command(&approval(1)).unwrap();
    assert_eq!(fleet.after(ENOUGH).0, Accepted);
    assert!(fleet.entry(2).unwrap().accepted.is_automated());
}

#[test]
fn scout_with_self_heal_heals_soon_after_a_rollback() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"onReject": "rollback"}));
    for site in 0..2 {
        let mut original = fleet.original(site).unwrap();
        original.data["spec"]["syncPolicy"]["automated"]["selfHeal"] = json!(true);
        fleet.store(site, original);
    }
    fleet.run(ENOUGH);
    fleet.push(Some(0));
    assert_eq!(fleet.after(ENOUGH), (RolledBack, vec![0, 0]));
    fleet.sites[0].deployed.push(9);
    assert_eq!(fleet.after(70), (RolledBack, vec![0, 0]));
}

#[test]
fn restore_from_before_a_rollback_takes_the_scout_back() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"onReject": "rollback"}));
    let backup = fleet.stored.clone();
    fleet.push(Some(0));
    fleet.run(ENOUGH);
    fleet.stored = backup;
    fleet.memory = Memory::default();
    assert_eq!(fleet.after(2 * ENOUGH), (RolledBack, vec![0, 0]));
}

#[test]
fn users_no_holds_until_manifests_differ_or_a_proposal() {
    for has_repo_server in [true, false] {
        let fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
        let mut fleet = if has_repo_server { fleet.with_repo_server() } else { fleet };
        fleet.push(None);
        fleet.run(20);
        fleet.command(&rollback()).unwrap();
        fleet.push_unrelated();
        assert_eq!(fleet.after(200), (RolledBack, vec![0, 0]));
        assert!(fleet.status().newer.unwrap().contains("ada has rejected change 1"));
        fleet.push(None);
        if !has_repo_server {
            assert_eq!(fleet.after(200), (RolledBack, vec![0, 0]));
            fleet.command(&Command::Propose).unwrap();
        }
        assert_eq!(fleet.after(200), (Accepted, vec![3, 3]));
    }
}

#[test]
fn going_back_holds_other_manifests_until_a_proposal() {
    let mut fleet = Fleet::new(&[1, 1], &json!({})).with_repo_server();
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1]));
    fleet.command(&Command::GoBack { to: 0, reason: String::new() }).unwrap();
    fleet.run(2);
    fleet.push(None);
    assert_eq!(fleet.after(200), (RolledBack, vec![0, 0]));
    assert_eq!(fleet.status().blocked, [commit(2)]);
    fleet.command(&Command::Retry { change: 1 }).unwrap();
    assert_eq!(fleet.status().blocked, Vec::<String>::new());
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2]));
}

#[test]
fn unrelated_commits_need_no_gate_and_delay_nothing() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1h"})).with_repo_server().with_approver();
    for _ in 0..50 {
        fleet.push_unrelated();
        fleet.run(4);
    }
    assert_eq!(fleet.after(0), (Idle, vec![50, 0]));
    assert_eq!(fleet.status().state_of(&commit(7)), Some(Accepted));
    fleet.push(None);
    assert_eq!(fleet.status().state_of(&commit(51)), None);
    assert_eq!(fleet.after(15), (Progressing, vec![51, 0]));
    assert_eq!(fleet.status().state_of(&commit(51)[..8]), Some(Progressing));
}

#[test]
fn version_is_partial_until_production_has_one_like_staging() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    for (named, partial) in [([1, 0], vec![0, 1]), ([2, 0], vec![0, 1, 2]), ([2, 2], vec![])] {
        for (site, number) in named.into_iter().enumerate() {
            let mut original = fleet.original(site).unwrap();
            original.data["spec"]["source"]["targetRevision"] = json!(commit(number));
            fleet.store(site, original);
        }
        assert_eq!(fleet.after(ENOUGH), (Accepted, named.to_vec()));
        assert_eq!(fleet.status().accepted.partial, partial.into_iter().map(commit).collect::<Vec<_>>());
    }
}

#[test]
fn difference_keeps_the_questions_that_have_answers() {
    use crate::rollouts::comparison::ComparisonResult::{Different, Same};

    let mut fleet = Fleet::new(&[1, 1], &json!({})).with_repo_server();
    fleet.push_unrelated();
    fleet.run(10);
    let mut memory = std::mem::take(&mut fleet.memory);
    let asked = fleet.plan_from(&fleet.stored, &mut memory).unwrap().questions;
    assert_eq!(asked.len(), 2);
    fleet.comparisons = Comparisons::Answered(asked.iter().cloned().zip([Same, Different]).collect());
    assert_eq!(fleet.plan_from(&fleet.stored, &mut memory).unwrap().questions, asked);
}

#[test]
fn override_is_not_offered_during_an_ordinary_update() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"healthTimeout": "1h"}));
    fleet.sites[0].health = PROGRESSING;
    fleet.push(None);
    let command = "tiphys rollout vote shop yes --change 1 --wave w0";
    for (seconds, is_offered) in [(ENOUGH, false), (600, true)] {
        fleet.run(seconds);
        assert_eq!(fleet.status().remedies.iter().any(|it| it.command == command), is_offered);
    }
}

#[test]
fn approval_counts_only_for_the_change_that_it_names() {
    let mut fleet = Fleet::new(&[1, 1], &json!({})).with_approver();
    fleet.push(None);
    fleet.run(20);
    assert_eq!(
        fleet.status().remedies[0].command,
        "tiphys rollout vote shop yes --as qa --change 1 --wave w0"
    );
    fleet.push(None);
    assert_eq!(fleet.after(200), (Progressing, vec![1, 0]));
    assert_eq!(fleet.status().newer.unwrap(), "0000000 → 0000002 waits for the end of change 1");
    fleet.command(&Command::Replace { change: 1 }).unwrap();
    fleet.run(20);
    assert_eq!(fleet.command(&approval(1)), Err(Refusal::OtherChange { named: 1, newest: 2 }));
    fleet.command(&approval(2)).unwrap();
    assert_eq!(fleet.status().history[0].approvals[0].time, Some(fleet.now));
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2]));
}

#[test]
fn fix_replaces_a_change_that_is_stuck_in_its_first_wave() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"healthTimeout": "1m"}));
    fleet.sites[0].health = PROGRESSING;
    fleet.push(None);
    fleet.run(15);
    fleet.push(None);
    assert_eq!(fleet.after(10).1, [1, 0], "a rolling update may take this long");
    assert_eq!(fleet.after(15).1, [2, 0]);
    fleet.sites[0].health = None;
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2]));
    assert_eq!(fleet.sites[1].deployed, [0, 2]);
}

#[test]
fn only_a_long_crash_in_the_open_first_wave_replaces_it() {
    for (approved_wave, unhealthy_for, expected) in [(0_usize, 60, 1), (0, 160, 2), (1, 160, 1)] {
        let mut fleet = Fleet::new(&[1, 1], &json!({}));
        fleet.spec["waves"][approved_wave]["approvers"] = json!(["qa"]);
        fleet.apply();
        fleet.push(None);
        fleet.run(ENOUGH);
        fleet.push(None);
        fleet.run(200);
        fleet.sites[0].health = PROGRESSING;
        fleet.run(unhealthy_for);
        assert_eq!(fleet.status().change.unwrap().number, expected, "{approved_wave}, {unhealthy_for}");
    }
}

#[test]
fn offline_wave_is_passed_over_and_comes_late() {
    let mut fleet = Fleet::new(&[1, 1, 1], &json!({"deadline": "20s"}));
    fleet.sites[1].agent.is_connected = false;
    fleet.push(None);
    assert_eq!(fleet.after(60), (Accepted, vec![1, 0, 1]));
    fleet.sites[1].agent.is_connected = true;
    assert_eq!(fleet.after(5), (Accepted, vec![1, 1, 1]));
}

#[test]
fn paused_wave_holds_later_ones_but_not_the_canary() {
    let mut fleet = Fleet::new(&[1, 1, 1], &json!({}));
    fleet.sites[1].agent.is_paused = true;
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.push(None);
    assert_eq!(fleet.after(240), (Progressing, vec![2, 0, 0]));
}

#[test]
fn rollout_without_any_canary_is_not_ready() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    fleet.sites[0].agent.is_connected = false;
    fleet.run(130);
    assert_eq!(fleet.status().problem.unwrap().reason, "NoCanary");
}

#[test]
fn hotfix_replaces_the_open_change_on_all_clusters() {
    let mut fleet = Fleet::new(&[1, 2], &json!({"soak": "1h", "maxParallel": 1})).with_approver();
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.push(None);
    fleet.command(&Command::Hotfix { of: Subject::Revision(commit(2)), reason: "CVE".into() }).unwrap();
    assert_eq!(fleet.after(15), (Accepted, vec![2, 2, 2]));
    assert_eq!(fleet.status().history[0].hotfix.as_ref().unwrap().reason, "CVE");
}

#[test]
fn repeated_hotfix_keeps_the_first_reason() {
    let mut fleet = Fleet::new(&[1, 1], &json!({})).with_approver();
    fleet.push(None);
    for reason in ["CVE", "again"] {
        fleet.command(&Command::Hotfix { of: Subject::Revision(commit(1)), reason: reason.into() }).unwrap();
        assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1]));
    }
    assert_eq!(fleet.status().history[0].hotfix.as_ref().unwrap().reason, "CVE");
}

#[test]
fn hotfix_that_expired_between_plans_is_not_carried_out() {
    let mut fleet = Fleet::new(&[1, 1], &json!({})).with_approver();
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.command(&Command::Hotfix { of: Subject::Change(1), reason: "CVE".into() }).unwrap();
    fleet.wait(3600);
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 0]));
    assert_eq!(fleet.stored.records.states[NAME].hotfix, None);
}

#[test]
fn hotfix_of_a_version_waits_for_all_edited_originals() {
    let mut fleet = Fleet::new(&[1, 2], &json!({})).with_approver();
    fleet.command(&Command::Hotfix { of: Subject::Revision(commit(2)), reason: "CVE".into() }).unwrap();
    for site in [2, 1, 0] {
        let mut original = fleet.original(site).unwrap();
        original.data["spec"]["source"]["targetRevision"] = json!(commit(2));
        fleet.store(site, original);
        fleet.run(3);
    }
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2, 2]));
    assert_eq!(fleet.status().change.unwrap().number, 1);
}

#[test]
fn hotfix_that_is_not_found_shows_during_a_change() {
    let mut fleet = Fleet::new(&[1, 1], &json!({})).with_approver();
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.command(&Command::Hotfix { of: Subject::Revision("1.2.3".into()), reason: "CVE".into() }).unwrap();
    let waiting_for = fleet.status().waiting_for.unwrap();
    assert!(waiting_for.contains("; ada has asked for 1.2.3 as a hotfix"), "{waiting_for}");
}

#[test]
fn records_of_the_first_release_go_on_in_mid_change() {
    let mut fleet = Fleet::new(&[1, 1], &json!({})).with_approver();
    let since = "2027-01-15T08:00:00Z";
    let spec = |number| {
        let source = json!({"repoURL": "https://git.example.com/shop.git", "path": "deploy", "targetRevision": commit(number)});
        json!({"source": source, "destination": {"namespace": NAME}, "syncPolicy": {"automated": {}}})
    };
    let revisions = |number| json!({"main of https://git.example.com/shop": commit(number)});
    let state = json!({
        "mode": "holding", "revisions": revisions(0), "isProposed": false, "releasesUnselected": false,
        "change": {
            "number": 7, "id": "c7", "summary": "0000000 → 0000001", "revisions": revisions(1), "isRetry": false,
            "phase": "open", "since": since,
            "proposals": [{"id": "p0", "wave": "w0", "since": since, "approvals": {"qa": "bob"}, "isPassed": false, "askedFor": "PT0S"}],
        },
    });
    fleet.stored.records.states.insert(NAME.to_owned(), Arc::new(serde_json::from_value(state).unwrap()));
    for (site, is_given) in [(0, true), (1, false)] {
        let mut entry = json!({
            "rollout": NAME, "version": 9, "since": since, "at": "pinned", "accepted": spec(0),
            "next": {"change": "c7", "spec": spec(1), "isGiven": is_given, "supersedes": false},
        });
        if is_given {
            entry["trial"] = spec(1);
        }
        let entries = serde_json::from_value(json!({ fleet.key(site): entry })).unwrap();
        fleet.stored.records.entries.insert(fleet.sites[site].name.clone(), Arc::new(entries));
    }
    fleet.push(None);
    fleet.memory = Memory::default();
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1]));
    assert_eq!(fleet.status().change.unwrap().number, 7);
}
