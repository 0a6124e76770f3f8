//! Decides on the cluster whether a sync comes too late.
//!
//! Only an age travels to the cluster, never a time, because the clocks of edge clusters are often wrong.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use tiphys_model::Object;
use tiphys_model::argocd::overlay::SUPERSEDED;
use tiphys_model::argocd::{Application, Operation, OperationState, Revisions, Sources, Status};

use crate::pinning::{SourcesFingerprint, Spec, is_named, short};
use crate::sync::held_spec;
use crate::sync::operations::{equal_ignoring_empty_fields, id_of};

/// A sync is late if it reaches its cluster this long after its request. Nobody reverts a commit sooner.
const LATE_AFTER: Duration = Duration::from_secs(5);
/// A sync on the cluster counts as newer than a request only if it began this much later. Times have whole seconds, and the
/// agent and Argo CD may run on different nodes.
const CLOCK_TOLERANCE: SignedDuration = SignedDuration::from_secs(2);

/// Returns true if the cluster has to refresh its Application before [`superseded`] can judge a sync of this `age`.
///
/// Argo CD's server writes the newest commit into each sync, and allows no other with automated sync
/// (`resolveSourceRevisions`, Argo CD 3.4 to 3.6). So does the ApplicationSet controller of 3.6 (`syncApplication`).
/// Only Git can tell whether that commit is still the newest.
pub fn needs_refresh(on_cluster: &Object, request: Operation<'_>, age: Duration) -> bool {
    age >= LATE_AFTER
        && !request.sync().is_dry_run()
        && request.sync().revisions().iter().len() > 0
        && (request.is_progressive_sync()
            || Application::of(&held_spec::as_wanted(on_cluster)).spec().sync_policy().automated().is_some())
}

/// Returns why a sync that was requested `age` ago must not start on the cluster's Application, or `None` if it may.
///
/// It must not start if it would undo a sync that the cluster has begun since the request, or work against automated sync.
pub fn superseded(
    on_cluster: &Object,
    request: Operation<'_>,
    age: Duration,
    now: Timestamp,
) -> Option<String> {
    let undone = match newer_sync(on_cluster, request, age, now) {
        Some(started_at) => format!("after its request, at {started_at}"),
        None if needs_refresh(on_cluster, request, age) => {
            format!(
                "or will begin automatically: {} has been superseded",
                outdated_part(on_cluster, request)?
            )
        }
        None => return None,
    };
    Some(format!("{SUPERSEDED} {undone}. Sync again if you still want it"))
}

/// Names the part of a request that differs from what automated sync deploys now, or returns `None` if it has none.
fn outdated_part(on_cluster: &Object, request: Operation<'_>) -> Option<String> {
    let wanted = Spec::of_application(&held_spec::as_wanted(on_cluster));
    let sources = SourcesFingerprint::of(request.sync().sources());
    if sources.is_some_and(|sources| !wanted.has_sources(&sources.digest)) {
        return Some("its source".to_owned());
    }
    let compared: Vec<&str> = Application::of(on_cluster).compared_revisions().iter().collect();
    let is_current = |index: usize, requested: &str| {
        requested.is_empty()
            || wanted.follows(index, requested)
            || wanted.targets().get(index).is_some_and(|target| target == requested)
            || compared.get(index).is_some_and(|revision| is_named(revision, requested))
    };
    let mut requested = request.sync().revisions().iter().enumerate();
    let (_, outdated) = requested.find(|(index, requested)| !is_current(*index, requested))?;
    Some(format!("revision {}", short(outdated)))
}

/// Returns the start of a sync of something else that the cluster itself has begun since the request. Syncs from the control plane
/// do not count: they arrive in the order of their requests.
fn newer_sync(
    on_cluster: &Object,
    request: Operation<'_>,
    age: Duration,
    now: Timestamp,
) -> Option<Timestamp> {
    let requested_at = now.checked_sub(age).ok()?;
    let status = Application::of(on_cluster).status();
    let last = status.operation_state()?;
    let started_at: Timestamp = last.started_at().parse().ok()?;

    let is_newer = started_at.duration_since(requested_at) >= CLOCK_TOLERANCE;
    // A start in the future comes from a wrong clock, and says nothing about the order.
    let is_past = started_at.duration_since(now) <= CLOCK_TOLERANCE;
    let is_clusters_own = id_of(last.operation().json()).is_none();
    let both_deploy = !last.operation().sync().is_dry_run() && !request.sync().is_dry_run();
    if !is_newer || !is_past || !is_clusters_own || !both_deploy {
        return None;
    }
    if deploys_the_same(last, request)
        || follows_automated_sync(&status, last, request)
        || is_repetition(&status, last, requested_at)
    {
        return None;
    }
    Some(started_at)
}

