//! How clusters join, connect, are recognised, and report about themselves.

pub(crate) mod cluster_info;
pub(crate) mod onboarding;
pub(crate) mod registry;
pub(crate) mod sessions;
