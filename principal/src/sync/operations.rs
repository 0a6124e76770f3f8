//! Users' requests to a cluster's Argo CD: syncs, terminations and refreshes.

pub(crate) mod ids;
pub(crate) mod requests;
