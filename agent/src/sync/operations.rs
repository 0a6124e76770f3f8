//! Requests to this cluster's Argo CD: syncs, terminations and refreshes.

pub(crate) mod inbound;
pub(crate) mod late_applications;
