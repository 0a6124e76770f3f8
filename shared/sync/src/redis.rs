//! A client for Argo CD's Redis. It connects on first use, and reconnects after a failure.
//!
//! Redis only holds data that Argo CD displays, so the system works without it. While it is unavailable, calls fail
//! within seconds, and one warning is logged.

mod manifests;
mod options;
mod subscriber;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Cmd, FromRedisValue, RedisConnectionInfo};
use rustls::pki_types::ServerName;
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::options::{HostPort, Problem, Roots};
use tiphys_core::process::retry::{FOREVER, retry_with};
use tiphys_core::process::tasks;
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, ServerIdentity, Version};
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tiphys_model::text;
use tiphys_net::transport::Stream;
use tokio::net::TcpStream;
use tokio::time::error::Elapsed;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub use self::options::RedisOptions;
pub use self::subscriber::Subscriber;

/// Timeout for connecting, including TLS and login.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Address and credentials of Redis, as given by the options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    pub address: HostPort,
    pub login: Login,
    /// How the server's certificate is verified, or `None` to connect without TLS.
    pub trust: Option<Trust>,
}

/// Where the user name and password for Redis come from: directly from the options, or from files in a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Login {
    /// The credentials are given in options. Empty values are not sent.
    Inline { username: String, password: Secret },
    /// A directory with the file `auth` and, optionally, `auth_username`. They are read for each connection, because they
    /// may change.
    Folder(PathBuf),
}

