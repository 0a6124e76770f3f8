use Stage::{Accepted, Idle, Pending, Progressing, Rejected, Released, RolledBack};

use super::*;
use crate::rollouts::command;
use crate::rollouts::plan::Action;

const PROGRESSING: Option<&str> = Some("Progressing");
const DEGRADED: Option<&str> = Some("Degraded");

fn reason(fleet: &mut Fleet) -> String {
    fleet.status().change.unwrap().reason.unwrap()
}

#[test]
fn start_pins_all_but_the_scout_to_what_they_run() {
    let mut fleet = Fleet::new(&[2, 1], &json!({}));
    assert_eq!(fleet.after(ENOUGH), (Idle, vec![0, 0, 0]));
    let target = |site: &Site| site.copy.as_ref().unwrap().data["spec"]["source"]["targetRevision"].clone();
    assert_eq!(Vec::from_iter(fleet.sites.iter().map(target)), [BRANCH, &commit(0), &commit(0)]);
}

#[test]
fn default_quorum_of_four_is_three() {
    for (health, stage, last) in [
        ([None, None, PROGRESSING, PROGRESSING], Progressing, 0),
        ([None, None, DEGRADED, PROGRESSING], Progressing, 0),
        ([None, None, None, PROGRESSING], Accepted, 1),
        ([None, None, None, DEGRADED], Accepted, 1),
        ([None, None, DEGRADED, DEGRADED], Rejected, 0),
    ] {
        let mut fleet = Fleet::new(&[4, 1], &json!({}));
        fleet.sites.iter_mut().zip(health).for_each(|(site, health)| site.health = health);
        fleet.push(None);
        assert_eq!(fleet.after(ENOUGH), (stage, vec![1, 1, 1, 1, last]), "{health:?}");
    }
}

#[test]
fn rejected_commit_stays_until_the_next_one() {
    let mut fleet = Fleet::new(&[1, 1, 1], &json!({}));
    fleet.push(Some(1));
    assert_eq!(fleet.after(10 * ENOUGH), (Rejected, vec![1, 1, 0]));
    assert_eq!(reason(&mut fleet), "1 of 1 clusters of wave w1 voted no; edge-1: Degraded");
    assert_eq!(fleet.status().change.unwrap().number, 1);
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2, 2]));
}

#[test]
fn after_a_rollback_the_scout_looks_and_deploys_nothing() {
    let mut fleet = Fleet::new(&[2, 1], &json!({"onReject": "rollback"}));
    fleet.push(Some(0));
    assert_eq!(fleet.after(10 * ENOUGH), (RolledBack, vec![0, 0, 0]));
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2, 2]));
    assert_eq!([&fleet.sites[0].deployed[..], &fleet.sites[2].deployed], [&[0, 1, 0, 2][..], &[0, 2]]);
}

#[test]
fn people_roll_back_and_try_again() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    assert_eq!(fleet.command(&rollback()), Err(Refusal::NothingToRollBack));
    assert_eq!(fleet.command(&Command::Propose), Err(Refusal::NothingRejected));
    fleet.sites[0].health = DEGRADED;
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![1, 0]));
    fleet.command(&rollback()).unwrap();
    fleet.sites[0].health = None;
    fleet.pass(usize::MAX);
    let canary = |fleet: &mut Fleet| fleet.status().waves.remove(0).clusters.remove(0).reason;
    assert_eq!(canary(&mut fleet), "not back yet: Argo CD has not seen the change yet");
    assert_eq!(fleet.after(ENOUGH), (RolledBack, vec![0, 0]));
    assert_eq!(canary(&mut fleet), "");
    fleet.command(&Command::Propose).unwrap();
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1]));
}

