//! The only place that reads the wall clock.

use std::cell::Cell;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

thread_local! {
    static SIMULATED: Cell<Option<(Timestamp, Instant)>> = const { Cell::new(None) };
}

pub fn now() -> Timestamp {
    match SIMULATED.get() {
        Some((began, since)) => began.checked_add(since.elapsed()).unwrap_or(began),
        None => Timestamp::now(),
    }
}

/// Zero if `moment` has passed.
pub fn until(moment: Timestamp) -> Duration {
    Duration::try_from(moment.duration_since(now())).unwrap_or_default()
}

/// Lets the clock of this thread follow the virtual time of its runtime. For simulations.
pub fn simulate(began: Timestamp) {
    SIMULATED.set(Some((began, Instant::now())));
}
