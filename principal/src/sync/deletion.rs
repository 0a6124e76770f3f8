//! Whether and when a deletion at the control plane reaches a cluster.
//!
//! The [`ledger`] has the open questions, the decisions and the held copies, and every part of the synchronisation consults it.
//! The [`controller`] answers its questions, stores its decisions, and carries them out.

pub(crate) mod catalog_keys;
pub(crate) mod controller;
pub(crate) mod delays;
pub(crate) mod ledger;
pub(crate) mod project_finalizer;
