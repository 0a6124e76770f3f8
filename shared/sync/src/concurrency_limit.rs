//! Decides how many writes that may wait are sent to the API server at a time. Pure.
//!
//! The limit grows by one after a round of quick writes, and is halved after a slow or a rejected one. A write is slow in
//! comparison with the fastest, so an API server that is only far away gets as many as a near one.

use std::time::Duration;

use tokio::time::Instant;

/// The limit before any write has been measured.
const INITIAL: usize = 4;
/// The highest limit. With it, an API server that needs 10 ms for a write gets more of them than a principal can prepare.
const MAX: usize = 32;
/// A write is slow if it takes this much longer than the fastest. The difference is spent in a queue at the API server, where
/// users' requests wait just as long.
const TOLERANCE: Duration = Duration::from_millis(50);
/// The shortest delay after a write that found the API server unavailable.
const MIN_DELAY: Duration = Duration::from_secs(1);
/// The longest delay after such a write, even if the API server asks for more.
const MAX_DELAY: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct ConcurrencyLimit {
    /// How many writes may run at a time.
    allowed: usize,
    running: usize,
    /// How many writes have used up the present limit, and were still quick.
    quick_writes: usize,
    /// The time that a write takes if it waits for no other.
    fastest: Duration,
    /// How often the limit has been halved.
    decreases: u64,
    /// No write starts before this time.
    delayed_until: Option<Instant>,
}

/// The circumstances in which a write has started.
#[derive(Clone, Copy, Debug)]
pub struct Start {
    at: Instant,
    /// The limit at that time.
    allowed: usize,
    /// True if the write has used up the limit.
    is_at_limit: bool,
    /// How often the limit had been halved before.
    decreases: u64,
}

/// The end of a write, as far as it tells the load of the API server.
#[derive(Clone, Copy, Debug)]
pub enum WriteFeedback {
    Stored,
    /// The API server is busy or unreachable. `retry_after` is zero unless it has asked for a delay.
    Unavailable {
        retry_after: Duration,
    },
}

impl Default for ConcurrencyLimit {
    fn default() -> Self {
        Self {
            allowed: INITIAL,
            running: 0,
            quick_writes: 0,
            fastest: Duration::MAX,
            decreases: 0,
            delayed_until: None,
        }
    }
}

impl ConcurrencyLimit {
    /// Returns true if another write may start now.
    pub fn has_room(&self, now: Instant) -> bool {
        self.running < self.allowed && self.delayed_until(now).is_none()
    }

    /// Returns the end of the delay after an unavailable API server, or `None` if that has passed.
    pub fn delayed_until(&self, now: Instant) -> Option<Instant> {
        self.delayed_until.filter(|until| now < *until)
    }

    /// Counts a write as running, until [`Self::release`].
    pub fn start(&mut self, now: Instant) -> Start {
        self.running += 1;
        let is_at_limit = self.running >= self.allowed;
        Start { at: now, allowed: self.allowed, is_at_limit, decreases: self.decreases }
    }

    pub fn release(&mut self) {
        self.running -= 1;
    }

    /// Adapts the limit to the answer that a write has got `now`.
    pub fn adapt(&mut self, start: Start, answer: WriteFeedback, now: Instant) {
        let is_overloaded = match answer {
            WriteFeedback::Stored => {
                let latency = now - start.at;
                // A write that ran alone has waited for no other. Without this, an API server that has become slower for good
                // would never get two writes at a time again.
                self.fastest = if start.allowed == 1 { latency } else { self.fastest.min(latency) };
                latency > self.fastest + TOLERANCE
            }
            WriteFeedback::Unavailable { retry_after } => {
                let until = now + retry_after.clamp(MIN_DELAY, MAX_DELAY);
                self.delayed_until = self.delayed_until.max(Some(until));
                true
            }
        };

        // A write from before the last decrease says nothing about the present limit.
        if start.decreases != self.decreases {
            return;
        }
        if is_overloaded {
            self.decrease();
        } else if start.is_at_limit {
            self.count_quick_write();
        }
    }

