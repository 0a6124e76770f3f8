//! Decides whether a sync that a user requests at the control plane asks for the spec that a rollout has pinned.
//!
//! A cluster deploys only that spec, so a sync that asks for another one must fail instead of reporting success. Argo CD's server
//! writes an exact revision into every sync: a plain one has the newest commit, and cannot be told from one that names it.

use tiphys_model::Object;
use tiphys_model::argocd::overlay::{Failure, FailureKind};
use tiphys_model::argocd::{Application, SyncOperation, annotation};

use crate::pinning::{SourcesFingerprint, Spec, is_full_hash, is_named, short};
use crate::readiness::{Status, deployments};
use crate::rollout_pin::Purpose;
use crate::rollouts::plan::key_of;
use crate::rollouts::record::{At, Entry, Phase, State};

/// A sync whose `info` has this value under the name [`annotation::ROLLOUT`] asks for the pinned spec, whichever revision it has.
const PINNED: &str = "pinned";

/// Returns the message with which the sync that is requested on an original must fail, or `None` if it may deploy the spec that
/// `entry` gives the cluster. `state` is that of the entry's rollout.
pub fn refusal(original: &Object, entry: &Entry, state: &State) -> Option<Failure> {
    let operation = Application::of(original).operation()?;
    let is_unpinned = matches!(entry.at, At::Scout | At::Released);
    if is_unpinned || operation.info().any(|note| note == (annotation::ROLLOUT, PINNED)) {
        return None;
    }
    let wanted = other_content(original, operation.sync(), entry, state)?;
    let rollout = &entry.rollout;
    let held = entry.pinned().short_revisions();
    let note = format!("--info {}={PINNED}", annotation::ROLLOUT);
    // The plain command would deploy more than a dry run or a selective sync asks for.
    let remedy = if operation.sync().is_dry_run() || operation.sync().is_selective() {
        format!("To use {held}, repeat it with `{note}`")
    } else {
        format!("To sync {held}, run `argocd app sync {} {note}`", key_of(original))
    };
    let detail = format!(
        "{rollout} pins the cluster at {held}, and the sync asks for {wanted}. {remedy}. \
         To go back, find the change with `tiphys rollout history {rollout}`, \
         and run `tiphys rollout rollback {rollout} --to CHANGE`. To deploy the newest revision without the waves, run \
         `tiphys rollout hotfix {rollout} --revision REVISION --reason TEXT`"
    );
    Some(Failure { kind: FailureKind::Pinned, detail })
}

/// Returns true if a sync would deploy nothing, because the cluster runs the spec to which `entry` confines it.
pub fn is_futile(original: &Object, entry: &Entry) -> bool {
    if matches!(entry.at, At::Scout | At::Released) {
        return false;
    }
    if entry.awaits_first_change() {
        return true;
    }
    let pinned = entry.pinned();
    let status = Status::of(original);
    // A status does not show the sync policy, which a user or a hotfix may have changed.
    let is_automation_off = pinned.is_automated() && !Spec::of_application(original).is_automated();
    let has_edit = entry.purpose == Some(Purpose::Hotfix) && entry.has_accepted_edit();
    if is_automation_off || has_edit || status.failure().is_some() {
        return false;
    }
    if status.is_about(pinned) {
        status.is_synced(pinned)
    } else {
        deployments::last_begun(original, pinned).as_ref() == Some(pinned)
    }
}

/// Names the first part of a sync that the entry's pinned spec would not deploy, or returns `None` if it has none.
fn other_content(original: &Object, sync: SyncOperation<'_>, entry: &Entry, state: &State) -> Option<String> {
    let pinned = entry.pinned();
    if sync.has_local_manifests() {
        return Some("local manifests".to_owned());
    }
    let sources = SourcesFingerprint::of(sync.sources()).unwrap_or_default();
    let names_sources = !sources.targets.is_empty();
    if names_sources && !pinned.has_sources(&sources.digest) {
        return Some("a source with other settings".to_owned());
    }

    let own_spec = Spec::of_application(original);
    let status = Status::of(original);
    let compared = status.revisions_of(pinned);
    let change = pinned_change(entry, state);
    for (index, (requested, target)) in sync.revisions().iter().zip(pinned.targets()).enumerate() {
        // The name of the followed branch says no more than a sync without a revision.
        let is_unspecific = requested.is_empty() || own_spec.follows(index, requested);
        let has_same_manifests =
            state.unchanged.iter().any(|it| Some(it.change) == change && is_named(&it.revision, requested));
        // A tag is not pinned to its commit or digest, which only the cluster's comparison tells.
        let is_tagged = !is_full_hash(target)
            && !pinned.follows(index, target)
            && match compared {
                Some(revisions) => revisions.get(index).is_some_and(|revision| revision == requested),
                None => is_full_hash(requested) && sources.targets.get(index) == Some(target),
            };
        if !(is_named(target, requested) || is_unspecific || has_same_manifests || is_tagged) {
            return Some(short(requested));
        }
    }
    None
}

