//! Builds an agent from checked settings and runs it.

mod components;
pub(crate) mod feature_metrics;
pub mod machine;
pub(crate) mod server;
mod session;
pub mod setup;
mod tunnel;
