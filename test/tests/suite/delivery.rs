//! Rollouts, pauses and the order between Applications.

pub(crate) mod dependencies;
pub(crate) mod pause;
pub(crate) mod rollouts;
