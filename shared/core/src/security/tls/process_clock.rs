//! The clock with which rustls checks the dates of certificates.

use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

use crate::clock;

/// Gives rustls the time of [`clock::now`], so that a simulation's handshakes see the same time as its renewals.
#[derive(Debug)]
pub(super) struct ProcessClock;

impl TimeProvider for ProcessClock {
    fn current_time(&self) -> Option<UnixTime> {
        let seconds = u64::try_from(clock::now().as_second()).ok()?;
        Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds)))
    }
}
