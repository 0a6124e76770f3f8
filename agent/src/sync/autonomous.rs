//! Autonomous mode, in which this cluster owns the resources, and the control plane has copies.

pub(crate) mod inbound;
pub(crate) mod replaced;
