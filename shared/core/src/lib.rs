//! The basics of every process, and certificates, keys and tokens.

pub mod body;
pub mod clock;
pub mod process;
pub mod security;
pub mod text_file;
mod wrapped_stream;
