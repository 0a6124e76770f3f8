//! Tests which copies a confirmation applies to, and when it ends.

use super::*;

/// Returns rules that hold the deletion of original 1 as `too-many`, with a copy of this kind at the agent `edge`.
fn holding(kind: Kind) -> DeletionRules {
    let mut rules = rules(Some(0));
    let copy = (edge(), ResourceKey::new(kind, "edge", "1"));
    rules.delete(DeletionRequest { copy, ..deletion("edge", 1) }, second(0));
    assert_eq!(decide(&mut rules, second(0)), 0);
    rules
}

#[test]
fn deletion_is_held_until_confirmed_for_agent_and_reason() {
    let cases = [
        ("", false),
        ("1 too-many", true),
        ("1 agent=edge too-many", true),
        ("1 agent=other too-many", false),
        ("1 ignored", false),
        ("2 too-many", false),
    ];
    for (line, is_confirmed) in cases {
        let mut rules = holding(Kind::Application);
        rules.set_confirmed(&parse_confirmed(line), &[]);
        assert_eq!(rules.is_released_for(&edge(), &uid(1)), is_confirmed, "{line}");
        assert_eq!(rules.held_for(&edge(), &uid(1)), (!is_confirmed).then_some(Reason::TooMany), "{line}");
    }
}

#[test]
fn listed_deletion_is_open_until_confirmed_or_released() {
    // The record holds only original 1. It has no say about reasons that are no decisions, such as `ignored`.
    let cases = [
        (1, Reason::TooMany, "", true),
        (1, Reason::TooMany, "1 too-many", false),
        (2, Reason::TooMany, "", false),
        (2, Reason::Ignored, "", true),
        (2, Reason::Ignored, "2 ignored", false),
    ];
    for (original, reason, line, is_open) in cases {
        let mut rules = holding(Kind::Application);
        rules.set_confirmed(&parse_confirmed(line), &[]);
        assert_eq!(rules.is_open(&listed("edge", original, reason)), is_open, "{original} {reason} {line}");
    }
}

#[test]
fn each_copy_needs_a_confirmation_except_of_applications() {
    let cases = [
        (Kind::Repository, "", true),
        (Kind::Repository, "1 too-many", false),
        (Kind::Application, "", false),
    ];
    for (kind, line, is_missing) in cases {
        let mut rules = holding(kind);
        rules.set_confirmed(&parse_confirmed(line), &[]);
        assert_eq!(rules.with_unconfirmed_copies().contains(&uid(1)), is_missing, "{kind} {line}");
    }
}

#[test]
fn corrected_refusal_discards_its_confirmations() {
    // Each row has the confirmed reason, `are_own`, and whether the confirmation stays valid.
    let cases = [
        (Reason::OtherAgent, true, false),
        (Reason::OtherMode, true, false),
        (Reason::OtherAgent, false, true),
        (Reason::TooMany, true, true),
    ];
    for (reason, are_own, stays) in cases {
        let mut rules = rules(None);
        rules.set_confirmed(&parse_confirmed(&format!("1 {reason}")), &[]);
        rules.end_refusals(&edge(), &[uid(1)], are_own, |_| true);
        assert_eq!(rules.is_confirmed(&edge(), &uid(1), reason), stays, "{reason} {are_own}");
    }
}