/// Returns the number of the change whose spec an entry pins, or `None` if that is neither the newest nor the accepted one.
fn pinned_change(entry: &Entry, state: &State) -> Option<u64> {
    if let Some(change) = &state.change
        && let Some(next) = entry.next_of(change)
    {
        if next.is_given {
            return Some(change.number);
        }
        // The entry does not know of the acceptance yet.
        if change.phase == Phase::Accepted {
            return None;
        }
    }
    (entry.pinned() == entry.newest_accepted()).then(|| state.accepted_number())
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;
    use serde_json::{Value, json};

    use super::*;
    use crate::readiness::Readiness;
    use crate::rollouts::record::Unchanged;

    const PIN: &str = "1111111111111111111111111111111111111111";
    const HEAD: &str = "2222222222222222222222222222222222222222";

    fn source(path: &str, target: &str) -> Value {
        json!({"repoURL": "https://git.example.com/shop.git", "path": path, "targetRevision": target})
    }

    fn entry(target: &str) -> Entry {
        Entry::new("shop", Spec::of(&json!({"source": source("deploy", target)})), Timestamp::UNIX_EPOCH)
    }

    fn original(operation: &Value, status: &Value) -> Object {
        let spec = json!({"source": source("deploy", "main")});
        let original = json!({"metadata": {"name": "web", "namespace": "eu"}, "spec": spec, "operation": operation, "status": status});
        serde_json::from_value(original).unwrap()
    }

    fn refusal_of(sync: &Value, entry: &Entry, state: &State) -> Option<String> {
        refusal(&original(&json!({"sync": sync}), &json!({})), entry, state)
            .map(|failure| failure.to_string())
    }

    #[test]
    fn sync_of_other_content_is_refused() {
        for (sync, wanted) in [
            (json!({}), None),
            (json!({"revision": "main"}), None),
            (json!({"revision": "1111111"}), None),
            (json!({"revision": PIN, "source": source("deploy", "main")}), None),
            (json!({"revision": HEAD, "source": source("deploy", "main")}), Some("2222222")),
            (json!({"revision": "next"}), Some("next")),
            (
                json!({"revision": PIN, "source": source("other", "main")}),
                Some("a source with other settings"),
            ),
            (json!({"manifests": ["{}"]}), Some("local manifests")),
        ] {
            let message = refusal_of(&sync, &entry(PIN), &State::default());
            assert_eq!(message.is_some(), wanted.is_some(), "{sync}");
            if let (Some(message), Some(wanted)) = (message, wanted) {
                let cause =
                    format!("rollout shop pins the cluster at 1111111, and the sync asks for {wanted}.");
                assert!(message.contains(&cause), "{message}");
                assert!(
                    message.contains("`argocd app sync eu/web --info tiphys.io/rollout=pinned`"),
                    "{message}"
                );
            }
        }
    }

    #[test]
    fn refused_partial_sync_is_offered_no_whole_one() {
        let resources = json!([{"kind": "ConfigMap", "name": "web"}]);
        for sync in
            [json!({"revision": HEAD, "dryRun": true}), json!({"revision": HEAD, "resources": resources})]
        {
            let message = refusal_of(&sync, &entry(PIN), &State::default()).unwrap();
            assert!(message.contains("repeat it with `--info tiphys.io/rollout=pinned`"), "{message}");
            assert!(!message.contains("argocd app sync"), "{message}");
        }
    }

    #[test]
    fn only_pinned_cluster_or_previewing_scout_refuses() {
        for (at, is_refused) in
            [(At::Pinned, true), (At::Preview, true), (At::Scout, false), (At::Released, false)]
        {
            let message =
                refusal_of(&json!({"revision": HEAD}), &Entry { at, ..entry(PIN) }, &State::default());
            assert_eq!(message.is_some(), is_refused, "{at:?}");
        }
    }

    #[test]
    fn sync_that_asks_for_the_pin_by_info_passes() {
        let info = json!([{"name": "tiphys.io/rollout", "value": "pinned"}]);
        let original = original(&json!({"sync": {"revision": HEAD}, "info": info}), &json!({}));
        assert_eq!(refusal(&original, &entry(PIN), &State::default()), None);
    }

    #[test]
    fn commit_with_the_manifests_of_the_pin_passes() {
        let state = |change| State {
            unchanged: vec![Unchanged { revision: HEAD.to_owned(), change }],
            ..State::default()
        };
        let sync = json!({"revision": HEAD});
        assert_eq!(refusal_of(&sync, &entry(PIN), &state(0)), None);
        assert!(refusal_of(&sync, &entry(PIN), &state(1)).is_some());
        let late = Entry { late: Some(entry("v2.0.0").accepted), ..entry(PIN) };
        assert!(refusal_of(&sync, &late, &state(0)).is_some());
    }

    #[test]
    fn refused_sync_is_no_evidence_and_needs_no_other() {
        let spec = Spec::of(&json!({"source": source("deploy", PIN), "syncPolicy": {"automated": {}}}));
        let message = refusal_of(&json!({"revision": HEAD}), &entry(PIN), &State::default());
        let status = json!({
            "sync": {"status": "Synced", "revision": PIN, "comparedTo": {"source": source("deploy", PIN)}},
            "health": {"status": "Healthy"},
            "operationState": {"phase": "Error", "syncResult": {"revision": ""}, "message": message},
        });
        let application: Object =
            serde_json::from_value(json!({"metadata": {"name": "web"}, "status": status})).unwrap();
        assert_eq!(Status::of(&application).assess(&spec, None).readiness, Readiness::Pending);
    }

    #[test]
    fn commit_of_a_pinned_tag_passes() {
        let tagged = source("deploy", "v1.2.3");
        let compared =
            json!({"sync": {"status": "Synced", "revision": PIN, "comparedTo": {"source": tagged}}});
        let unknown = json!({});
        for (status, target, revision, is_refused) in [
            (&compared, "v1.2.3", PIN, false),
            (&compared, "v1.2.3", HEAD, true),
            (&unknown, "v1.2.3", PIN, false),
            (&unknown, "v1.3.0", HEAD, true),
        ] {
            let operation = json!({"sync": {"revision": revision, "source": source("deploy", target)}});
            let message = refusal(&original(&operation, status), &entry("v1.2.3"), &State::default());
            assert_eq!(message.is_some(), is_refused, "{operation} {status}");
        }
    }
}
