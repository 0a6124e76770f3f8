//! The status of an Application at the control plane: the cluster's report, and the principal's overlay.
//!
//! ```text
//! outages, destinations, pauses, rollouts, deletions ─▶ facts ─▶ overlay (decides) ─▶ writer
//!                                       the agent's report ─────▶
//! ```
//!
//! A feature never writes a status. It supplies a fact, and puts the Application into the `StatusQueue` when that changes.

pub(crate) mod apply;
pub(crate) mod destinations;
pub(crate) mod duplicate_controller;
pub(crate) mod facts;
pub(crate) mod outages;
pub(crate) mod overlay;
pub(crate) mod quiet;
pub(crate) mod rendering_gaps;
pub(crate) mod shared_branches;
pub(crate) mod substitute;
mod two_owners;
pub(crate) mod unwritten;
pub(crate) mod writer;
