//! The rules that decide what is sent, written, held back and deleted. Each is a function or a state machine that gets the
//! time as an argument, so a test needs no cluster and no sleep.
//!
//! This crate cannot do I/O: it has no runtime and no client, and its `clippy.toml` forbids files, sockets and clocks.

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "a test can get an `Instant` only from the clock")
)]

pub mod deletion_order;
pub mod dependencies;
mod earlier_releases;
pub mod hold_reasons;
pub mod late_syncs;
pub mod pause;
pub mod pinning;
pub mod readiness;
pub mod rollout_pin;
pub mod rollouts;
pub mod sync;
