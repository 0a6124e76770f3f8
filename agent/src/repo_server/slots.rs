//! The stored answers for one Application: which serves a request, and which makes room. Pure.
//!
//! Only the newest answer for the spec knows where a branch is. With an older one, automated sync would take the cluster back. So
//! that answer has a slot of its own, and no other takes its place when it is lost.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use jiff::Timestamp;
use serde_json::Value;
use tiphys_core::model::Object;
use tiphys_proto::manifests::{Rendered, Stored};
use tokio::time::Instant;

use super::wanted::{Match, Wanted};

pub(super) const SLOTS: usize = 4;
/// The slot of the newest answer for the spec.
pub(super) const NEWEST: usize = 0;
/// The controller asks for the sources of an Application within this time, and gets them from one answer.
const ONE_MOMENT: Duration = Duration::from_secs(10);
/// A spec that names a commit or a version is asked about this often. Each change of a workload makes the controller want it.
const PINNED_FOR: Duration = Duration::from_mins(3);

#[derive(Debug, Default)]
pub(super) struct Slots(pub(super) [Option<Slot>; SLOTS]);

#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub(super) stored: Arc<Stored>,
    /// Its Secret has it.
    pub(super) is_persisted: bool,
    /// When the principal was last asked about it, whatever it has said.
    pub(super) checked: Option<Instant>,
    pass: Option<Pass>,
}

impl Slot {
    pub(super) fn new(stored: Stored, is_persisted: bool) -> Self {
        Self { stored: Arc::new(stored), is_persisted, checked: None, pass: None }
    }
}

/// The controller goes through the sources of an Application in their order, and the principal was asked on the way.
#[derive(Clone, Copy, Debug)]
struct Pass {
    asked: Instant,
    last_source: usize,
}

#[derive(Clone, Debug)]
pub(super) struct Found {
    pub(super) slot: usize,
    pub(super) rendered: Rendered,
    /// The ID with which it was rendered.
    pub(super) installation: String,
    pub(super) is_commit: bool,
    source: usize,
    /// `None` unless this source continues it.
    pass: Option<Pass>,
    is_of_cluster: bool,
    checked: Option<Instant>,
}

impl Found {
    /// True if the principal need not be asked.
    pub(super) fn is_current(&self, wanted: &Wanted, now: Instant) -> bool {
        let is_checked = |within| self.checked.is_some_and(|checked| now.duration_since(checked) < within);
        let stays =
            self.is_commit && !wanted.query.no_cache && (!wanted.is_target() || is_checked(PINNED_FOR));
        self.is_of_cluster
            && (stays || self.pass.is_some_and(|pass| now.duration_since(pass.asked) < ONE_MOMENT))
    }
}

impl Slots {
    fn filled(&self) -> impl Iterator<Item = (usize, &Slot)> {
        self.0.iter().enumerate().filter_map(|(number, slot)| Some((number, slot.as_ref()?)))
    }

    pub(super) fn find(&self, wanted: &Wanted) -> Option<Found> {
        let all = self.filled().filter_map(|(number, _)| self.find_at(number, wanted, number == NEWEST));
        let written = |found: &Found| self.0[found.slot].as_ref().map(|slot| slot.stored.written);
        all.min_by_key(|found| (!found.is_of_cluster, found.slot != NEWEST, Reverse(written(found))))
    }

    pub(super) fn find_at(&self, number: usize, wanted: &Wanted, by_name: bool) -> Option<Found> {
        let Slot { stored, checked, pass, .. } = self.0[number].as_ref()?;
        let (Match { index, is_commit }, answer) =
            (wanted.find_stored(stored, by_name)?, stored.answer.as_ref()?);
        Some(Found {
            slot: number,
            rendered: answer.sources[index].clone(),
            installation: answer.installation.clone(),
            is_commit,
            source: index,
            pass: pass.filter(|pass| pass.last_source < index),
            is_of_cluster: stored.cluster == wanted.cluster,
            checked: *checked,
        })
    }

