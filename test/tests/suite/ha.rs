//! Replicas of the principal, and a standby.

pub(crate) mod replicas;
pub(crate) mod standby;
