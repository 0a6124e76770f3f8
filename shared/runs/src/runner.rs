//! The runner's API. Agents pass requests to it unchanged, but for the [`Caller`].
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /commands` | | a list of [`Command`] |
//! | `POST /check` | [`CommandRequest`] | [`Verdict`] |
//! | `PUT /runs/ID` | [`Start`] | lines with an [`Outcome`], up to a final one; 429 if there is no room |
//! | `GET /runs`, `GET\|DELETE /runs/ID` | | the newest [`Entry`]s; one |
//! | `GET /runs/ID/output?stream=stdout\|stderr\|cast&from=N&tail=N&follow` | | bytes |
//! | `POST /runs/ID/input?sender=ID&from=N&end` | up to [`MAX_INPUT`] bytes | [`Taken`] |
//! | `GET /runs/ID/terminal?from=N` | | WebSocket with the channels of `kubectl exec` |
//! | `GET\|POST /sessions` | [`NewSession`] | a list of [`Session`]; one |
//! | `GET\|DELETE /sessions/NAME`, `POST /sessions/NAME/start\|stop\|extend?ttl=` | | [`Session`] |
//! | `GET /services[/NAME]`, `POST /services/NAME/start\|stop\|update` | | a list of [`Service`]; one |
//! | `GET /system/status\|info\|health` | | an object |
//!
//! Errors have `{"status": "error", "message": …}`. Requests about one run, session or service take `?command=NAME`, and
//! get 404 if it belongs to another command: the principal has checked the permission for this one.

use http::{HeaderMap, HeaderName, HeaderValue};
use jiff::Timestamp;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use tiphys_model::headers::{GROUP, USER};

use super::{CommandRequest, Name, Outcome, Wait, earlier_releases};

/// The host name that marks a request in an agent's tunnel as one for the runner.
pub const HOST: &str = "runner";
/// The loopback port on which a runner listens in a pod.
pub const PORT: u16 = 8505;
/// The Unix socket on which a runner listens if it runs directly on a host, and not in a pod.
pub const SOCKET: &str = "/run/tiphys/runner.sock";
/// Maximum number of bytes of standard input in one request.
pub const MAX_INPUT: usize = 1 << 20;
/// The header that tells a runner that the fleet is paused. Its value is the reason of the pause.
pub const PAUSE: HeaderName = HeaderName::from_static("tiphys-pause");
const APPROVER: HeaderName = HeaderName::from_static("tiphys-approver");

/// The user on whose behalf a request reaches a runner, as the principal has authenticated them, with the run's approval and any
/// pause. It travels in the request's headers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub user: String,
    pub groups: Vec<String>,
    /// The second user, who has approved the run, or `None` if it has no approval.
    pub approver: Option<String>,
    /// The reason of a pause that is in force, or `None` without one. Only `readOnly` commands start during a pause.
    pub pause: Option<String>,
}

impl Caller {
    pub fn read(headers: &HeaderMap) -> Self {
        let text = |value: &HeaderValue| percent_decode(value.as_bytes()).decode_utf8_lossy().into_owned();
        Self {
            user: headers.get(USER).map(text).unwrap_or_default(),
            groups: headers.get_all(GROUP).iter().map(text).collect(),
            approver: headers.get(APPROVER).map(text),
            pause: headers.get(PAUSE).map(text),
        }
    }

    /// Adds the caller to the headers of a request, percent-encoded. An empty user and absent values are left out.
    pub fn write(&self, headers: &mut HeaderMap) {
        let mut append = |name: HeaderName, text: &str| {
            // This cannot fail, because the encoding leaves only characters that a header may have.
            if let Ok(value) = HeaderValue::try_from(utf8_percent_encode(text, NON_ALPHANUMERIC).to_string())
            {
                headers.append(name, value);
            }
        };
        if !self.user.is_empty() {
            append(USER, &self.user);
        }
        for group in &self.groups {
            append(GROUP, group);
        }
        if let Some(approver) = &self.approver {
            append(APPROVER, approver);
        }
        if let Some(pause) = &self.pause {
            append(PAUSE, pause);
        }
    }
}

/// A summary of one command file of a runner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Command {
    pub name: String,
    pub about: String,
    pub parameters: Vec<String>,
    pub read_only: bool,
    pub approval: bool,
    pub terminal: bool,
    /// True if the file describes a session instead of a single command.
    pub session: bool,
    /// Why the file cannot be used, if it has a mistake.
    pub problem: Option<String>,
}

/// A runner's answer to the question whether it would start a command now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The random ID of the directory with the runner's journal.
    pub folder: Name,
    /// The age of that directory. A run that is older may have started before, without a trace in this journal.
    pub folder_age_seconds: u64,
    /// True if the command's file declares it `readOnly`, so that it may run during a pause, and may be repeated.
    pub read_only: bool,
    /// How long the command may run after its start before the runner ends it.
    pub timeout_seconds: u64,
    /// Why the runner would not start the command, or `None` if it would.
    pub obstacle: Option<StartError>,
    /// True if the runner supports [`CommandRequest::stdin`]. Older runners lack this field, and would ignore the input.
    #[serde(default)]
    pub knows_stdin: bool,
}

impl Verdict {
    /// Turns the verdict into a refusal if the command needs standard input, and the runner is too old to support that.
    #[must_use]
    pub fn about(mut self, order: &CommandRequest) -> Self {
        if let Some(message) = earlier_releases::refusal_of_stdin(order.stdin, self.knows_stdin) {
            self.obstacle = Some(StartError { waits_for: None, message: message.to_owned() });
        }
        self
    }
}

/// A runner's answer to a piece of standard input. The sender continues at this position, so a request is safe to repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Taken {
    /// Number of bytes that the runner has taken of the whole input so far.
    pub bytes: u64,
}

/// The reason for which a command cannot start at an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartError {
    /// The condition that has to change before the command can start. With `None`, waiting does not help, and the command is
    /// refused at this agent.
    pub waits_for: Option<Wait>,
    pub message: String,
}

/// The request that starts, follows or cancels a run at a runner. It is repeated until its answer has a final state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    pub order: CommandRequest,
    /// The ID of the runner's directory, from its [`Verdict`]. A runner with another directory answers `unknown`, and starts nothing.
    pub folder: Name,
    pub intent: Intent,
}

/// The purpose of a [`Start`]: to start the command, only to ask for its outcome, or to cancel it. The runner records its first
/// answer for a run's ID, so a request to start that arrives after one of the others starts nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Intent {
    /// Start the command, unless the runner knows the run already.
    Start,
    /// Only report the outcome, because the time to start is over. A run that the runner does not know becomes `missed`.
    Ask,
    /// End the command if it is running. A run that the runner does not know becomes `cancelled`.
    Cancel,
}

/// A run in the runner's journal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Entry {
    pub id: Name,
    pub order: CommandRequest,
    pub by: String,
    pub approved_by: Option<String>,
    pub created: Timestamp,
    pub outcome: Outcome,
}

/// The request to create and start a session. If a session with this name and command exists, it is returned as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSession {
    /// Name of the new session.
    pub name: Name,
    /// Name of the command file that describes the session.
    pub command: Name,
}

#[derive(
    Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, schemars::JsonSchema,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum SessionState {
    Creating,
    Created,
    Running,
    Stopping,
    Stopped,
    Destroying,
    Gone,
    Failed,
}

/// A workspace in which commands run: a pod, a container, a directory or a virtual machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Session {
    pub name: Name,
    pub command: Name,
    pub provider: String,
    pub state: SessionState,
    /// The cause of a failure, or the step that the runner is carrying out.
    #[serde(default)]
    pub message: String,
    pub by: String,
    pub created: Timestamp,
    /// When the session is destroyed.
    pub expires: Timestamp,
}

/// A port of a session, with the result of its health check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Service {
    /// The name of the service, in the form `SESSION.NAME`.
    pub name: String,
    /// Name of the command file that describes the service's session.
    pub command: Name,
    pub port: u16,
    /// `healthy`, `unhealthy` or `stopped`.
    pub state: String,
    #[serde(default)]
    pub message: String,
}
