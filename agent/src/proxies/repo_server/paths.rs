//! The application controller's question whether a commit has touched the `manifest-generate-paths` of a source. Without a
//! change, automated sync leaves the Application alone. This module does no I/O.
//!
//! The agent ignores the paths in the request. The principal takes them from the original, and marks each rendering with the last
//! change of them.

use tiphys_manifests::schema;
use tiphys_proto::repository::{ManifestRequest, PathsRequest, PathsResponse};

use super::slots::{Found, Synced};
use super::wanted::{Call, Wanted};

/// The two renderings of a source that the application controller wants compared.
pub(super) struct Comparison {
    pub(super) wanted: Wanted,
    /// The source at the revisions of the controller's last comparison.
    pub(super) last: Wanted,
}

impl Comparison {
    /// Decodes a call of `UpdateRevisionForPaths`.
    ///
    /// The agent fetches the manifests for it, so it must ask for the same verification as the `GenerateManifest` that follows.
    /// Argo CD 3.4 does not name that in this call, and derives it from whether the AppProject `has_signature_keys`.
    pub(super) fn decode(request: PathsRequest, has_signature_keys: bool) -> Result<Self, schema::Error> {
        let wanted = ManifestRequest {
            application: request.application,
            namespace: request.namespace,
            source: request.source,
            revision: request.revision,
            refs: request.refs,
            label_key: request.label_key,
            tracking_method: request.tracking_method,
            kube_version: request.kube_version,
            api_versions: request.api_versions,
            installation: request.installation,
            no_revision_cache: request.no_revision_cache,
            verify_signature: has_signature_keys || request.source_integrity.is_some(),
            source_integrity: request.source_integrity,
            ..ManifestRequest::default()
        };
        let last = ManifestRequest {
            revision: request.synced_revision,
            refs: request.synced_refs,
            ..wanted.clone()
        };
        let mut wanted = Wanted::try_from(wanted)?;
        wanted.call = Call::Paths;
        Ok(Self { wanted, last: Wanted::try_from(last)? })
    }
}

/// Returns the response after which the controller treats the source as one without `manifest-generate-paths`.
pub(super) fn changed() -> PathsResponse {
    PathsResponse { may_have_changed: true, revision: String::new() }
}

