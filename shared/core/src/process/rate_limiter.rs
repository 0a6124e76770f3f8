//! Limits how often something is done per key. Its main use is reverting changes, so that two controllers do not fight
//! without end.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How many actions one key may have within a [`WINDOW`]. Further ones must wait until the window ends.
const MAX_ACTIONS: u32 = 10;
const WINDOW: Duration = Duration::from_secs(5);
/// Once this many keys are stored, those whose window has ended are removed. It is no hard limit: the others stay, however
/// many they are.
const MAX_KEYS: usize = 1024;

/// Counts actions per key, and says when a key has had ten within a window of five seconds. It neither blocks nor delays:
/// callers ask `is_limited`, and `record` their actions.
#[derive(Debug)]
pub struct RateLimiter<K>(Mutex<HashMap<K, RecentActions>>);

/// The actions of one key in the window that began with the `first` of them.
#[derive(Debug)]
struct RecentActions {
    first: Instant,
    times: u32,
}

impl RecentActions {
    fn is_past(&self, now: Instant) -> bool {
        now.duration_since(self.first) >= WINDOW
    }
}

impl<K> Default for RateLimiter<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash> RateLimiter<K> {
    /// Counts one action for `key`, even if that is over its limit. The first action after a window has ended begins a new
    /// one.
    pub fn record(&self, key: K, now: Instant) {
        let mut by_key = self.0.lock();
        if by_key.len() >= MAX_KEYS {
            by_key.retain(|_, actions| !actions.is_past(now));
        }
        let actions = by_key.entry(key).or_insert(RecentActions { first: now, times: 0 });
        if actions.is_past(now) {
            *actions = RecentActions { first: now, times: 0 };
        }
        actions.times += 1;
    }

    /// Returns true if `key` has used up the actions of its current window.
    pub fn is_limited(&self, key: &K, now: Instant) -> bool {
        self.0.lock().get(key).is_some_and(|actions| actions.times >= MAX_ACTIONS && !actions.is_past(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_key_is_limited_alone() {
        let (restraint, start) = (RateLimiter::default(), Instant::now());
        for n in 0..MAX_ACTIONS {
            assert!(!restraint.is_limited(&"a", start), "after {n} times");
            restraint.record("a", start);
        }
        assert!(restraint.is_limited(&"a", start + WINDOW / 2));
        assert!(!restraint.is_limited(&"b", start));
        let later = start + WINDOW;
        assert!(!restraint.is_limited(&"a", later));
        restraint.record("a", later);
        assert!(!restraint.is_limited(&"a", later));
    }

    #[test]
    fn old_keys_are_forgotten() {
        let (restraint, start) = (RateLimiter::default(), Instant::now());
        for n in 0..10 * MAX_KEYS {
            restraint.record(n, start + WINDOW * u32::try_from(n / (MAX_KEYS / 2)).unwrap());
        }
        assert!(restraint.0.lock().len() <= MAX_KEYS);
    }
}
