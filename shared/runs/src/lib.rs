//! Remote commands: the messages between operators, principals and runners, and the record of a run.
//!
//! ```text
//! operator ── Request ─▶ principal ── Order ─▶ agent ─▶ runner
//!          ◀── View ───     Run     ◀─ Outcome ─────────
//! ```

mod record;
mod request;
pub mod runner;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Not;
use std::str::FromStr;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use strum::{IntoStaticStr, VariantArray};
use tiphys_core::model::AgentName;
use tiphys_core::model::agent::is_dns_label;

pub use self::record::{GRACE, Report, Run};
pub use self::request::{Again, MAX_AGENTS, MAX_ORDER, Plan, Request, Selection, length};

/// Exit code of a command that was ended at its timeout.
pub const TIMED_OUT: i32 = 124;
/// Exit code of a command that has succeeded, but has left processes behind that had to be ended.
pub const LEFT_BEHIND: u8 = 123;
/// Exit code of `tiphys run` if the command did not run everywhere.
pub const NOT_RUN: u8 = 125;

/// Name of a run, a command or a session. It is safe in paths of files and URLs, and in names of objects.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema,
)]
#[serde(try_from = "String")]
pub struct Name(String);

impl Name {
    const MAX_LENGTH: usize = 48;

    /// Returns a random name of ten letters and digits, which avoids characters that look alike.
    pub fn random() -> Self {
        Self::from_bits(uuid::Uuid::new_v4().as_u128())
    }

    /// Returns the ID of the run that repeats this one. It is always the same, so that a second `again` starts nothing.
    pub fn again(&self) -> Self {
        Self::from_bits(Sha256::digest(&self.0).iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte)))
    }

    fn from_bits(bits: u128) -> Self {
        const LETTERS: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";
        Self((0..10).map(|place| char::from(LETTERS[(bits >> (5 * place)) as usize % 32])).collect())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        if text.len() <= Self::MAX_LENGTH && is_dns_label(&text) {
            return Ok(Self(text));
        }
        let shown: String = text.chars().take(80).collect();
        Err(format!(
            "{shown:?} is not a name: use 1 to {} of a-z, 0-9 and -, no - at either end",
            Self::MAX_LENGTH
        ))
    }
}

impl FromStr for Name {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.to_owned().try_into()
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The command that each agent of a run is asked to start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct CommandRequest {
    /// Name of its file at the runner. With `session`, the file of the session.
    pub command: Name,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// The words for `{args}`. With `session`, the program and its arguments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// Less than the file allows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
    /// The command gets a terminal of this width and height.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<[u16; 2]>,
    /// Its standard input is that of the caller, without a terminal.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub stdin: bool,
    /// The command runs inside this session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<Name>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

impl CommandRequest {
    pub fn new(command: Name) -> Self {
        Self {
            command,
            parameters: BTreeMap::new(),
            args: Vec::new(),
            timeout_seconds: None,
            terminal: None,
            stdin: false,
            session: None,
            reason: String::new(),
        }
    }
}

/// State of a run at one agent. All but the first two are final.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    IntoStaticStr,
    VariantArray,
    schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum State {
    #[default]
    Waiting,
    /// The runner has been asked, or is about to be.
    Running,
    /// It has an exit code.
    Finished,
    Refused,
    /// The time to start it is over.
    Missed,
    Cancelled,
    /// It may have started, and its outcome is lost. A cancellation asks the runner once more.
    Unknown,
}

impl State {
    pub const ALL: &[Self] = Self::VARIANTS;

    pub fn is_final(self) -> bool {
        !matches!(self, Self::Waiting | Self::Running)
    }

    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The reason for which an agent waits, if it is not just its turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Wait {
    /// The agent is not connected.
    Away,
    /// The fleet is paused.
    Pause,
    /// A second person has to approve the run.
    Approval,
    /// Its runner does not answer, has no room, or has an earlier queued run.
    Runner,
}

/// The part of one agent in a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Outcome {
    pub state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<Wait>,
    /// Cause and remedy. It never has output of the command, which needs another right.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// 128 and the signal, if one ended the command; [`TIMED_OUT`] after its timeout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Length of the standard output as it is kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The same for standard error.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_bytes: Option<u64>,
    /// False if output is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub complete: Option<bool>,
    /// By the runner's clock. In a final state other than `unknown`, `None` means that it never started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds: Option<f64>,
    /// Digest of the command's file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// While it is running: the id of the runner's folder, and the end of the time to start.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<Claim>,
    /// In views: the agent is not connected while the command runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub away_since: Option<Timestamp>,
}

/// Permission for one runner to start a command. It is recorded before the runner hears of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Claim {
    pub folder: Name,
    pub until: Timestamp,
    pub timeout_seconds: u64,
}

impl Outcome {
    pub fn new(state: State, message: impl Into<String>) -> Self {
        Self { state, message: message.into(), ..Self::default() }
    }

    pub fn waiting(wait: Wait, message: impl Into<String>) -> Self {
        Self { waits_for: Some(wait), ..Self::new(State::Waiting, message) }
    }

    pub fn is_ok(&self) -> bool {
        self.state == State::Finished && self.exit_code == Some(0)
    }

    /// Returns the word that users see for the outcome: its state, but `ok` or `failed` for a finished command.
    pub fn word(&self) -> &'static str {
        match self.state {
            State::Finished if self.is_ok() => "ok",
            State::Finished => "failed",
            state => state.as_str(),
        }
    }

    /// Returns true if the command started and did not succeed, or if its outcome is unknown.
    pub fn is_failure(&self) -> bool {
        match self.state {
            State::Waiting | State::Running | State::Refused | State::Missed => false,
            State::Finished => !self.is_ok(),
            State::Cancelled => self.started.is_some(),
            State::Unknown => true,
        }
    }
}

/// A run as operators see it. Lists have it without `agents`; a followed run has only the agents that changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    pub id: Name,
    pub command: Name,
    /// Missing from lists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<CommandRequest>,
    pub by: String,
    #[serde(default)]
    pub reason: String,
    pub created: Timestamp,
    /// Agents that are away or paused start until then.
    #[serde(default)]
    pub until: Option<Timestamp>,
    #[serde(default)]
    pub approved_by: Option<String>,
    #[serde(default)]
    pub cancelled_by: Option<String>,
    /// The record was edited, or signed with a key that is gone. No other field is proven then.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub invalid_signature: bool,
    pub total: usize,
    pub counts: BTreeMap<State, usize>,
    /// The finished ones whose exit code is not 0.
    pub failed: usize,
    /// Only for a check: all runners that answered have the command as `readOnly`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub agents: BTreeMap<AgentName, Outcome>,
}

impl View {
    pub fn is_final(&self) -> bool {
        self.counts.keys().all(|state| state.is_final())
    }
}

/// The sessions of one agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct AgentSessions {
    pub agent: AgentName,
    pub sessions: Vec<runner::Session>,
    /// The reason for which they are not known.
    pub problem: Option<String>,
}

/// A command, and the agents that have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Offered {
    /// `None` for agents whose commands are not known. `about` says why.
    pub command: Option<String>,
    pub about: String,
    pub agents: Vec<AgentName>,
}
