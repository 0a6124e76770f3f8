//! The synchronisation of resources: rules, sessions, the reconciler, Redis and pauses.
//!
//! ```text
//! informer ─▶ outbound ─▶ outbox ══ stream ══▶ inbox ─▶ inbound ─▶ reconciler ─▶ backend
//!             (either    (protocol) (session) (protocol) (either
//!              side)                                      side)
//! ```
//!
//! A module never calls one that stands left of it in the diagram.

pub mod backend;
mod earlier_releases;
pub mod pause;
pub mod protocol;
pub mod reconciler;
pub mod redis;
pub mod session;
