//! Tests the queues from which the worker takes its work.

use super::*;

fn copy(name: impl ToString) -> CopyId {
    deletion("edge", name).copy
}

fn question(original: impl ToString) -> Question {
    Question { uid: uid(original), leaf: None, is_seen: false, project: None }
}

/// Takes the queued questions, and returns the originals that they are about.
fn asked(rules: &mut DeletionRules) -> Vec<SourceUid> {
    rules.take_questions().into_values().map(|question| question.uid).collect()
}

#[test]
fn question_is_taken_once_and_needs_a_uid() {
    let mut rules = rules(None);
    rules.ask(copy("a"), question(1));
    rules.ask(copy("b"), question(""));
    assert_eq!(asked(&mut rules), [uid(1)]);
    assert_eq!(asked(&mut rules), []);
}

#[test]
fn unanswered_question_returns_unless_a_newer_one_came() {
    let mut rules = rules(None);
    rules.ask(copy("a"), question(1));
    rules.ask(copy("b"), question(2));
    let unanswered = rules.take_questions();
    rules.ask(copy("b"), question(3));
    rules.ask_again(unanswered);
    assert_eq!(asked(&mut rules), [uid(1), uid(3)]);
}

#[test]
fn deferred_question_returns_when_it_is_reconsidered() {
    let mut rules = rules(None);
    rules.defer(copy("a"), question(1));
    assert_eq!(asked(&mut rules), []);
    rules.reconsider();
    assert_eq!(asked(&mut rules), [uid(1)]);
}

#[test]
fn question_about_held_edit_names_the_original() {
    let mut rules = rules(None);
    rules.held.add(map("edge", "a", 1).copy, uid("a@7"), None, Reason::TooMany, second(0));
    rules.ask_about(rules.held.matching(|_, _| true));
    assert_eq!(asked(&mut rules), [uid("a")]);
}

#[test]
fn invented_names_cannot_exhaust_the_memory() {
    let most = 32_768;
    let mut rules = rules(None);
    for name in 0..=most {
        rules.ask(copy(name), question(name));
        rules.request(deletion("edge", name), second(0));
        rules.held.add(copy(name), uid(name), None, Reason::UnknownOriginal, second(0));
    }
    assert_eq!([rules.questions.len(), rules.waiting.len(), reasons(&rules).len()], [most; 3]);
}

#[test]
fn worker_has_work_while_anything_is_outstanding() {
    let moved: Arrange =
        |rules| rules.delete(DeletionRequest { cause: Cause::Moved, ..deletion("edge", 1) }, second(0));
    let cases: [(&str, Arrange, bool); 7] = [
        ("nothing happens", |_| {}, false),
        ("a question is deferred", |rules| rules.defer(copy("a"), question(1)), false),
        ("a question is queued", |rules| rules.ask(copy("a"), question(1)), true),
        ("a deletion waits", |rules| rules.delete(deletion("edge", 1), second(0)), true),
        ("a deletion is released", moved, true),
        ("the list is outdated", |rules| rules.held.is_changed = true, true),
        ("the record is outdated", |rules| rules.release(&uid(1)), true),
    ];
    for (case, arrange, has_work) in cases {
        let mut rules = rules(Some(25));
        // This writes the new record.
        decide(&mut rules, second(0));
        arrange(&mut rules);
        assert_eq!(rules.has_work(), has_work, "{case}");
    }
}
