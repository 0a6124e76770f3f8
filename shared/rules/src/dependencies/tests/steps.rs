//! Single steps of one dependent, with dependencies in a given state.

use super::*;
use crate::dependencies::dependent::{Dependent, Step};
use crate::dependencies::standing::Standing;
use crate::pinning::Spec;

const ROLLOUT: &str = "shop";

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// Returns the dependent `web` with this `targetRevision`.
fn web(target: &str) -> Object {
    let mut web = application("web", "db");
    web.data["spec"]["source"]["targetRevision"] = json!(target);
    web
}

fn in_rollout(mut application: Object) -> Object {
    application.annotate(annotation::ROLLOUT, format!("{ROLLOUT} 1 {}", at(0)));
    application
}

/// Returns a copy of `web` that is Synced and Healthy at this commit.
fn copy(target: &str, number: u32) -> Object {
    let mut copy = web(target);
    let sync = json!({"status": "Synced", "revision": commit(number), "comparedTo": copy.data["spec"]});
    copy.set_field("status", Some(json!({"sync": sync, "health": {"status": "Healthy"}})));
    copy
}

/// Returns a dependency that has just been created, and is ready at this commit.
fn db(target: &str, number: u32) -> Standing {
    let wanted = Spec::of_application(&web(target));
    Standing {
        key: key("db"),
        branches: wanted.branches().flatten().collect(),
        revisions: wanted.resolve(&[commit(number)]).unwrap(),
        floats: wanted.floats(),
        needs_refresh: false,
        wanted,
        unready: None,
        unsettled: None,
        behind: None,
        created: None,
        rollout: None,
    }
}

fn unsettled(dependency: Standing) -> Standing {
    Standing { unsettled: Some(Wait::Moment), ..dependency }
}

fn pinned_by_rollout(dependency: Standing) -> Standing {
    Standing { rollout: Some(ROLLOUT.to_owned()), ..dependency }
}

fn dependent(original: Object, copy: &Object) -> Dependent {
    Dependent::new(&Arc::new(original), Some(copy), true)
}

fn step(dependent: &mut Dependent, copy: Option<&Object>, dependencies: &[&Standing]) -> Step {
    dependent.step(copy, dependencies, &mut Clock { now: at(100), next: None })
}

/// Returns a dependent that has followed its dependency to commit 1.
fn following(original: Object) -> Dependent {
    let mut dependent = dependent(original, &copy(&commit(1), 1));
    step(&mut dependent, None, &[&db(BRANCH, 1)]);
    dependent
}

/// Returns the spec that the dependent's copy may have. It is left stopped.
fn given(dependent: &mut Dependent) -> Spec {
    dependent.stop(Wait::Moment).before
}

#[test]
fn only_a_following_dependent_can_be_followed() {
    let mut changed = dependent(web(BRANCH), &copy(&commit(1), 1));
    assert!(!step(&mut changed, None, &[&db(BRANCH, 2)]).is_current);
    assert!(step(&mut changed, None, &[&db(BRANCH, 3)]).is_current);
    assert!(!changed.stop(Wait::Moment).is_current);
}

#[test]
fn following_dependent_needs_a_ready_dependency_not_rest() {
    let unready = Standing { unready: Some(Wait::Moment), ..db(BRANCH, 2) };
    for (dependency, expected) in [(unsettled(db(BRANCH, 2)), 2), (unready, 1)] {
        let mut dependent = following(web(BRANCH));
        step(&mut dependent, None, &[&dependency]);
        assert_eq!(given(&mut dependent).targets(), [commit(expected)]);
    }
}

#[test]
fn dependency_that_leaves_holds_unless_its_dependent_leaves() {
    let mut edited = web(BRANCH);
    edited.data["spec"]["source"]["path"] = json!("1");
    for (original, is_held) in [(edited, true), (web("release"), false)] {
        let mut dependent = following(web(BRANCH));
        dependent.set_wanted(&Arc::new(original));
        assert_eq!(step(&mut dependent, None, &[&db(&commit(0), 0)]).wait.is_some(), is_held);
    }
}

#[test]
fn dependency_that_leaves_in_the_same_rollout_holds() {
    for (original, is_held) in [(in_rollout(web(BRANCH)), true), (web(BRANCH), false)] {
        let left = pinned_by_rollout(db(&commit(0), 0));
        assert_eq!(step(&mut following(original), None, &[&left]).wait.is_some(), is_held);
    }
}

#[test]
fn dependent_returns_to_its_spec_after_its_rollouts_look() {
    let with_pin = |mut application: Object, purpose: &str| {
        application.annotate(annotation::ROLLOUT_PIN, purpose);
        Arc::new(in_rollout(application))
    };
    let mut looking = web(BRANCH);
    looking.data["spec"]["syncPolicy"] = json!({});

    let mut dependent = following(web(BRANCH));
    dependent.set_wanted(&with_pin(looking, "look"));
    dependent.set_wanted(&with_pin(web(&commit(2)), "step"));
    assert_eq!(given(&mut dependent), Spec::of_application(&web(&commit(1))));
}

