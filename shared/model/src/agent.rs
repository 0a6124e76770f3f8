use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The name of an agent. It must be a DNS-1123 label, because the control plane has a namespace of the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct AgentName(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("agent name {name:?} is not a DNS-1123 label (1 to 63 of a-z, 0-9 and -, no - at either end)")]
pub struct InvalidName {
    name: String,
}

impl AgentName {
    pub fn new(name: impl Into<String>) -> Result<Self, InvalidName> {
        let name = name.into();
        if name.len() <= 63 && is_dns_label(&name) {
            Ok(Self(name))
        } else {
            Err(InvalidName { name: name.chars().take(80).collect() })
        }
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Lists agents for a message: the first three by name, and the others by their number, as in `a, b, c and 5 more`.
/// Four are all named, because "and 1 more" would be no shorter.
pub fn some_of<'a>(agents: impl IntoIterator<Item = &'a AgentName>) -> String {
    const NAMED: usize = 3;
    let names: Vec<&str> = agents.into_iter().map(AgentName::as_str).collect();
    if names.len() <= NAMED + 1 {
        return names.join(", ");
    }
    format!("{} and {} more", names[..NAMED].join(", "), names.len() - NAMED)
}

/// Checks the characters of a DNS-1123 label, but not its maximum length.
pub fn is_dns_label(text: &str) -> bool {
    !text.is_empty()
        && text.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-')
        && !text.starts_with('-')
        && !text.ends_with('-')
}

impl fmt::Display for AgentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for AgentName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::new(text)
    }
}

impl<'de> Deserialize<'de> for AgentName {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

/// The mode of an agent, which decides whether the control plane or the cluster owns the Argo CD resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// The control plane owns specs, the cluster owns status.
    Managed,
    /// The cluster owns everything; the control plane holds a read-only copy.
    Autonomous,
}

impl Mode {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Managed => "managed",
            Self::Autonomous => "autonomous",
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("mode {0:?} is neither \"managed\" nor \"autonomous\"")]
pub struct InvalidMode(String);

impl FromStr for Mode {
    type Err = InvalidMode;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "managed" => Ok(Self::Managed),
            "autonomous" => Ok(Self::Autonomous),
            other => Err(InvalidMode(other.chars().take(80).collect())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_agent_names_are_refused() {
        for bad in ["", "-a", "a-", "A", "a.b", "a/b", "a_b", "..", "a b", "ä", &"a".repeat(64)] {
            assert!(AgentName::new(bad).is_err(), "{bad:?} was accepted");
        }
        for good in ["a", "agent-managed", "0", &"a".repeat(63)] {
            assert_eq!(AgentName::new(good).unwrap().as_str(), good);
        }
    }
}
