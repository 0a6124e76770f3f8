//! Delays between attempts. Only computes them: no clock, no sleep.

use std::time::Duration;

/// The longest delay before reconnecting after a connection that lasted for the schedule's `stable_after`. The actual delay
/// is random, and at most the schedule's `max`.
const RECONNECT: Duration = Duration::from_millis(500);

/// The limits within which the delays of a [`Backoff`] grow.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Schedule {
    /// The upper limit of the first delay after a failure. The limit doubles with each further failure.
    pub initial: Duration,
    /// The upper limit of all delays.
    pub max: Duration,
    /// How long a connection must last to count as a success. One that ends earlier counts as a failure.
    pub stable_after: Duration,
}

impl Schedule {
    pub const fn between(initial: Duration, max: Duration) -> Self {
        // Two seconds tell two cases apart. A rolling update can end several good connections in a row, each after a
        // few seconds. A principal that accepts connections but cannot serve them closes them sooner.
        Self { initial, max, stable_after: Duration::from_secs(2) }
    }
}

impl Default for Schedule {
    fn default() -> Self {
        Self::between(Duration::from_secs(1), Duration::from_secs(60))
    }
}

/// Computes growing delays between attempts. They are random, so that a thousand agents that lost the same principal do
/// not reconnect at the same moment.
#[derive(Clone, Debug)]
pub struct Backoff {
    schedule: Schedule,
    /// The number of failures since the last success.
    failures: u32,
    random: fastrand::Rng,
}

impl Backoff {
    /// Creates a backoff whose random delays are determined by `seed`, so that they can be repeated.
    pub fn new(schedule: Schedule, seed: u64) -> Self {
        Self { schedule, failures: 0, random: fastrand::Rng::with_seed(seed) }
    }

    pub fn random(schedule: Schedule) -> Self {
        Self::new(schedule, fastrand::u64(..))
    }

    /// Returns the delay before the next attempt. `worked` is the time since the peer accepted the last connection, or
    /// zero if it accepted none: a slow failure is no success.
    ///
    /// A connection that worked is replaced within half a second. After a failure, the delay lies between half of the
    /// current limit and the limit. It is never zero, so that a server which closes connections again and again is not
    /// flooded with new ones.
    pub fn next_delay(&mut self, worked: Duration) -> Duration {
        let Schedule { initial, max, stable_after } = self.schedule;
        if worked >= stable_after {
            self.failures = 0;
            let delay = RECONNECT.min(max).mul_f64(1.0 - self.random.f64());
            return delay.max(Duration::from_millis(1));
        }

        let exponent = i32::try_from(self.failures).unwrap_or(i32::MAX);
        let longest = (initial.as_secs_f64() * 2_f64.powi(exponent)).min(max.as_secs_f64());
        self.failures = self.failures.saturating_add(1);
        let share = 0.5 + self.random.f64() / 2.0;
        Duration::try_from_secs_f64(longest * share).unwrap_or(max)
    }

    /// Lowers the count of failures as far as needed, so that the next delay is at most `longest`. It cannot bring the limit
    /// below the schedule's `initial`, and later delays grow again.
    pub fn limit(&mut self, longest: Duration) {
        let exponent = (longest.as_secs_f64() / self.schedule.initial.as_secs_f64()).log2().floor().max(0.0);
        self.failures = self.failures.min(exponent as u32);
    }

    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns a random duration within 20 % of `mean`, so that processes that started together drift apart.
pub fn jittered(mean: Duration) -> Duration {
    mean.mul_f64(0.8 + 0.4 * fastrand::f64())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn delay_grows_again_after_limit() {
        let mut backoff = Backoff::new(Schedule::default(), 7);
        for _ in 0..10 {
            backoff.next_delay(Duration::ZERO);
        }
        backoff.limit(Duration::from_secs(5));
        let delays = [(); 2].map(|()| backoff.next_delay(Duration::ZERO).as_secs_f64());
        assert!((2.0..=4.0).contains(&delays[0]) && (4.0..=8.0).contains(&delays[1]), "{delays:?}");
    }

    #[test]
    fn delay_grows_to_maximum_while_attempts_fail() {
        let mut backoff = Backoff::new(Schedule::default(), 7);
        let delays: Vec<f64> = (0..10).map(|_| backoff.next_delay(Duration::ZERO).as_secs_f64()).collect();
        for (index, delay) in delays.iter().enumerate() {
            let longest = 2_f64.powi(index as i32).min(60.0);
            assert!((longest / 2.0..=longest).contains(delay), "delay {index} is {delay}");
        }
    }

    #[test]
    fn only_connection_that_lasted_is_retried_at_once() {
        let mut backoff = Backoff::new(Schedule::default(), 7);
        for _ in 0..100 {
            assert!(backoff.next_delay(Duration::from_secs(3)) <= RECONNECT);
        }
        let closed: Vec<f64> =
            (0..7).map(|_| backoff.next_delay(Duration::from_millis(100)).as_secs_f64()).collect();
        assert!(closed[0] >= 0.5 && closed[6] >= 30.0, "{closed:?}");
        assert!(backoff.next_delay(Duration::from_secs(3)) <= RECONNECT);
        assert!(backoff.next_delay(Duration::ZERO).as_secs_f64() <= 1.0, "the failures before still count");
    }

    #[test]
    fn same_seed_gives_same_delays() {
        let sequence = |seed| {
            let mut backoff = Backoff::new(Schedule::default(), seed);
            (0..8).map(|_| backoff.next_delay(Duration::ZERO)).collect::<Vec<_>>()
        };
        assert_eq!(sequence(1), sequence(1));
        assert_ne!(sequence(1), sequence(2));
    }

    proptest! {
        #[test]
        fn delay_is_never_zero_or_above_maximum(
            seed: u64, initial in 1_u64..10_000, max in 1_u64..100_000, turns in 0_u32..2_000,
            worked in 0_u64..10,
        ) {
            let (initial, max) = (Duration::from_millis(initial), Duration::from_millis(max));
            let schedule = Schedule::between(initial, max);
            let mut backoff = Backoff::new(schedule, seed);
            backoff.failures = turns;
            let delay = backoff.next_delay(Duration::from_secs(worked));
            prop_assert!(delay > Duration::ZERO && delay <= max);
        }
    }
}
