//! Tests when copies are held and forgotten, and how they appear in comparisons and in the list.

use tiphys_admin::held_deletion::Listing;
use tiphys_admin::held_deletion::Reason::{Ignored, InUse, OtherAgent, OtherMode, TooMany};
use tiphys_model::Mode;
use tiphys_rules::sync::resync::digest::Scope;

use super::*;

const MANAGED: Place = Place::Here { is_autonomous: false };
const AUTONOMOUS: Place = Place::Here { is_autonomous: true };

/// Returns one held copy of an Application, which is already logged and listed.
fn one_held(agent: &str, original: u8, reason: Reason, reported: Option<Leaf>) -> HeldCopies {
    let mut held = HeldCopies::default();
    held.add(deletion(agent, original).copy, uid(original), reported, reason, second(0));
    held.news.clear();
    held.is_changed = false;
    held
}

/// Returns the report of an agent about its copy of an Application.
fn reported() -> Option<Leaf> {
    Some(leaf(Kind::Application))
}

#[test]
fn autonomous_cluster_owns_all_but_fleet_maps() {
    let cases = [
        (AUTONOMOUS, Kind::Application, true),
        (AUTONOMOUS, Kind::FleetKeys, false),
        (MANAGED, Kind::Application, false),
        (Place::Elsewhere, Kind::Application, false),
        (Place::Unknown, Kind::Application, false),
    ];
    for (place, kind, expected) in cases {
        assert_eq!(place.has_original(kind), expected, "{place:?} {kind}");
    }
}

#[test]
fn copy_held_again_keeps_its_past_for_the_same_original() {
    // Each row has the original and the reason of the second hold, whether that is news, and whether the past is kept.
    let cases = [(1, TooMany, false, true), (1, Ignored, true, true), (2, TooMany, true, false)];
    for (original, reason, is_news, keeps_past) in cases {
        let mut held = one_held("edge", 1, TooMany, reported());
        held.add(deletion("edge", 1).copy, uid(original), None, reason, second(9));
        let case = format!("{original} {reason}");
        assert_eq!(held.is_changed, is_news, "{case}");
        assert_eq!(held.news.len(), usize::from(is_news), "{case}");
        assert_eq!(held.leaves(&edge(), Scope::Spec).len(), usize::from(keeps_past), "{case}");
        let (listing, _) = held.listing(Listing::default(), |_| MANAGED, |_| true);
        assert_eq!(listing.held[0].since, second(if keeps_past { 0 } else { 9 }), "{case}");
    }
}

#[test]
fn wrong_list_is_corrected_once_for_the_agent_that_is_heard() {
    let list_of = |held: HeldCopies| held.listing(Listing::default(), |_| MANAGED, |_| true).0;
    let mut with_surplus = one_held("edge", 1, TooMany, None);
    with_surplus.add(deletion("edge", 2).copy, uid(2), None, Ignored, second(0));
    let cases = [
        ("right", list_of(one_held("edge", 1, TooMany, None)), "edge", false),
        ("one too many", list_of(with_surplus), "edge", true),
        ("one is missing", Listing::default(), "edge", true),
        ("cut short", Listing { total: 1, held: Vec::new() }, "edge", false),
        ("another agent is heard", Listing::default(), "east", false),
    ];
    for (case, stored, heard, is_corrected) in cases {
        let heard = AgentName::new(heard).unwrap();
        let mut held = one_held("edge", 1, TooMany, None);
        held.compare_with(&stored);
        assert!(!held.is_changed, "{case}");

        held.correct_list_for(&heard);
        assert_eq!(std::mem::take(&mut held.is_changed), is_corrected, "{case}");
        held.correct_list_for(&heard);
        assert!(!held.is_changed, "{case}");
    }
}

#[test]
fn returning_agent_loses_assumed_holds_that_the_record_lacks() {
    let cases = [
        ("edge", TooMany, None, false, true),
        ("edge", TooMany, None, true, false),
        ("edge", TooMany, reported(), false, false),
        ("edge", Ignored, None, false, false),
        ("other", TooMany, None, false, false),
    ];
    for (row, (agent, reason, report, is_recorded, is_forgotten)) in cases.into_iter().enumerate() {
        let mut rules = rules(Some(0));
        rules.held = one_held(agent, 1, reason, report);
        if is_recorded {
            rules.hold(&uid(1), reason);
        }
        rules.forget_ended(&BTreeSet::from([edge()]));
        assert_eq!(rules.held.is_empty(), is_forgotten, "row {row}");
    }
}

#[test]
fn copies_of_an_agent_leave_out_those_of_others() {
    let mut held = one_held("east", 1, TooMany, None);
    for (agent, original) in [("edge", 2), ("edge", 3), ("edge-2", 4)] {
        held.add(deletion(agent, original).copy, uid(original), None, TooMany, second(0));
    }
    let agent = edge();
    let uids: Vec<SourceUid> = held.of_agent(&agent).map(|(_, copy)| copy.uid.clone()).collect();
    assert_eq!(uids, [uid(2), uid(3)]);
}

