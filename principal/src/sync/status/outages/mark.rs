//! The status of an Application whose cluster cannot be reached. Pure.
//!
//! It has no revision, because that alone makes a progressive sync wait. Resources, history and the last operation stay as the
//! cluster reported them.

use jiff::Timestamp;
use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::argocd::{
    self, AT_REVISION, Application, Condition, HealthStatus, LAST_KNOWN_STATE, SyncStatus, annotation, field,
};

use crate::sync::status::apply::{REFRESH_PENDING, is_mark};

/// The conditions about an outage that a principal has written into an Application.
#[derive(Debug)]
pub(super) struct OutageMark {
    conditions: Vec<Value>,
    /// The cluster's controller ignores the Application, so it would never do a refresh.
    skips_reconcile: bool,
}

impl OutageMark {
    /// Returns the mark of an Application, or `None` if it has none.
    pub(super) fn of(application: &Object) -> Option<Self> {
        let status = Application::of(application).status();
        let marks = status.conditions().filter(|condition| is_mark(*condition));
        let conditions: Vec<Value> = marks.map(|condition| condition.json().clone()).collect();
        let skips_reconcile = Application::of(application).skips_reconcile();
        (!conditions.is_empty()).then_some(Self { conditions, skips_reconcile })
    }

    /// Returns the type of the refresh that the cluster still owes, `normal` or `hard`, or `None` if it owes none.
    pub(super) fn refresh(&self) -> Option<&'static str> {
        let pending = self.owed_refresh()?;
        Some(if pending.message().contains("hard refresh") { "hard" } else { "normal" })
    }

    fn owed_refresh(&self) -> Option<Condition<'_>> {
        if self.skips_reconcile {
            return None;
        }
        self.conditions.iter().map(Condition::new).find(|condition| condition.kind() == REFRESH_PENDING)
    }

    /// Returns the condition that names the cause of the outage, or `None` if the cluster is back and only owes a refresh.
    fn cause(&self) -> Option<Condition<'_>> {
        self.conditions.iter().map(Condition::new).find(|condition| condition.kind() != REFRESH_PENDING)
    }

    /// Keeps a status from a cluster that is back `Unknown`, with the health of the stored Application `shown`, and the
    /// condition that says that the cluster owes a refresh.
    pub(super) fn keep_until_refreshed(&self, incoming: &mut Object, shown: &Object) {
        let health = Application::of(shown).status().health().json().clone();
        set_unknown(incoming, health);
        if let Some(owed) = self.owed_refresh() {
            argocd::add_condition(incoming, owed.json().clone());
        }
    }
}

/// Returns an Application with the mark of an outage: health and sync status `Unknown`, and a condition of the type `kind` that
/// names the `cause`. One that is marked already keeps its last known state, and also its cause unless the type differs.
///
/// A requested refresh is answered: its annotation is replaced with a condition that says that the cluster owes it. An
/// Application that may be a step of a progressive sync gets that condition even without a request.
pub(super) fn mark(existing: &Object, kind: &str, cause: &str, now: Timestamp) -> Object {
    let known = OutageMark::of(existing);
    let mut next = existing.clone();
    if known.is_none() {
        let health = json!({"status": HealthStatus::Unknown, "lastTransitionTime": argocd::time_text(now)});
        set_unknown(&mut next, health);
    }

    let known_cause = known.as_ref().and_then(OutageMark::cause);
    if known_cause.is_none_or(|known| known.kind() != kind) {
        let state = match known_cause {
            Some(former) => last_known_in(former.message()).to_owned(),
            None if known.is_none() => last_known(existing),
            None => String::new(),
        };
        let condition = argocd::condition(kind, &format!("{cause}{state}"), now);
        let is_replaced =
            |condition: Condition<'_>| is_mark(condition) && condition.kind() != REFRESH_PENDING;
        next.edit_status(|status| argocd::replace_conditions(status, is_replaced, Some(condition)));
    }

    let requested = answer_refresh(&mut next, now);
    let owed = known.as_ref().and_then(OutageMark::refresh);
    // A hard refresh replaces a normal one, but never the other way round.
    match (requested.as_deref(), owed) {
        (Some("hard"), None | Some("normal")) => set_owed_refresh(&mut next, "hard", now),
        (Some(_), None) => set_owed_refresh(&mut next, "normal", now),
        (None, None) if known.is_none() && may_gate_a_rollout(existing) => {
            set_owed_refresh(&mut next, "normal", now);
        }
        (None, _) | (_, Some(_)) => {}
    }
    next
}

