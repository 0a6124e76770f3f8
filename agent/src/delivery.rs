//! When a change may take effect on this cluster. Rollouts have no part here, because the principal decides them.

pub(crate) mod dependencies;
pub mod pause;