#[test]
fn scout_that_still_runs_the_change_is_not_back() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"onReject": "rollback"}));
    let canary = |fleet: &mut Fleet| fleet.status().waves.remove(0).clusters.remove(0).reason;
    fleet.push(Some(0));
    assert_eq!(fleet.after(4 * ENOUGH), (RolledBack, vec![0, 0]));
    assert_eq!(canary(&mut fleet), "");

    // The scout has not synced its pin.
    fleet.sites[0].deployed.pop();
    assert_eq!(fleet.after(2), (RolledBack, vec![1, 0]));
    assert_eq!(canary(&mut fleet), "not back yet: it still runs 0000001; sync it to its pin");
}

#[test]
fn edited_target_revision_is_recorded_in_the_change() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    let edit = |fleet: &mut Fleet, number: u32| {
        for site in 0..fleet.sites.len() {
            let mut original = fleet.original(site).unwrap();
            original.data["spec"]["source"]["targetRevision"] = json!(commit(number));
            fleet.store(site, original);
        }
    };
    let recorded =
        |fleet: &Fleet| json!(fleet.stored.records.states[NAME].change.as_ref().unwrap().exact_revisions);
    let only = |number: u32| {
        let name = format!("{} of https://git.example.com/shop", commit(number));
        json!({ name: commit(number) })
    };

    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1]));
    assert_eq!(recorded(&fleet), json!({}), "the commit of a branch is not named by the spec");

    edit(&mut fleet, 2);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2, 2]));
    assert_eq!(recorded(&fleet), only(2));

    fleet.bad.insert(3, 0);
    edit(&mut fleet, 3);
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![3, 2]));
    fleet.command(&Command::Propose).unwrap();
    fleet.run(ENOUGH);
    assert_eq!(fleet.status().change.unwrap().number, 4);
    assert_eq!(recorded(&fleet), only(3), "a retry");

    edit(&mut fleet, 2);
    fleet.run(ENOUGH);
    assert_eq!(recorded(&fleet), only(2), "a revert");
}

#[test]
fn commit_during_a_change_waits_for_its_end() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 0]));
    fleet.push(None);
    assert_eq!(fleet.after(60), (Progressing, vec![1, 1]));
    assert_eq!(fleet.after(240), (Accepted, vec![2, 2]));
    assert_eq!(fleet.sites[1].deployed, [0, 1, 2]);
}

#[test]
fn soak_begins_anew_when_the_vote_changes() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
    fleet.push(None);
    fleet.run(60);
    fleet.sites[0].health = DEGRADED;
    fleet.run(2);
    fleet.sites[0].health = None;
    assert_eq!(fleet.after(55), (Progressing, vec![1, 0]));
    assert_eq!(fleet.after(15), (Progressing, vec![1, 1]));
}

#[test]
fn earlier_wave_can_still_reject() {
    let mut fleet = Fleet::new(&[1, 1, 1], &json!({}));
    fleet.sites[1].health = PROGRESSING;
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 1, 0]));
    (fleet.sites[0].health, fleet.sites[1].health) = (DEGRADED, None);
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![1, 1, 0]));
}

#[test]
fn absent_clusters_block_nothing_and_catch_up() {
    let mut fleet = Fleet::new(&[3, 1], &json!({"quorum": 100}));
    (fleet.sites[1].agent.is_connected, fleet.sites[2].agent.is_paused) = (false, true);
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 0, 0, 1]));
    (fleet.sites[1].agent.is_connected, fleet.sites[2].agent.is_paused) = (true, false);
    assert_eq!(fleet.after(2), (Accepted, vec![1, 1, 1, 1]));
}

#[test]
fn returning_cluster_does_not_get_a_rejected_change() {
    let mut fleet = Fleet::new(&[2, 1], &json!({}));
    fleet.sites[1].agent.is_connected = false;
    fleet.push(Some(0));
    fleet.run(ENOUGH);
    fleet.sites[1].agent.is_connected = true;
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![1, 0, 0]));
}

