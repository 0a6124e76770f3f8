//! The names of a child process, in the output and in the directory of logs.

use std::fmt;

/// Identifies a child process: a principal by its number, or an agent by its name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Principals are numbered from 1.
    Principal(usize),
    Agent(String),
}

impl Role {
    pub(super) fn is_principal(&self) -> bool {
        matches!(self, Self::Principal(_))
    }

    /// Returns the name of the process in the line that announces its start.
    pub(super) fn heading(&self) -> String {
        match self {
            Self::Principal(_) => self.to_string(),
            Self::Agent(name) => format!("Agent: {}", capitalised(name)),
        }
    }

    /// Returns the name that the process' log, pid file and kubeconfig share before their extensions, such as `principal-1`.
    pub(super) fn file_stem(&self) -> String {
        match self {
            Self::Principal(number) => format!("principal-{number}"),
            Self::Agent(name) => format!("agent-{name}"),
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Principal(number) => write!(f, "Principal {number}"),
            Self::Agent(name) => write!(f, "Agent {}", capitalised(name)),
        }
    }
}

pub(super) fn capitalised(name: &str) -> String {
    let mut letters = name.chars();
    let Some(first) = letters.next() else { return String::new() };
    first.to_uppercase().chain(letters).collect()
}
