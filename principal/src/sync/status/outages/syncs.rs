//! Remembers what this process knows about requested syncs beyond their Applications. No I/O.
//!
//! A restart loses nothing that users see: time limits are read from the Applications again, and the rest lasts for seconds.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::operations::{self, Requested, waiting};
use tokio::time::Instant;

use super::rules;

/// For this long after the end of a mark, the ApplicationSet controller may still act on it.
const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// The syncs that are queued or about to fail, and the Applications whose next sync may be caused by an outage.
#[derive(Debug, Default)]
pub(super) struct Syncs {
    /// When the mark ended, for each Application that may be a step of a progressive sync. Entries stay for [`RECOVERY_TIME`],
    /// or until a sync is sent.
    recovered: BTreeMap<ResourceKey, Instant>,
    /// The syncs that this process has decided to fail, until the watch shows that. They are not sent even if their agent
    /// returns meanwhile, because users may see the failure already.
    failing: BTreeMap<ResourceKey, FailingSync>,
    /// The time limit of each queued sync. An entry stays until that time, even if its sync has ended.
    limits: BTreeMap<ResourceKey, Timestamp>,
}

#[derive(Debug)]
struct FailingSync {
    id: String,
    why: String,
}

impl FailingSync {
    fn waits_on(&self, application: &Object) -> bool {
        operations::requested(application) == Requested::WithId(&self.id)
            && waiting::unstarted(application).is_some()
    }
}

impl Syncs {
    /// Notes the time limit of an Application's sync, if that is queued.
    pub(super) fn note_limit(&mut self, application: &Object) {
        if let Some(until) = waiting::queued_until(application) {
            self.limits.insert(application.key(Kind::Application), until);
        }
    }

    /// Removes and returns the Applications whose queued sync has reached its time limit.
    pub(super) fn take_expired(&mut self, now: Timestamp) -> Vec<ResourceKey> {
        self.limits.extract_if(.., |_, until| *until <= now).map(|(key, _)| key).collect()
    }

    /// Notes that the mark has ended on an Application that may be a step of a progressive sync.
    pub(super) fn note_recovery(&mut self, key: ResourceKey, now: Instant) {
        self.recovered.insert(key, now);
    }

    /// Notes the decision to fail the sync of an Application. One without an ID needs no note, because it is not sent anyway.
    pub(super) fn note_failure(&mut self, application: &Object, why: &str) {
        if let Requested::WithId(id) = operations::requested(application) {
            let sync = FailingSync { id: id.to_owned(), why: why.to_owned() };
            self.failing.insert(application.key(Kind::Application), sync);
        }
    }

    /// Returns the reason if this process has decided to fail the sync that is requested on an Application.
    pub(super) fn failure(&self, application: &Object) -> Option<String> {
        let sync = self.failing.get(&application.key(Kind::Application))?;
        sync.waits_on(application).then(|| sync.why.clone())
    }

    /// Returns true if the sync that is requested on an Application is about to fail, to expire or to be terminated.
    pub(super) fn is_ending(&self, application: &Object, now: Timestamp) -> bool {
        operations::is_requested(application)
            && (self.failure(application).is_some() || rules::needs_ending(application, now))
    }

    /// Decides whether the sync that is requested on an Application is sent to its agent, which is connected.
    pub(super) fn admit(&mut self, application: &Object, now: Timestamp) -> bool {
        let key = application.key(Kind::Application);
        let has_just_recovered = self.recovered.contains_key(&key);
        if rules::is_caused_by_outage(application, has_just_recovered) || self.is_ending(application, now) {
            return false;
        }
        // The ApplicationSet controller has a real reason to sync now, and may need further syncs to notice the first.
        self.recovered.remove(&key);
        true
    }

    /// Forgets the failures that have been written, and the recoveries that are over. `stored` looks up an Application.
    pub(super) fn forget_finished(
        &mut self,
        stored: impl Fn(&ResourceKey) -> Option<Arc<Object>>,
        now: Instant,
    ) {
        self.failing.retain(|key, sync| stored(key).is_some_and(|application| sync.waits_on(&application)));
        self.recovered.retain(|_, at| now - *at < RECOVERY_TIME);
    }
}
