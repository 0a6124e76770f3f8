//! Gets the agent its client certificate by joining a control plane, and renews that certificate.

pub mod join;
pub(crate) mod renewal;
