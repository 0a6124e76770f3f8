//! Events, logs and traces.

pub(crate) mod events;
pub(crate) mod logs;
pub(crate) mod traces;
