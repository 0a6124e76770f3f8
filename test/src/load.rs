//! Load tools: measure how fast a principal and its agents deliver changes, and at which cost.
//!
//! They work from outside, through the ports of the API servers and the principal, so they can measure any principal
//! and any agents.

pub mod application;
pub mod brokers;
pub mod catalog;
pub mod changes;
pub mod failover;
pub mod fleet;
pub mod latency;
pub mod manifests;
pub mod messages;
mod ordinary;
pub mod pace;
pub mod pauses;
pub mod principals;
pub mod procfs;
pub mod propagation;
pub mod proxy;
pub mod real_fleet;
pub mod rollout;
pub mod runs;
pub mod statuses;
