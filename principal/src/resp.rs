//! Redis' protocol, as far as the Redis proxy must read it. No I/O.

pub mod command;
pub mod reply_markers;
