//! The formats that principal and agent share to serve clusters without Git access. Without I/O.
//!
//! ```text
//! application controller ─▶ agent ══ name of an Application ══▶ principal ─▶ repo-server
//!                             └─ Secrets ◀══ all its sources ═══┘
//! ```

pub mod integrity;
pub mod packed;
pub mod schema;
pub mod source;

/// Maximum size of the manifests of one source, in bytes. Argo CD's components have the same limit by default.
pub const MAX_SIZE: usize = 100 << 20;
