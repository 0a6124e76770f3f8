//! The control plane's resources on their way to managed clusters.

pub(crate) mod configuration;
pub(crate) mod differences;
pub(crate) mod managed;
pub(crate) mod other_owners;
pub(crate) mod recreation;
pub(crate) mod refusals;
pub(crate) mod unreadable;
