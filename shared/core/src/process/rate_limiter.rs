//! Limits how often a change is reverted, so that two controllers do not fight without end.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Actions per key and window, after which further ones must wait.
const MAX_ACTIONS: u32 = 10;
const WINDOW: Duration = Duration::from_secs(5);
/// Number of keys at which expired ones are removed.
const MAX_KEYS: usize = 1024;

/// Counts recent actions per key.
#[derive(Debug)]
pub struct RateLimiter<K>(Mutex<HashMap<K, RecentActions>>);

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
    pub fn record(&self, key: K, now: Instant) {
        let mut all = self.0.lock();
        if all.len() >= MAX_KEYS {
            all.retain(|_, since| !since.is_past(now));
        }
        let since = all.entry(key).or_insert(RecentActions { first: now, times: 0 });
        if since.is_past(now) {
            *since = RecentActions { first: now, times: 0 };
        }
        since.times += 1;
    }

    pub fn is_limited(&self, key: &K, now: Instant) -> bool {
        self.0.lock().get(key).is_some_and(|since| since.times >= MAX_ACTIONS && !since.is_past(now))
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
