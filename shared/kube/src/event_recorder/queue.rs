//! Queue of Events: merges repeated ones and limits the rate. No I/O.

use std::collections::BTreeMap;

use indexmap::IndexMap;
use tokio::time::Instant;

use super::{Event, Importance, Limits, Regarding};

/// Identifies repetitions of an Event: those with the same key are merged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) regarding: Regarding,
    pub(super) reason: &'static str,
    /// The note of an Event that is one step of a sequence, which keeps the steps from being merged. It is `None` for all
    /// other Events, which are merged whatever their notes are.
    pub(super) step: Option<Box<str>>,
}

/// The next action of the task that writes Events.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Write(Key, Box<Event>),
    /// No Event is due before this time, unless another one is added.
    Wait(Instant),
    /// The queue is empty.
    Idle,
}

/// The waiting Events in the order in which their keys were added, each with its newest note.
#[derive(Debug)]
pub(super) struct Queue {
    limits: Limits,
    waiting: IndexMap<Key, Event>,
    /// When each key was last written. A key is forgotten once [`Limits::pause`] has passed.
    written: BTreeMap<Key, Instant>,
    /// When the rate limit will allow a full burst again. Each write moves this time by one [`Limits::interval`].
    limited_until: Option<Instant>,
}

impl Queue {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, waiting: IndexMap::new(), written: BTreeMap::new(), limited_until: None }
    }

    /// Adds an Event, or replaces the one with the same key. Returns false if it is dropped, because the queue is too full
    /// for its importance.
    pub(super) fn put(&mut self, key: Key, event: Event) -> bool {
        let room = match event.importance {
            Importance::Routine => self.limits.waiting / 10,
            Importance::Normal => self.limits.waiting / 2,
            Importance::Warning => self.limits.waiting,
        };
        if self.waiting.len() >= room && !self.waiting.contains_key(&key) {
            return false;
        }
        self.waiting.insert(key, event);
        true
    }

    /// Takes the next Event out of the queue if one may be written now, and counts it as written. Otherwise says how long
    /// to wait.
    pub(super) fn next(&mut self, now: Instant) -> Step {
        let pause = self.limits.pause;
        self.written.retain(|_, written_at| now < *written_at + pause);

        // If several Events are due first, the one that was queued first is chosen.
        let due_at = |key: &Key| self.written.get(key).map_or(now, |written_at| *written_at + pause);
        let first = self.waiting.keys().enumerate().map(|(index, key)| (due_at(key), index)).min();
        let Some((due, index)) = first else { return Step::Idle };
        let earliest = due.max(self.allowed_by_rate_limit(now));
        if earliest > now {
            return Step::Wait(earliest);
        }

        let Some((key, event)) = self.waiting.shift_remove_index(index) else { return Step::Idle };
        let limited_until = self.limited_until.unwrap_or(now).max(now);
        self.limited_until = Some(limited_until + self.limits.interval);
        self.written.insert(key.clone(), now);
        Step::Write(key, Box::new(event))
    }

    /// Returns the earliest time, from `now` on, at which the rate limit allows another write.
    fn allowed_by_rate_limit(&self, now: Instant) -> Instant {
        let burst_credit = self.limits.interval * self.limits.burst.saturating_sub(1);
        let allowed = self.limited_until.and_then(|until| until.checked_sub(burst_credit));
        allowed.unwrap_or(now).max(now)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tiphys_model::AgentName;

    use super::*;

    const LIMITS: Limits =
        Limits { pause: Duration::from_secs(60), burst: 3, interval: Duration::from_secs(1), waiting: 8 };

    fn key(agent: &str, reason: &'static str) -> Key {
        Key { regarding: Regarding::ClusterSecret(AgentName::new(agent).unwrap()), reason, step: None }
    }

    fn warning(note: &str) -> Event {
        Event::warning("Gone", "Go", note)
    }

    fn written(queue: &mut Queue, now: Instant) -> Vec<String> {
        std::iter::from_fn(|| match queue.next(now) {
            Step::Write(_, event) => Some(event.note),
            Step::Wait(_) | Step::Idle => None,
        })
        .collect()
    }

    #[test]
    fn repeated_event_is_written_once_per_pause() {
        let (mut queue, start) = (Queue::new(LIMITS), Instant::now());
        assert_eq!(queue.next(start), Step::Idle);
        assert!(queue.put(key("a", "Gone"), warning("1")));
        assert_eq!(written(&mut queue, start), ["1"]);
        for note in ["2", "3"] {
            assert!(queue.put(key("a", "Gone"), warning(note)));
        }
        assert!(queue.put(key("a", "Came"), warning("other reason")));
        assert!(queue.put(key("b", "Gone"), warning("other object")));
        assert_eq!(written(&mut queue, start), ["other reason", "other object"]);
        let ripe = start + LIMITS.pause;
        assert_eq!(queue.next(start), Step::Wait(ripe));
        assert_eq!(written(&mut queue, ripe), ["3"]);
        assert_eq!(queue.next(ripe), Step::Idle);
    }

    #[test]
    fn burst_is_followed_by_fixed_rate() {
        let (mut queue, start) = (Queue::new(LIMITS), Instant::now());
        for agent in ["a", "b", "c", "d", "e"] {
            assert!(queue.put(key(agent, "Gone"), warning(agent)));
        }
        assert_eq!(written(&mut queue, start), ["a", "b", "c"]);
        assert_eq!(queue.next(start), Step::Wait(start + LIMITS.interval));
        assert_eq!(written(&mut queue, start + LIMITS.interval), ["d"]);
        assert_eq!(written(&mut queue, start + 2 * LIMITS.interval), ["e"]);
        // A pause restores the burst, but not more than that.
        let later = start + LIMITS.pause * 10;
        for agent in ["a", "b", "c", "d", "e"] {
            assert!(queue.put(key(agent, "Gone"), warning(agent)));
        }
        assert_eq!(written(&mut queue, later), ["a", "b", "c"]);
    }

    #[test]
    fn queue_is_bounded_and_reserves_room_for_warnings() {
        let mut queue = Queue::new(LIMITS);
        let agents: Vec<String> = (0..2 * LIMITS.waiting).map(|n| format!("a{n}")).collect();
        let fitting = |queue: &mut Queue, event: &Event| {
            agents.iter().filter(|agent| queue.put(key(agent, event.reason), event.clone())).count()
        };
        assert_eq!(fitting(&mut queue, &Event::normal("Came", "Come", "")), LIMITS.waiting / 2);
        assert_eq!(fitting(&mut queue, &warning("")), LIMITS.waiting / 2);
        assert!(queue.put(key("a0", "Gone"), warning("news of what waits")), "it takes no more room");
        let start = Instant::now();
        for n in 0..4 * LIMITS.waiting {
            _ = queue.next(start + LIMITS.interval * u32::try_from(n).unwrap());
        }
        assert!(queue.waiting.is_empty());
        assert!(queue.written.len() <= LIMITS.waiting);
    }
}
