//! The statuses that this cluster reports: their content, and how often they are sent.

pub(crate) mod children;
pub(crate) mod debouncer;