/// Makes the cluster of a marked Application owe a refresh, unless it owes one already. The mark then outlasts the status that
/// the cluster has at its return.
pub(super) fn await_refresh(marked: &mut Object, now: Timestamp) {
    if OutageMark::of(marked).is_some_and(|mark| mark.refresh().is_none()) {
        set_owed_refresh(marked, "normal", now);
    }
}

/// Removes the request for a refresh, and returns its type. The time of the last comparison moves, as it does when Argo CD
/// fails to reach a cluster: Argo CD 3.6 refreshes the Applications of a progressive sync until it has.
fn answer_refresh(application: &mut Object, now: Timestamp) -> Option<String> {
    let annotations = application.metadata.annotations.as_mut()?;
    let requested = annotations.remove(annotation::REFRESH)?;
    annotations.remove(annotation::REFRESH_TIMESTAMP);
    application.edit_status(|status| status[field::RECONCILED_AT] = json!(argocd::time_text(now)));
    Some(requested)
}

/// Adds the condition that says that the cluster owes a refresh, unless its controller ignores the Application.
fn set_owed_refresh(application: &mut Object, refresh: &str, now: Timestamp) {
    if Application::of(application).skips_reconcile() {
        return;
    }
    let is_replaced = |condition: Condition<'_>| condition.kind() == REFRESH_PENDING;
    let owed = argocd::condition(REFRESH_PENDING, &refresh_message(refresh), now);
    application.edit_status(|status| argocd::replace_conditions(status, is_replaced, Some(owed)));
}

/// Returns true if an Application may be a step of an ApplicationSet's progressive sync, which turns automated sync off.
///
/// Such an Application needs a refresh after each outage. Otherwise its old status would pass for the newest commit's.
pub(super) fn may_gate_a_rollout(application: &Object) -> bool {
    application.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "ApplicationSet")
        && Application::of(application).spec().sync_policy().automated().is_none()
}

fn refresh_message(refresh: &str) -> String {
    format!(
        "the state stays unknown until the cluster has done a {refresh} refresh, which waits for an outage or a pause"
    )
}

/// Sets the sync status to `Unknown` without a revision, and replaces the health. `comparedTo` stays.
fn set_unknown(application: &mut Object, health: Value) {
    application.edit_status(|status| {
        let compared_to = status[field::SYNC].get(field::COMPARED_TO).cloned();
        status[field::SYNC] = json!({"status": SyncStatus::Unknown});
        if let Some(compared_to) = compared_to {
            status[field::SYNC][field::COMPARED_TO] = compared_to;
        }
        status[field::HEALTH] = health;
    });
}

/// Returns the end of the condition's message, which names the state before the outage. It is empty if there was none.
fn last_known(application: &Object) -> String {
    let status = Application::of(application).status();
    let sync = status.sync().status().map(String::from);
    let health = status.health().status().map(String::from);
    let states = sync.into_iter().chain(health).collect::<Vec<_>>().join(", ");
    if states.is_empty() {
        return String::new();
    }

    let revisions = all_revisions(status.sync().json()).join(", ");
    if revisions.is_empty() {
        format!("{LAST_KNOWN_STATE}{states}")
    } else {
        format!("{LAST_KNOWN_STATE}{states}{AT_REVISION}{revisions}")
    }
}

/// Returns the end of a condition's message that [`last_known`] has written.
fn last_known_in(message: &str) -> &str {
    message.rfind(LAST_KNOWN_STATE).and_then(|start| message.get(start..)).unwrap_or_default()
}

