//! Waits out interruptions of requests, and tells the user of those that last.
//!
//! `process::retry` does not fit here. Its time limit begins with the first attempt, but a request that follows a run may
//! work for hours before it fails, and its caller starts the limit again whenever data has arrived.

use std::time::Duration;

use tiphys_core::process::backoff::{Backoff, Schedule};
use tokio::time::{Instant, sleep};

use super::error::ApiError;
use crate::output;

/// How long requests are retried before the user is told, so that short interruptions pass unnoticed.
const SILENT_RETRIES: Duration = Duration::from_secs(3);

/// Decides whether a failed request is tried again, and waits before the next attempt. Its timeout counts from the first failure,
/// so callers make a new value after a success.
pub(crate) struct Retry {
    /// How long after the first failure the attempts are given up.
    timeout: Duration,
    /// When the first attempt failed, or `None` before any failure.
    since: Option<Instant>,
    /// Whether the user needs no further message about this interruption.
    is_mentioned: bool,
    backoff: Backoff,
}

impl Retry {
    pub(crate) fn new(timeout: Duration) -> Self {
        let schedule = Schedule::between(Duration::from_millis(40), Duration::from_secs(1));
        Self { timeout, since: None, is_mentioned: false, backoff: Backoff::random(schedule) }
    }

    /// Returns a retry that has no time limit and prints nothing; a permanent error still ends it. Use it while another request
    /// runs that tells the user of interruptions and decides when to give up.
    pub(crate) fn endless_and_silent() -> Self {
        Self { is_mentioned: true, ..Self::new(Duration::MAX) }
    }

    /// Waits until the next attempt is due. Once an interruption has lasted [`SILENT_RETRIES`], the user is told of it.
    ///
    /// # Errors
    /// Returns `error` if it is permanent, or if the interruption has lasted longer than the timeout.
    pub(crate) async fn back_off(&mut self, error: ApiError) -> Result<(), ApiError> {
        let lasted = self.since.get_or_insert_with(Instant::now).elapsed();
        if !error.is_transient || lasted >= self.timeout {
            return Err(error);
        }
        if lasted >= SILENT_RETRIES && !self.is_mentioned {
            self.is_mentioned = true;
            output::say(&format!("trying again: {}", error.failure.what()));
        }
        sleep(self.backoff.next_delay(Duration::ZERO)).await;
        Ok(())
    }
}