#[test]
fn copy_on_the_branch_is_pinned_when_its_dependency_leaves() {
    let on_branch = copy(BRANCH, 1);
    let mut dependent = dependent(web(BRANCH), &on_branch);
    step(&mut dependent, None, &[&unsettled(db(BRANCH, 1))]);
    assert!(step(&mut dependent, Some(&on_branch), &[&db(&commit(0), 0)]).has_moved);
    assert_eq!(given(&mut dependent).targets(), [commit(1)]);
}

#[test]
fn copy_without_automation_or_git_is_never_pinned() {
    let mut manual = copy(BRANCH, 1);
    manual.data["spec"]["syncPolicy"] = json!({});
    let cases = [
        (dependent(web(BRANCH), &manual), unsettled(db(BRANCH, 1))),
        (dependent(manual.clone(), &manual), db(BRANCH, 1)),
        (Dependent::new(&Arc::new(web(BRANCH)), None, false), db(BRANCH, 1)),
    ];
    for (mut dependent, dependency) in cases {
        step(&mut dependent, Some(&manual), &[&dependency]);
        assert_eq!(given(&mut dependent).targets(), [BRANCH]);
    }
}

#[test]
fn step_of_a_rollout_applies_if_the_copy_has_found_its_commit() {
    for (found, is_automated) in [(2, true), (1, false)] {
        let on_branch = copy(BRANCH, found);
        let mut dependent = dependent(in_rollout(web(&commit(2))), &on_branch);
        dependent.on_copy(&on_branch);
        assert_eq!(given(&mut dependent).is_automated(), is_automated, "{found}");
    }
}

#[test]
fn pin_stands_for_the_branch_only_on_a_following_scout() {
    let pinned = copy(&commit(1), 1);
    let mut scout = following(in_rollout(web(BRANCH)));
    assert!(scout.stands_for_branches(&pinned));
    assert!(!scout.stands_for_branches(&copy(&commit(0), 0)));
    assert!(!following(web(BRANCH)).stands_for_branches(&pinned));
    assert!(!following(in_rollout(web(&commit(1)))).stands_for_branches(&pinned));
    scout.stop(Wait::Moment);
    assert!(!scout.stands_for_branches(&pinned));
}

#[test]
fn sync_of_the_present_commit_delays_nothing() {
    let mut dependent = following(web(BRANCH));
    dependent.follow_sync(Operation::new(&json!({"sync": {"revision": commit(1)}})).sync());
    assert!(step(&mut dependent, None, &[&db(BRANCH, 2)]).is_current);
}

#[test]
fn spec_that_the_api_server_has_altered_is_no_edit() {
    let mut altered = web("release");
    let zero = crate::sync::resync::digest::Digest::default();
    altered.annotate(annotation::CHECKSUMS, format!("{zero}.{zero}"));
    let mut dependent = following(web(BRANCH));
    dependent.set_wanted(&Arc::new(altered));
    assert!(!step(&mut dependent, None, &[&db(BRANCH, 1)]).has_moved);
}

#[test]
fn change_refreshes_and_awaits_only_older_dependencies() {
    for (created, is_old) in [(at(101) - QUIET, false), (at(100) - QUIET, true)] {
        let mut dependent = dependent(web(BRANCH), &copy(&commit(1), 1));
        let dependency = Standing { created: Some(created), ..db(BRANCH, 2) };
        assert_eq!(step(&mut dependent, None, &[&dependency]).wait.is_some(), is_old);
        assert_eq!(dependent.take_refresh(), is_old);
    }
}

#[test]
fn dependencies_that_disagree_at_rest_are_refreshed_once() {
    let mut dependent = following(web(BRANCH));
    for (other, refreshes) in
        [(unsettled(db(BRANCH, 2)), false), (db(BRANCH, 2), true), (db(BRANCH, 2), false)]
    {
        step(&mut dependent, None, &[&db(BRANCH, 1), &other]);
        assert_eq!(dependent.take_refresh(), refreshes);
    }
}

#[test]
fn other_pin_of_one_rollout_is_a_warning_only_at_rest() {
    let fixed = || db(&commit(0), 0);
    let pinned = || in_rollout(web(&commit(2)));
    for (case, original, runs, dependency, warns) in [
        ("at rest", pinned(), 2, pinned_by_rollout(fixed()), true),
        ("the dependent waits", pinned(), 1, pinned_by_rollout(fixed()), false),
        ("the dependency moves", pinned(), 2, unsettled(pinned_by_rollout(fixed())), false),
        ("the dependency is outside", pinned(), 2, fixed(), false),
        ("both are outside", web(&commit(2)), 2, fixed(), false),
    ] {
        let warning = dependent(original, &copy(&commit(runs), runs)).warning(None, &[&dependency]);
        assert_eq!(warning.map(|it| it.contains("another targetRevision")), warns.then_some(true), "{case}");
    }
}
