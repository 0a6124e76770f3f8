mod confirmed;
mod held;
mod questions;
mod stored;

use std::collections::BTreeMap;

use proptest::prelude::*;
use tiphys_admin::held_deletion::parse_confirmed;
use tiphys_rules::sync::resync::digest::Digest;
use tiphys_rules::sync::resync::tree::LeafName;

use super::limit::{UNDELAYED, WINDOW};
use super::record::Entries;
use super::*;

fn uid(original: impl ToString) -> SourceUid {
    SourceUid(original.to_string())
}

fn edge() -> AgentName {
    AgentName::new("edge").unwrap()
}

fn second(second: i64) -> Timestamp {
    Timestamp::from_second(1_800_000_000 + second).unwrap()
}

fn deletion(agent: &str, original: impl ToString) -> DeletionRequest {
    let key = ResourceKey::new(Kind::Application, agent, original.to_string());
    let copy = (AgentName::new(agent).unwrap(), key);
    DeletionRequest { copy, uid: uid(original), cause: Cause::OriginalDeleted, budget: None, leaf: None }
}

/// Returns the entry of the list of held deletions for the copy that [`deletion`] deletes.
fn listed(agent: &str, original: u8, reason: Reason) -> HeldDeletion {
    HeldDeletion {
        agent: AgentName::new(agent).unwrap(),
        kind: Kind::Application,
        namespace: agent.to_owned(),
        name: original.to_string(),
        uid: uid(original),
        reason,
        since: second(0),
        at_control_plane: false,
        decision: None,
    }
}

/// Returns a copy of original 1 as an agent reports it in a comparison.
fn leaf(kind: Kind) -> Leaf {
    let name = LeafName { kind, namespace: String::new(), name: "1".to_owned() };
    Leaf { name, uid: uid(1), digest: Digest(1) }
}

/// Changes the rules for one row of a table.
type Arrange = fn(&mut DeletionRules);

impl DeletionRules {
    /// Requests a deletion that counts, in one AppProject.
    fn delete(&mut self, deletion: DeletionRequest, now: Timestamp) {
        let budget = Budget::new("default", None, self.limit).filter(|_| deletion.cause.keys() == 0);
        self.request(DeletionRequest { budget, ..deletion }, now);
    }

    /// Requests deletions in an AppProject at once. `own` is its annotation.
    fn delete_in(&mut self, project: &str, own: Option<usize>, count: usize, now: Timestamp) {
        let budget = Budget::new(project, own, self.limit);
        (0..count).for_each(|n| {
            self.request(DeletionRequest { budget, ..deletion("edge", format!("{project}-{n}-{now}")) }, now);
        });
    }
}

/// Decides and commits as the principal does, and returns the number of released deletions.
fn decide(rules: &mut DeletionRules, now: Timestamp) -> usize {
    let decided = rules.decide(now, |_| true);
    rules.commit(decided, true, now);
    rules.take_released().len()
}

fn rules(limit: Option<usize>) -> DeletionRules {
    let mut rules = DeletionRules::new(limit);
    rules.load(None, &[], &[], true, second(0));
    rules
}

/// The deletion of a fleet map, of which the agent's copy has this many keys.
fn map(agent: &str, name: &str, keys: u32) -> DeletionRequest {
    let copy = (AgentName::new(agent).unwrap(), ResourceKey::new(Kind::FleetKeys, "", name));
    let cause = Cause::MapDeleted(KeyRemoval { keys, is_export: false });
    DeletionRequest { copy, uid: uid(name), cause, budget: None, leaf: None }
}

fn with_other_maps(limit: Option<usize>) -> DeletionRules {
    DeletionRules { fleet_maps: Remaining::Keys, ..rules(limit) }
}

fn reasons(rules: &DeletionRules) -> Vec<Reason> {
    rules.held.matching(|_, _| true).into_iter().map(|(_, held)| held.reason).collect()
}

