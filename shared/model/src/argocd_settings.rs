//! What becomes of each setting and parameter of Argo CD on an agent's cluster, and how two installations are compared.
//!
//! [`TABLE`] has a row for each key. The settings that the principal sends, the values of the agent's chart, the comparison and
//! the manual's table all come from it.

mod configuration;
mod form;
mod sources;
mod table;
#[cfg(test)]
mod tests;

pub use self::configuration::{Configuration, Entry, Scope};
use self::form::Form;
pub use self::sources::Sources;
pub use self::table::TABLE;

/// Where a setting is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Place {
    /// The ConfigMap `argocd-cm`.
    Cm,
    /// The ConfigMap `argocd-cmd-params-cm`.
    Params,
    /// A variable of the application controller or the repo-server for which neither ConfigMap has a key.
    Env,
}

impl Place {
    pub const ALL: [Self; 3] = [Self::Cm, Self::Params, Self::Env];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Cm => crate::argocd::SETTINGS,
            Self::Params => "argocd-cmd-params-cm",
            Self::Env => "environment",
        }
    }
}

/// How the control plane's value of a setting reaches a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// The principal sends it to managed agents, and Argo CD follows without a restart.
    Sent,
    /// It is a value of the agent's chart, because Argo CD reads it only when it starts, or because a change needs care.
    Installed,
    /// No component of a cluster reads it.
    ControlPlane,
    /// It describes one installation, so it is neither copied nor compared.
    Local,
}

/// The component of a cluster's Argo CD whose work a setting changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reader {
    Controller,
    /// The setting affects only rendering. This includes keys of `argocd-cm` that the controller passes to the repo-server.
    RepoServer,
    Both,
    Neither,
}

/// One row of [`TABLE`].
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    pub place: Place,
    /// A key that ends in `*` stands for all keys that begin with the rest.
    pub key: &'static str,
    pub treatment: Treatment,
    pub reader: Reader,
    /// What Argo CD uses if the key is not set. Empty if there is no such value, or if the key is not compared.
    pub default: &'static str,
    /// The environment variable through which the reader gets the value.
    pub variable: Option<&'static str>,
    /// The reader's flag that overrides the variable, without its dashes.
    pub flag: Option<&'static str>,
    form: Form,
}

impl Setting {
    /// Returns the first row that matches a key, or `None` if the key is unknown.
    pub fn find(place: Place, key: &str) -> Option<&'static Self> {
        let matches = |pattern: &str| match pattern.strip_suffix('*') {
            Some(prefix) => key.starts_with(prefix),
            None => key == pattern,
        };
        TABLE.iter().find(|setting| setting.place == place && matches(setting.key))
    }

    /// Returns true if a cluster should have the control plane's value.
    pub const fn is_compared(&self) -> bool {
        match self.treatment {
            Treatment::Sent | Treatment::Installed => true,
            Treatment::ControlPlane | Treatment::Local => false,
        }
    }
}

/// Returns true if this key of `argocd-cm` is sent to clusters. Only the principal asks, so agents of earlier releases merge keys
/// that were added to the table, too.
pub fn is_sent(key: &str) -> bool {
    Setting::find(Place::Cm, key).is_some_and(|setting| setting.treatment == Treatment::Sent)
}

/// Returns the environment variable through which Argo CD reads a key, or `None` if there is none or the key is unknown.
pub fn variable(place: Place, key: &str) -> Option<&'static str> {
    Setting::find(place, key)?.variable
}
