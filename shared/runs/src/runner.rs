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
use tiphys_net::headers::{GROUP, USER};

use super::{CommandRequest, Name, Outcome, Wait};

/// Host of requests in a tunnel that are for the runner.
pub const HOST: &str = "runner";
/// Port of a runner in a pod, on loopback.
pub const PORT: u16 = 8505;
/// Socket of a runner on a machine.
pub const SOCKET: &str = "/run/tiphys/runner.sock";
/// Most bytes of input in one request.
pub const MAX_INPUT: usize = 1 << 20;
/// Header with the reason of a pause of the fleet.
pub const PAUSE: HeaderName = HeaderName::from_static("tiphys-pause");
const APPROVER: HeaderName = HeaderName::from_static("tiphys-approver");

/// The sender of a request, as the principal has authenticated it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub user: String,
    pub groups: Vec<String>,
    pub approver: Option<String>,
    /// The reason of a pause that is in force. Only `readOnly` commands start then.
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

    /// Adds the headers that are not empty.
    pub fn write(&self, headers: &mut HeaderMap) {
        let user = Some((USER, &self.user)).filter(|(_, user)| !user.is_empty());
        let groups = self.groups.iter().map(|group| (GROUP, group));
        let others = [(APPROVER, &self.approver), (PAUSE, &self.pause)];
        let others = others.into_iter().filter_map(|(name, text)| Some((name, text.as_ref()?)));
        for (name, text) in user.into_iter().chain(groups).chain(others) {
            // The encoding leaves only characters that a header may have.
            if let Ok(value) = HeaderValue::try_from(utf8_percent_encode(text, NON_ALPHANUMERIC).to_string())
            {
                headers.append(name, value);
            }
        }
    }
}

/// A command file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(default)]
pub struct Command {
    pub name: String,
    pub about: String,
    pub parameters: Vec<String>,
    pub read_only: bool,
    pub approval: bool,
    pub terminal: bool,
    /// It describes a session.
    pub session: bool,
    /// The file cannot be used.
    pub problem: Option<String>,
}

/// The runner's answer to the question whether it would start an order now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// Random id of the folder with its journal.
    pub folder: Name,
    /// A run that is older may have started with an earlier folder.
    pub folder_age_seconds: u64,
    pub read_only: bool,
    /// The command is ended after this time.
    pub timeout_seconds: u64,
    /// `None`: it would.
    pub obstacle: Option<StartError>,
    /// A runner without this field would ignore [`CommandRequest::stdin`].
    #[serde(default)]
    pub knows_stdin: bool,
}

impl Verdict {
    /// Adds the obstacle that an old runner cannot see.
    #[must_use]
    pub fn about(mut self, order: &CommandRequest) -> Self {
        if order.stdin && !self.knows_stdin {
            let message = "the runner is too old for input: upgrade it, or leave out -i".to_owned();
            self.obstacle = Some(StartError { waits_for: None, message });
        }
        self
    }
}

/// The answer to a piece of input. The sender goes on from there, so a request can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Taken {
    /// Of the whole input so far.
    pub bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartError {
    /// `None` if waiting does not help.
    pub waits_for: Option<Wait>,
    pub message: String,
}

/// The one request about a run. It is repeated until its answer has a final state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    pub order: CommandRequest,
    /// From the [`Verdict`]. A runner with another folder answers `unknown`, and starts nothing.
    pub folder: Name,
    pub intent: Intent,
}

/// The effect of a [`Start`]. The runner records its first answer for an id, so a late request changes nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Intent {
    Start,
    /// The time to start is over: a new id is `missed`.
    Ask,
    /// A running command is ended, and a new id is `cancelled`.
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

/// Creates a session and starts it. A session of this name and command is returned as it is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewSession {
    /// Name of the new session.
    pub name: Name,
    /// Name of the command file that describes it.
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

/// A workspace in which commands run: a pod, a container, a folder or a virtual machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Session {
    pub name: Name,
    pub command: Name,
    pub provider: String,
    pub state: SessionState,
    /// The cause of a failure, or the present step.
    #[serde(default)]
    pub message: String,
    pub by: String,
    pub created: Timestamp,
    /// It is destroyed then.
    pub expires: Timestamp,
}

/// A port of a session, with a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Service {
    /// `SESSION.NAME`
    pub name: String,
    /// The file of its session.
    pub command: Name,
    pub port: u16,
    /// `healthy`, `unhealthy` or `stopped`.
    pub state: String,
    #[serde(default)]
    pub message: String,
}
