//! The wall clock, which a simulation can replace. Code that runs in the simulation must read the time here.

use std::cell::Cell;
use std::time::Duration;

use jiff::Timestamp;
use tokio::time::Instant;

thread_local! {
    /// In a simulation: the wall-clock time at which it began, and the same moment on tokio's virtual clock.
    static SIMULATED: Cell<Option<(Timestamp, Instant)>> = const { Cell::new(None) };
}

/// Returns the wall-clock time, or the simulated time if [`simulate`] was called on this thread.
pub fn now() -> Timestamp {
    match SIMULATED.get() {
        Some((began, since)) => began.checked_add(since.elapsed()).unwrap_or(began),
        None => Timestamp::now(),
    }
}

/// Returns the time from now until `moment`, or zero if that has passed.
pub fn until(moment: Timestamp) -> Duration {
    Duration::try_from(moment.duration_since(now())).unwrap_or_default()
}

/// Makes [`now`] on this thread start at `began` and follow tokio's virtual time. Simulations call this.
pub fn simulate(began: Timestamp) {
    SIMULATED.set(Some((began, Instant::now())));
}
