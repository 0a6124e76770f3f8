//! When a change may go to a cluster. The order between Applications has no part here, because the agent keeps it.

pub(crate) mod pause;
pub(crate) mod rollouts;
