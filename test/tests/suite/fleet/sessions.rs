//! Sessions over each transport, and with peers of other versions.

pub(crate) mod skew;
pub(crate) mod transports;
