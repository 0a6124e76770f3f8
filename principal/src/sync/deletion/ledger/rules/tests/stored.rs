//! Tests how the record in memory follows the originals, and how it is read from and written to the ConfigMap.

use super::*;

/// Decides and commits as the principal does, and returns the record that it has written.
fn write(rules: &mut DeletionRules) -> DeletionRecord {
    let decided = rules.decide(second(0), |_| true);
    let stored = DeletionRecord::read(&decided.record.entries());
    rules.commit(decided, true, second(0));
    stored
}

/// Returns a complete record without originals or decisions.
fn empty_record() -> DeletionRecord {
    write(&mut rules(None))
}

/// Returns a complete record in which the deletions of these originals are held.
fn record_with_holds(originals: &[u8]) -> DeletionRecord {
    let mut rules = rules(Some(0));
    for original in originals {
        rules.delete(deletion("edge", original), second(0));
    }
    write(&mut rules)
}

fn started_from(stored: DeletionRecord) -> DeletionRules {
    let mut rules = DeletionRules::new(Some(25));
    rules.load(Some(stored), &[], &[], false, second(0));
    rules
}

fn see(rules: &mut DeletionRules, original: &Object) {
    rules.original_changed(original, false, false, second(0));
}

#[test]
fn start_holds_deletions_that_the_record_may_lack() {
    let mut releasing = rules(None);
    releasing.release(&uid(1));
    let on_list = [listed("edge", 1, Reason::TooMany)];
    // Original 1 is being deleted. Each row has the stored record, the stored list, and the reason of the hold.
    let cases: [(&str, _, &[HeldDeletion], _); 6] = [
        ("no record", None, &[], Some(Reason::Unrecorded)),
        ("record of an earlier release", Some(DeletionRecord::default()), &[], Some(Reason::Unrecorded)),
        ("complete record", Some(empty_record()), &[], None),
        ("listed, no record", None, &on_list, Some(Reason::TooMany)),
        ("listed, not in the record", Some(empty_record()), &on_list, Some(Reason::TooMany)),
        ("listed, released in the record", Some(write(&mut releasing)), &on_list, None),
    ];
    for (case, stored, list, expected) in cases {
        let mut rules = DeletionRules::new(Some(25));
        rules.load(stored, list, &[uid(1)], false, second(0));
        assert_eq!(rules.held_for(&edge(), &uid(1)), expected, "{case}");
    }
}

#[test]
fn start_without_record_begins_one_and_waits_a_minute() {
    // Each row has the stored record, `is_new`, whether a write is needed, and when a deletion at second 10 is decided.
    let cases = [
        ("the record is complete", Some(empty_record()), false, false, 10),
        ("the control plane is new", None, true, true, 10),
        ("the record was lost", None, false, true, 60),
    ];
    for (case, stored, is_new, must_write, due) in cases {
        let mut rules = DeletionRules::new(Some(25));
        rules.load(stored, &[], &[], is_new, second(0));
        assert_eq!(rules.has_unwritten(), must_write, "{case}");
        rules.delete(deletion("edge", 1), second(10));
        assert_eq!(rules.due(second(10)), Some(second(due)), "{case}");
    }
}

#[test]
fn record_is_written_only_if_it_differs() {
    let cases: [(&str, Arrange, bool); 6] = [
        ("nothing happens", |_| {}, false),
        ("it is read again", |rules| rules.learn(Some(empty_record()), second(0)), false),
        (
            "another principal has decided",
            |rules| rules.learn(Some(record_with_holds(&[1])), second(0)),
            false,
        ),
        ("it is lost", |rules| rules.learn(None, second(0)), true),
        ("an original is new", |rules| see(rules, &object(1)), true),
        ("a deletion is due", |rules| rules.delete(deletion("edge", 1), second(0)), true),
    ];
    for (case, arrange, must_write) in cases {
        let mut rules = started_from(empty_record());
        arrange(&mut rules);
        assert_eq!(rules.decide(second(0), |_| true).is_news, must_write, "{case}");
    }
}

