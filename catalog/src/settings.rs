//! The options that `agent/reload` can change.

use std::time::Duration;

use tiphys_core::security::secret::Secret;

use crate::index::ExportPolicy;

#[derive(Clone, Debug, Default)]
pub struct Settings {
    pub access: Access,
    /// Of a check that names none. Without it, such a check is refused, as in Consul.
    pub check_interval: Option<Duration>,
    pub exports: ExportPolicy,
}

/// The callers that the API serves.
#[derive(Clone, Debug, Default)]
pub enum Access {
    /// Those that name the server by an address or as `localhost`. Under a name of its own, a web page could read keys.
    #[default]
    Loopback,
    Token(Secret),
    /// Those with the token in the Secret of this name; none until it is read.
    TokenInSecret(String),
    Anonymous,
}

/// Reads the options again, or says why they cannot be used.
pub type Reload = Box<dyn Fn() -> Result<Settings, String> + Send + Sync>;