/// Returns the entries of `revisions` followed by `revision`, without empty ones. Unlike the view, this names both.
fn all_revisions(sync: &Value) -> Vec<&str> {
    let revisions = sync["revisions"].as_array().into_iter().flatten().chain([&sync["revision"]]);
    revisions.filter_map(Value::as_str).filter(|revision| !revision.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use tiphys_model::object::ObjectExt as _;

    use super::*;
    use crate::sync::status::apply::{STALLED, UNREACHABLE};

    const NOW: Timestamp = Timestamp::UNIX_EPOCH;

    fn application(status: &Value) -> Object {
        serde_json::from_value(json!({"metadata": {"name": "a"}, "status": status})).unwrap()
    }

    fn message(application: &Object) -> Value {
        application.parse_status(&["conditions"]).unwrap()[0]["message"].clone()
    }

    #[test]
    fn outage_does_not_bring_back_a_reverted_failure() {
        for (sync, revision, deployed) in
            [("Synced", "revert", "good"), ("Synced", "bad", "bad"), ("OutOfSync", "later", "bad")]
        {
            let source = json!({"path": "x"});
            let result = json!({"revision": "bad", "source": source, "resources": [{}]});
            let status = json!({
                "sync": {"status": sync, "revision": revision, "comparedTo": {"source": source}},
                "health": {"status": "Healthy"},
                "history": [{"revision": "good"}],
                "operationState": {"phase": "Failed", "message": "no", "syncResult": result},
            });
            let offline = mark(&application(&status), UNREACHABLE, "off", NOW);

            let overview = Application::of(&offline).overview();
            assert_eq!(overview.sync, Some(SyncStatus::Unknown));
            assert_eq!(overview.revisions, [revision]);
            assert_eq!(overview.deployed.as_ref().unwrap().revision, deployed, "{status}");
            assert_eq!(overview.failed_sync.is_some(), deployed == "bad", "{status}");
        }
    }

    #[test]
    fn marked_application_has_no_revision() {
        let sync = json!({"status": "Synced", "revisions": ["a1", "b2"], "comparedTo": {"destination": {}}});
        let before = application(&json!({"sync": sync, "health": {"status": "Healthy"}, "resources": [1]}));
        let marked = mark(&before, UNREACHABLE, "off", NOW);
        let status = marked.parse_status(&[]).unwrap();
        assert_eq!(status["sync"], json!({"status": "Unknown", "comparedTo": {"destination": {}}}));
        assert_eq!((&status["health"]["status"], &status["resources"]), (&json!("Unknown"), &json!([1])));
        assert_eq!(message(&marked), "off; last known state: Synced, Healthy at revision a1, b2");
        assert_eq!(Application::of(&marked).overview().revisions, ["a1", "b2"]);
        assert_eq!(mark(&marked, UNREACHABLE, "another cause", Timestamp::MAX), marked);
        assert_eq!(message(&mark(&application(&Value::Null), UNREACHABLE, "off", NOW)), "off");
    }

    #[test]
    fn step_of_a_progressive_sync_waits_for_a_refresh() {
        let owner =
            json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "a", "uid": "u"});
        for (automated, pending) in
            [(json!({"enabled": false}), Some("normal")), (Value::Null, Some("normal")), (json!({}), None)]
        {
            let owned = json!({"metadata": {"ownerReferences": [owner]}, "spec": {"syncPolicy": {"automated": automated}}});
            let marked = mark(&serde_json::from_value(owned).unwrap(), UNREACHABLE, "off", NOW);
            assert_eq!(OutageMark::of(&marked).unwrap().refresh(), pending, "{automated}");
        }
    }

    #[test]
    fn answered_refreshes_keep_the_hardest() {
        let mut marked = mark(&application(&json!({})), UNREACHABLE, "off", NOW);
        assert_eq!(OutageMark::of(&marked).unwrap().refresh(), None);
        for (requested, pending) in [("normal", "normal"), ("hard", "hard"), ("normal", "hard")] {
            marked.annotate(annotation::REFRESH, requested);
            marked = mark(&marked, UNREACHABLE, "off", NOW);
            assert_eq!(marked.annotation(annotation::REFRESH), None);
            let known = OutageMark::of(&marked).unwrap();
            assert_eq!((known.refresh(), known.conditions.len()), (Some(pending), 2));
        }
    }

    #[test]
    fn awaited_refresh_replaces_no_hard_one() {
        let mut marked = mark(&application(&json!({})), UNREACHABLE, "off", NOW);
        await_refresh(&mut marked, NOW);
        assert_eq!(OutageMark::of(&marked).unwrap().refresh(), Some("normal"));
        marked.annotate(annotation::REFRESH, "hard");
        marked = mark(&marked, UNREACHABLE, "off", NOW);
        await_refresh(&mut marked, NOW);
        assert_eq!(OutageMark::of(&marked).unwrap().refresh(), Some("hard"));
    }

    #[test]
    fn application_with_skip_reconcile_owes_no_refresh() {
        let mut asked = application(&json!({}));
        asked.annotate(annotation::REFRESH, "normal");
        let mut skipped_later = mark(&asked, UNREACHABLE, "off", NOW);
        skipped_later.annotate(annotation::SKIP_RECONCILE, "true");
        assert_eq!(OutageMark::of(&skipped_later).unwrap().refresh(), None);

        asked.annotate(annotation::SKIP_RECONCILE, "true");
        let answered = mark(&asked, UNREACHABLE, "off", NOW);
        assert_eq!(answered.annotation(annotation::REFRESH), None);
        assert_eq!(OutageMark::of(&answered).unwrap().conditions.len(), 1);
    }

    #[test]
    fn answered_refresh_satisfies_argo_cd_3_6() {
        let mut marked = mark(&application(&json!({"reconciledAt": NOW})), UNREACHABLE, "off", NOW);
        let asked_at = NOW + jiff::SignedDuration::from_millis(3_600_400);
        marked.annotate(annotation::REFRESH, "normal");
        marked.annotate(annotation::REFRESH_TIMESTAMP, asked_at.to_string());
        let answered = mark(&marked, UNREACHABLE, "off", asked_at);
        let compared_at = Application::of(&answered).status().reconciled_at();
        assert_eq!(compared_at.map(Timestamp::as_second), Some(3600));
        assert_eq!(answered.metadata.annotations, Some([].into()));
    }

    #[test]
    fn other_kind_of_outage_replaces_only_the_cause() {
        let before = application(&json!({"sync": {"status": "Synced", "revision": "a1"}}));
        let stalled = mark(&mark(&before, UNREACHABLE, "off", NOW), STALLED, "dead", NOW);
        let known = OutageMark::of(&stalled).unwrap();
        assert_eq!((known.conditions.len(), known.cause().unwrap().kind()), (1, STALLED));
        assert_eq!(message(&stalled), "dead; last known state: Synced at revision a1");
    }

    #[test]
    fn cluster_that_owes_refresh_is_not_called_off() {
        let mut asked = application(&json!({}));
        asked.annotate(annotation::REFRESH, "hard");
        let shown = mark(&asked, UNREACHABLE, "off", NOW);
        let mut back = application(&json!({"sync": {"status": "Synced", "revision": "a1"}}));
        OutageMark::of(&shown).unwrap().keep_until_refreshed(&mut back, &shown);
        assert_eq!(Application::of(&back).sync_status(), Some(SyncStatus::Unknown));
        let kept = OutageMark::of(&back).unwrap();
        assert_eq!((kept.cause(), kept.refresh()), (None, Some("hard")));

        let off_again = OutageMark::of(&mark(&back, UNREACHABLE, "off again", NOW)).unwrap();
        assert_eq!((off_again.cause().unwrap().message(), off_again.refresh()), ("off again", Some("hard")));
    }
}
