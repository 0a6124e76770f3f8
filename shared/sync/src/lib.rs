//! The synchronisation of resources: sessions, the reconciler and Redis. Its rules are in [`tiphys_rules::sync`].
//!
//! ```text
//! informer ─▶ outbound ─▶ outbox ══ stream ══▶ inbox ─▶ inbound ─▶ reconciler ─▶ backend
//!             (either    (rules)    (session)   (rules)  (either
//!              side)                                      side)
//! ```
//!
//! A module never calls one that stands left of it in the diagram.

pub mod backend;
pub mod concurrency_limit;
pub mod reconciler;
pub mod redis;
pub mod session;