/// Returns true if `request` asks for the state that the `last` sync has deployed.
fn deploys_the_same(last: OperationState<'_>, request: Operation<'_>) -> bool {
    last.sync_result().is_some_and(|deployed| asks_for(request, deployed.revisions(), deployed.sources()))
}

/// Returns true if the `last` sync was automated, and `request` asks for the state of the last comparison, which automated sync
/// would deploy next. A sync by hand may have left that state on purpose, as a rollback does.
fn follows_automated_sync(status: &Status<'_>, last: OperationState<'_>, request: Operation<'_>) -> bool {
    let comparison = status.sync();
    let Some(compared) = comparison.compared_to() else { return false };
    last.operation().is_automated() && asks_for(request, comparison.revisions(), compared.sources())
}

/// Returns true if the `last` sync has deployed the state that the cluster already had at `requested_at`, as a self-heal does.
fn is_repetition(status: &Status<'_>, last: OperationState<'_>, requested_at: Timestamp) -> bool {
    let before = status.history().rfind(|entry| entry.started_at().is_some_and(|at| at <= requested_at));
    let (Some(before), Some(deployed)) = (before, last.sync_result()) else { return false };
    before.revisions().iter().eq(deployed.revisions().iter())
        && are_equal(before.sources(), deployed.sources())
}

/// Returns true if `request` names these revisions, and no other sources than these.
fn asks_for(request: Operation<'_>, revisions: Revisions<'_>, sources: Sources<'_>) -> bool {
    let sync = request.sync();
    let names_revisions = sync.revisions().iter().len() > 0;
    let names_sources = sync.sources().iter().len() > 0;
    names_revisions
        && sync.revisions().iter().eq(revisions.iter())
        && (!names_sources || are_equal(sync.sources(), sources))
}

