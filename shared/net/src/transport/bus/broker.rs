//! Connections to the broker, with the client library set up for byte streams.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_nats::{
    Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, Message, ServerAddr, ServerError,
    StatusCode, Subject, Subscriber,
};
use tiphys_core::model::AgentName;
use tiphys_core::process::options::{Problem, read_text};
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, TlsCredentials};
use tokio::sync::mpsc;

use super::flow::MAX_MESSAGES;
use super::{Error, subjects};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// A broker that is silent for three of these counts as lost.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// In bytes. The largest chunk that is sent fits into it.
const MIN_PAYLOAD: usize = 64 << 10;
/// Messages that wait for the connection.
const SEND_QUEUE: usize = 16;
/// In bytes. It grows with the messages.
const READ_BUFFER: u16 = 4 << 10;

/// How to reach the broker. The files are read for each connection, so they can be replaced at any time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bus {
    pub(super) servers: Arc<[ServerAddr]>,
    pub(super) ca: Option<PathBuf>,
    pub(super) credentials: Option<PathBuf>,
    pub(super) name: Option<AgentName>,
}

impl fmt::Display for Bus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.servers.iter().map(ServerAddr::as_url_str).collect::<Vec<_>>().join(","))
    }
}

impl Bus {
    /// With the agent's name in subjects. By default that is the common name of its certificate.
    #[must_use]
    pub fn named(self, name: AgentName) -> Self {
        Self { name: Some(name), ..self }
    }

    pub(in crate::transport) fn name(&self, tls: Option<&ClientTls>) -> Result<AgentName, Error> {
        let certified = || tls?.certificate().borrow().as_ref()?.common_name.as_ref()?.parse().ok();
        self.name.clone().or_else(certified).ok_or(Error::NoName)
    }

    pub(super) fn uses_tls(&self) -> bool {
        self.ca.is_some() || self.servers.iter().any(ServerAddr::tls_required)
    }

    /// # Errors
    /// If the file of the CA or of the credentials cannot be used.
    pub fn check_files(&self) -> Result<(), Problem> {
        self.with_files().map(drop)
    }

    fn with_files(&self) -> Result<ConnectOptions, Problem> {
        // Without this, a false broker could decline TLS and get the password.
        let mut options = ConnectOptions::new().require_tls(self.uses_tls());
        if let Some(path) = &self.ca {
            options = with_ca(options, path)?;
        }
        match &self.credentials {
            Some(path) => with_credentials(options, path),
            None => Ok(options),
        }
    }

    /// Tries the servers in random order. `client` is shown in the broker's list of connections.
    pub(super) async fn connect(&self, client: &str) -> Result<Connection, Error> {
        let mut servers: Vec<_> = self.servers.iter().collect();
        fastrand::shuffle(&mut servers);
        let mut failure = None;
        for server in servers {
            match self.connect_to(server, client).await {
                Ok(connection) => return Ok(connection),
                // The refusal of a server that runs says more.
                Err(Error::Unreachable { .. }) if failure.is_some() => {}
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or(Error::Lost(None)))
    }

    async fn connect_to(&self, server: &ServerAddr, client: &str) -> Result<Connection, Error> {
        let (sender, faults) = mpsc::channel(1);
        let options = self.with_files().map_err(Error::File)?;
        let connecting = options
            .name(format!("tiphys {client}"))
            .connection_timeout(CONNECT_TIMEOUT)
            .ping_interval(PING_INTERVAL)
            .client_capacity(SEND_QUEUE)
            .subscription_capacity(MAX_MESSAGES)
            .read_buffer_capacity(READ_BUFFER)
            .ignore_discovered_servers()
            // 0 means without end, and the first attempt counts, too. No stream survives a reconnection.
            .max_reconnects(1)
            .event_callback(move |event| {
                // The first fault ends the connection's use, so further ones need no room.
                _ = fault(event).map(|fault| sender.try_send(fault));
                std::future::ready(())
            })
            .connect(server);
        let client = Box::pin(connecting).await.map_err(|error| self.explain(&error))?;
        if client.max_payload() < MIN_PAYLOAD {
            return Err(Error::SmallPayload(client.max_payload()));
        }
        Ok(Connection { client, faults })
    }

    pub(super) fn unreachable(&self, reason: &str) -> Error {
        Error::Unreachable { broker: self.to_string(), reason: reason.to_owned() }
    }

    fn explain(&self, error: &ConnectError) -> Error {
        let (broker, reason) = (self.to_string(), error.to_string());
        match error.kind() {
            ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
                Error::Login { broker }
            }
            // The library reports a failed handshake as an error of I/O.
            ConnectErrorKind::Io if reason.contains("certificate") => Error::Tls { broker, reason },
            ConnectErrorKind::Io if reason.contains("maximum") => Error::Full { broker, reason },
            ConnectErrorKind::Tls => Error::Tls { broker, reason },
            _ => self.unreachable(&reason),
        }
    }
}

