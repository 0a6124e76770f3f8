//! The options that `agent/reload` can change, and the defaults of a cluster.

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

/// An upgrade must neither lock a cluster's clients out, nor show its registrations to other clusters. Charts cannot tell an
/// upgrade when Argo CD renders them, so the cluster remembers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Defaults {
    /// No token is made, and registered services are not exported.
    First,
    Second,
}

impl Defaults {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::First => "1",
            Self::Second => "2",
        }
    }
}