#[test]
fn copy_joins_only_the_hold_on_its_own_original() {
    let mut rules = rules(Some(0));
    rules.delete(deletion("edge", 1), second(0));
    decide(&mut rules, second(0));
    assert!(rules.join_held(&deletion("other", 1), second(1)));
    assert!(!rules.join_held(&deletion("other", 2), second(1)));
    assert_eq!(reasons(&rules), [TooMany, TooMany]);
}

#[test]
fn restore_ends_the_hold_even_before_its_decision() {
    for is_decided_first in [true, false] {
        let mut rules = rules(Some(0));
        rules.delete(deletion("edge", 1), second(0));
        if is_decided_first {
            decide(&mut rules, second(0));
        }
        rules.original_changed(&object(1), false, true, second(0));
        if !is_decided_first {
            decide(&mut rules, second(0));
        }
        assert_eq!(reasons(&rules), [TooMany], "{is_decided_first}");

        rules.release_decided(&deletion("edge", 1).copy, &uid(1));
        assert_eq!(reasons(&rules), [], "{is_decided_first}");
        assert!(!rules.is_held(&uid(1)), "{is_decided_first}");
    }
}

#[test]
fn hold_that_a_lagging_replica_ends_is_decided_again() {
    // The informer of the starting replica still shows this many of the three deleted originals.
    for unseen in 1..=3 {
        let mut first = rules(Some(2));
        for original in 1..=3 {
            first.delete(deletion("edge", original), second(0));
        }
        assert_eq!(decide(&mut first, second(0)), 0);

        let mut lagging = DeletionRules::new(Some(2));
        lagging.load(Some(DeletionRecord::read(&first.record.entries())), &[], &[], false, second(1));
        for original in 1..=unseen {
            let copy = deletion("edge", original).copy;
            lagging.held.add(copy.clone(), uid(original), None, TooMany, second(0));
            lagging.release_decided(&copy, &uid(original));
            assert!(!lagging.is_held(&uid(original)));
        }

        for original in 1..=unseen {
            lagging.delete(deletion("edge", original), second(30));
        }
        assert_eq!(decide(&mut lagging, second(31)), 0, "{unseen}");
        assert!((1..=3).all(|original| lagging.is_held(&uid(original))), "{unseen}");
    }
}

#[test]
fn restore_keeps_refusals_and_holds_of_other_originals() {
    for (reason, restored) in [(OtherMode, 1), (TooMany, 2)] {
        let mut rules = DeletionRules { held: one_held("edge", 1, reason, None), ..rules(None) };
        rules.release_decided(&deletion("edge", 1).copy, &uid(restored));
        assert_eq!(reasons(&rules), [reason]);
    }
}

#[test]
fn deletion_ends_the_hold_only_for_the_same_original() {
    for (original, is_ended) in [(1, true), (2, false)] {
        let mut rules = DeletionRules { held: one_held("edge", 1, Ignored, None), ..rules(None) };
        rules.delete(DeletionRequest { uid: uid(original), ..deletion("edge", 1) }, second(0));
        assert_eq!(decide(&mut rules, second(0)), 1);
        assert_eq!(rules.held.is_empty(), is_ended, "{original}");
        assert_eq!(rules.held.is_changed, is_ended, "{original}");
    }
}

#[test]
fn accepted_agent_ends_the_refusals_that_it_explains() {
    // The agent `edge` is accepted with a copy of original 1. Only `online` is connected. Each row ends with whether the
    // entry is removed.
    let cases = [
        ("edge", 2, OtherMode, None, true),
        ("edge", 2, OtherAgent, reported(), false),
        ("edge", 2, TooMany, None, false),
        ("online", 1, OtherAgent, None, true),
        ("online", 1, OtherAgent, reported(), false),
        ("online", 2, OtherAgent, None, false),
        ("offline", 2, OtherAgent, reported(), true),
        ("offline", 2, TooMany, None, false),
    ];
    for (row, (agent, original, reason, report, is_removed)) in cases.into_iter().enumerate() {
        let mut held = one_held(agent, original, reason, report);
        held.remove_refusals(&edge(), &[uid(1)], |name| name.as_str() == "online");
        assert_eq!(held.is_empty(), is_removed, "row {row}");
        assert_eq!(held.is_changed, is_removed, "row {row}");
    }
}

#[test]
fn first_session_keeps_only_decided_deletions() {
    let cases = [
        ("edge", Mode::Autonomous, TooMany, None, true),
        ("edge", Mode::Autonomous, TooMany, reported(), false),
        ("edge", Mode::Autonomous, Ignored, None, true),
        ("other", Mode::Autonomous, TooMany, None, false),
        ("edge", Mode::Managed, TooMany, None, false),
        ("edge", Mode::Managed, Ignored, None, true),
        ("edge", Mode::Managed, Ignored, reported(), true),
        ("other", Mode::Managed, Ignored, None, false),
    ];
    for (row, (agent, mode, reason, report, is_forgotten)) in cases.into_iter().enumerate() {
        let mut held = one_held(agent, 1, reason, report);
        held.forget_undecided(&edge(), mode);
        assert_eq!(held.is_empty(), is_forgotten, "row {row}");
    }
}

