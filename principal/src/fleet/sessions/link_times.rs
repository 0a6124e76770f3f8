//! Estimates from an agent's messages how far away it is, and whether its clock is wrong. No I/O.
//!
//! Queues only ever delay a message, so the best sample is the least delayed one.

use std::time::Duration;

use jiff::SignedDuration;
use tokio::time::Instant;

/// From this round trip on, Argo CD's command can start and read a status before the cluster has heard of the last change.
const FAR: Duration = Duration::from_millis(75);
/// A clock is wrong if it differs by this much. No link is that slow.
const MAX_CLOCK_OFFSET: SignedDuration = SignedDuration::from_secs(5);
/// After this time, any sample of the clock replaces the best one, because the clock may have been set.
const CLOCK_SAMPLE_LIFETIME: Duration = Duration::from_mins(5);

/// The estimates for one session.
#[derive(Debug, Default)]
pub(super) struct LinkTimes {
    round_trip: Option<Duration>,
    /// How far the agent's clock is ahead, and when that was measured.
    clock: Option<(SignedDuration, Instant)>,
}

impl LinkTimes {
    pub(super) fn note_round_trip(&mut self, time: Duration) {
        self.round_trip = Some(self.round_trip.map_or(time, |known| known.min(time)));
    }

    pub(super) fn is_far(&self) -> bool {
        self.round_trip.is_some_and(|time| time >= FAR)
    }

    /// `ahead` is the time in a message, minus the time at which it is handled.
    pub(super) fn note_clock(&mut self, ahead: SignedDuration, now: Instant) {
        if self.clock.is_none_or(|(best, measured)| ahead >= best || now - measured > CLOCK_SAMPLE_LIFETIME) {
            self.clock = Some((ahead, now));
        }
    }

    /// Returns by how many seconds a wrong clock is ahead, or `None` if it is right.
    pub(super) fn clock_offset(&self) -> Option<i64> {
        let (ahead, _) = self.clock?;
        (ahead.abs() >= MAX_CLOCK_OFFSET).then(|| ahead.as_secs())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_quick_answer_makes_an_agent_near() {
        let mut times = LinkTimes::default();
        let far = [150, 900, 5, 900].map(|millis| {
            times.note_round_trip(Duration::from_millis(millis));
            times.is_far()
        });
        assert_eq!(far, [true, true, false, false]);
    }

    #[test]
    fn delayed_message_is_no_wrong_clock() {
        let start = Instant::now();
        let mut times = LinkTimes::default();
        let offsets = [(-20, 0), (0, 1), (-30, 2), (20, 3), (0, 400)].map(|(ahead, second)| {
            times.note_clock(SignedDuration::from_secs(ahead), start + Duration::from_secs(second));
            times.clock_offset()
        });
        assert_eq!(offsets, [Some(-20), None, None, Some(20), None]);
    }
}