#[test]
fn deletion_is_requested_before_and_after_its_decision() {
    let mut rules = rules(Some(25));
    rules.delete(deletion("edge", 1), second(0));
    assert!(rules.is_requested(&uid(1)));
    assert!(!rules.is_requested(&uid(2)));

    assert_eq!(decide(&mut rules, second(1)), 1);
    assert!(rules.is_requested(&uid(1)));
}

#[test]
fn held_original_is_not_deleted_within_the_limit() {
    let mut rules = rules(Some(25));
    rules.hold(&uid(1), Reason::Unrecorded);
    rules.delete(deletion("edge", 1), second(0));
    assert_eq!((decide(&mut rules, second(1)), reasons(&rules)), (0, vec![Reason::Unrecorded]));
}

#[test]
fn first_keys_wait_and_last_stay_even_without_limit() {
    for limit in [Some(25), None] {
        let mut rules = with_other_maps(limit);
        rules.delete(map("edge", "a", 1), second(0));
        assert_eq!(decide(&mut rules, second(0)), 0);
        rules.fleet_maps = Remaining::Nothing;
        assert_eq!((decide(&mut rules, second(1)), reasons(&rules)), (0, vec![Reason::LastKeys]));
    }
}

#[test]
fn keys_count_once_for_all_agents_and_after_restart() {
    let mut first = with_other_maps(Some(25));
    for agent in ["one", "two"] {
        first.delete(map(agent, "a", 20), second(0));
    }
    assert_eq!(decide(&mut first, second(1)), 2);
    let mut next = DeletionRules { fleet_maps: Remaining::Keys, ..DeletionRules::new(Some(25)) };
    next.load(Some(DeletionRecord::read(&first.record.entries())), &[], &[], false, second(2));
    next.delete(map("one", "b", 5), second(2));
    assert_eq!(decide(&mut next, second(3)), 1);
    next.delete(map("one", "c", 1), second(3));
    assert_eq!((decide(&mut next, second(4)), reasons(&next)), (0, vec![Reason::TooMany]));
}

#[test]
fn release_of_few_keys_does_not_cover_a_larger_copy() {
    let mut rules = with_other_maps(Some(25));
    rules.delete(map("new", "a", 1), second(0));
    assert_eq!(decide(&mut rules, second(1)), 1);
    rules.delete(map("away", "a", 100), second(600));
    assert_eq!((decide(&mut rules, second(601)), reasons(&rules)), (0, vec![Reason::TooMany]));
    rules.release_confirmed(map("away", "a", 100), true);
    rules.delete(map("later", "a", 200), second(700));
    assert_eq!(rules.take_released().len(), 2);
}

#[test]
fn keys_stay_held_when_one_agent_has_lost_its_copy() {
    let mut rules = with_other_maps(Some(25));
    for deletion in [map("one", "a", 20), map("two", "a", 20), map("two", "b", 20)] {
        rules.delete(deletion, second(0));
    }
    assert_eq!(decide(&mut rules, second(0)), 0);
    assert!(rules.release_copy(&map("one", "a", 20).copy));
    rules.delete(map("two", "a", 20), second(600));
    assert_eq!(decide(&mut rules, second(601)), 0);
}

#[test]
fn held_edit_stays_held_in_later_versions_until_it_is_settled() {
    let edit = |name: &str, version: u32| DeletionRequest {
        uid: uid(format!("{name}@{version}")),
        cause: Cause::KeysRemoved(KeyRemoval { keys: 20, is_export: false }),
        ..map("edge", name, 0)
    };
    let mut first = with_other_maps(Some(25));
    for name in ["a", "b"] {
        first.delete(edit(name, 1), second(0));
    }
    assert_eq!(decide(&mut first, second(1)), 0);
    let mut next = DeletionRules::new(Some(25));
    next.load(Some(DeletionRecord::read(&first.record.entries())), &[], &[], false, second(2));
    let try_edit = |rules: &mut DeletionRules, name, version: u32| {
        rules.delete(edit(name, version), second(i64::from(version) * 100));
        decide(rules, second(i64::from(version) * 100 + 1))
    };
    assert_eq!([try_edit(&mut next, "a", 2), try_edit(&mut next, "b", 3)], [0, 0]);
    let smaller = DeletionRequest {
        cause: Cause::KeysRemoved(KeyRemoval { keys: 1, is_export: false }),
        ..edit("a", 9)
    };
    assert!(!next.repeats_held_edit(&smaller), "a correction that no principal has seen");
    next.release_confirmed(edit("a", 2), true);
    assert_eq!(next.take_released().len(), 1);
    assert!(next.release_copy(&edit("b", 3).copy), "the map was corrected");
    assert_eq!([try_edit(&mut next, "a", 4), try_edit(&mut next, "b", 5)], [1, 1]);
}

