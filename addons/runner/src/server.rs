//! Sets a runner up, and serves its connections.

use std::convert::Infallible;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::response::IntoResponse as _;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use tiphys_core::body::{self, Body};
use tiphys_core::process::options::Problem;
use tiphys_core::process::tasks;
use tiphys_net::http::server::{BoxedService, serve_stream};
use tiphys_net::transport::tunnel::upgrade;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tower::ServiceExt as _;

use crate::account::{self, Account};
use crate::api::{self, Runner};
use crate::command_directory::CommandDirectory;
use crate::journal::Journal;
use crate::listener::{Address, Client, Listener};
use crate::providers::Policy;
use crate::reply::ApiError;
use crate::sessions::Sessions;
use crate::{sessions_api, shutdown, system};

/// File name of the supervisor, beside `tiphys`.
pub const KEEPER_BINARY: &str = "tiphys-keeper";
/// The first argument that makes `tiphys` itself a supervisor. It needs more memory, and starts more slowly.
pub const KEEPER_COMMAND: &str = "--as-keeper";
/// Commands that run at the same time, by default.
pub const MAX_COMMANDS: usize = 64;
/// Further connections wait in the kernel's queue.
const MAX_CONNECTIONS: usize = 512;
/// Backoff after a failure to accept, for example without free file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);

#[derive(Clone, Debug)]
pub struct Config {
    /// Directory of the command files.
    pub commands: PathBuf,
    /// The ConfigMap that is mounted at `commands`, in the namespace of the runner's pod.
    pub commands_config_map: Option<String>,
    /// Directory of the journal and the output. It is created.
    pub data: PathBuf,
    pub listen: Address,
    /// The supervisor's binary and its first arguments.
    pub keeper: Vec<OsString>,
    /// The account, besides root and the runner's own, that may speak for users.
    pub agent_user: Option<String>,
    /// Members of this group may use the Unix socket.
    pub socket_group: Option<String>,
    /// Commands that run at the same time.
    pub max_commands: usize,
    /// Bytes of output that are kept of all runs together.
    pub keep_output: u64,
    /// For files without a timeout; `None`: the usual one.
    pub command_timeout: Option<Duration>,
    /// Time to end the commands when the runner stops. Zero leaves them to the next runner.
    pub shutdown_timeout: Duration,
    /// The path of `tiphys`, which runs the commands of most sessions.
    pub program: PathBuf,
    pub sessions: Policy,
}

impl Config {
    /// `tiphys` is the path of that binary. It is the supervisor if [`KEEPER_BINARY`] does not lie beside it.
    pub fn new(commands: PathBuf, data: PathBuf, listen: Address, tiphys: &Path) -> Self {
        let keeper = match tiphys.with_file_name(KEEPER_BINARY) {
            beside if beside.is_file() => vec![beside.into()],
            _ => vec![tiphys.into(), KEEPER_COMMAND.into()],
        };
        Self {
            commands,
            commands_config_map: None,
            data,
            listen,
            keeper,
            agent_user: None,
            socket_group: None,
            max_commands: MAX_COMMANDS,
            keep_output: 1 << 30,
            command_timeout: None,
            shutdown_timeout: Duration::ZERO,
            program: tiphys.into(),
            sessions: Policy::default(),
        }
    }
}

/// A runner that has its directory and its socket, but does not answer yet.
pub struct Server {
    runner: Arc<Runner>,
    listener: Listener,
    shutdown_timeout: Duration,
    /// Ends the tasks of terminals and runs. Supervisors and their commands go on.
    _tasks: DropGuard,
    _lock: File,
}

impl Server {
    pub async fn bind(config: Config) -> Result<Self, Problem> {
        let unknown =
            |flag, problem| Problem::new(format!("{flag}: {problem}"), "create it, or give its number");
        let agent = config.agent_user.as_deref().map(Account::find).transpose();
        let agent = agent.map_err(|problem| unknown("--agent-user", problem))?.map(|account| account.uid);
        let group = config.socket_group.as_deref().map(account::group).transpose();
        let group = group.map_err(|problem| unknown("--socket-group", problem))?;
        // An ignored SIGCHLD would be inherited, and hide exit codes from supervisors. A handler is not.
        drop(signal(SignalKind::child()).map_err(|error| {
            Problem::new(format!("cannot listen for signals: {error}"), "raise the limit of open files")
        })?);
        let unusable = |error: io::Error| {
            let message = format!("cannot use the directory {}: {error}", config.data.display());
            Problem::new(message, "give each runner a --data of its own, which belongs to its account")
        };
        let (path, lock) = claim(&config.data).await.map_err(unusable)?;
        let listener = Listener::bind(&config.listen, agent, group).await.map_err(|error| {
            Problem::new(format!("cannot listen on {}: {error}", config.listen), "check --listen")
        })?;
        let stop = CancellationToken::new();
        let tasks = stop.clone().drop_guard();
        let journal =
            Journal::open(path, config.keeper, config.max_commands, config.keep_output, stop.clone());
        let journal = journal.await.map_err(unusable)?;
        let mut commands = CommandDirectory::new(config.commands, config.sessions.clone());
        commands.timeout = config.command_timeout;
        if let Some(name) = config.commands_config_map {
            tasks::spawn(stop.clone().run_until_cancelled_owned(commands.watched.clone().follow(name)));
        }
        let sessions = Sessions::open(&config.data, config.program, config.sessions, stop.clone());
        let runner = Arc::new(Runner { commands, journal, sessions: sessions.map_err(unusable)?, stop });
        Ok(Self { runner, listener, shutdown_timeout: config.shutdown_timeout, _tasks: tasks, _lock: lock })
    }

