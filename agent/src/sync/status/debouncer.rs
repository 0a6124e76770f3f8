//! Limits how often updates of one Application are sent. This module does no I/O.
//!
//! The first update is sent at once. Of the updates within the following interval, only the newest is sent, when the
//! interval ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tiphys_model::{Object, ResourceKey};

/// Holds back the updates of resources that were sent less than one interval ago.
#[derive(Debug)]
pub(crate) struct Debouncer {
    interval: Duration,
    /// The resources whose interval is running, each with the update to send at its end, if any has arrived.
    resources: BTreeMap<ResourceKey, Option<Arc<Object>>>,
    /// The ends of the running intervals, the earliest first.
    due: BTreeSet<(Instant, ResourceKey)>,
}

impl Debouncer {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, resources: BTreeMap::new(), due: BTreeSet::new() }
    }

    /// Returns true if the update is to be sent now. Otherwise it is kept until the interval ends.
    pub(crate) fn offer(&mut self, key: &ResourceKey, object: &Arc<Object>, now: Instant) -> bool {
        match self.resources.get_mut(key) {
            Some(waiting) => {
                *waiting = Some(Arc::clone(object));
                false
            }
            None => {
                self.start_interval(key.clone(), now);
                true
            }
        }
    }

    /// Discards a pending update, because the resource was deleted or is no longer published.
    pub(crate) fn discard_pending(&mut self, key: &ResourceKey) {
        if let Some(waiting) = self.resources.get_mut(key) {
            *waiting = None;
        }
    }

    /// Removes and returns the pending updates whose interval has ended. Each of them starts a new interval.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<(ResourceKey, Arc<Object>)> {
        let mut released = Vec::new();
        while self.due.first().is_some_and(|(due, _)| *due <= now) {
            let Some((_, key)) = self.due.pop_first() else { break };
            if let Some(object) = self.resources.remove(&key).flatten() {
                self.start_interval(key.clone(), now);
                released.push((key, object));
            }
        }
        released
    }

    /// Returns when the next interval ends, or `None` if none is running.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    fn start_interval(&mut self, key: ResourceKey, now: Instant) {
        let due = now + self.interval;
        self.due.insert((due, key.clone()));
        self.resources.insert(key, None);
    }
}

#[cfg(test)]
mod tests {
    use tiphys_kube::kinds::api_resource;
    use tiphys_model::Kind;

    use super::*;

    fn state(version: u32) -> Arc<Object> {
        let mut object = Object::new("a", &api_resource(Kind::Application));
        object.metadata.resource_version = Some(version.to_string());
        Arc::new(object)
    }

    #[test]
    fn burst_is_sent_as_first_and_newest_state() {
        let (key, second) = (ResourceKey::new(Kind::Application, "n", "a"), Duration::from_secs(1));
        let mut pace = Debouncer::new(second);
        let start = Instant::now();
        assert!(pace.offer(&key, &state(1), start));
        assert!(!pace.offer(&key, &state(2), start));
        assert!(!pace.offer(&key, &state(3), start));
        assert_eq!(pace.next_due(), Some(start + second));
        assert!(pace.take_due(start + second / 2).is_empty());
        assert_eq!(pace.take_due(start + second), [(key.clone(), state(3))]);
        assert!(!pace.offer(&key, &state(4), start + second));
        pace.discard_pending(&key);
        assert!(pace.take_due(start + 2 * second).is_empty());
        assert!(pace.offer(&key, &state(5), start + 2 * second), "the interval is over");
    }

    #[test]
    fn idle_resource_is_forgotten() {
        let mut pace = Debouncer::new(Duration::from_secs(1));
        let start = Instant::now();
        for n in 0..100 {
            pace.offer(&ResourceKey::new(Kind::Application, "n", n.to_string()), &state(1), start);
        }
        pace.take_due(start + Duration::from_secs(1));
        assert!(pace.resources.is_empty() && pace.due.is_empty());
        assert_eq!(pace.next_due(), None);
    }
}