#[test]
fn hold_on_edits_ends_with_the_last_held_copy() {
    let cause = Cause::KeysRemoved(KeyRemoval { keys: 30, is_export: false });
    let edit = |agent| DeletionRequest { cause, ..map(agent, "a", 0) };
    let mut rules = with_other_maps(Some(25));
    for agent in ["one", "two"] {
        rules.delete(edit(agent), second(0));
    }
    assert_eq!(decide(&mut rules, second(1)), 0);
    for (agent, stays_held) in [("one", true), ("two", false)] {
        rules.release_copy(&edit(agent).copy);
        assert_eq!(rules.repeats_held_edit(&edit("later")), stays_held, "{agent}");
    }
}

#[test]
fn too_many_keys_hold_no_deletion_without_a_limit() {
    let mut rules = with_other_maps(Some(25));
    rules.delete(map("edge", "a", 30), second(0));
    rules.delete_in("previews", Some(0), 1, second(0));
    assert_eq!((decide(&mut rules, second(1)), reasons(&rules)), (1, vec![Reason::TooMany]));
}

#[test]
fn keys_and_applications_have_the_limit_each_for_themselves() {
    let mut rules = with_other_maps(Some(25));
    rules.delete(map("edge", "a", 30), second(0));
    rules.delete(deletion("edge", 0), second(0));
    assert_eq!((decide(&mut rules, second(0)), reasons(&rules)), (1, vec![Reason::TooMany]));
    rules.delete(map("edge", "b", 1), second(1));
    (1..9).for_each(|original| rules.delete(deletion("edge", original), second(1)));
    assert_eq!(decide(&mut rules, second(1)), 0, "the series of Applications has not ended");
    assert_eq!(decide(&mut rules, second(2)), 8);
}

#[test]
fn first_few_deletions_do_not_wait() {
    let mut rules = rules(Some(25));
    for n in 0..UNDELAYED {
        rules.delete(deletion("edge", n), second(0));
        assert_eq!(decide(&mut rules, second(0)), 1);
    }
    rules.delete(deletion("edge", 9), second(0));
    assert_eq!(decide(&mut rules, second(0)), 0);
    assert_eq!(rules.due(second(0)), Some(second(1)));
    assert_eq!(decide(&mut rules, second(1)), 1);
    assert_eq!(rules.due(second(1)), None);
}

#[test]
fn wait_for_more_deletions_ends_if_clock_is_set_back() {
    let mut rules = rules(Some(25));
    rules.delete_in("shop", None, UNDELAYED + 1, second(10));
    assert_eq!(rules.due(second(10) + SignedDuration::from_millis(500)), Some(second(11)));
    assert_eq!(rules.due(second(5)), Some(second(5)));
}

#[test]
fn mass_deletion_is_held_except_first_few() {
    let mut rules = rules(Some(25));
    let mut gone = 0;
    for n in 0..100 {
        let now = second(0) + SignedDuration::from_millis(n * 50);
        rules.delete(deletion("edge", n), now);
        gone += decide(&mut rules, now);
    }
    assert_eq!((gone, rules.held.matching(|_, _| true).len()), (UNDELAYED, 95));
    // After the window, a single deletion is released at once again.
    rules.delete(deletion("edge", 100), second(66));
    assert_eq!(decide(&mut rules, second(66)), 1);
}

