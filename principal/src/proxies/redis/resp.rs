//! Parses the Redis protocol (RESP) as far as the Redis proxy needs it, without I/O.

pub mod command;
pub mod reply_markers;
