//! Connections to the broker, with the client library set up for byte streams.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_nats::{
    Client, ConnectError, ConnectErrorKind, ConnectOptions, Event, Message, ServerAddr, ServerError,
    StatusCode, Subject, Subscriber,
};
use tiphys_core::process::options::{Problem, read_text};
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, TlsCredentials};
use tiphys_model::AgentName;
use tokio::sync::mpsc;

use super::flow::MAX_MESSAGES;
use super::{Error, subjects};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval of pings to the broker. A broker that is silent for three intervals counts as lost.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The smallest `max_payload` that a broker must allow, in bytes. The largest chunk that is sent fits into it.
const MIN_PAYLOAD: usize = 64 << 10;
/// How many outgoing messages may wait to be written to the connection.
const SEND_QUEUE: usize = 16;
/// The initial size of a connection's read buffer, in bytes. The buffer grows when larger messages arrive.
const READ_BUFFER: u16 = 4 << 10;
/// The number of characters in the seed of an NKey, which is its private key.
const SEED_LENGTH: usize = 58;

const CHECK_ADDRESS: &str = "check --bus, and that NATS runs there";
const CHECK_CA: &str = "check --bus-ca, and tls:// or nats:// in --bus";
const SET_TLS_FIRST: &str =
    "check --bus, and that NATS runs there; if it has handshake_first, set --bus-tls-first";
const UNSET_TLS_FIRST: &str = "leave out --bus-tls-first, or set handshake_first in the broker's tls block";
const NO_CLIENT_CERTIFICATE: &str = "the broker demands a client certificate, which is not supported: turn off verify and \
     verify_and_map in its tls block, and log in with --bus-credentials";

/// The addresses and files for connecting to the NATS broker. The files are read for each connection, so they can be
/// replaced at any time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bus {
    pub(super) servers: Arc<[ServerAddr]>,
    pub(super) ca: Option<PathBuf>,
    pub(super) credentials: Option<PathBuf>,
    /// True if TLS begins before the broker's greeting, instead of after it.
    pub(super) is_tls_first: bool,
    pub(super) name: Option<AgentName>,
}

impl fmt::Display for Bus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.servers.iter().map(ServerAddr::as_url_str).collect::<Vec<_>>().join(","))
    }
}

impl Bus {
    /// Sets the agent's name that is used in subjects. By default, that is the common name of the agent's certificate.
    #[must_use]
    pub fn named(self, name: AgentName) -> Self {
        Self { name: Some(name), ..self }
    }

    /// Returns the agent's name for subjects: the one that was set, or else the common name of its client certificate.
    pub(in crate::transport) fn name(&self, tls: Option<&ClientTls>) -> Result<AgentName, Error> {
        match &self.name {
            Some(name) => Ok(name.clone()),
            None => tls.and_then(name_in_certificate).ok_or(Error::NoName),
        }
    }

    pub(super) fn uses_tls(&self) -> bool {
        self.ca.is_some() || self.is_tls_first || self.servers.iter().any(ServerAddr::tls_required)
    }

    /// Checks that the files with the broker's CA and the credentials can be used, without connecting.
    ///
    /// # Errors
    /// If the file of the CA or of the credentials cannot be used.
    pub fn check_files(&self) -> Result<(), Problem> {
        self.with_files().map(drop)
    }

    /// Reads the files with the CA and the credentials, and returns connection options that use them.
    fn with_files(&self) -> Result<ConnectOptions, Problem> {
        // Unless TLS is required, a server that poses as the broker could decline TLS and receive the password.
        let mut options = ConnectOptions::new().require_tls(self.uses_tls());
        if self.is_tls_first {
            options = options.tls_first();
        }
        if let Some(path) = &self.ca {
            options = with_ca(options, path)?;
        }
        match &self.credentials {
            Some(path) => with_credentials(options, path),
            None => Ok(options),
        }
    }

    /// Connects to the first server that accepts, trying them in random order. `client` is the name that the broker shows
    /// in its list of connections.
    pub(super) async fn connect(&self, client: &str) -> Result<Connection, Error> {
        let mut servers: Vec<_> = self.servers.iter().collect();
        fastrand::shuffle(&mut servers);
        let mut failure = None;
        for server in servers {
            match self.connect_to(server, client).await {
                Ok(connection) => return Ok(connection),
                // Keep the earlier error: it may be the refusal of a running server, which tells the user more.
                Err(Error::Unreachable { .. }) if failure.is_some() => {}
                Err(error) => failure = Some(error),
            }
        }
        Err(failure.unwrap_or(Error::Lost(None)))
    }

