//! This cluster as a member of the fleet: how it joins, how it connects, and its reports about itself.

pub(crate) mod cluster_info;
pub mod onboarding;
pub mod sessions;