#[test]
fn healthy_status_of_a_disconnected_cluster_is_no_yes() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.sites[0].agent.is_connected = false;
    assert_eq!(fleet.after(300), (Progressing, vec![1, 0]));
}

#[test]
fn healthy_status_of_a_stalled_cluster_is_no_yes() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.sites[0].agent.is_stalled = true;
    assert_eq!(fleet.after(300), (Progressing, vec![1, 0]));
    assert_eq!(fleet.status().waves[0].clusters[0].reason, "stalled");
}

#[test]
fn another_canary_takes_over_from_an_absent_scout() {
    let mut fleet = Fleet::new(&[2, 1], &json!({}));
    fleet.sites[0].agent.is_connected = false;
    fleet.push(None);
    assert_eq!(fleet.after(50), (Idle, vec![1, 0, 0]));
    assert_eq!(fleet.status().waiting_for.unwrap(), "the scout edge-0 is disconnected");
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1, 1]));
}

#[test]
fn deadline_runs_only_while_clusters_are_asked() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"deadline": "2m"}));
    (fleet.sites[1].agent.is_paused, fleet.sites[1].health) = (true, PROGRESSING);
    fleet.push(None);
    assert_eq!(fleet.after(300), (Progressing, vec![1, 0]));
    fleet.sites[1].agent.is_paused = false;
    assert_eq!(fleet.after(110), (Progressing, vec![1, 1]));
    assert_eq!(fleet.after(20), (Rejected, vec![1, 1]));
    assert_eq!(reason(&mut fleet), "wave w1 reached its deadline with 0 of 1 needed votes");
}

#[test]
fn max_parallel_limits_clusters_that_are_not_healthy() {
    let mut fleet = Fleet::new(&[1, 6], &json!({"maxParallel": 2}));
    fleet.sites[1..].iter_mut().for_each(|site| site.health = PROGRESSING);
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 1, 1, 0, 0, 0, 0]));
    fleet.sites[1].health = None;
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 1, 1, 1, 0, 0, 0]));
    (fleet.sites[2].health, fleet.sites[3].health) = (DEGRADED, DEGRADED);
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![1, 1, 1, 1, 0, 0, 0]));
}

fn awaiting_approvers() -> Fleet {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    fleet.spec["waves"][0]["approvers"] = json!(["qa", "security"]);
    fleet.apply();
    assert_eq!(fleet.command(&vote(true, Some("qa"))), Err(Refusal::NoOpenWave));
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 0]));
    fleet
}

#[test]
fn each_approver_votes_once_on_the_open_proposal() {
    let mut fleet = awaiting_approvers();
    fleet.command(&vote(true, Some("qa"))).unwrap();
    let late = |wave, proposal| {
        Command::Vote(command::Vote {
            is_yes: true,
            approver: Some("security".into()),
            wave,
            proposal,
            ..Default::default()
        })
    };
    assert!(matches!(fleet.command(&late(None, Some("other".into()))), Err(Refusal::OtherProposal(_))));
    assert!(matches!(fleet.command(&late(Some("w1".into()), None)), Err(Refusal::OtherWave(_))));
    assert!(matches!(fleet.command(&vote(true, Some("qa"))), Err(Refusal::Repeated { .. })));
    assert!(matches!(fleet.command(&vote(true, Some("sales"))), Err(Refusal::NoApprover { .. })));
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 0]));
    fleet.command(&vote(true, Some("security"))).unwrap();
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1]));
}

#[test]
fn one_approver_rejects() {
    let mut fleet = awaiting_approvers();
    fleet.command(&vote(false, Some("qa"))).unwrap();
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![1, 0]));
    assert_eq!(reason(&mut fleet), "qa (ada) voted no in wave w0");
}

#[test]
fn override_passes_a_wave_whatever_its_votes() {
    let mut fleet = awaiting_approvers();
    fleet.command(&vote(true, None)).unwrap();
    fleet.sites[0].health = DEGRADED;
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1]));
}

