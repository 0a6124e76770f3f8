//! The add-ons, where they meet principal and agent. Their own crates have further tests.

pub(crate) mod apiserver;
pub(crate) mod catalog;
pub(crate) mod messages;
pub(crate) mod topology;
