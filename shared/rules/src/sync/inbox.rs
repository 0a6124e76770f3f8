//! Queue of received events. A lane has the events of one resource and is handled in order; several lanes are handled
//! in parallel.
//!
//! A lane that takes long, as while an admission webhook hangs, makes room for others.
//!
//! No I/O: the caller passes the time, and handles the events that [`Inbox::take`] returns.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// A lane counts as slow once one of its events has been handled for this long. Its handler goes on, but no longer counts
/// towards `Limits::quick`, so that another lane can start.
const SLOW: Duration = Duration::from_secs(1);

/// The queue of received events of type `T`. Events with the same key of type `K` form a lane and are handled one after the
/// other; different lanes are handled concurrently, within the `Limits`.
#[derive(Debug)]
pub struct Inbox<K, T> {
    lanes: HashMap<K, Lane<T>>,
    /// Lanes that have a waiting event and are not being handled, the oldest first.
    ready: VecDeque<K>,
    /// Ready lanes that are handled before all others, regardless of the limits.
    urgent: VecDeque<K>,
    /// Number of waiting events in all lanes.
    waiting: usize,
    /// Number of lanes that are being handled, including slow ones.
    running: usize,
    /// Lanes that are being handled and are not slow yet, each with the time at which its handling began.
    quick: VecDeque<(K, Instant)>,
    /// True if the last turn preferred the newest lane. See [`Self::next_ready`].
    newest_first: bool,
    limits: Limits,
    all_slow: SlowLanes,
}

/// Counts the lanes whose present event has been handled for a second or longer, over all inboxes that write to one API server.
/// The more there are, the fewer lanes each inbox starts. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct SlowLanes(Arc<AtomicUsize>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of waiting events. The caller then stops reading, which slows the peer down.
    pub waiting: usize,
    /// Maximum number of lanes that are handled at once, not counting those whose event has taken a second or longer.
    pub quick: usize,
    /// Maximum number of lanes that are handled at once, counting the slow lanes of all inboxes. As slow lanes approach this
    /// number, fewer quick ones are started. An inbox that has no slow lane itself can always handle one lane, and urgent lanes
    /// ignore the limits.
    pub running: usize,
}

#[derive(Debug)]
struct Lane<T> {
    waiting: VecDeque<T>,
    running: bool,
    /// True until the first event of the lane is taken.
    is_new: bool,
    is_urgent: bool,
}

impl<K: Clone + Eq + Hash, T> Inbox<K, T> {
    pub fn new(limits: Limits, all_slow: SlowLanes) -> Self {
        Self {
            lanes: HashMap::new(),
            ready: VecDeque::new(),
            urgent: VecDeque::new(),
            waiting: 0,
            running: 0,
            quick: VecDeque::new(),
            newest_first: false,
            limits,
            all_slow,
        }
    }

    /// Returns true if no more events may wait. The caller must stop reading while this is so.
    pub fn is_full(&self) -> bool {
        self.waiting >= self.limits.waiting
    }

    /// Adds an event to its lane, even if the inbox is full. `is_urgent` counts only if the lane has no waiting or running event;
    /// otherwise the lane stays as urgent as it was.
    pub fn push(&mut self, lane: K, event: T, is_urgent: bool) {
        let new = || Lane { waiting: VecDeque::new(), running: false, is_new: true, is_urgent };
        let entry = self.lanes.entry(lane.clone()).or_insert_with(new);
        if !entry.running && entry.waiting.is_empty() {
            let queue = if entry.is_urgent { &mut self.urgent } else { &mut self.ready };
            queue.push_back(lane);
        }
        entry.waiting.push_back(event);
        self.waiting += 1;
    }

    /// Returns the first event of a lane that is not being handled, or `None` if no such lane has an event, or the limits allow
    /// no further lane to start. The caller must call [`done`](Self::done) when the event is handled.
    pub fn take(&mut self, now: Instant) -> Option<(K, T)> {
        // Lanes that have become slow give up their places.
        while self.quick.pop_front_if(|(_, began)| *began + SLOW <= now).is_some() {
            self.all_slow.0.fetch_add(1, Ordering::Relaxed);
        }
        let lane = match self.urgent.pop_front() {
            Some(urgent) => urgent,
            None if self.quick.len() >= self.places() => return None,
            None => self.next_ready()?,
        };
        let entry = self.lanes.get_mut(&lane)?;
        let event = entry.waiting.pop_front()?;
        entry.running = true;
        entry.is_new = false;
        self.waiting -= 1;
        self.running += 1;
        self.quick.push_back((lane.clone(), now));
        Some((lane, event))
    }