#[test]
fn edit_of_the_specs_is_a_change() {
    let mut fleet = awaiting_approvers();
    fleet.command(&vote(true, None)).unwrap();
    fleet.run(ENOUGH);
    fleet.edit_path("next");
    assert_eq!(fleet.paths(), ["next", "deploy"]);
    assert_eq!(fleet.status().change.unwrap().summary, "2 edited specs");
    fleet.command(&vote(true, None)).unwrap();
    assert_eq!(fleet.paths(), ["next", "next"]);
}

#[test]
fn new_application_begins_at_the_accepted_commit() {
    let mut fleet = Fleet::new(&[1, 2], &json!({}));
    fleet.stored.applications.remove(&fleet.key(2));
    fleet.run(1);
    fleet.wait(24 * 3600);
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.push(Some(0));
    fleet.run(ENOUGH);
    assert_eq!(fleet.entry(2), None);
    fleet.create(2);
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![2, 1, 1]));
}

#[test]
fn mistakes_make_a_rollout_unready_and_change_no_cluster() {
    let nobody = json!({"matchLabels": {"wave": "typo"}});
    for (mistake, cause) in [
        (json!({"quorom": 50}), "InvalidSpec"),
        (json!({"quorum": 101}), "InvalidSpec"),
        (json!({"waves": [{"name": "most", "percent": 90}, {"name": "rest", "percent": 10}]}), "InvalidSpec"),
        (
            json!({"waves": [{"name": "canary", "agents": {"matchLabels": null}}, {"name": "rest"}]}),
            "InvalidSpec",
        ),
        (json!({"applications": nobody}), "NoApplications"),
        (json!({"waves": [{"name": "canary", "agents": nobody}, {"name": "rest"}]}), "EmptyWave"),
    ] {
        let mut new = Fleet::new(&[1, 1], &mistake);
        assert_eq!((new.status().state, new.status().problem.unwrap().reason), (Pending, cause.to_owned()));
        assert!(new.stored.records.entries.is_empty(), "{mistake}");

        let mut holding = Fleet::new(&[1, 1], &json!({}));
        let right = std::mem::replace(&mut holding.spec, new.spec);
        holding.apply();
        holding.push(None);
        // A scout that is not in the first wave any more is pinned before the commit.
        assert_eq!(holding.after(ENOUGH), (Idle, vec![u32::from(cause != "EmptyWave"), 0]), "{mistake}");
        holding.spec = right;
        holding.apply();
        assert_eq!(holding.after(ENOUGH), (Accepted, vec![1, 1]), "{mistake}");
    }
}

#[test]
fn only_a_release_ends_the_holding() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    fleet.stored.records.rollouts.clear();
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Idle, vec![1, 0]));
    assert_eq!(fleet.status().problem.unwrap().reason, "Deleted");
    fleet.apply();
    fleet.command(&Command::Release { only_unselected: false }).unwrap();
    assert_eq!(fleet.after(2), (Released, vec![1, 1]));
    fleet.command(&Command::Propose).unwrap();
    fleet.run(ENOUGH);
    fleet.push(Some(0));
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![2, 1]));
}

#[test]
fn restored_control_plane_takes_no_cluster_back() {
    let mut fleet = Fleet::new(&[2, 2], &json!({}));
    let backup = fleet.stored.clone();
    fleet.push(None);
    fleet.run(ENOUGH);
    (fleet.stored, fleet.memory) = (backup, Memory::default());
    fleet.run(ENOUGH);
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![2; 4]));
    assert!(fleet.sites.iter().all(|site| site.deployed == [0, 1, 2]));
}

#[test]
fn outdated_view_captures_and_decides_nothing() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "90s"}));
    fleet.doubt = Some("why");
    fleet.push(None);
    assert_eq!(fleet.after(ENOUGH), (Idle, vec![1, 0]));
    fleet.doubt = None;
    fleet.run(20);
    fleet.doubt = Some("why");
    assert_eq!(fleet.after(100), (Progressing, vec![1, 0]));
    assert_eq!(fleet.status().waiting_for.unwrap(), "why");
}

