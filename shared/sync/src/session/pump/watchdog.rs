//! Tells a dead stream from a quiet one.
//!
//! A stream may be quiet for hours, and a healthy peer leaves an event unacknowledged while it cannot handle it. So silence proves
//! nothing until the peer has also ignored a heartbeat, which it can always acknowledge.

use std::time::Duration;

use tiphys_model::event::{Event, EventKind, Payload, Target};
use tiphys_model::timing::HEARTBEAT_AFTER;
use tokio::time::Instant;

use super::SharedOutbox;

/// The stream is dead if the peer has sent nothing for this long after that heartbeat.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(80);

/// The peer's silence on one stream, as far as it has been followed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Watchdog {
    /// The peer owes no answer, or is not watched.
    #[default]
    Idle,
    /// The peer has owed an answer since this time.
    Waiting { since: Instant },
    /// The peer has owed an answer `since` then, and was sent a heartbeat `at` this time.
    Asked { since: Instant, at: Instant },
    /// The peer has not answered the heartbeat.
    Dead,
}

impl Watchdog {
    /// Returns the next state. `silent_since` is the time since which the peer has owed an answer and sent nothing, if any.
    fn next(self, silent_since: Option<Instant>, now: Instant) -> Self {
        let Some(since) = silent_since else { return Self::Idle };
        match self {
            Self::Asked { since: known, at } if known == since => {
                if now < at + HEARTBEAT_TIMEOUT {
                    self
                } else {
                    Self::Dead
                }
            }
            _ if now < since + HEARTBEAT_AFTER => Self::Waiting { since },
            _ => Self::Asked { since, at: now },
        }
    }

    /// Follows the silence of the peer of `outbox`, and queues a heartbeat when one is due. Returns true if the stream is dead.
    pub(super) fn check(&mut self, outbox: &SharedOutbox, is_watched: bool) -> bool {
        let now = Instant::now();
        let silent_since = if is_watched { *outbox.silent_since.lock() } else { None };
        let next = self.next(silent_since, now);
        if next != *self && matches!(next, Self::Asked { .. }) {
            let heartbeat = Event::request(Target::Heartbeat, EventKind::Ping, Payload::Empty);
            // Any message from the peer ends the silence, so the outcome of this one does not matter.
            drop(outbox.send_now(heartbeat, now + HEARTBEAT_TIMEOUT));
        }
        *self = next;
        next == Self::Dead
    }

    /// Returns when [`Self::check`] has to be called again, even if nothing else happens.
    pub(super) fn due(self) -> Option<Instant> {
        match self {
            Self::Idle | Self::Dead => None,
            Self::Waiting { since } => Some(since + HEARTBEAT_AFTER),
            Self::Asked { at, .. } => Some(at + HEARTBEAT_TIMEOUT),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_dead_only_after_an_ignored_heartbeat() {
        let start = Instant::now();
        let time = |seconds: u64| start + Duration::from_secs(seconds);
        let waiting = |since: u64| Watchdog::Waiting { since: time(since) };
        let asked = |since: u64, at: u64| Watchdog::Asked { since: time(since), at: time(at) };
        let cases = [
            (Watchdog::Idle, None, 9000, Watchdog::Idle),
            (Watchdog::Idle, Some(9000), 9000, waiting(9000)),
            (waiting(0), Some(0), 19, waiting(0)),
            (waiting(0), Some(0), 20, asked(0, 20)),
            // This process was frozen, or has not read the stream.
            (waiting(0), Some(0), 500, asked(0, 500)),
            (asked(0, 20), Some(0), 99, asked(0, 20)),
            (asked(0, 20), Some(0), 100, Watchdog::Dead),
            (asked(0, 20), None, 100, Watchdog::Idle),
            (asked(0, 20), Some(95), 100, waiting(95)),
        ];
        for (before, silent_since, now, expected) in cases {
            assert_eq!(before.next(silent_since.map(time), time(now)), expected, "{silent_since:?} {now}");
        }
    }
}
