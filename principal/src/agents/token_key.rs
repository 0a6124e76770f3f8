//! The source of the key that signs the tokens of agents, and with which principals and sites recognise each other.

use std::path::PathBuf;

/// The source of the JWT signing key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenKey {
    /// The key is in this PEM file.
    File(PathBuf),
    /// The key is in the Secret with this name.
    Secret(String),
    /// The key is generated at each start.
    Generated,
}
