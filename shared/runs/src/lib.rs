//! Remote commands: the messages between operators, principals and runners, and the record of a run.
//!
//! ```text
//! operator ── Request ─▶ principal ── Start ─▶ agent ─▶ runner
//!          ◀── View ───     Run     ◀─ Outcome ─────────
//! ```

mod earlier_releases;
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
use tiphys_model::AgentName;
use tiphys_model::agent::is_dns_label;

pub use self::record::{GRACE, Report, Run};
pub use self::request::{Again, MAX_AGENTS, MAX_ORDER, Plan, Request, Selection, length};

/// Exit code of a command that was ended at its timeout.
pub const TIMED_OUT: i32 = 124;
/// Exit code of a command that has succeeded, but has left processes behind that had to be ended.
pub const LEFT_BEHIND: u8 = 123;
/// Exit code of `tiphys run` if the command did not finish on every selected agent, or if the CLI itself failed, for example to
/// start the run or to fetch its output.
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

    /// Returns the default ID of the run that repeats the run with this ID. It is derived from this ID by a hash, so a second
    /// `tiphys runs again` finds the first repetition, and starts nothing.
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
    /// The name of the command's file at the runner. With `session`, it is the file that describes the session.
    pub command: Name,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub parameters: BTreeMap<String, String>,
    /// The words that replace `{args}` in the command's file. With `session`, they are the program and its arguments.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub args: Vec<String>,
    /// A timeout that is shorter than the one in the command's file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
    /// The command gets a terminal of this width and height.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terminal: Option<[u16; 2]>,
    /// True if the command gets the caller's standard input, without a terminal.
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

/// The state of a run at one agent. All states except `waiting` and `running` are final.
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
    /// The runner has been asked to start the command, or is about to be asked.
    Running,
    /// The command has ended with an exit code.
    Finished,
    Refused,
    /// The command did not start in the time that was allowed for that.
    Missed,
    Cancelled,
    /// The command may have started, but its outcome is lost. Cancelling the run asks the runner once more.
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
    /// The agent's runner does not answer, has no room, or must first carry out an earlier queued run.
    Runner,
}

/// The state and the result of a run at one agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Outcome {
    pub state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<Wait>,
    /// The cause of this state, with a remedy. It never contains output of the command, because reading that needs another
    /// permission.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The command's exit code. It is 128 plus the signal's number if a signal ended the command, and 124 after its timeout.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Number of bytes of standard output that are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// Number of bytes of standard error that are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_bytes: Option<u64>,
    /// False if a part of the output is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub complete: Option<bool>,
    /// When the command started, by the runner's clock. If this is unset in a final state other than `unknown`, the command
    /// never started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub seconds: Option<f64>,
    /// The digest of the command's file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The runner's permission to start the command. Only the stored record has it, while the state is `running`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub claim: Option<Claim>,
    /// Since when the agent has been disconnected while its command is running. The stored record does not have this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub away_since: Option<Timestamp>,
}

/// The permission for one runner to start a command. It is recorded before the runner hears of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Claim {
    /// The ID of the directory with the runner's journal.
    pub folder: Name,
    /// The command must start before this time.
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

    /// Returns true if the command has run and exited with 0.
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

    /// Returns true if the command exited with another code than 0, was cancelled after its start, or has an unknown outcome. A
    /// command that never started, such as a refused or missed one, is no failure.
    pub fn is_failure(&self) -> bool {
        match self.state {
            State::Waiting | State::Running | State::Refused | State::Missed => false,
            State::Finished => !self.is_ok(),
            State::Cancelled => self.started.is_some(),
            State::Unknown => true,
        }
    }
}

/// A run as operators see it. In a list of runs, `agents` is left out. While a run is followed, each update has only the agents
/// that have changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct View {
    pub id: Name,
    pub command: Name,
    /// The request that each runner gets. It is left out in a list of runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<CommandRequest>,
    pub by: String,
    #[serde(default)]
    pub reason: String,
    pub created: Timestamp,
    /// Disconnected and paused agents can still start the command until this time.
    #[serde(default)]
    pub until: Option<Timestamp>,
    #[serde(default)]
    pub approved_by: Option<String>,
    #[serde(default)]
    pub cancelled_by: Option<String>,
    /// True if the stored record was edited, or signed with a key that is gone. No other field can be trusted then.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub invalid_signature: bool,
    pub total: usize,
    pub counts: BTreeMap<State, usize>,
    /// Number of agents at which the command has finished with an exit code other than 0.
    pub failed: usize,
    /// True if all runners that answered have the command as `readOnly`. Only the answer to a dry run has this field.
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
    /// Why the agent's sessions could not be listed.
    pub problem: Option<String>,
}

/// A command, and the agents that have it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Offered {
    /// The name of the command. It is unset for agents whose commands are not known, and `about` then says why.
    pub command: Option<String>,
    pub about: String,
    pub agents: Vec<AgentName>,
}