    /// Connects to one server, and checks that its `max_payload` is large enough. Errors that the library reports later, as
    /// events, are passed to [`Connection::fault`].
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
            // No stream survives a reconnection, so none is wanted. The first attempt counts, too, and 0 means no limit.
            .max_reconnects(1)
            .event_callback(move |event| {
                if let Some(fault) = fault(event) {
                    // The first fault ends the connection's use, so further ones may be dropped.
                    let _ = sender.try_send(fault);
                }
                std::future::ready(())
            })
            .connect(server);
        let client = Box::pin(connecting).await.map_err(|error| self.explain(&error))?;
        if client.max_payload() < MIN_PAYLOAD {
            return Err(Error::SmallPayload(client.max_payload()));
        }
        Ok(Connection { client, faults })
    }

    /// Returns the error for a broker that has not sent its greeting. One with `handshake_first` waits for TLS instead.
    pub(super) fn silent(&self, reason: &str) -> Error {
        let remedy = if self.is_tls_first { CHECK_ADDRESS } else { SET_TLS_FIRST };
        Error::Unreachable { broker: self.to_string(), reason: reason.to_owned(), remedy }
    }

    /// Converts the library's error to one that names a remedy.
    fn explain(&self, error: &ConnectError) -> Error {
        let broker = self.to_string();
        let reason = error.to_string();
        let has = |fragment: &str| reason.contains(fragment);
        match error.kind() {
            ConnectErrorKind::Authentication | ConnectErrorKind::AuthorizationViolation => {
                Error::Login { broker }
            }
            // The library reports failed TLS handshakes and a full broker as I/O errors, so only the text tells them apart.
            // Brokers that are built with an older Go call a missing client certificate a bad one.
            ConnectErrorKind::Io if has("alert: CertificateRequired") || has("alert: BadCertificate") => {
                Error::Tls { broker, reason, remedy: NO_CLIENT_CERTIFICATE }
            }
            // The client has read the broker's greeting as a TLS record.
            ConnectErrorKind::Io if self.is_tls_first && has("corrupt message") => {
                Error::Tls { broker, reason, remedy: UNSET_TLS_FIRST }
            }
            ConnectErrorKind::Io if has("certificate") => Error::Tls { broker, reason, remedy: CHECK_CA },
            ConnectErrorKind::Io if has("maximum") => Error::Full { broker, reason },
            ConnectErrorKind::Io if has("expected INFO") => self.silent(&reason),
            ConnectErrorKind::TimedOut => self.silent(&reason),
            ConnectErrorKind::Tls => Error::Tls { broker, reason, remedy: CHECK_CA },
            _ => Error::Unreachable { broker, reason, remedy: CHECK_ADDRESS },
        }
    }
}

/// Returns the common name of the client certificate, or `None` if it is missing or not a valid name for an agent.
fn name_in_certificate(tls: &ClientTls) -> Option<AgentName> {
    let certificates = tls.certificate();
    let current = certificates.borrow();
    let common_name = current.as_ref()?.common_name.as_ref()?;
    common_name.parse().ok()
}

/// Makes `options` trust the CA in the file at `path`. Fails if the file cannot be read or has no valid CA.
fn with_ca(options: ConnectOptions, path: &Path) -> Result<ConnectOptions, Problem> {
    let pem = TlsCredentials::ca_only(read_text("--bus-ca", path)?);
    let policy = Policy { alpn: Alpn::None, ..Policy::default() };
    let tls = ClientTls::new(&pem, policy).map_err(|error| {
        Problem::new(format!("--bus-ca: {}: {error}", path.display()), "give the broker's CA in PEM format")
    })?;

    // Passing the path is cheaper: given a finished TLS configuration, the library parses all CAs of the system for each
    // connection. But the library can read the file itself only if it is plain PEM.
    let is_plain_pem = std::fs::read(path).is_ok_and(|bytes| bytes.starts_with(b"-----BEGIN "));
    if is_plain_pem {
        Ok(options.add_root_certificates(path.to_owned()))
    } else {
        Ok(options.tls_client_config(Arc::unwrap_or_clone(tls.current())))
    }
}

/// Adds the login from the file at `path` to `options`. The file is a `.creds` file of NATS, has the seed of an NKey, or
/// has one line with `USER:PASSWORD` or a token. Errors never quote its content, which is secret.
fn with_credentials(options: ConnectOptions, path: &Path) -> Result<ConnectOptions, Problem> {
    let text = read_text("--bus-credentials", path)?;
    let text = text.trim();
    let options = if text.contains("BEGIN NATS USER JWT") {
        options.credentials(&format!("{text}\n")).ok()
    } else if let Some(seed) = text.lines().map(str::trim).find(|line| is_nkey_seed(line)) {
        // The seed only signs the broker's challenge. As a token, it would be sent to the broker.
        Some(options.nkey(seed.to_owned()))
    } else if text.is_empty() || text.contains('\n') {
        None
    } else if let Some((user, password)) = text.split_once(':') {
        Some(options.user_and_password(user.to_owned(), password.to_owned()))
    } else {
        Some(options.token(text.to_owned()))
    };
    options.ok_or_else(|| {
        Problem::new(
            format!("--bus-credentials: {} holds no credentials", path.display()),
            "give a .creds file of NATS, or a file with one line: USER:PASSWORD, a token, or the seed of an NKey",
        )
    })
}

