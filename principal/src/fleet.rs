//! Which clusters there are: how they join, which of them are connected, and their reports about themselves.

pub(crate) mod admission;
pub(crate) mod cluster_info;
pub(crate) mod onboarding;
pub(crate) mod registry;
pub mod sessions;
