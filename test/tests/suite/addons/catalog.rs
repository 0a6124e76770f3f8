//! The edge catalog's data on its way between clusters.

pub(crate) mod exports;
pub(crate) mod fleet_keys;