#[test]
fn applications_that_are_made_again_keep_their_accepted_specs() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"onReject": "rollback"}));
    fleet.sites[0].health = DEGRADED;
    fleet.edit_path("bad");
    assert_eq!(fleet.paths()[1], "deploy");
    fleet.sites[0].health = None;
    fleet.stored.applications.clear();
    fleet.run(5);
    (0..2).for_each(|site| fleet.create(site));
    fleet.edit_path("bad");
    assert_eq!(fleet.paths()[1], "deploy");
    assert_eq!(fleet.status().state, RolledBack);
}

#[test]
fn new_application_with_an_old_name_and_other_labels_is_free() {
    let mut fleet = Fleet::new(&[1, 2], &json!({}));
    let mut other = fleet.original(2).unwrap();
    fleet.stored.applications.remove(&fleet.key(2));
    fleet.run(5);
    (other.metadata.labels, other.data["spec"]["source"]["path"]) = (None, json!("other"));
    fleet.store(2, other);
    fleet.deliver(2);
    assert_eq!(fleet.paths()[2], "other");
    assert_eq!(fleet.entry(2), None);
}

#[test]
fn change_with_a_deleted_part_waits_for_a_newer_one() {
    for is_gone in [true, false] {
        let mut fleet = Fleet::new(&[1, 1], &json!({"soak": "1m"}));
        fleet.push(None);
        fleet.run(ENOUGH);
        let entry = fleet.entry(0).unwrap().clone();
        let entries = fleet.stored.records.entries.get_mut(&fleet.sites[0].name).unwrap();
        Arc::make_mut(entries).insert("edge-0/web".into(), entry);
        if !is_gone {
            let mut deleting = fleet.original(0).unwrap();
            deleting.metadata.name = Some("web".to_owned());
            deleting.metadata.deletion_timestamp.clone_from(&deleting.metadata.creation_timestamp);
            fleet.store(0, deleting);
        }
        assert_eq!(fleet.after(300), (Progressing, vec![1, 0]), "gone: {is_gone}");
        assert_eq!(
            fleet.status().waves[0].clusters[0].reason,
            "edge-0/web has the change, and is deleted or not selected"
        );

        fleet.push(None);
        assert_eq!(fleet.after(400), (Accepted, vec![2, 2]), "gone: {is_gone}");
        assert_eq!(fleet.sites[1].deployed, [0, 2]);
    }
}

#[test]
fn deleted_part_ends_a_change_only_beyond_the_quorum() {
    let mut fleet = Fleet::new(&[1, 2], &json!({"quorum": 50, "maxParallel": 3}));
    fleet.sites[1].health = Some("Suspended");
    fleet.sites[2].health = Some("Suspended");
    fleet.push(None);
    fleet.run(ENOUGH);
    let entry = fleet.entry(1).unwrap().clone();
    let entries = fleet.stored.records.entries.get_mut(&fleet.sites[1].name).unwrap();
    Arc::make_mut(entries).insert("edge-1/web".into(), entry);
    fleet.push(None);
    assert_eq!(fleet.after(400), (Progressing, vec![1, 1, 1]));

    fleet.sites[2].health = Some("Degraded");
    assert_eq!(fleet.after(ENOUGH).1, [2, 2, 2]);
}

#[test]
fn another_rollout_takes_over_only_at_a_release() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    let other = Rollout::new("other", fleet.now, &fleet.spec);
    fleet.stored.records.rollouts = [("other".to_owned(), Arc::new(other))].into();
    fleet.run(ENOUGH);
    let view = fleet.stored.clone();
    assert_eq!(view.records.selecting(&fleet.original(1).unwrap(), fleet.entry(1)), None);
    fleet.command(&Command::Release { only_unselected: false }).unwrap();
    fleet.push(None);
    fleet.run(2);
    assert_eq!((fleet.entry(1).unwrap().rollout.as_str(), &fleet.sites[1].deployed[..]), ("other", &[0][..]));
}

