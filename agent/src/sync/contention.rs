//! Decides when the agent gives way to another owner of an object, who keeps undoing its writes. No I/O.
//!
//! An owner that has stopped looks like one that is content with the object. Only a write tells them apart, so the agent tries
//! one after a long delay.

use std::time::Duration;

use tokio::time::Instant;

/// How many writes in a row may be undone and are still repeated at once.
const TOLERATED: u32 = 3;
/// A write that has lasted this long ends the row. Controllers that revert drift periodically do so more often.
const STABLE_AFTER: Duration = Duration::from_mins(15);
/// The delay before the first attempt after the agent has given way. It doubles with each attempt that is undone.
const FIRST_DELAY: Duration = Duration::from_mins(5);
const MAX_DELAY: Duration = Duration::from_hours(1);

/// The writes of the agent to one object that somebody has undone in a row.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Contention {
    undone: u32,
    /// When the last of them is repeated, or was.
    next_write: Option<Instant>,
}

impl Contention {
    /// Counts that the object had what the agent wants, and has lost it `now`.
    pub(super) fn record_undone(&mut self, now: Instant) {
        let is_in_row = self.next_write.is_some_and(|written| now < written + STABLE_AFTER);
        self.undone = if is_in_row { self.undone.saturating_add(1) } else { 1 };
        let delay = match self.undone.checked_sub(TOLERATED + 1) {
            Some(doublings) => FIRST_DELAY.saturating_mul(2_u32.saturating_pow(doublings)).min(MAX_DELAY),
            None => Duration::ZERO,
        };
        self.next_write = Some(now + delay);
    }

    /// Returns until when the agent gives way, or `None` if it may write `now`.
    pub(super) fn gives_way_until(&self, now: Instant) -> Option<Instant> {
        self.next_write.filter(|next_write| now < *next_write)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has each write undone after it has lasted the given minutes, and returns the minutes for which the agent then gives way.
    fn delays<const N: usize>(lifetimes: [u64; N]) -> [u64; N] {
        let mut contention = Contention::default();
        let mut now = Instant::now();
        lifetimes.map(|minutes| {
            now += Duration::from_mins(minutes);
            contention.record_undone(now);
            let delay = contention.gives_way_until(now).map_or(Duration::ZERO, |until| until - now);
            now += delay;
            assert_eq!(contention.gives_way_until(now), None);
            delay.as_secs() / 60
        })
    }

    #[test]
    fn contention_with_operator_gives_way_ever_longer() {
        assert_eq!(delays([0; 9]), [0, 0, 0, 5, 10, 20, 40, 60, 60]);
        assert_eq!(delays([0; 100])[99], 60);
    }

    #[test]
    fn contention_with_periodic_owner_gives_way() {
        assert_eq!(delays([10; 5]), [0, 0, 0, 5, 10]);
    }

    #[test]
    fn contention_with_rare_edits_never_gives_way() {
        assert_eq!(delays([15; 9]), [0; 9]);
    }

    #[test]
    fn contention_after_lasting_write_begins_anew() {
        assert_eq!(delays([0, 0, 0, 0, 0, 15, 0]), [0, 0, 0, 5, 10, 0, 0]);
    }
}
