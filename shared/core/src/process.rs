//! Basics of every process: options, logs, metrics, readiness, retries.

pub mod backoff;
pub mod metrics;
pub mod no_proxy;
pub mod options;
pub mod rate_limiter;
pub mod readiness;
pub mod retry;
pub mod spire;
pub mod tasks;
pub mod telemetry;
pub mod work_queue;

pub use crate::clock;
