//! Tests that need real peers: `make api-servers`, `make brokers` for those in `brokers`, and `make pods` for those in `on_nodes`.
//!
//! They fail, and are not skipped, without `TIPHYS_TEST_KUBECONFIG` or kubectl.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "all of this is test code")]

#[path = "../suite"]
#[allow(dead_code, unused_imports, reason = "the embedded suite uses the rest")]
mod suite {
    pub(crate) mod conformance;
    pub(crate) mod harness;
}

mod brokers;
mod conformance;
mod kubeconfigs;
mod kubectl;
mod managed;
mod on_nodes;
mod operators;
mod proxy;
mod rbac;

/// The tiphys binary, which must have been built before.
fn tiphys() -> tokio::process::Command {
    tokio::process::Command::new(tiphys_test::program::built(None).unwrap())
}