#[test]
fn project_over_its_limit_holds_up_no_other() {
    let mut first = rules(Some(25));
    first.delete_in("a", None, 30, second(0));
    assert_eq!(decide(&mut first, second(1)), 0);
    let mut restarted = DeletionRules::new(Some(25));
    restarted.load(Some(DeletionRecord::read(&first.record.entries())), &[], &[], false, second(2));
    for mut rules in [first, restarted] {
        rules.delete_in("b", None, 20, second(5));
        rules.delete_in("a", None, 1, second(5));
        assert_eq!(decide(&mut rules, second(6)), 20);
    }
}

#[test]
fn burst_over_many_projects_is_held() {
    let mut rules = rules(Some(25));
    let mut gone = 0;
    for n in 0..100 {
        let now = second(0) + SignedDuration::from_millis(n * 200);
        rules.delete_in(&n.to_string(), None, 1, now);
        gone += decide(&mut rules, now);
    }
    assert_eq!(gone, UNDELAYED);
}

#[test]
fn burst_ends_after_two_quiet_seconds() {
    for (quiet_millis, released) in [(2000, 0), (2001, 1)] {
        let mut rules = rules(Some(25));
        rules.delete_in("a", None, 30, second(0));
        assert_eq!(decide(&mut rules, second(1)), 0);
        rules.delete_in("b", None, 1, second(0) + SignedDuration::from_millis(quiet_millis));
        assert_eq!(decide(&mut rules, second(4)), released, "{quiet_millis}");
    }
}

#[test]
fn burst_goes_on_after_a_restart() {
    let mut first = rules(Some(25));
    (0..30).for_each(|n| first.delete_in(&n.to_string(), None, 1, second(0)));
    assert_eq!(decide(&mut first, second(1)), 0);
    let mut next = DeletionRules::new(Some(25));
    next.load(Some(DeletionRecord::read(&first.record.entries())), &[], &[], false, second(10));
    (30..50).for_each(|n| next.delete_in(&n.to_string(), None, 1, second(10)));
    assert_eq!(decide(&mut next, second(11)), 0);
}

#[test]
fn loop_over_projects_stops_at_the_limit_and_few_deletions_pass() {
    let mut rules = rules(Some(25));
    let released = [(0, 15), (5, 15), (10, 15), (15, 40), (20, 10), (25, 5)].map(|(at, count)| {
        rules.delete_in(&at.to_string(), None, count, second(at));
        decide(&mut rules, second(at + 1))
    });
    assert_eq!(released, [15, 0, 0, 0, 10, 5]);
}

#[test]
fn projects_with_stricter_limits_are_part_of_a_burst() {
    let mut rules = rules(Some(25));
    (0..4).for_each(|n| rules.delete_in(&n.to_string(), Some(10), 10, second(0)));
    assert_eq!(decide(&mut rules, second(1)), 0);
}

#[test]
fn project_with_own_limit_counts_for_itself() {
    for (own, released) in [(0, 41), (40, 41), (39, 1)] {
        let mut rules = rules(Some(25));
        rules.delete_in("previews", Some(own), 40, second(0));
        rules.delete_in("shop", None, 1, second(0));
        assert_eq!(decide(&mut rules, second(1)), released, "{own}");
    }
}

#[test]
fn copy_that_follows_during_the_decision_is_not_held() {
    let mut rules = rules(Some(0));
    let (followed, other) = (deletion("edge", 1), deletion("edge", 2));
    for deletion in [&followed, &other] {
        rules.delete(deletion.clone(), second(0));
    }
    let decided = rules.decide(second(0), |_| true);
    rules.release_copy(&followed.copy);
    rules.commit(decided, true, second(0));
    let held: Vec<CopyId> = rules.held.matching(|_, _| true).into_iter().map(|(copy, _)| copy).collect();
    assert_eq!(held, [other.copy]);
}

