//! Field ownership: server-side apply, and the `managedFields` of all other writes.
//!
//! These are pure functions that compute the next managers and the next object. Their callers store the result.

mod managed;
mod set;
mod shape;
mod update;
mod walk;

pub(crate) use managed::{Managed, Manager, Operation};
pub(crate) use update::{ApplyError, Conflict, Versions, applied, updated};