/// How the certificate of Redis is checked on a TLS connection: against a CA, or not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Any certificate is accepted.
    Unverified,
    /// The certificate must be signed by this CA. A Secret has the CA in its entry `ca.crt`.
    Ca(Roots),
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read {path}: {source}")]
    Login { path: PathBuf, source: std::io::Error },
    #[error("cannot connect: {0}")]
    Connect(#[source] std::io::Error),
    #[error("no answer in time")]
    TimedOut(#[from] Elapsed),
    /// Redis refused the command, or the connection broke.
    #[error(transparent)]
    Refused(#[from] redis::RedisError),
}

impl Error {
    /// Returns true if the password is wrong, missing or unreadable.
    pub fn is_about_login(&self) -> bool {
        match self {
            Self::Login { .. } => true,
            Self::Refused(error) => {
                error.kind() == redis::ErrorKind::AuthenticationFailed || error.code() == Some("NOAUTH")
            }
            Self::Connect(_) | Self::TimedOut(_) => false,
        }
    }
}

/// Everything that is needed to connect to Redis: an [`Access`] whose CA has been read.
#[derive(Clone, Debug)]
pub struct Config {
    pub address: HostPort,
    pub login: Login,
    /// The TLS settings, or `None` to connect without TLS.
    pub tls: Option<ClientTls>,
}

impl Config {
    /// Reads the CA that `access` names, and keeps reloading it after changes until `cancel` is triggered.
    pub async fn prepare(
        access: &Access,
        reader: &Reader,
        cancel: &CancellationToken,
    ) -> Result<Self, Problem> {
        let mut config = Self { address: access.address.clone(), login: access.login.clone(), tls: None };
        let ca = match &access.trust {
            None => return Ok(config),
            Some(Trust::Unverified) => None,
            Some(Trust::Ca(roots)) => Some(FileOrSecret::of_roots(roots, &["ca.crt"])),
        };
        let places = CredentialSources { ca, ..CredentialSources::default() };
        let material = reader.read_all(&places).await?;
        let server = if places.ca.is_some() { ServerIdentity::HostName } else { ServerIdentity::Unverified };
        let policy = Policy { server, min_version: Version::Tls12, alpn: Alpn::None, ..Policy::default() };
        let tls = ClientTls::new(&material, policy).map_err(|error| {
            Problem::new(
                format!("the CA of redis cannot be used: {error}"),
                "replace it with the CA that signed the certificate of redis, in PEM",
            )
        })?;
        if places.ca.is_some() {
            let replaced = tls.clone();
            reader.reload_on_change("redis", places, material, cancel, move |material| {
                replaced.replace(material)
            });
        }
        config.tls = Some(tls);
        Ok(config)
    }

    /// Returns the user name and the password, which are read from their files if the login is a directory.
    async fn login(&self) -> Result<(String, Secret), Error> {
        let folder = match &self.login {
            Login::Inline { username, password } => return Ok((username.clone(), password.clone())),
            Login::Folder(folder) => folder,
        };
        let read = async |name| {
            let path = folder.join(name);
            let text = tokio::fs::read(&path).await.and_then(text::from_file_bytes);
            text.map(|text| text.trim().to_owned()).map_err(|source| Error::Login { path, source })
        };
        let username = match read("auth_username").await {
            Err(Error::Login { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
                String::new()
            }
            other => other?,
        };
        Ok((username, read("auth").await?.into()))
    }

    /// Checks on a new connection that Redis accepts the login, and answers.
    pub async fn ping(&self) -> Result<(), Error> {
        let mut connection = timeout(CONNECT_TIMEOUT, self.connect()).await??;
        Ok(redis::cmd("PING").exec_async(&mut connection.commands).await?)
    }

    /// Connects without sending anything, not even the login.
    pub async fn dial(&self) -> Result<Box<dyn Stream>, Error> {
        timeout(CONNECT_TIMEOUT, self.open()).await?
    }

    async fn open(&self) -> Result<Box<dyn Stream>, Error> {
        let tcp = TcpStream::connect((self.address.host.as_str(), self.address.port));
        let tcp = tcp.await.map_err(Error::Connect)?;
        tcp.set_nodelay(true).map_err(Error::Connect)?;
        let Some(tls) = &self.tls else { return Ok(Box::new(tcp)) };
        let name = ServerName::try_from(self.address.host.clone())
            .map_err(|error| Error::Connect(std::io::Error::other(error)))?;
        let stream = TlsConnector::from(tls.current()).connect(name, tcp).await;
        Ok(Box::new(stream.map_err(Error::Connect)?))
    }

    async fn info(&self) -> Result<RedisConnectionInfo, Error> {
        let (username, password) = self.login().await?;
        let mut info = RedisConnectionInfo::default().set_skip_set_lib_name();
        if !username.is_empty() {
            info = info.set_username(username);
        }
        if let Some(password) = password.expose_str().filter(|password| !password.is_empty()) {
            info = info.set_password(password);
        }
        Ok(info)
    }

    async fn connect(&self) -> Result<Connection, Error> {
        let info = self.info().await?;
        let stream = self.open().await?;
        let config = AsyncConnectionConfig::new().set_response_timeout(Some(REPLY_TIMEOUT));
        let (commands, driver) = MultiplexedConnection::new_with_config(&info, stream, config).await?;
        Ok(Connection { commands, _driver: AbortOnDropHandle::new(tasks::spawn(driver)) })
    }
}

struct Connection {
    commands: MultiplexedConnection,
    _driver: AbortOnDropHandle<()>,
}

/// A Redis client that keeps a pool of connections, one for each concurrent call.
pub struct Redis {
    config: Config,
    idle: Mutex<Vec<Connection>>,
    is_unavailable: AtomicBool,
}

impl std::fmt::Debug for Redis {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redis").field("address", &self.config.address).finish_non_exhaustive()
    }
}

impl Redis {
    /// Returns a client without connecting. It connects on first use.
    pub fn new(config: Config) -> Self {
        Self { config, idle: Mutex::default(), is_unavailable: AtomicBool::new(false) }
    }

    pub async fn get(&self, key: &str) -> Result<Option<Vec<u8>>, Error> {
        self.query(redis::cmd("GET").arg(key)).await
    }

    pub async fn set(&self, key: &str, value: &[u8], ttl: Duration) -> Result<(), Error> {
        self.query(redis::cmd("SET").arg(key).arg(value).arg("EX").arg(ttl.as_secs())).await
    }

    /// Sends an empty message to the subscribers of a channel.
    pub async fn publish(&self, channel: &str) -> Result<(), Error> {
        self.query(redis::cmd("PUBLISH").arg(channel).arg("")).await
    }

    /// Runs a command, and logs when Redis stops or starts answering.
    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Error> {
        let outcome = self.try_query(command).await;
        let address = &self.config.address;
        match &outcome {
            Ok(_) => {
                if self.is_unavailable.swap(false, Ordering::Relaxed) {
                    tracing::info!(%address, "argocd's redis answers again");
                }
            }
            Err(error) if !self.is_unavailable.swap(true, Ordering::Relaxed) => {
                tracing::warn!(%address, %error, "argocd's redis does not answer; retrying");
            }
            Err(error) => tracing::debug!(%address, %error, "argocd's redis still does not answer"),
        }
        outcome
    }

    async fn try_query<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, Error> {
        let idle = self.idle.lock().pop();
        if let Some(connection) = idle {
            match self.query_on(connection, command).await {
                // Redis may have closed an idle connection: reconnect without reporting that.
                Err(Error::Refused(error)) if error.is_connection_dropped() => {}
                outcome => return outcome,
            }
        }
        let connection = timeout(CONNECT_TIMEOUT, self.config.connect()).await??;
        self.query_on(connection, command).await
    }

    async fn query_on<T: FromRedisValue>(
        &self,
        mut connection: Connection,
        command: &Cmd,
    ) -> Result<T, Error> {
        let answer = command.query_async(&mut connection.commands).await?;
        // A connection is kept only if the command succeeded.
        self.idle.lock().push(connection);
        Ok(answer)
    }
}

/// Calls `commands` again, with backoff and without a time limit, until it succeeds. Every error is retried, also a refusal by
/// Redis. [`Redis`] logs why they fail.
pub async fn until_accepted<F: Future<Output = Result<(), Error>>>(commands: impl FnMut() -> F) {
    // Every error is retried for ever, so the result is always `Ok`.
    let _ = retry_with(Schedule::default(), FOREVER, |_| true, |_, _| {}, commands).await;
}