    pub(super) fn set_checked(&mut self, number: usize, now: Instant) {
        self.0[number].iter_mut().for_each(|slot| slot.checked = Some(now));
    }

    /// Call when the controller gets `found`. `asked`: the time, if the principal was asked for this very call.
    pub(super) fn set_served(&mut self, found: &Found, asked: Option<Instant>) {
        let asked = asked.or_else(|| Some(found.pass?.asked));
        self.0[found.slot]
            .iter_mut()
            .for_each(|slot| slot.pass = asked.map(|asked| Pass { asked, last_source: found.source }));
    }

    /// The compressed manifests by their digests.
    pub(super) fn manifests(&self) -> BTreeMap<Bytes, Bytes> {
        let all = self.filled().flat_map(|(_, slot)| sources(&slot.stored));
        all.map(|rendered| (rendered.digest.clone(), rendered.manifests.clone())).collect()
    }

    /// A time for the next answer that is later than those of all others.
    pub(super) fn next_time(&self, now: Timestamp) -> u64 {
        let later = self.filled().map(|(_, slot)| slot.stored.written.saturating_add(1));
        later.fold(now.as_millisecond().unsigned_abs(), u64::max)
    }

    /// The slot for an answer that is not the spec's newest: one with the same commits, an empty one, or the oldest. The answer of the
    /// last sync stays, so that a running one ends at its commit.
    pub(super) fn room_for(&self, answer: &Stored, application: &Object) -> usize {
        let synced = application.parse_status(&["operationState", "syncResult"]).unwrap_or_default();
        let rank = |number: &usize| match self.0[*number].as_ref().map(|slot| &slot.stored) {
            Some(other) if is_same_moment(other, answer) => (0, 0),
            None => (1, 0),
            Some(other) => (if has_revisions(other, &synced) { 3 } else { 2 }, other.written),
        };
        (NEWEST + 1..SLOTS).min_by_key(rank).unwrap_or(SLOTS - 1)
    }

    /// True if the controller has found the wanted branch at another commit since the newest answer was stored: it has used another
    /// repo-server in between, or the Secret was restored from a backup.
    pub(super) fn is_overtaken(&self, wanted: &Wanted, application: &Object) -> bool {
        let Some(Slot { stored, .. }) = &self.0[NEWEST] else { return false };
        if wanted.find_stored(stored, true).is_none_or(|found| found.is_commit) {
            return false;
        }
        let is_later = |time: &Value| {
            let time = time.as_str().and_then(|time| time.parse::<Timestamp>().ok());
            time.is_some_and(|time| time.as_millisecond().unsigned_abs() > stored.written)
        };
        let part = |name| application.parse_status(&[name]).unwrap_or_default();
        let (sync, history) = (part("sync"), part("history"));
        let is_compared = is_later(&part("reconciledAt"))
            && (sync["status"] == "Synced" || sync["status"] == "OutOfSync")
            && !has_revisions(stored, &sync);
        // An error replaces the comparison, but not the history.
        let is_deployed = history.as_array().and_then(|all| all.last()).is_some_and(|last| {
            is_later(&last["deployedAt"]) && !self.filled().any(|(_, slot)| has_revisions(&slot.stored, last))
        });
        is_compared || is_deployed
    }
}

fn sources(stored: &Stored) -> impl Iterator<Item = &Rendered> {
    stored.answer.iter().flat_map(|answer| &answer.sources)
}

/// True if both have the same sources at the same commits, so that the newer one replaces the other.
pub(super) fn is_same_moment(one: &Stored, other: &Stored) -> bool {
    let moment = |stored| sources(stored).map(|it| (&it.source, &it.revision));
    moment(one).eq(moment(other))
}

/// `holder` is a part of a status with `revision` or `revisions`.
fn has_revisions(stored: &Stored, holder: &Value) -> bool {
    let several = holder["revisions"].as_array().filter(|revisions| !revisions.is_empty());
    let revisions = several.map_or_else(|| std::slice::from_ref(&holder["revision"]), Vec::as_slice);
    revisions.iter().map(Value::as_str).eq(sources(stored).map(|it| Some(it.revision.as_str())))
}