#[test]
fn continuous_deletions_wait_at_most_maximum_delay() {
    let mut rules = rules(Some(1000));
    for n in 0..=25 {
        let now = second(0) + SignedDuration::from_millis(n * 500);
        rules.delete(deletion("edge", n), now);
        let gone = decide(&mut rules, now);
        // The sixth is the first that waits.
        assert_eq!(gone > 1, n == 25, "{gone} after {n} deletions");
    }
}

#[test]
fn deletions_do_not_wait_without_limit() {
    let mut rules = rules(None);
    (0..1000).for_each(|n| rules.delete(deletion("edge", n), second(0)));
    assert_eq!(decide(&mut rules, second(0)), 1000);
}

#[test]
fn limit_of_zero_holds_all_deletions() {
    let mut rules = rules(Some(0));
    rules.delete(deletion("edge", 1), second(0));
    assert_eq!((decide(&mut rules, second(0)), rules.is_held(&uid(1))), (0, true));
}

#[test]
fn original_with_many_copies_counts_once() {
    let mut rules = rules(Some(25));
    (0..100).for_each(|agent| rules.delete(deletion(&format!("edge-{agent}"), "repository"), second(0)));
    assert_eq!(decide(&mut rules, second(0)), 100);
}

#[test]
fn deletion_of_undefined_kind_stays_held() {
    let mut rules = rules(None);
    rules.delete(deletion("edge", 1), second(0));
    let decided = rules.decide(second(0), |kind| kind != Kind::Application);
    rules.commit(decided, true, second(0));
    rules.delete(deletion("edge", 1), second(100));
    assert_eq!((decide(&mut rules, second(100)), rules.due(second(100))), (0, None));
}

#[test]
fn originals_of_vanished_owner_are_held_one_day() {
    let owned = |original: u8, owner: &str| {
        let mut object = object(original);
        let owner = serde_json::json!([{"apiVersion": "v1", "kind": "Set", "name": owner, "uid": owner}]);
        object.metadata.owner_references = serde_json::from_value(owner).unwrap();
        object
    };
    let mut rules = rules(None);
    rules.hold_owned([uid("vanished")].into(), second(0));
    let originals = [(1, "vanished", 3600), (2, "present", 3600), (3, "vanished", 2 * 86_400)];
    for (original, owner, at) in originals {
        let object = owned(original, owner);
        rules.original_changed(&object, false, false, second(1));
        rules.original_changed(&object, true, false, second(at));
        rules.delete(deletion("edge", original), second(at));
        assert_eq!(decide(&mut rules, second(at)), usize::from(original != 1), "{original}");
    }
}

#[test]
fn release_covers_all_copies_only_if_the_original_ends() {
    let cases = [
        (Cause::OriginalDeleting, true),
        (Cause::OriginalDeleted, true),
        (Cause::AtControlPlane, true),
        (Cause::Released, false),
        (Cause::Moved, false),
    ];
    for (cause, covers_all) in cases {
        let mut rules = rules(Some(25));
        rules.delete(DeletionRequest { cause, ..deletion("other", 1) }, second(0));
        assert_eq!(decide(&mut rules, second(0)), 1, "{cause:?}");
        assert_eq!(rules.is_released(&uid(1)), covers_all, "{cause:?}");
        assert_eq!(rules.is_released_for(&edge(), &uid(1)), covers_all, "{cause:?}");
    }
}

#[test]
fn moved_copy_does_not_release_deletion() {
    let mut rules = rules(Some(1));
    rules.delete(DeletionRequest { cause: Cause::Released, ..deletion("edge", 1) }, second(0));
    rules.delete(DeletionRequest { cause: Cause::Released, ..deletion("edge", 2) }, second(70));
    assert_eq!(decide(&mut rules, second(70)), 0, "both within the limit of one");
    assert!(!rules.is_released(&uid(1)) && rules.is_held(&uid(2)));
}