    fn slow(&self) -> usize {
        self.running - self.quick.len()
    }

    /// Returns how many quick lanes can be handled at once. The number shrinks in proportion as slow lanes add up.
    fn places(&self) -> usize {
        let Limits { quick, running, .. } = self.limits;
        let free = running.saturating_sub(self.all_slow.0.load(Ordering::Relaxed));
        let minimum = if self.slow() == 0 { 1 } else { 0 };
        (quick * free).div_ceil(running).max(minimum)
    }

    /// Takes the ready lane whose turn it is, which is normally the oldest.
    ///
    /// While some lanes are slow, the waiting ones may be slow, too. Every second turn then goes to the newest lane, so
    /// that a single change waits neither for all of them nor for their repeated events.
    fn next_ready(&mut self) -> Option<K> {
        self.newest_first = !self.newest_first && self.slow() > 0;
        let is_new = |lane: &K| self.lanes.get(lane).is_some_and(|entry| entry.is_new);
        let newest = if self.newest_first { self.ready.iter().rposition(is_new) } else { None };
        self.ready.remove(newest.unwrap_or_default())
    }

    /// Returns when [`take`](Self::take) should be called again because a running lane becomes slow, which lets another start.
    /// Returns `None` if no lane waits, or all running lanes are slow already.
    pub fn next_turn(&self) -> Option<Instant> {
        if self.ready.is_empty() {
            return None;
        }
        self.quick.front().map(|(_, began)| *began + SLOW)
    }

    /// Releases the lane after its event was handled.
    pub fn done(&mut self, lane: &K) {
        let Some(entry) = self.lanes.get_mut(lane).filter(|entry| entry.running) else { return };
        self.running -= 1;
        if let Some(index) = self.quick.iter().position(|(quick, _)| quick == lane) {
            self.quick.remove(index);
        } else {
            self.all_slow.0.fetch_sub(1, Ordering::Relaxed);
        }
        entry.running = false;
        if entry.waiting.is_empty() {
            self.lanes.remove(lane);
        } else {
            let queue = if entry.is_urgent { &mut self.urgent } else { &mut self.ready };
            queue.push_back(lane.clone());
        }
    }
}