/// Returns true if `line` has the form of a seed: an `S` and further characters of Base32. The checksum is left to the library,
/// so that a seed with a wrong character is not taken for a token either.
fn is_nkey_seed(line: &str) -> bool {
    let is_base32 = |byte: u8| matches!(byte, b'A'..=b'Z' | b'2'..=b'7');
    line.len() == SEED_LENGTH && line.starts_with('S') && line.bytes().all(is_base32)
}

/// Returns the error that an event of the NATS library stands for, or `None` if the event is harmless. The library reports
/// these errors only as events: for example, the call to publish succeeds even without permission.
fn fault(event: Event) -> Option<Error> {
    match event {
        Event::ServerError(ServerError::Other(text)) if text.starts_with("Permissions Violation") => {
            Some(Error::Permission(subjects::without_id(&text)))
        }
        Event::ServerError(error) => Some(Error::Lost(Some(error.to_string()))),
        Event::Disconnected | Event::Closed => Some(Error::Lost(None)),
        // A stream notices dropped messages by their numbers.
        Event::SlowConsumer(_) | Event::ClientError(_) => None,
        Event::Connected | Event::LameDuckMode | Event::Draining => None,
    }
}

/// Returns true if `message` is the broker's notice that a published message had no subscriber.
pub(super) fn is_undeliverable(message: &Message) -> bool {
    message.status == Some(StatusCode::NO_RESPONDERS)
}

/// A connection to the broker. It is closed when this value and all its subscriptions have been dropped.
pub(super) struct Connection {
    client: Client,
    faults: mpsc::Receiver<Error>,
}

fn lost(error: impl fmt::Display) -> Error {
    Error::Lost(Some(error.to_string()))
}

impl Connection {
    /// Subscribes to `subject`. With a queue `group`, the broker delivers each message to only one of the group's members.
    pub(super) async fn subscribe(&self, subject: Subject, group: Option<&str>) -> Result<Subscriber, Error> {
        match group {
            Some(group) => self.client.queue_subscribe(subject, group.to_owned()).await.map_err(lost),
            None => self.client.subscribe(subject).await.map_err(lost),
        }
    }

    /// Publishes `message` on the subject `to`. If it is [undeliverable](is_undeliverable), the broker says so on `reply`.
    pub(super) async fn publish(&self, to: Subject, reply: Subject, message: Vec<u8>) -> Result<(), Error> {
        self.client.publish_with_reply(to, reply, message.into()).await.map_err(lost)
    }

    pub(super) async fn flush(&self) -> Result<(), Error> {
        self.client.flush().await.map_err(lost)
    }

    /// Waits until the connection is lost, or the broker reports an error such as a missing permission, and returns that error.
    /// Messages may have been lost then. This is cancel safe.
    pub(super) async fn fault(&mut self) -> Error {
        self.faults.recv().await.unwrap_or(Error::Lost(None))
    }
}

#[cfg(test)]
mod tests {
    use rustls::AlertDescription;

    use super::*;

    #[test]
    fn failed_connection_names_the_remedy_for_its_cause() {
        let io = |text: &str| ConnectError::with_source(ConnectErrorKind::Io, text);
        let tls = |error: rustls::Error| io(&error.to_string());
        let alert = |description| tls(rustls::Error::AlertReceived(description));
        let timeout = || ConnectError::new(ConnectErrorKind::TimedOut);
        for (error, is_tls_first, remedy) in [
            (io("Connection refused"), false, CHECK_ADDRESS),
            (timeout(), false, SET_TLS_FIRST),
            (io("expected INFO, got nothing"), false, SET_TLS_FIRST),
            (timeout(), true, CHECK_ADDRESS),
            (tls(rustls::InvalidMessage::InvalidContentType.into()), true, UNSET_TLS_FIRST),
            (tls(rustls::CertificateError::UnknownIssuer.into()), true, CHECK_CA),
            (alert(AlertDescription::CertificateRequired), false, NO_CLIENT_CERTIFICATE),
            (alert(AlertDescription::BadCertificate), true, NO_CLIENT_CERTIFICATE),
        ] {
            let bus = Bus { servers: Arc::default(), ca: None, credentials: None, is_tls_first, name: None };
            let text = bus.explain(&error).to_string();
            assert!(text.ends_with(&format!("({remedy})")), "{text}");
        }
    }
}