#[test]
fn write_covers_only_the_changes_that_it_has_stored() {
    // Each row has an event during the write, `is_written`, and whether another write is needed.
    let cases: [(&str, Arrange, bool, bool); 3] = [
        ("the write works", |_| {}, true, false),
        ("the write is forbidden", |_| {}, false, true),
        ("an original is new", |rules| see(rules, &object(2)), true, true),
    ];
    for (case, during_write, is_written, must_write) in cases {
        let mut rules = rules(Some(25));
        rules.delete(deletion("edge", 1), second(0));
        let decided = rules.decide(second(0), |_| true);
        during_write(&mut rules);
        rules.commit(decided, is_written, second(0));
        assert_eq!(rules.has_unwritten(), must_write, "{case}");
    }
}

#[test]
fn read_merges_the_changes_of_two_principals() {
    let mut other = started_from(record_with_holds(&[1, 2, 3, 4, 5]));
    see(&mut other, &object(1));
    other.release(&uid(2));
    let mut rules = started_from(record_with_holds(&[1, 2, 3, 4, 5]));
    see(&mut rules, &object(3));
    rules.release(&uid(4));

    rules.learn(Some(write(&mut other)), second(0));
    let states = [1, 2, 3, 4, 5].map(|original| rules.state(&uid(original)));
    let released = Some(Ruling::Released);
    assert_eq!(states, [None, released, None, released, Some(Ruling::Held(Reason::TooMany))]);
    assert!(rules.knows(&uid(1)) && rules.knows(&uid(3)));
}

#[test]
fn held_copy_is_asked_about_once_its_original_is_known() {
    let mut other = started_from(empty_record());
    see(&mut other, &object(1));
    let stored = write(&mut other);
    let mut rules = started_from(empty_record());
    for original in [1, 2] {
        let copy = deletion("edge", original).copy;
        rules.held.add(copy, uid(original), None, Reason::UnknownOriginal, second(0));
    }

    for expected in [vec![uid(1)], Vec::new()] {
        rules.learn(Some(stored.clone()), second(0));
        let asked: Vec<_> = rules.take_questions().into_values().map(|question| question.uid).collect();
        assert_eq!(asked, expected);
    }
}

#[test]
fn lost_record_is_rewritten_and_complete_from_then_on() {
    let mut first = started_from(record_with_holds(&[1]));
    see(&mut first, &object(2));
    let stored = write(&mut first);
    // A principal of an earlier release writes only the originals.
    for remains in [None, Some(stored.clone().without_deletions())] {
        let mut rules = started_from(stored.clone());
        rules.learn(remains, second(100));
        let expected = DeletionRecord { since: Some(seconds(second(100))), ..stored.clone() };
        assert_eq!(write(&mut rules), expected);
    }
}

#[test]
fn gone_original_is_known_if_watched_or_stored() {
    // Each row has whether the original was written to the record, `is_listing`, and whether it stays known.
    for (is_stored, is_listing, is_known) in [(false, false, true), (true, true, true), (false, true, false)]
    {
        let mut rules = rules(None);
        see(&mut rules, &object(1));
        if is_stored {
            write(&mut rules);
        }
        rules.original_changed(&object(1), true, is_listing, second(0));
        assert_eq!(rules.knows(&uid(1)), is_known, "{is_stored} {is_listing}");
    }
}

#[test]
fn hold_ends_when_the_original_is_back() {
    let mut deleting = object(1);
    deleting.metadata.deletion_timestamp = serde_json::from_value(serde_json::json!(second(0))).unwrap();
    for (original, is_held) in [(deleting, true), (object(1), false)] {
        let mut rules = started_from(record_with_holds(&[1]));
        see(&mut rules, &original);
        assert_eq!(rules.is_held(&uid(1)), is_held);
    }
}

#[test]
fn deleted_crd_holds_missing_originals_without_decision() {
    let mut rules = rules(None);
    for original in [1, 2, 3] {
        see(&mut rules, &object(original));
    }
    rules.release(&uid(3));
    rules.hold_missing(&[Arc::new(object(1))], second(0));
    let states = [1, 2, 3].map(|original| rules.state(&uid(original)));
    assert_eq!(states, [None, Some(Ruling::Held(Reason::DefinitionDeleted)), Some(Ruling::Released)]);
}

#[test]
fn deleted_crd_holds_only_the_newest_originals() {
    let mut rules = rules(None);
    rules.record.originals.extend((0..=MAX_COPIES / 2).map(|original| UidHash::of(&uid(original))));
    rules.hold_missing(&[], second(0));
    assert!(!rules.is_held(&uid(0)) && rules.is_held(&uid(1)));
}