fn with_ca(options: ConnectOptions, path: &Path) -> Result<ConnectOptions, Problem> {
    let pem = TlsCredentials::ca_only(read_text("--bus-ca", path)?);
    let tls =
        ClientTls::new(&pem, Policy { alpn: Alpn::None, ..Policy::default() }, false).map_err(|error| {
            Problem::new(
                format!("--bus-ca: {}: {error}", path.display()),
                "give the broker's CA in PEM format",
            )
        })?;
    // The library reads only plain PEM, but with a finished configuration it parses all CAs of the system for each connection.
    let is_plain = std::fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"-----BEGIN "));
    Ok(match is_plain {
        true => options.add_root_certificates(path.to_owned()),
        false => options.tls_client_config(Arc::unwrap_or_clone(tls.current())),
    })
}

/// No error quotes the file.
fn with_credentials(options: ConnectOptions, path: &Path) -> Result<ConnectOptions, Problem> {
    let text = read_text("--bus-credentials", path)?;
    let text = text.trim();
    let options = match text.split_once(':') {
        _ if text.contains("BEGIN NATS USER JWT") => options.credentials(&format!("{text}\n")).ok(),
        _ if text.is_empty() || text.contains('\n') => None,
        Some((user, password)) => Some(options.user_and_password(user.to_owned(), password.to_owned())),
        None => Some(options.token(text.to_owned())),
    };
    options.ok_or_else(|| {
        Problem::new(
            format!("--bus-credentials: {} holds no credentials", path.display()),
            "give a .creds file of NATS, or a file with one line: USER:PASSWORD, or a token",
        )
    })
}

/// The library reports these only as events: publishing without permission succeeds.
fn fault(event: Event) -> Option<Error> {
    match event {
        Event::ServerError(ServerError::Other(said)) if said.starts_with("Permissions Violation") => {
            Some(Error::Permission(subjects::without_id(&said)))
        }
        Event::ServerError(said) => Some(Error::Lost(Some(said.to_string()))),
        Event::Disconnected | Event::Closed => Some(Error::Lost(None)),
        // A stream notices dropped messages by their numbers.
        Event::SlowConsumer(_) | Event::ClientError(_) => None,
        Event::Connected | Event::LameDuckMode | Event::Draining => None,
    }
}

/// The broker's answer to a message that nobody has subscribed to.
pub(super) fn is_undeliverable(message: &Message) -> bool {
    message.status == Some(StatusCode::NO_RESPONDERS)
}

/// Closed when it and its subscriptions are dropped.
pub(super) struct Connection {
    client: Client,
    faults: mpsc::Receiver<Error>,
}

fn lost(error: impl fmt::Display) -> Error {
    Error::Lost(Some(error.to_string()))
}

impl Connection {
    pub(super) async fn subscribe(&self, subject: Subject, group: Option<&str>) -> Result<Subscriber, Error> {
        match group {
            Some(group) => self.client.queue_subscribe(subject, group.to_owned()).await.map_err(lost),
            None => self.client.subscribe(subject).await.map_err(lost),
        }
    }

    /// The broker answers to `reply` if the message is [undeliverable](is_undeliverable).
    pub(super) async fn publish(&self, to: Subject, reply: Subject, message: Vec<u8>) -> Result<(), Error> {
        self.client.publish_with_reply(to, reply, message.into()).await.map_err(lost)
    }

    pub(super) async fn flush(&self) -> Result<(), Error> {
        self.client.flush().await.map_err(lost)
    }

    /// Returns when messages may have been lost. Cancel safe.
    pub(super) async fn fault(&mut self) -> Error {
        self.faults.recv().await.unwrap_or(Error::Lost(None))
    }
}
