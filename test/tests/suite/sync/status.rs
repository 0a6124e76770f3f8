//! The statuses that the control plane shows.

mod answers;
pub(crate) mod backlog;
pub(crate) mod holds;
mod malformed;
pub(crate) mod outages;
pub(crate) mod quiet;