#[test]
fn changed_original_affects_its_copies_and_dependents() {
    use Kind::{AppProject, Application, Repository};
    // The original of the first kind has "1" as name and UID. Kind, name, UID and reason of the held copy follow.
    let cases = [
        (Application, Application, "1", 2, TooMany, true),
        (Application, Application, "2", 1, TooMany, true),
        (Application, Application, "2", 2, TooMany, false),
        (Application, AppProject, "2", 2, InUse, true),
        (Application, Repository, "2", 2, TooMany, false),
        (AppProject, Repository, "2", 2, TooMany, true),
        (AppProject, AppProject, "2", 2, InUse, false),
    ];
    for (row, (changed, kind, name, original, reason, is_affected)) in cases.into_iter().enumerate() {
        let mut held = HeldCopies::default();
        held.add((edge(), ResourceKey::new(kind, "", name)), uid(original), None, reason, second(0));
        assert_eq!(held.affected_by(changed, &object(1)).len(), usize::from(is_affected), "row {row}");
    }
}

#[test]
fn held_copies_of_all_kinds_become_leaves() {
    let mut held = HeldCopies::default();
    for kind in Kind::ALL {
        held.add(
            (edge(), ResourceKey::new(kind, "argocd", "1")),
            uid(1),
            Some(leaf(kind)),
            TooMany,
            second(0),
        );
    }
    assert_eq!(held.leaves(&edge(), Scope::Spec), Kind::ALL.map(leaf));
}

#[test]
fn held_copy_has_a_status_leaf_once_that_is_reported() {
    let mut held = one_held("edge", 1, TooMany, reported());
    assert_eq!(held.leaves(&edge(), Scope::Status), []);
    held.set_status(&deletion("edge", 1).copy, Digest(7));
    assert_eq!(held.leaves(&edge(), Scope::Status), [Leaf { digest: Digest(7), ..leaf(Kind::Application) }]);
}

#[test]
fn copy_is_listed_unless_another_principal_has_its_agent() {
    // Each row ends with `at_control_plane` of the entry, or `None` if the copy is not listed.
    let cases = [
        (MANAGED, TooMany, Some(false)),
        (MANAGED, OtherMode, Some(true)),
        (AUTONOMOUS, TooMany, Some(true)),
        (Place::Unknown, TooMany, Some(false)),
        (Place::Elsewhere, TooMany, None),
    ];
    for (place, reason, expected) in cases {
        let (listing, _) = one_held("edge", 1, reason, None).listing(Listing::default(), |_| place, |_| true);
        let entry =
            expected.map(|at_control_plane| HeldDeletion { at_control_plane, ..listed("edge", 1, reason) });
        assert_eq!(listing.held, Vec::from_iter(entry), "{place:?} {reason}");
    }
}

#[test]
fn stored_entry_stays_unless_this_principal_knows_better() {
    // This principal holds the copy of original 1 itself. Each row has an entry, whether that is open, and whether it stays.
    let cases = [
        (MANAGED, 2, TooMany, true, false),
        (Place::Elsewhere, 2, OtherAgent, false, true),
        (Place::Unknown, 2, TooMany, true, true),
        (Place::Unknown, 2, TooMany, false, false),
        (Place::Unknown, 2, OtherAgent, true, false),
        (Place::Unknown, 2, OtherMode, true, false),
        (Place::Unknown, 1, TooMany, true, false),
    ];
    for (row, (place, original, reason, is_open, stays)) in cases.into_iter().enumerate() {
        let entry = listed("edge", original, reason);
        let present = Listing { total: 1, held: vec![entry.clone()] };
        let (listing, _) = one_held("edge", 1, Ignored, None).listing(present, |_| place, |_| is_open);
        assert_eq!(listing.held.contains(&entry), stays, "row {row}");
    }
}

#[test]
fn list_is_sorted_and_cut_but_counts_all_own_copies() {
    let mut held = HeldCopies::default();
    for original in 0..2001 {
        held.add(deletion("edge", original).copy, uid(original), None, TooMany, second(0));
    }
    let of_other_principal = listed("away", 1, Ignored);
    let present = Listing { total: 1, held: vec![of_other_principal.clone()] };
    let place = |agent: &AgentName| if *agent == edge() { MANAGED } else { Place::Elsewhere };

    let (listing, counts) = held.listing(present, place, |_| true);
    assert_eq!((listing.total, listing.held.len()), (2002, 2000));
    assert_eq!(listing.held[0], of_other_principal);
    assert_eq!(counts, Counts::from([((edge(), TooMany), 2001)]));
}