fn are_equal(one: Sources<'_>, other: Sources<'_>) -> bool {
    let mut pairs = one.iter().zip(other.iter());
    one.iter().len() == other.iter().len()
        && pairs.all(|(one, other)| equal_ignoring_empty_fields(Some(one.json()), Some(other.json())))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn application(value: Value) -> Object {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn late_sync_never_works_against_automated_sync() {
        let source = |path: &str| json!({"repoURL": "https://git.example.com/shop.git", "path": path, "targetRevision": "main"});
        let (head, left) = ("a".repeat(40), "b".repeat(40));
        for (case, sync, is_automated, seconds, expected) in [
            ("a commit that the branch has left", json!({"revision": left}), true, 5, true),
            ("an edit that was reverted", json!({"revision": head, "source": source("bad")}), true, 5, true),
            ("the newest commit", json!({"revision": head, "source": source("x")}), true, 5, false),
            ("the branch", json!({"revision": "main"}), true, 5, false),
            ("no revision", json!({}), true, 5, false),
            ("a dry run", json!({"revision": left, "dryRun": true}), true, 5, false),
            ("in time", json!({"revision": left}), true, 4, false),
            ("without automated sync", json!({"revision": left}), false, 5000, false),
        ] {
            let spec =
                json!({"source": source("x"), "syncPolicy": {"automated": is_automated.then(|| json!({}))}});
            let on_cluster =
                application(json!({"metadata": {}, "spec": spec, "status": {"sync": {"revision": head}}}));
            let request = json!({"sync": sync});
            let why =
                superseded(&on_cluster, Operation::new(&request), Duration::from_secs(seconds), at(9000));
            assert_eq!(why.is_some(), expected, "{case}");
        }
    }

    #[test]
    fn late_sync_of_a_new_dependent_needs_a_refresh() {
        let wanted = application(json!({"metadata": {}, "spec": {"syncPolicy": {"automated": {}}}}));
        let waiting = held_spec::hold(&wanted, json!({}));
        let request = json!({"sync": {"revision": "a".repeat(40)}});
        assert!(needs_refresh(&waiting, Operation::new(&request), LATE_AFTER));
    }

    #[test]
    fn only_newer_sync_of_something_else_supersedes() {
        let source = json!({"repoURL": "r", "path": "x"});
        let own = json!({"sync": {}});
        let from_control_plane =
            json!({"sync": {}, "info": [{"name": "tiphys.io/operation", "value": "id"}]});
        let older = json!({"revision": "b2"});
        // The request is from second 1,000. The cluster's last sync has deployed c3.
        for (case, request, started, last, is_superseded) in [
            ("newer", &older, 1500, &own, true),
            ("just newer", &older, 1002, &own, true),
            ("within the tolerance", &older, 1001, &own, false),
            ("older", &older, 900, &own, false),
            ("a clock that is slightly ahead", &older, 2002, &own, true),
            ("in the future", &older, 2003, &own, false),
            ("from the control plane", &older, 1500, &from_control_plane, false),
            ("a dry run", &older, 1500, &json!({"sync": {"dryRun": true}}), false),
            ("for a dry run", &json!({"revision": "b2", "dryRun": true}), 1500, &own, false),
            ("the same revision", &json!({"revision": "c3"}), 1500, &own, false),
            ("the same source", &json!({"revision": "c3", "source": source}), 1500, &own, false),
            ("another source", &json!({"revision": "c3", "source": {"path": "y"}}), 1500, &own, true),
            ("no revision", &json!({}), 1500, &own, true),
        ] {
            let result = json!({"revision": "c3", "source": source});
            let state = json!({"operation": last, "startedAt": at(started), "syncResult": result});
            let on_cluster = application(json!({"metadata": {}, "status": {"operationState": state}}));
            let request = json!({"sync": request});
            let why = superseded(&on_cluster, Operation::new(&request), Duration::from_secs(1000), at(2000));
            assert_eq!(why.is_some(), is_superseded, "{case}");
        }
    }

    #[test]
    fn sync_that_undoes_nothing_is_not_superseded() {
        let source = json!({"repoURL": "r", "path": "x"});
        let entry = |revision: &str, second: i64| json!({"revision": revision, "source": source, "deployStartedAt": at(second), "deployedAt": at(second + 20)});
        let other_source = json!({"revision": "c3", "source": {"path": "y"}, "deployedAt": at(900)});
        // The request for b2 is from second 1,000. The cluster has synced c3 in second 1,500.
        for (case, is_automated, compared, history, is_superseded) in [
            ("a self-heal", true, "c3", json!([entry("a1", 100), entry("c3", 900)]), false),
            ("a self-heal of a sync that was running", true, "c3", json!([entry("c3", 990)]), false),
            ("a self-heal of a newer commit", true, "c3", json!([entry("a1", 900), entry("c3", 1200)]), true),
            ("a rollback", false, "c3", json!([entry("c3", 100), entry("a1", 900)]), true),
            ("a changed source", true, "c3", json!([other_source]), true),
            ("no history", true, "c3", json!([]), true),
            ("the compared revision", true, "b2", json!([]), false),
            ("the compared revision after a sync by hand", false, "b2", json!([]), true),
        ] {
            let state = json!({
                "operation": {"sync": {}, "initiatedBy": {"automated": is_automated}},
                "startedAt": at(1500),
                "syncResult": {"revision": "c3", "source": source},
            });
            let sync = json!({"revision": compared, "comparedTo": {"source": source}});
            let status = json!({"operationState": state, "sync": sync, "history": history});
            let on_cluster = application(json!({"metadata": {}, "status": status}));
            let request = json!({"sync": {"revision": "b2", "source": source}});
            let why = superseded(&on_cluster, Operation::new(&request), Duration::from_secs(1000), at(2000));
            assert_eq!(why.is_some_and(|why| why.starts_with(SUPERSEDED)), is_superseded, "{case}");
        }
    }
}
