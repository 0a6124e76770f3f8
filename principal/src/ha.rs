//! High availability: replicas of the principal at one site, and a standby at another.

pub(crate) mod replicas;
pub mod standby;