#[test]
fn wave_with_approvers_is_not_skipped_for_lack_of_clusters() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    fleet.spec["waves"].as_array_mut().unwrap().push(json!({"name": "last", "approvers": ["qa"]}));
    fleet.apply();
    assert_eq!(fleet.status().problem.unwrap().reason, "EmptyWave");
}

#[test]
fn canary_that_has_left_unhealthy_keeps_its_place() {
    let mut fleet = Fleet::new(&[2, 1], &json!({"quorum": 50, "maxParallel": 2}));
    fleet.sites[1].health = PROGRESSING;
    fleet.sites[2].agent.is_paused = true;
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.spec["maxParallel"] = json!(1);
    fleet.apply();
    (fleet.sites[1].agent.is_connected, fleet.sites[2].agent.is_paused) = (false, false);
    assert_eq!(fleet.after(ENOUGH), (Progressing, vec![1, 1, 0]));
    let wave = Some("w0".to_owned());
    let named = command::Vote { is_yes: true, change: Some(1), wave, ..Default::default() };
    fleet.command(&Command::Vote(named)).unwrap();
    assert_eq!(fleet.after(ENOUGH), (Accepted, vec![1, 1, 1]));
}

#[test]
fn cluster_that_has_missed_a_rejected_change_does_not_get_it() {
    let mut fleet = Fleet::new(&[2, 1], &json!({"quorum": 100}));
    fleet.sites[0].health = PROGRESSING;
    fleet.push(None);
    while fleet.entry(1).unwrap().trial.is_none() {
        fleet.pass(usize::MAX);
        fleet.deliver(0);
        fleet.reconcile(0);
        fleet.report(0);
        fleet.wait(1);
    }
    (fleet.sites[0].health, fleet.sites[1].agent.is_connected) = (DEGRADED, false);
    fleet.run(ENOUGH);
    fleet.sites[1].agent.is_connected = true;
    assert_eq!(fleet.after(ENOUGH), (Rejected, vec![1, 0, 0]));
}

#[test]
fn second_rollback_undoes_a_sync_of_the_scout() {
    let mut fleet = Fleet::new(&[1, 1], &json!({"onReject": "rollback"}));
    fleet.push(Some(0));
    fleet.run(2 * ENOUGH);
    fleet.sites[0].deployed.push(1);
    assert_eq!(fleet.after(ENOUGH), (RolledBack, vec![1, 0]));
    fleet.command(&rollback()).unwrap();
    assert_eq!(fleet.after(ENOUGH), (RolledBack, vec![0, 0]));
    assert!(fleet.status().waves[0].clusters[0].is_scout);
}

#[test]
fn turning_automated_sync_off_waits_for_no_wave() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    let mut original = fleet.original(1).unwrap();
    original.data["spec"]["syncPolicy"]["automated"]["enabled"] = json!(false);
    fleet.store(1, original);
    fleet.deliver(1);
    let spec = &fleet.sites[1].copy.as_ref().unwrap().data["spec"];
    assert_eq!(
        (spec["syncPolicy"].get("automated"), &spec["source"]["targetRevision"]),
        (None, &json!(commit(0)))
    );
}

#[test]
fn workload_that_is_new_to_the_fleet_waits_for_its_wave() {
    for (path, is_automated) in [("deploy", true), ("payments", false)] {
        let mut fleet = Fleet::new(&[1, 1], &json!({}));
        fleet.run(2 * ENOUGH);
        let mut second = fleet.original(1).unwrap();
        (second.metadata.name, second.data["spec"]["source"]["path"]) = (Some("second".into()), json!(path));
        second.set_field("status", None);
        fleet.store(1, second);
        fleet.pass(usize::MAX);
        let entry = &fleet.stored.records.entries[&fleet.sites[1].name]["edge-1/second"];
        assert_eq!(entry.accepted.is_automated(), is_automated, "{path}");
    }
}