#[test]
fn confirmation_is_valid_only_for_listed_reason() {
    let mut rules = rules(Some(0));
    let listing = [listed("edge", 1, Reason::TooMany), listed("edge", 2, Reason::NotServed)];
    let confirmed =
        [1, 2, 3].map(|original| (Confirmation::new(&uid(original), None), BTreeSet::new())).into();
    rules.set_confirmed(&confirmed, &listing);
    (1..=3).for_each(|original| {
        let (copy, now) = (deletion("edge", original).copy, second(0));
        rules.held.add(copy, uid(original), None, Reason::TooMany, now);
    });
    assert_eq!(rules.confirmed().into_iter().map(|(_, held)| held.uid).collect::<Vec<_>>(), [uid(1)]);
    assert_eq!(rules.used_confirmations, [Confirmation::new(&uid(3), None)].into());

    // An older state of the ConfigMap does not bring a confirmation back that was carried out.
    rules.discard_confirmation(&edge(), &uid(1));
    rules.set_confirmed(&confirmed, &listing);
    assert!(
        !rules.is_confirmed(&edge(), &uid(1), Reason::TooMany)
            && rules.is_confirmed(&edge(), &uid(2), Reason::NotServed)
    );
    // Another principal, after the deletions have left the list.
    let stored = rules.update_confirmed(confirmed.clone());
    let mut other = DeletionRules::new(None);
    other.set_confirmed(&stored, &[]);
    assert!(
        !other.is_confirmed(&edge(), &uid(1), Reason::TooMany)
            && other.is_confirmed(&edge(), &uid(2), Reason::NotServed)
    );

    rules.set_confirmed(&Confirmed::new(), &listing);
    rules.set_confirmed(&confirmed, &listing);
    assert!(rules.is_confirmed(&edge(), &uid(1), Reason::TooMany), "it was confirmed again");
}

#[test]
fn confirmation_for_one_agent_leaves_other_copies() {
    let mut rules = rules(Some(0));
    let repository = |agent: &str| {
        let mut deletion = deletion(agent, 1);
        deletion.copy.1 = ResourceKey::new(Kind::Repository, "argocd", "git");
        deletion
    };
    for agent in ["edge", "other"] {
        rules.delete(repository(agent), second(0));
    }
    assert_eq!(decide(&mut rules, second(1)), 0);
    rules.set_confirmed(&parse_confirmed("1 agent=edge too-many\n1 agent=Mistyped! too-many"), &[]);
    assert_eq!(rules.confirmed().into_iter().map(|(copy, _)| copy.0).collect::<Vec<_>>(), [edge()]);
    assert_eq!(rules.with_unconfirmed_copies(), [uid(1)].into());
    rules.release_confirmed(repository("edge"), false);
    rules.delete(repository("other"), second(2));
    assert_eq!((rules.take_released().len(), reasons(&rules)), (1, vec![Reason::TooMany]));
}

/// Principals of one control plane, its originals, and the ConfigMap with the record.
struct World {
    now: Timestamp,
    limit: usize,
    principals: Vec<DeletionRules>,
    stored: Option<Entries>,
    /// True while the original exists. Others were deleted by users.
    originals: BTreeMap<u8, bool>,
    /// When it was first decided to delete the copies of an original.
    released: BTreeMap<u8, Timestamp>,
}

#[derive(Clone, Debug)]
enum Step {
    Create(u8),
    Delete(u8),
    /// A comparison reports the copy again.
    Report(u8),
    Pass(u8),
    /// The principal decides. It crashes before the write, between write and deletion, or not at all.
    Decide {
        principal: usize,
        crash: Option<bool>,
    },
    Restart(usize),
    LoseRecord,
    /// A principal of an earlier release writes the record, and leaves out what it does not know.
    LoseDecisions,
}

impl World {
    fn start(&self) -> DeletionRules {
        let mut rules = DeletionRules::new(Some(self.limit));
        for (original, _) in self.originals.iter().filter(|(_, exists)| **exists) {
            rules.original_changed(&object(*original), false, false, self.now);
        }
        let deleting = self.originals.iter().filter(|(_, exists)| !**exists);
        let deleting: Vec<SourceUid> = deleting.map(|(original, _)| uid(original)).collect();
        let stored = self.stored.as_ref().map(DeletionRecord::read);
        rules.load(stored, &[], &deleting, self.released.is_empty(), self.now);
        rules
    }