    /// With the port that the system has chosen for port 0.
    pub fn address(&self) -> &Address {
        &self.listener.address
    }

    /// Answers requests until `stop`. Without a timeout for the shutdown, commands go on, and the next runner with this
    /// directory finds them.
    pub async fn run(self, stop: CancellationToken) {
        let routes = api::routes(Arc::clone(&self.runner), sessions_api::routes().merge(system::routes()));
        let commands = self.runner.commands.clone();
        tasks::spawn(Arc::clone(&self.runner.sessions).keep(move || commands.providers()));
        let mut sweeps = std::pin::pin!(self.runner.journal.sweep_forever());
        let mut drained = std::pin::pin!(async {
            stop.cancelled().await;
            if !self.shutdown_timeout.is_zero() {
                shutdown::drain(&self.runner.journal, self.shutdown_timeout).await;
            }
        });
        let mut connections = JoinSet::new();
        loop {
            let accepted = tokio::select! {
                () = &mut drained => break,
                () = &mut sweeps => break,
                Some(_) = connections.join_next() => continue,
                accepted = self.listener.accept(), if connections.len() < MAX_CONNECTIONS => accepted,
            };
            match accepted {
                Ok((stream, client)) => {
                    let routes = routes.clone();
                    let service =
                        tower::service_fn(move |request| answer(routes.clone(), client.clone(), request));
                    connections.spawn(serve_stream(
                        stream,
                        BoxedService::new(service),
                        self.runner.stop.clone(),
                    ));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
        self.runner.stop.cancel();
        while connections.join_next().await.is_some() {}
    }
}

async fn answer(
    routes: Router,
    client: Client,
    request: Request<Incoming>,
) -> Result<Response<Body>, Infallible> {
    let (mut head, incoming) = request.into_parts();
    let is_packed = head.method == http::Method::CONNECT;
    let response = match (upgrade::unpack(&mut head), client.caller(&head)) {
        (Err(error), _) => ApiError::bad_request(error.to_string()).into_response(),
        (_, Err(why)) => {
            tracing::info!(target: "audit", stage = "rejected", path = head.uri.path(), why);
            ApiError(StatusCode::FORBIDDEN, why.to_owned()).into_response()
        }
        (Ok(_), Ok(caller)) => {
            head.extensions.insert(caller);
            routes.oneshot(Request::from_parts(head, incoming)).await?
        }
    };
    let (mut head, content) = response.into_parts();
    if is_packed {
        upgrade::pack_answer(&mut head);
        tiphys_model::headers::strip_hop_by_hop(&mut head.headers);
        if head.status.is_success() {
            head.headers.remove(http::header::CONTENT_LENGTH);
        }
    }
    Ok(Response::from_parts(head, body::boxed(content)))
}

/// Locks the directory of data, and closes it to other accounts. Returns the path of the journal in it, and the lock.
async fn claim(data: &Path) -> io::Result<(PathBuf, File)> {
    DirBuilder::new().recursive(true).mode(0o711).create(data)?;
    let data = fs::canonicalize(data)?;
    let lock = File::open(&data)?;
    let mut attempts = 0..20;
    // A runner that was killed holds the lock for a moment.
    while let Err(error) = lock.try_lock() {
        match error {
            TryLockError::Error(error) => return Err(error),
            TryLockError::WouldBlock if attempts.next().is_some() => {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            TryLockError::WouldBlock => return Err(io::Error::other("another runner uses it")),
        }
    }
    let (own, directory) = (Account::own().uid, lock.metadata()?);
    // An emptyDir belongs to root and is open to all, so a command could move the journal away. In a sticky directory it
    // cannot.
    if directory.uid() == own && directory.mode() & 0o1000 == 0 {
        lock.set_permissions(Permissions::from_mode(directory.mode() & !0o022))?;
    }
    let journal = data.join("runs");
    DirBuilder::new().recursive(true).mode(0o700).create(&journal)?;
    if fs::symlink_metadata(&journal)?.uid() != own || ![0, own].contains(&directory.uid()) {
        return Err(io::Error::other("it belongs to another account"));
    }
    fs::set_permissions(&journal, Permissions::from_mode(0o700))?;
    Ok((journal, lock))
}
