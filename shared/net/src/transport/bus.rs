//! Byte streams through core NATS, for clusters that may reach only a broker. TLS and everything above it run inside, as over
//! TCP.
//!
//! ```text
//! agent                                                        principal
//!   subscribes to tiphys.agent.NAME.ID.down
//!   ── tiphys.connect.NAME, reply to ….down ─────────────────▶ one of a queue group
//!   ◀─ an acknowledgement of nothing ───────────────────────── connects to the broker, subscribes to ….up
//!   ◀─ chunks and acknowledgements ──────────────────────────▶
//! ```
//!
//! Each stream has its own connection to the broker, because the broker cuts off a whole connection that falls behind. The
//! agent's `NAME` is in the subjects only for the broker's permissions: the principal takes identity from TLS and the login.
//! A standby site gets its requests on another subject: see [`Recipient`].

mod broker;
mod flow;
mod listener;
mod options;
mod stream;
mod subjects;

use std::time::Duration;

use futures::StreamExt as _;
use tiphys_core::process::options::Problem;
use tiphys_model::AgentName;
use tokio::time::{Instant, timeout_at};

pub use self::broker::Bus;
pub use self::listener::Listener;
pub(super) use self::listener::Request;
pub use self::options::BusOptions;
use self::stream::Stream;
pub use self::subjects::Recipient;
use self::subjects::Subjects;
use super::tunnel::ByteStream;

/// The reason why a stream through the NATS broker could not be opened, or broke. `broker` is the value of `--bus`.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot reach the broker {broker}: {reason} ({remedy})")]
    Unreachable { broker: String, reason: String, remedy: &'static str },
    #[error("tls with the broker {broker} failed: {reason} ({remedy})")]
    Tls { broker: String, reason: String, remedy: &'static str },
    #[error("the broker {broker} refused the login: check --bus-credentials")]
    Login { broker: String },
    #[error("the broker {broker} is full: {reason} (raise its max_connections)")]
    Full { broker: String, reason: String },
    #[error("the broker's max_payload is {0} bytes: raise it to at least 64KB")]
    SmallPayload(usize),
    #[error("the broker says: {0} (allow this subject for the user of --bus-credentials)")]
    Permission(String),
    #[error("{}; {}", .0.message, .0.remedy)]
    File(Problem),
    #[error("the client certificate's common name is no agent name: give the agent's name with --bus-name")]
    NoName,
    #[error(
        "no principal listens on {subject}: start one of the active site with --bus, in the same NATS account"
    )]
    NobodyListens { subject: String },
    #[error("no standby listens on {subject}: start its principal with --bus, in the same NATS account")]
    NoStandby { subject: String },
    #[error("no principal answered on {subject} within {after:?}: the principal's log says why")]
    NoAnswer { subject: String, after: Duration },
    #[error("the connection to the broker is lost{}", .0.as_ref().map(|said| format!(": {said}")).unwrap_or_default())]
    Lost(Option<String>),
    #[error("the other side has left the broker")]
    PeerGone,
    #[error("the stream through the broker is damaged: {0}")]
    Damaged(#[from] flow::Violation),
}

impl Error {
    /// Returns true if a retry may succeed, and false if options, files or the broker's configuration must change first.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. }
            | Self::Full { .. }
            | Self::NobodyListens { .. }
            | Self::NoStandby { .. }
            | Self::NoAnswer { .. }
            | Self::Lost(_)
            | Self::PeerGone
            | Self::Damaged(_) => true,
            Self::Tls { .. }
            | Self::Login { .. }
            | Self::SmallPayload(_)
            | Self::Permission(_)
            | Self::File(_)
            | Self::NoName => false,
        }
    }
}

/// Opens a stream to one of the principals that listen on the bus as `recipient`. The agent subscribes to a new subject,
/// publishes a request that names it, and waits until `deadline` for a principal's first message.
pub(super) async fn dial(
    bus: &Bus,
    agent: &AgentName,
    recipient: Recipient,
    deadline: Instant,
) -> Result<ByteStream, Error> {
    let subjects = Subjects::random(agent);
    let time_allowed = deadline.saturating_duration_since(Instant::now());
    let subject = recipient.subject(agent.as_str());
    let connected = timeout_at(deadline, bus.connect(agent.as_str())).await;
    let mut connection = connected.map_err(|_| bus.silent("it does not answer"))??;

    let mut messages = connection.subscribe(subjects.down.clone(), None).await?;
    connection.publish(subject.clone(), subjects.down.clone(), Vec::new()).await?;
    let answer = tokio::select! {
        biased;
        fault = connection.fault() => return Err(fault),
        answer = timeout_at(deadline, messages.next()) => answer,
    };

    match answer {
        Err(_) => {
            let after = Duration::from_secs(time_allowed.as_secs_f64().round() as u64);
            Err(Error::NoAnswer { subject: subject.to_string(), after })
        }
        Ok(None) => Err(Error::Lost(None)),
        Ok(Some(answer)) if broker::is_undeliverable(&answer) => match recipient {
            Recipient::Active => Err(Error::NobodyListens { subject: subject.to_string() }),
            Recipient::Standby => Err(Error::NoStandby { subject: subject.to_string() }),
        },
        Ok(Some(_)) => Ok(Stream::new(connection, messages, subjects.down, subjects.up).start()),
    }
}
