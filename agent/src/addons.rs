//! Optional features that use the connection to the principal, and that the synchronisation of Argo CD does not need.

pub(crate) mod catalog;
pub mod commands;
pub(crate) mod messages;
