//! Tests that involve several crates, without a real cluster. Tests with a real cluster are in `tests/real`.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "all of this is test code")]

mod addons;
mod api;
mod conformance;
mod delivery;
mod fleet;
mod ha;
mod harness;
mod kube;
mod observability;
mod pairs;
mod proxies;
mod simulation;
mod sync;
