//! The events of a run that can make the principal hold a deletion. The checker accepts no hold without such a cause.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;
use tokio::time::Instant;

use super::deletion::cascades;

/// The principal records a new original within a second, or after one backoff of up to this long if its API server was down.
pub(super) const RECORDING_TIME: Duration = Duration::from_secs(60);

/// The kill of a principal.
#[derive(Debug)]
struct Crash {
    at: Instant,
    /// The record may lack the originals that were sent within this time before.
    unrecorded_for: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct History {
    /// UIDs of the deleted originals that count towards the deletion limit: repositories, and Applications with Argo CD's
    /// finalizer.
    pub(crate) counted_deletions: BTreeSet<String>,
    /// One of Argo CD's CRDs was deleted at the control plane. The principal then holds deletions of all kinds.
    pub(crate) is_crd_deleted: bool,
    /// The principal's record of originals and deletions was deleted, forbidden, or replaced with the control plane.
    pub(crate) is_record_lost: bool,
    /// UIDs of all repositories that the control plane has had.
    repositories: BTreeSet<String>,
    /// A principal has been ready, so the record of deletions has begun.
    has_record: bool,
    /// UIDs of the Applications whose deletion began before that.
    early_deletions: BTreeSet<String>,
    principal_crashes: Vec<Crash>,
    /// When the first copy of each original appeared, by the original's UID.
    first_copies: BTreeMap<String, Instant>,
}

impl History {
    pub(crate) fn principal_is_ready(&mut self) {
        self.has_record = true;
    }

    /// Records that the control plane has this repository.
    pub(crate) fn saw_repository(&mut self, repository: &Object) {
        self.repositories.insert(repository.uid().to_owned());
    }

    /// Records that the control plane is now another one, whose objects have the UIDs `present`.
    pub(crate) fn control_plane_replaced(&mut self, present: &BTreeSet<&str>) {
        self.is_record_lost = true;
        // A principal that keeps running cannot tell these from deleted ones.
        let lost = self.repositories.iter().filter(|uid| !present.contains(uid.as_str()));
        self.counted_deletions.extend(lost.cloned());
    }

    /// Records that an Application at the control plane is being deleted.
    pub(crate) fn deleting(&mut self, application: &Object) {
        if cascades(application) {
            self.counted_deletions.insert(application.uid().to_owned());
        }
        if !self.has_record {
            self.early_deletions.insert(application.uid().to_owned());
        }
    }

    /// True if the deletion of this original may be older than the principal's present record.
    pub(crate) fn may_be_unrecorded(&self, original: &str) -> bool {
        self.is_record_lost || self.early_deletions.contains(original)
    }

    /// Records the kill of a principal, whose API server may have kept it from writing its record for `failing_for`.
    pub(crate) fn principal_crashed(&mut self, failing_for: Duration) {
        self.principal_crashes
            .push(Crash { at: Instant::now(), unrecorded_for: failing_for.max(RECORDING_TIME) });
    }

    /// Records that the original with this UID has a copy.
    pub(crate) fn copied(&mut self, original: &str) {
        self.first_copies.entry(original.to_owned()).or_insert_with(Instant::now);
    }

    /// True if a principal may have been killed after it sent this original, and before it recorded it. The copy can appear
    /// after the crash, because messages are delayed.
    pub(crate) fn crashed_before_recording(&self, original: &str) -> bool {
        let Some(&copied) = self.first_copies.get(original) else { return false };
        let is_near =
            |crash: &Crash| crash.at <= copied + crash.unrecorded_for && copied < crash.at + RECORDING_TIME;
        self.principal_crashes.iter().any(is_near)
    }
}