fn refresh_scout(fleet: &mut Fleet) {
    let mut original = fleet.original(0).unwrap();
    original.annotate(annotation::REFRESH, "normal");
    fleet.store(0, original.clone());
    fleet.pass(usize::MAX);
    original.metadata.annotations = None;
    fleet.store(0, original);
}

#[test]
fn refresh_of_the_pinned_scout_finds_a_newer_commit() {
    let mut fleet = Fleet::new(&[2, 1], &json!({"soak": "1h"}));
    fleet.push(None);
    fleet.run(ENOUGH);
    fleet.push(None);
    let report = fleet.status();
    let scouts: Vec<bool> = report.waves[0].clusters.iter().map(|cluster| cluster.is_scout).collect();
    assert_eq!(scouts, [true, false]);
    assert_eq!(report.newer, None);

    refresh_scout(&mut fleet);
    fleet.run(3);
    assert_eq!(fleet.status().newer.unwrap(), "0000000 → 0000002 waits for the end of change 1");

    // This refresh comes too soon after the last look, and has ended before the next one may begin.
    fleet.push(None);
    refresh_scout(&mut fleet);
    fleet.run(10);
    assert_eq!(fleet.status().newer.unwrap(), "0000000 → 0000003 waits for the end of change 1");

    fleet.push(None);
    fleet.run(10);
    assert_eq!(fleet.status().newer.unwrap(), "0000000 → 0000003 waits for the end of change 1");
}

#[test]
fn refreshed_scout_is_said_to_be_looking() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    let mut original = fleet.original(0).unwrap();
    original.annotate(annotation::REFRESH, "normal");
    fleet.store(0, original);
    let waiting_for = fleet.status().waiting_for.unwrap();
    assert_eq!(waiting_for, "the scout edge-0 is looking for new commits of edge-0/shop");
}

#[test]
fn commit_that_the_scout_cannot_render_is_reported() {
    let mut fleet = Fleet::new(&[1, 1], &json!({}));
    let mut original = fleet.original(0).unwrap();
    original.edit_status(|status| {
        status["sync"]["status"] = json!("Unknown");
        status["conditions"] =
            json!([{"type": "ComparisonError", "message": "rpc error: code = Unknown desc = bad YAML"}]);
    });
    fleet.store(0, original);
    assert_eq!(fleet.status().problem, None);
    fleet.wait(120);
    assert_eq!(
        fleet.status().problem.unwrap().message,
        "the scout edge-0 has no revision for edge-0/shop: bad YAML; push a fix"
    );
    fleet.push(None);
    assert_eq!((fleet.after(ENOUGH), fleet.status().problem), ((Accepted, vec![1, 1]), None));
}

#[test]
fn fix_terminates_the_running_sync_of_a_rejected_change() {
    for (bad_from_wave, actions) in [(Some(1), vec![Action::Terminate]), (None, vec![])] {
        let mut fleet = Fleet::new(&[1, 1], &json!({}));
        fleet.push(bad_from_wave);
        fleet.run(ENOUGH);
        fleet.sites[1].health = PROGRESSING;
        fleet.push(None);
        fleet.run(ENOUGH);
        let mut original = fleet.original(1).unwrap();
        original.set_field("operation", Some(json!({"sync": {}})));
        let running = json!({"phase": "Running", "syncResult": {"revision": commit(1)}});
        original.edit_status(|status| status["operationState"] = running);
        fleet.store(1, original);
        let plan = fleet.plan_from(&fleet.stored, &mut Memory::default()).unwrap();
        assert_eq!(Vec::from_iter(plan.requests.into_iter().map(|it| it.action)), actions);
    }
}
