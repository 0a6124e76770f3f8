//! Tables for the order of messages, for their repetition, for holds, and for the outbox's account of itself.

use super::*;

/// Something that happens to the resource `key(1)`. The text identifies the message.
#[derive(Clone, Copy, Debug)]
enum Change {
    Create(&'static str),
    Update(&'static str),
    Delete(&'static str),
    Start(&'static str),
    Terminate(&'static str),
    Withdraw(&'static str),
}

use Change::{Create, Delete, Start, Terminate, Update, Withdraw};

fn apply(outbox: &mut Outbox<&'static str>, changes: &[Change]) {
    for change in changes {
        match *change {
            Create(text) => outbox.put(key(1), text, true),
            Update(text) => outbox.put(key(1), text, false),
            Delete(text) => outbox.remove(key(1), text),
            Start(text) => outbox.start_operation(key(1), text),
            Terminate(text) => outbox.terminate(key(1), text),
            Withdraw(text) => outbox.withdraw(key(1), Some(text)),
        }
    }
}

fn created(value: &'static str) -> Item<&'static str> {
    Item::State { value, created: true }
}

fn updated(value: &'static str) -> Item<&'static str> {
    Item::State { value, created: false }
}

/// Sends the next message, and returns the ID that would acknowledge it.
#[track_caller]
fn send(outbox: &mut Outbox<&'static str>, now: Instant) -> EventId {
    let (key, item) = outbox.next(now).expect("a message is ready");
    let id = id(item.value());
    outbox.sent(key, item, id.clone(), now);
    id
}

#[test]
fn unsent_messages_are_merged_and_ordered() {
    for (changes, expected) in [
        (vec![Create("a"), Update("b")], vec![created("b")]),
        (vec![Delete("old"), Create("new")], vec![Item::Delete("old"), created("new")]),
        (vec![Update("a"), Start("sync"), Terminate("stop"), Delete("last")], vec![Item::Delete("last")]),
        // The peer knows only the first object of this name.
        (vec![Delete("old"), Create("new"), Delete("new")], vec![Item::Delete("old")]),
        (vec![Start("sync"), Terminate("stop")], vec![Item::Terminate("stop")]),
        (
            vec![Terminate("stop"), Start("sync"), Update("a")],
            vec![updated("a"), Item::Terminate("stop"), Item::Operation("sync")],
        ),
    ] {
        let mut outbox = Outbox::default();
        apply(&mut outbox, &changes);
        assert_eq!(items(&mut outbox, Instant::now()), expected, "{changes:?}");
        assert!(outbox.is_empty(), "{changes:?}");
    }
}

/// Returns an outbox whose start of an operation has been sent twice, and the time of the second attempt.
fn with_repeated_start() -> (Outbox<&'static str>, Instant) {
    let mut outbox = Outbox::default();
    apply(&mut outbox, &[Start("sync")]);
    send(&mut outbox, Instant::now());
    let now = outbox.next_due().unwrap();
    send(&mut outbox, now);
    (outbox, now)
}

#[test]
fn repeated_start_delays_no_newer_message() {
    for (later, expected) in [
        (Update("a"), vec![updated("a"), Item::Operation("sync")]),
        (Delete("last"), vec![Item::Delete("last")]),
        (Start("other"), vec![Item::Operation("other")]),
        (Terminate("stop"), vec![Item::Terminate("stop")]),
        (Withdraw("sync"), vec![Item::Withdraw("sync")]),
    ] {
        let (mut outbox, now) = with_repeated_start();
        apply(&mut outbox, &[later]);
        assert_eq!(items(&mut outbox, now), expected, "{later:?}");
        assert_eq!((outbox.len(), outbox.next_due()), (0, None), "{later:?}");
    }
}

#[test]
fn report_of_peer_ends_only_the_delay_of_a_repeated_start() {
    let (mut outbox, now) = with_repeated_start();
    assert_eq!(outbox.next(now), None);
    outbox.repeat_operation(&key(1));
    assert_eq!(items(&mut outbox, now), [Item::Operation("sync")]);

    // The acknowledgement of a first attempt is probably on its way.
    apply(&mut outbox, &[Start("other")]);
    send(&mut outbox, now);
    outbox.repeat_operation(&key(1));
    assert_eq!(outbox.next(now), None);
}

#[test]
fn lost_message_is_repeated_unless_a_newer_one_replaces_it() {
    for (lost, later, expected) in [
        (Update("a"), None, vec![updated("a")]),
        (Delete("last"), None, vec![Item::Delete("last")]),
        (Start("sync"), None, vec![Item::Operation("sync")]),
        (Terminate("stop"), None, vec![Item::Terminate("stop")]),
        (Withdraw("sync"), None, vec![Item::Withdraw("sync")]),
        (Create("a"), Some(Update("b")), vec![created("b")]),
        (Update("a"), Some(Update("b")), vec![updated("b")]),
        (Update("a"), Some(Delete("last")), vec![Item::Delete("last")]),
        (Start("sync"), Some(Terminate("stop")), vec![Item::Terminate("stop")]),
        (Terminate("stop"), Some(Delete("last")), vec![Item::Delete("last")]),
        (Delete("old"), Some(Delete("new")), vec![Item::Delete("old")]),
        (Delete("old"), Some(Create("new")), vec![Item::Delete("old"), created("new")]),
    ] {
        let now = Instant::now();
        let mut outbox = Outbox::default();
        apply(&mut outbox, &[lost]);
        send(&mut outbox, now);
        apply(&mut outbox, later.as_slice());
        outbox.reconnected();
        assert_eq!(items(&mut outbox, now), expected, "{lost:?} {later:?}");
    }
}

#[test]
fn only_an_update_overtakes_and_only_an_update() {
    for (in_flight, later, expected) in [
        (Update("a"), vec![Update("b")], vec![updated("b")]),
        (Update("a"), vec![], vec![]),
        (Create("a"), vec![Update("b")], vec![]),
        (Delete("old"), vec![Create("b")], vec![]),
        (Start("sync"), vec![Update("b")], vec![]),
        (Update("a"), vec![Create("b")], vec![]),
        (Update("a"), vec![Start("sync")], vec![]),
        (Update("a"), vec![Delete("a"), Update("b")], vec![]),
    ] {
        let now = Instant::now();
        let mut outbox = Outbox::default();
        apply(&mut outbox, &[in_flight]);
        send(&mut outbox, now);
        apply(&mut outbox, &later);
        outbox.overtake(Key::Resource(key(1)));
        assert_eq!(items(&mut outbox, now), expected, "{in_flight:?} {later:?}");
    }
}

#[test]
fn overtaken_message_is_neither_awaited_nor_repeated() {
    let now = Instant::now();
    let mut outbox = Outbox::default();
    outbox.request("tree", "a");
    let overtaken = send(&mut outbox, now);
    outbox.request("tree", "b");
    outbox.overtake(Key::Request("tree".to_owned()));
    let newer = send(&mut outbox, now + RESEND_FIRST / 2);

    assert_eq!(outbox.acked(&overtaken), None);
    assert_eq!(outbox.next(now + RESEND_FIRST), None);
    assert!(outbox.acked(&newer).is_some());
    assert!(outbox.is_empty() && !outbox.has_in_flight());
}

#[test]
fn overtaking_message_does_not_inherit_the_backoff() {
    let now = Instant::now();
    let mut outbox = Outbox::default();
    apply(&mut outbox, &[Update("a")]);
    send(&mut outbox, now);
    apply(&mut outbox, &[Update("b")]);
    outbox.overtake(Key::Resource(key(1)));
    send(&mut outbox, now);
    assert_eq!(items(&mut outbox, now + RESEND_FIRST), [updated("b")]);
}

#[test]
fn only_a_repeated_operation_counts_as_delivered() {
    for (change, expected) in [(Update("a"), true), (Delete("last"), true), (Start("sync"), false)] {
        let now = Instant::now();
        let mut outbox = Outbox::default();
        apply(&mut outbox, &[change]);
        assert!(!outbox.is_delivering(&Target::AppProject), "{change:?}");
        send(&mut outbox, now);
        assert!(outbox.is_delivering(&Target::Application), "{change:?}");
        send(&mut outbox, now + RESEND_FIRST);
        assert_eq!(outbox.is_delivering(&Target::Application), expected, "{change:?}");
        apply(&mut outbox, &[Update("behind it")]);
        assert!(outbox.is_delivering(&Target::Application), "{change:?}");
    }
}

#[test]
fn cancelled_deletion_is_dropped_only_for_the_same_object() {
    for (deleted, expected) in
        [("this", vec![updated("this")]), ("earlier", vec![Item::Delete("earlier"), updated("this")])]
    {
        let mut outbox = Outbox::default();
        apply(&mut outbox, &[Delete(deleted)]);
        outbox.cancel_deletion(&key(1), |last| *last == "this");
        apply(&mut outbox, &[Update("this")]);
        assert_eq!(items(&mut outbox, Instant::now()), expected);
    }
}

#[test]
fn skipped_message_is_forgotten_and_the_next_follows() {
    for (changes, expected) in
        [(vec![Update("a")], vec![]), (vec![Update("a"), Start("sync")], vec![Item::Operation("sync")])]
    {
        let now = Instant::now();
        let mut outbox = Outbox::default();
        apply(&mut outbox, &changes);
        let (skipped, _) = outbox.next(now).unwrap();
        outbox.skip(skipped);
        assert_eq!(items(&mut outbox, now), expected);
        assert!(outbox.is_empty(), "{changes:?}");
    }
}

#[test]
fn hold_lets_only_the_end_of_an_operation_pass() {
    for (change, expected) in [
        (Update("b"), vec![]),
        (Delete("last"), vec![]),
        (Start("sync"), vec![]),
        (Terminate("stop"), vec![Item::Terminate("stop")]),
        (Withdraw("sync"), vec![Item::Withdraw("sync")]),
    ] {
        let now = Instant::now();
        let mut outbox = Outbox::default();
        outbox.hold(Target::Application);
        // The resource's turn has come before, so its entry is parked.
        apply(&mut outbox, &[Update("a")]);
        assert_eq!(outbox.next(now), None);
        apply(&mut outbox, &[change]);
        assert_eq!(items(&mut outbox, now), expected, "{change:?}");
    }
}

#[test]
fn hold_applies_to_its_target_until_release() {
    let mut outbox = Outbox::default();
    outbox.hold(Target::Repository);
    assert!(outbox.holds(&Target::Repository));
    assert!(!outbox.holds(&Target::Application));
    apply(&mut outbox, &[Update("a")]);
    assert_eq!(items(&mut outbox, Instant::now()), [updated("a")]);
    outbox.release(&Target::Repository);
    assert!(!outbox.holds(&Target::Repository));
}

#[test]
fn queues_grow_with_resources_and_not_with_changes() {
    let mut outbox = Outbox::default();
    outbox.hold(Target::Application);
    for _ in 0..10 {
        outbox.put(key(1), "a", false);
        outbox.put(key(2), "b", false);
        assert_eq!(outbox.next(Instant::now()), None);
    }
    assert_eq!(outbox.len(), 2);
    assert_eq!(outbox.ready.len() + outbox.parked.len(), 2);
}

#[test]
fn unsent_operations_are_listed_and_counted() {
    let mut outbox = Outbox::default();
    outbox.start_operation(key(1), "sent");
    send(&mut outbox, Instant::now());
    outbox.hold(Target::Application);
    outbox.start_operation(key(2), "sync");
    outbox.put(key(3), "a", false);
    outbox.start_operation(key(4), "sync");
    assert_eq!(outbox.operations(), [key(2), key(4)]);
    assert_eq!(outbox.held(|_| false), Held { changes: 1, deletions: Vec::new(), operations: 2 });
}

#[test]
fn message_is_pending_until_it_is_acknowledged() {
    let mut outbox = Outbox::default();
    apply(&mut outbox, &[Update("a")]);
    assert!(outbox.is_pending(&key(1)) && !outbox.has_in_flight());
    assert!(!outbox.is_pending(&key(2)) && !outbox.is_empty());
    let id = send(&mut outbox, Instant::now());
    assert!(outbox.is_pending(&key(1)) && outbox.has_in_flight());
    outbox.acked(&id);
    assert!(!outbox.is_pending(&key(1)) && !outbox.has_in_flight());
}

#[test]
fn outbox_is_crowded_from_32768_entries() {
    let mut outbox = Outbox::default();
    for number in 1..32_768 {
        outbox.put(key(number), "a", false);
    }
    assert!(!outbox.is_crowded());
    outbox.put(key("last"), "a", false);
    assert!(outbox.is_crowded());
}

#[test]
fn outbox_is_crowded_from_1024_requests() {
    let mut outbox = Outbox::default();
    outbox.put(key(1), "no request", false);
    outbox.set_state(Target::FleetControl, "pauses", "no request");
    for number in 1..1024 {
        outbox.request(number.to_string(), "?");
    }
    assert!(!outbox.is_crowded());
    outbox.request("last", "?");
    assert!(outbox.is_crowded());
}

/// Dashboards and alerts select by these values.
#[test]
fn metric_labels_of_messages_stay_as_released() {
    for (item, label) in [
        (created(""), "create"),
        (updated(""), "update"),
        (Item::Delete(""), "delete"),
        (Item::Operation(""), "set-operation"),
        (Item::Terminate(""), "terminate-operation"),
        (Item::Withdraw(""), "withdraw-operation"),
        (Item::Request(""), "request"),
    ] {
        assert_eq!(item.label(), label);
    }
}