/// Compares the wanted manifests with the stored ones of the controller's `last` comparison. In doubt the source has changed,
/// because automated sync would otherwise skip a commit.
///
/// The controller cannot act on a change during a pause or a running sync. So the source also counts as changed until a sync has
/// attempted that change, unless a user has chosen the `synced` manifests. The controller never repeats a sync of the same commit.
pub(super) fn compare(wanted: &Found, last: Option<&Found>, synced: Option<&Synced>) -> PathsResponse {
    let last_change = &wanted.rendered.last_change;
    // The digest alone also differs after a hard refresh, and the last change alone after a commit without effect.
    let is_behind = |synced: &Synced| {
        synced.rendered.last_change != *last_change && synced.rendered.digest != wanted.rendered.digest
    };
    let is_pending = synced.is_some_and(|synced| !synced.is_chosen && is_behind(synced));
    let is_untouched = match last {
        Some(last) if last.is_commit => last.rendered.last_change == *last_change,
        // After an error, the status names the branch instead of a commit, and only the last sync is left to compare with.
        Some(_) | None => synced.is_some_and(|synced| !is_behind(synced)),
    };
    if last_change.is_empty() || is_pending || !is_untouched {
        return changed();
    }
    // The controller then asks for this very commit, and cannot get a later one that has changes.
    PathsResponse { may_have_changed: false, revision: wanted.rendered.revision.clone() }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde_json::json;
    use tiphys_model::Object;
    use tokio::time::Instant;

    use super::super::history::sources;
    use super::super::history::tests::stored;
    use super::super::slots::{NEWEST, Slot, Slots};
    use super::*;

    fn source() -> Bytes {
        sources(&stored("shop", "")).next().unwrap().source.clone()
    }

    fn comparison(last: &str) -> Comparison {
        let request =
            PathsRequest { source: source(), synced_revision: last.to_owned(), ..PathsRequest::default() };
        Comparison::decode(request, false).unwrap()
    }

    /// Slots with an answer for each revision and last change, the newest first. The manifests depend on the first character of
    /// the last change. All were written a minute after the start of 1970.
    fn slots(answers: &[[&str; 2]]) -> Slots {
        let wanted = comparison("").wanted;
        let mut slots = Slots::default();
        for (number, [revision, last_change]) in answers.iter().enumerate() {
            let mut answer = stored("shop", revision);
            answer.cluster = wanted.cluster.clone();
            answer.tracking.clone_from(&wanted.query.tracking);
            answer.written = 60_000;
            let rendered = &mut answer.answer.as_mut().unwrap().sources[0];
            rendered.last_change = (*last_change).to_owned();
            rendered.digest = last_change.bytes().take(1).collect();
            slots.set(number, Some(Slot::new(answer, true)));
        }
        slots
    }

    #[test]
    fn source_is_untouched_only_with_the_same_last_change() {
        let known = slots(&[["4", "2"], ["3", "2"], ["1", "1"]]);
        let of_older_principal = slots(&[["4", ""], ["3", ""]]);
        for (slots, revision, expected) in [
            (&known, "4", "4"),
            (&known, "3", "4"),
            (&known, "1", ""),
            (&known, "not stored", ""),
            (&known, "main", ""),
            (&of_older_principal, "4", ""),
        ] {
            let Comparison { wanted, last } = comparison(revision);
            let response = compare(&slots.find(&wanted).unwrap(), slots.find(&last).as_ref(), None);
            assert_eq!(response.revision, expected, "since {revision}");
            assert_eq!(response.may_have_changed, expected.is_empty());
        }
    }

    /// An Application whose last sync, of `revision`, has begun at this minute of 1970.
    fn synced_to(revision: &str, minute: u8, initiator: &str) -> Object {
        let state = json!({
            "operation": {"initiatedBy": {"automated": initiator == "automated"}},
            "startedAt": format!("1970-01-01T00:{minute:02}:00Z"),
            "syncResult": {"source": {"path": "shop"}, "revision": revision},
        });
        serde_json::from_value(json!({"metadata": {"name": "a"}, "status": {"operationState": state}}))
            .unwrap()
    }

    fn has_changed(slots: &Slots, since: &str, application: &Object) -> bool {
        let Comparison { wanted, last } = comparison(since);
        let found = slots.find(&wanted).unwrap();
        let synced = slots.synced(&found, application);
        compare(&found, slots.find(&last).as_ref(), synced.as_ref()).may_have_changed
    }

    #[test]
    fn change_stays_until_a_sync_has_attempted_it() {
        let mut slots = slots(&[["5", "b2"], ["4", "b2"], ["3", "b1"], ["2", "a"]]);
        let mut of_operation = stored("shop", "1");
        of_operation.answer.as_mut().unwrap().sources[0].named = "1".to_owned();
        slots.set(4, Some(Slot::new(of_operation, true)));
        for (case, application, expected) in [
            ("a commit after an automated sync", synced_to("2", 0, "automated"), true),
            ("a commit before an automated sync began", synced_to("2", 2, "automated"), true),
            ("a commit after a manual sync", synced_to("2", 0, "user"), true),
            ("a rollback", synced_to("2", 2, "user"), false),
            ("a sync of another revision", synced_to("1", 0, "user"), false),
            ("a commit without effect", synced_to("3", 0, "automated"), false),
            ("an attempted change", synced_to("4", 0, "automated"), false),
            ("a sync that is not stored", synced_to("0", 0, "automated"), false),
        ] {
            assert_eq!(has_changed(&slots, "5", &application), expected, "{case}");
        }
    }

    #[test]
    fn comparison_after_an_error_is_with_the_last_sync() {
        let slots = slots(&[["4", "b"], ["3", "b"], ["2", "a"]]);
        for (revision, expected) in [("4", false), ("3", false), ("2", true), ("not stored", true)] {
            let application = synced_to(revision, 0, "automated");
            assert_eq!(has_changed(&slots, "main", &application), expected, "synced to {revision}");
        }
    }

    #[test]
    fn only_the_next_ordinary_call_shares_the_answer() {
        let mut slots = slots(&[["4", "2"]]);
        let paths = comparison("4").wanted;
        let now = Instant::now();
        let found = slots.find(&paths).unwrap();
        assert_eq!(found.slot, NEWEST);
        slots.set_served(&paths, &found, Some(now));

        let is_current = |wanted: &Wanted| slots.find(wanted).unwrap().is_current(wanted, now);
        let manifests = |no_cache: bool| {
            let request = ManifestRequest { source: source(), no_cache, ..ManifestRequest::default() };
            Wanted::try_from(request).unwrap()
        };
        assert!(is_current(&manifests(false)));
        assert!(!is_current(&manifests(true)), "a hard refresh renders again");
        assert!(!is_current(&paths), "the next comparison asks again");
    }

    #[test]
    fn signature_keys_of_the_project_ask_for_verification() {
        let wanted = Comparison::decode(PathsRequest::default(), true).unwrap().wanted;
        assert!(wanted.query.verification.unwrap().signature);
    }
}
