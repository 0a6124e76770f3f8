//! Queue of Events: merges repeated ones and limits the rate. No I/O.

use std::collections::BTreeMap;

use indexmap::IndexMap;
use tokio::time::Instant;

use super::{Event, Limits, Regarding};

/// Key by which repeated Events are merged.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key {
    pub(super) regarding: Regarding,
    pub(super) reason: &'static str,
    pub(super) step: Option<Box<str>>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Write(Key, Event),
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
    /// Time of the last write, for keys written within the last pause.
    written: BTreeMap<Key, Instant>,
    /// Time until which the rate limit is used up. Each write moves it by one interval.
    limited_until: Option<Instant>,
}

impl Queue {
    pub(super) fn new(limits: Limits) -> Self {
        Self { limits, waiting: IndexMap::new(), written: BTreeMap::new(), limited_until: None }
    }

    /// Adds an Event, or replaces the one with the same key. False if the queue is full.
    pub(super) fn put(&mut self, key: Key, event: Event) -> bool {
        let room = if event.is_warning { self.limits.waiting } else { self.limits.waiting / 2 };
        if self.waiting.len() >= room && !self.waiting.contains_key(&key) {
            return false;
        }
        self.waiting.insert(key, event);
        true
    }

    /// Returns the next step. A returned Event counts as written.
    pub(super) fn next(&mut self, now: Instant) -> Step {
        let pause = self.limits.pause;
        self.written.retain(|_, at| now < *at + pause);
        let ripe = |key: &Key| self.written.get(key).map_or(now, |at| *at + pause);
        let Some((index, at)) =
            self.waiting.keys().map(&ripe).enumerate().min_by_key(|(index, at)| (*at, *index))
        else {
            return Step::Idle;
        };
        let credit = self.limits.interval * self.limits.burst.saturating_sub(1);
        let paced =
            self.limited_until.and_then(|paid| paid.checked_sub(credit)).map_or(now, |from| from.max(now));
        if at.max(paced) > now {
            return Step::Wait(at.max(paced));
        }
        let Some((key, event)) = self.waiting.shift_remove_index(index) else { return Step::Idle };
        self.limited_until =
            Some(self.limited_until.map_or(now, |paid| paid.max(now)) + self.limits.interval);
        self.written.insert(key.clone(), now);
        Step::Write(key, event)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tiphys_core::model::AgentName;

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
