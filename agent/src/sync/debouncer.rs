//! Limits how often updates of one Application are sent. Without I/O.
//!
//! The first update is sent at once. Of the updates within the following interval, only the newest is sent, when the
//! interval ends.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tiphys_core::model::{Object, ResourceKey};

/// Per resource: the end of its current interval, and the update to send then.
#[derive(Debug)]
pub(crate) struct Debouncer {
    interval: Duration,
    resources: BTreeMap<ResourceKey, (Instant, Option<Arc<Object>>)>,
    due: BTreeSet<(Instant, ResourceKey)>,
}

impl Debouncer {
    pub(crate) fn new(interval: Duration) -> Self {
        Self { interval, resources: BTreeMap::new(), due: BTreeSet::new() }
    }

    /// Returns true if the update is to be sent now. Otherwise it is kept until the interval ends.
    pub(crate) fn offer(&mut self, key: &ResourceKey, object: &Arc<Object>, now: Instant) -> bool {
        match self.resources.get_mut(key) {
            Some((_, waiting)) => {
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
        if let Some((_, waiting)) = self.resources.get_mut(key) {
            *waiting = None;
        }
    }

    /// Returns the pending updates whose interval has ended.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<(ResourceKey, Arc<Object>)> {
        let mut released = Vec::new();
        while self.due.first().is_some_and(|(due, _)| *due <= now) {
            let Some((_, key)) = self.due.pop_first() else { break };
            if let Some((_, Some(object))) = self.resources.remove(&key) {
                self.start_interval(key.clone(), now);
                released.push((key, object));
            }
        }
        released
    }

    /// End of the earliest interval.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    fn start_interval(&mut self, key: ResourceKey, now: Instant) {
        let due = now + self.interval;
        self.due.insert((due, key.clone()));
        self.resources.insert(key, (due, None));
    }
}

#[cfg(test)]
mod tests {
    use tiphys_core::model::Kind;
    use tiphys_kube::kinds::api_resource;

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
