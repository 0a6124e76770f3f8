//! The names of a child process, in the output and in the directory of logs.

use std::fmt;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// Counted from 1.
    Principal(usize),
    Agent(String),
}

impl Role {
    pub(super) fn is_principal(&self) -> bool {
        matches!(self, Self::Principal(_))
    }

    /// For the line about its start.
    pub(super) fn heading(&self) -> String {
        match self {
            Self::Principal(_) => self.to_string(),
            Self::Agent(name) => format!("Agent: {}", capitalised(name)),
        }
    }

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
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}
