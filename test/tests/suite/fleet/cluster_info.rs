//! The reports of clusters about themselves.

pub(crate) mod cluster_view;
pub(crate) mod stalls;
pub(crate) mod versions;
