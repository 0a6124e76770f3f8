//! Autonomous mode, in which a cluster owns the resources, and the control plane has copies.

pub(crate) mod inbound;
pub(crate) mod mirror_location;
pub(crate) mod mirrors;