    fn decrease(&mut self) {
        self.allowed = (self.allowed / 2).max(1);
        self.quick_writes = 0;
        self.decreases += 1;
    }

    fn count_quick_write(&mut self) {
        self.quick_writes += 1;
        if self.quick_writes >= self.allowed {
            self.allowed = (self.allowed + 1).min(MAX);
            self.quick_writes = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const WRITES: u32 = 3000;

    /// An API server that works on one write at a time for `work`, and whose answers then take `distance` to arrive.
    #[derive(Clone, Copy)]
    struct Server {
        work: Duration,
        distance: Duration,
    }

    struct Measurement {
        duration: Duration,
        /// The longest time for which a write has waited for others at the API server.
        longest_wait: Duration,
    }

    fn server(work_ms: u64, distance_ms: u64) -> Server {
        Server { work: Duration::from_millis(work_ms), distance: Duration::from_millis(distance_ms) }
    }

    /// Sends [`WRITES`] writes as fast as the limit allows.
    fn measure(limit: &mut ConcurrencyLimit, server: Server) -> Measurement {
        let began = Instant::now();
        let mut now = began;
        let mut idle_at = began;
        let mut longest_wait = Duration::ZERO;
        let mut unsent = WRITES;
        let mut running = VecDeque::new();
        loop {
            while unsent > 0 && limit.has_room(now) {
                unsent -= 1;
                longest_wait = longest_wait.max(idle_at.saturating_duration_since(now));
                idle_at = idle_at.max(now) + server.work;
                running.push_back((limit.start(now), idle_at + server.distance));
            }
            let Some((start, answered_at)) = running.pop_front() else {
                return Measurement { duration: now - began, longest_wait };
            };
            now = answered_at;
            limit.release();
            limit.adapt(start, WriteFeedback::Stored, now);
        }
    }

    #[test]
    fn busy_api_server_is_used_fully_with_a_short_queue() {
        for work_ms in [2, 17, 100] {
            let server = server(work_ms, 0);
            let measured = measure(&mut ConcurrencyLimit::default(), server);
            assert_eq!(measured.duration, server.work * WRITES, "{work_ms} ms");
            let bound = (TOLERANCE + server.work * 2).max(server.work * 3);
            assert!(measured.longest_wait <= bound, "{work_ms} ms: {:?}", measured.longest_wait);
        }
    }

    #[test]
    fn distant_api_server_gets_the_highest_limit() {
        let mut limit = ConcurrencyLimit::default();
        measure(&mut limit, server(1, 200));
        assert_eq!(limit.allowed, MAX);
    }

    #[test]
    fn limit_recovers_if_api_server_stays_slower() {
        let mut limit = ConcurrencyLimit::default();
        measure(&mut limit, server(1, 0));
        measure(&mut limit, server(1, 200));
        assert_eq!(limit.allowed, MAX);
    }

    #[test]
    fn limit_that_is_not_used_up_does_not_grow() {
        let mut limit = ConcurrencyLimit::default();
        let now = Instant::now();
        for _ in 0..100 {
            let start = limit.start(now);
            limit.release();
            limit.adapt(start, WriteFeedback::Stored, now);
        }
        assert_eq!(limit.allowed, INITIAL);
    }

    #[test]
    fn rejected_round_halves_limit_once_and_delays_writes() {
        for (asked, expected) in [(0, 1), (8, 8), (3600, 60)] {
            let mut limit = ConcurrencyLimit::default();
            let now = Instant::now();
            let starts: Vec<Start> = (0..INITIAL).map(|_| limit.start(now)).collect();
            assert!(!limit.has_room(now));
            for start in starts {
                limit.release();
                limit.adapt(
                    start,
                    WriteFeedback::Unavailable { retry_after: Duration::from_secs(asked) },
                    now,
                );
            }
            let until = now + Duration::from_secs(expected);
            assert_eq!(limit.allowed, INITIAL / 2);
            assert_eq!(limit.delayed_until(now), Some(until));
            assert!(!limit.has_room(now) && limit.has_room(until));
        }
    }
}