impl<K, T> Drop for Inbox<K, T> {
    fn drop(&mut self) {
        self.all_slow.0.fetch_sub(self.running - self.quick.len(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMITS: Limits = Limits { waiting: 1000, quick: 2, running: 4 };

    #[derive(Clone, Debug)]
    enum Step {
        Push(u8),
        /// After this time in milliseconds.
        Take(u64),
        Finish(usize),
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        proptest::collection::vec(
            prop_oneof![
                (0_u8..4).prop_map(Step::Push),
                (0_u64..800).prop_map(Step::Take),
                (0_usize..4).prop_map(Step::Finish)
            ],
            0..200,
        )
    }

    proptest! {
        #[test]
        fn events_of_lane_are_handled_one_by_one(steps in steps()) {
            let mut inbox = Inbox::new(LIMITS, SlowLanes::default());
            let mut now = Instant::now();
            let mut pushed = HashMap::<u8, Vec<usize>>::new();
            let mut handled = HashMap::<u8, Vec<usize>>::new();
            let mut running: Vec<u8> = Vec::new();
            let mut total = 0;
            for step in steps {
                match step {
                    Step::Push(lane) => {
                        inbox.push(lane, total, false);
                        pushed.entry(lane).or_default().push(total);
                        total += 1;
                    }
                    Step::Take(pause) => {
                        now += Duration::from_millis(pause);
                        if let Some((lane, event)) = inbox.take(now) {
                            prop_assert!(!running.contains(&lane), "lane {lane} handled twice at once");
                            running.push(lane);
                            prop_assert!(running.len() <= LIMITS.running && inbox.quick.len() <= LIMITS.quick);
                            handled.entry(lane).or_default().push(event);
                        }
                    }
                    Step::Finish(nth) if !running.is_empty() => {
                        let lane = running.remove(nth % running.len());
                        inbox.done(&lane);
                    }
                    Step::Finish(_) => {}
                }
            }
            loop {
                for lane in running.drain(..) {
                    inbox.done(&lane);
                }
                let Some((lane, event)) = inbox.take(now) else { break };
                handled.entry(lane).or_default().push(event);
                running.push(lane);
            }
            prop_assert!(inbox.lanes.is_empty() && inbox.waiting + inbox.running + inbox.quick.len() == 0);
            prop_assert_eq!(handled, pushed);
        }
    }

    #[test]
    fn slow_lane_delays_only_itself() {
        let (mut inbox, now) = (Inbox::new(LIMITS, SlowLanes::default()), Instant::now());
        inbox.push("slow", 1, false);
        inbox.push("slow", 2, false);
        inbox.push("quick", 3, false);
        assert_eq!(inbox.take(now), Some(("slow", 1)));
        assert_eq!(inbox.take(now), Some(("quick", 3)));
        inbox.done(&"quick");
        assert_eq!(inbox.take(now), None, "the slow lane was handled twice at once");
        inbox.done(&"slow");
        assert_eq!(inbox.take(now), Some(("slow", 2)));
    }

    #[test]
    fn urgent_event_overtakes_waiting_ones() {
        let (mut inbox, now) =
            (Inbox::new(Limits { quick: 1, ..LIMITS }, SlowLanes::default()), Instant::now());
        inbox.push("first", 1, false);
        inbox.push("second", 2, false);
        assert_eq!(inbox.take(now), Some(("first", 1)));
        assert_eq!(inbox.take(now), None);
        inbox.push("stop", 3, true);
        inbox.push("stop", 4, true);
        assert_eq!(inbox.take(now), Some(("stop", 3)));
        assert_eq!(inbox.take(now), None, "two events of one lane were handled at once");
        inbox.done(&"stop");
        assert_eq!(inbox.take(now), Some(("stop", 4)));
    }

    #[test]
    fn slow_lanes_make_room_for_fewer_and_fewer_others() {
        let (mut inbox, began) = (Inbox::new(LIMITS, SlowLanes::default()), Instant::now());
        (0..9).for_each(|lane| inbox.push(lane, (), false));
        for (second, count) in (0_u32..).zip([2, 1, 1, 0]) {
            let now = began + SLOW * second;
            assert_eq!(std::iter::from_fn(|| inbox.take(now)).count(), count, "after {second} s");
            assert_eq!(inbox.next_turn(), (count > 0).then(|| now + SLOW));
        }
        inbox.done(&0);
        assert!(inbox.take(began + SLOW * 3).is_some());
    }

    #[test]
    fn slow_lanes_of_others_leave_one_place() {
        let (all, began) = (SlowLanes::default(), Instant::now());
        let (mut first, mut second) = (Inbox::new(LIMITS, all.clone()), Inbox::new(LIMITS, all));
        for lane in 0..9 {
            first.push(lane, (), false);
            second.push(lane, (), false);
        }
        let taken = |inbox: &mut Inbox<u8, ()>, seconds: u32| {
            std::iter::from_fn(|| inbox.take(began + SLOW * seconds)).count()
        };
        assert_eq!([0, 1, 2, 3].map(|seconds| taken(&mut first, seconds)), [2, 1, 1, 0]);
        assert_eq!([3, 4].map(|seconds| taken(&mut second, seconds)), [1, 0]);
        second.done(&0);
        drop(first);
        assert_eq!(taken(&mut second, 4), 2);
    }

    #[test]
    fn newest_lane_has_every_second_turn_while_others_are_slow() {
        let mut inbox = Inbox::new(Limits { quick: 1, running: 100, ..LIMITS }, SlowLanes::default());
        (0..10).for_each(|lane| inbox.push(lane, (), false));
        let began = Instant::now();
        let order = (0..10).filter_map(|n| inbox.take(began + n * SLOW)).map(|(lane, ())| lane);
        assert_eq!(order.collect::<Vec<_>>(), [0, 9, 1, 8, 2, 7, 3, 6, 4, 5]);
    }

    #[test]
    fn newest_lane_does_not_wait_for_repeated_events() {
        let mut inbox = Inbox::new(Limits { quick: 1, running: 100, ..LIMITS }, SlowLanes::default());
        (0..5).chain(0..5).for_each(|lane| inbox.push(lane, (), false));
        let began = Instant::now();
        let mut order = Vec::new();
        for second in 0..4 {
            order.extend(inbox.take(began + second * SLOW).map(|(lane, ())| lane));
            if second == 1 {
                inbox.push(9, (), false);
                inbox.done(&0);
            }
        }
        assert_eq!(order, [0, 4, 1, 9]);
    }
}
