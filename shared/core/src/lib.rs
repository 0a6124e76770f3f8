//! Data types, the basics of every process, and certificates, keys and tokens.

pub mod body;
pub mod clock;
pub mod gzip;
pub mod model;
pub mod process;
pub mod security;
pub mod text;
pub mod value;
mod wrapped_stream;