    fn decide(&mut self, principal: usize, crash: Option<bool>) {
        let rules = &mut self.principals[principal];
        rules.learn(self.stored.as_ref().map(DeletionRecord::read), self.now);
        let decided = rules.decide(self.now, |_| true);
        if crash != Some(false) {
            self.stored = Some(decided.record.entries());
            for (deletion, _) in decided.deletions.iter().filter(|(_, reason)| reason.is_none()) {
                self.released.entry(deletion.uid.0.parse().unwrap()).or_insert(self.now);
            }
            rules.commit(decided, true, self.now);
        }
        for deletion in rules.take_released() {
            assert!(self.released.contains_key(&deletion.uid.0.parse().unwrap()), "nobody has decided that");
        }
        if crash.is_some() {
            self.restart(principal);
        }
    }

    /// A principal writes the record soon after its start.
    fn restart(&mut self, principal: usize) {
        self.principals[principal] = self.start();
        self.decide(principal, None);
    }

    fn take(&mut self, step: &Step) {
        match *step {
            Step::Create(original) => {
                self.originals.entry(original).or_insert(true);
                let exists = self.originals[&original];
                for rules in self.principals.iter_mut().filter(|_| exists) {
                    rules.original_changed(&object(original), false, false, self.now);
                }
            }
            Step::Delete(original) | Step::Report(original) => {
                let Some(exists) = self.originals.get_mut(&original) else { return };
                if matches!(step, Step::Delete(_)) {
                    *exists = false;
                }
                if !*exists {
                    let principal = usize::from(original) % self.principals.len();
                    self.principals[principal].delete(deletion("edge", original), self.now);
                }
            }
            Step::Pass(seconds) => self.now += SignedDuration::from_secs(i64::from(seconds)),
            Step::Decide { principal, crash } => self.decide(principal % self.principals.len(), crash),
            Step::Restart(principal) => self.restart(principal % self.principals.len()),
            Step::LoseRecord => self.stored = None,
            Step::LoseDecisions => {
                self.stored.iter_mut().for_each(|stored| stored.retain(|name, _| name == "uids"));
            }
        }
    }
}

fn object(original: u8) -> Object {
    let metadata = serde_json::json!({"name": original.to_string(), "uid": original.to_string()});
    serde_json::from_value(serde_json::json!({ "metadata": metadata })).unwrap()
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => any::<u8>().prop_map(Step::Create),
        8 => any::<u8>().prop_map(Step::Delete),
        4 => any::<u8>().prop_map(Step::Report),
        4 => (0..40_u8).prop_map(Step::Pass),
        8 => (0..3_usize, proptest::option::weighted(0.3, any::<bool>()))
            .prop_map(|(principal, crash)| Step::Decide { principal, crash }),
        1 => (0..3_usize).prop_map(Step::Restart),
        1 => Just(Step::LoseRecord),
        1 => Just(Step::LoseDecisions),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    /// Also if the record is lost, principals restart or crash, and several of them decide.
    #[test]
    #[ignore = "slow"]
    fn limit_per_minute_holds_despite_crashes(
        steps in proptest::collection::vec(step(), 1..200), limit in 0..8_usize, principals in 1..3_usize,
    ) {
        let mut world = World {
            now: second(1000), limit, principals: Vec::new(), stored: None,
            originals: (0..=255).map(|original| (original, true)).collect(), released: BTreeMap::new(),
        };
        for _ in 0..principals {
            let rules = world.start();
            world.principals.push(rules);
        }
        (0..principals).for_each(|principal| world.decide(principal, None));
        for step in &steps {
            world.take(step);
        }
        for begin in world.released.values() {
            let times = world.released.values();
            let minute = times.filter(|time| *time >= begin && time.duration_since(*begin) < WINDOW).count();
            prop_assert!(minute <= limit, "{} originals in a minute, the limit is {}", minute, limit);
        }
        for original in world.released.keys() {
            prop_assert!(!world.originals[original], "{} exists", original);
        }
    }
}
