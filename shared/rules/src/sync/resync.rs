//! Finds differences between two peers, at a cost that grows with the differences, not with the resources.

pub mod cache;
pub mod digest;
pub mod exchange;
pub mod tree;
