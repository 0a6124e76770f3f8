//! Optional features that use the agents' connections, and that the synchronisation of Argo CD does not need.

pub(crate) mod catalog;
pub(crate) mod commands;
pub mod kafka;
pub(crate) mod messages;
pub(crate) mod topology;
