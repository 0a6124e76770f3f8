//! The source of the key that signs the tokens of agents, and with which principals and sites recognise each other.

use std::path::PathBuf;

/// Where the principal gets the key that signs agents' tokens: from a file, from a Secret, or by generating one at each start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenKey {
    /// The key is in this PEM file.
    File(PathBuf),
    /// The key is in the Secret with this name.
    Secret(String),
    /// The key is generated at each start and stored nowhere, so a restart invalidates all tokens.
    Generated,
}
