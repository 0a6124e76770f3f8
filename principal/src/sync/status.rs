//! The status of an Application at the control plane: the cluster's report, and the principal's additions to it.

pub(crate) mod apply;
pub(crate) mod backlog;
pub(crate) mod destinations;
pub(crate) mod duplicate_controller;
pub(crate) mod outages;
pub(crate) mod quiet;
pub(crate) mod rollout_notices;
pub(crate) mod shared_branches;
pub(crate) mod unwritten;
