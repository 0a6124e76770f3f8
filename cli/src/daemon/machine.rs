//! `machine start`: the ordinary agent, over an API server inside the process that only stores its certificate and pauses.

pub(crate) mod config;
pub(crate) mod control;
pub(crate) mod runner;

use std::convert::Infallible;
use std::fs::{self, DirBuilder, Permissions};
use std::future::pending;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::{Extension, Request, State as Shared};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use http::StatusCode;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use parking_lot::Mutex;
use prometheus::Registry;
use tiphys_agent::app::machine::{self, NAMESPACE};
use tiphys_agent::onboarding::join::{self, CERTIFICATE_SECRET, SecretStore};
use tiphys_agent::{Agent, Handle};
use tiphys_apiserver::{ApiServer, Definitions, DiskError, Error, Options};
use tiphys_core::model::AgentName;
use tiphys_core::process::backoff::Backoff;
use tiphys_core::process::options::{HostPort, ListenAddress};
use tiphys_core::process::telemetry::{self, Destination};
use tiphys_core::security::join_token::JoinToken;
use tiphys_net::http::server::HttpServer;
use tiphys_net::http::{pages, profiles};
use tiphys_net::transport::Peer;
use tokio::net::UnixStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::config::Config;
use self::control::{ControlRequest, State, Status};
use super::admin;
use crate::failure::{Failure, OrFail as _, Remedy as _, error_chain};
use crate::{file, runtime};

/// The agent lists these kinds, and finds nothing.
const CRDS: &str = concat!(
    include_str!("../../../manifests/crds/applications.yaml"),
    "\n---\n",
    include_str!("../../../manifests/crds/appprojects.yaml"),
);
/// File with the agent's name and the id of the last token that was used.
const JOINED: &str = "joined";
/// Variable that our systemd unit sets.
const UNIT: &str = "TIPHYS_UNIT";
/// Shortest and longest time between two questions for the runner's health.
const HEALTH_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5));
/// Keeps a heartbeat below 1 kB.
const MAX_PROBLEM_BYTES: usize = 400;

enum Phase {
    /// With the reason.
    Waiting(State, Option<String>),
    Running(Handle),
}

struct Machine {
    config: Config,
    phase: Mutex<Phase>,
    token_problem: OnceLock<String>,
    runner_problem: watch::Sender<Option<String>>,
    runner_metrics: runner::Metrics,
}

pub(crate) fn run(config: Config) -> Result<(), Failure> {
    telemetry::init(&config.logging, Destination::Split).or_fail("cannot set up logging")?;
    let program = std::env::current_exe().or_fail("cannot find this program")?;
    let mut end = ControlRequest::Stop;
    let mut client = None;
    runtime::run(1, async |stop| {
        (end, client) = serve(config, stop).await?;
        Ok(())
    })?;
    // The folder is free: the runtime has dropped the API server.
    drop(client);
    if end != ControlRequest::Restart {
        return Ok(());
    }
    let error = std::process::Command::new(program).args(std::env::args_os().skip(1)).exec();
    Err(Failure::because("cannot start again", &error))
}

/// Returns how the process goes on, and the connection of the client that has requested it.
async fn serve(
    config: Config,
    stop: CancellationToken,
) -> Result<(ControlRequest, Option<std::os::unix::net::UnixStream>), Failure> {
    let server = open(&config.cache_dir).await?;
    let socket = control::listen(&config.cache_dir)?;
    let listen = match config.allowed_ips.is_empty() {
        true => ListenAddress::loopback_unless_zero(config.port),
        false => ListenAddress::all_interfaces_unless_zero(config.port),
    };
    let listener = match listen {
        Some(listen) => {
            let remedy = "choose another port in agent.yaml; 0 turns it off";
            let warn =
                |error: &_| tracing::warn!(%listen, %error, remedy, "/health and /metrics are not served");
            listen.bind().await.inspect_err(warn).ok()
        }
        None => None,
    };
    let registry = admin::registry()?;
    let first = if config.is_offline { State::Offline } else { State::Connecting };
    let phase = Mutex::new(Phase::Waiting(first, None));
    let machine = Arc::new(Machine {
        config,
        phase,
        token_problem: OnceLock::new(),
        runner_problem: watch::Sender::new(None),
        runner_metrics: runner::Metrics::new(&registry).or_fail("cannot set up metrics")?,
    });
    let Config { agent, is_offline, .. } = &machine.config;
    tracing::info!(principal = %agent.server, offline = is_offline, "agent starts");
    let end = stop.child_token();
    let pages = async {
        if let Some(listener) = listener {
            HttpServer::new(listener, None).serve(machine.pages(registry.clone()), &end).await;
        }
    };
    let requests = async {
        let requested = end.run_until_cancelled(control::serve(socket, || machine.status())).await;
        end.cancel();
        requested
    };
    let agent = async {
        let ended = Box::pin(machine.run_agent(server.client(), registry.clone(), &end)).await;
        end.cancel();
        ended
    };
    let (ended, requested, ..) =
        tokio::join!(agent, requests, Box::pin(pages), end.run_until_cancelled(machine.follow_runner()));
    ended?;
    let (request, client) = requested.unzip();
    let request =
        if stop.is_cancelled() { ControlRequest::Stop } else { request.unwrap_or(ControlRequest::Restart) };
    Ok((
        request,
        client.map(UnixStream::into_std).transpose().or_fail("cannot answer on the control socket")?,
    ))
}

/// Opens the folder for this account alone. It has the agent's key.
async fn open(folder: &Path) -> Result<ApiServer, Failure> {
    let shown = folder.display();
    let made =
        DirBuilder::new().recursive(true).mode(0o700).create(folder).and_then(|()| fs::metadata(folder));
    let found =
        made.or_fail(format!("cannot make the directory {shown}")).remedy("use sudo, or set cache_dir")?;
    // A folder such as /tmp belongs to everybody.
    if found.uid() != rustix::process::geteuid().as_raw() || found.mode() & 0o002 != 0 {
        return Err(Failure::new(format!(
            "{shown} belongs to another account, or everybody may write to it"
        ))
        .remedy("start the agent as the directory's owner, or set cache_dir to a directory of its own"));
    }
    let path = folder.join("agent.redb");
    let is_used_by_others = !path.exists() && fs::read_dir(folder).is_ok_and(|mut all| all.next().is_some());
    if found.mode() & 0o077 != 0 && is_used_by_others {
        return Err(Failure::new(format!("{shown} has other files, and other accounts may read it"))
            .remedy("set cache_dir to a directory of its own"));
    }
    fs::set_permissions(folder, Permissions::from_mode(0o700)).or_fail(format!("cannot protect {shown}"))?;
    let definitions = Definitions::parse(CRDS).or_fail("cannot read the built-in CRDs")?;
    ApiServer::open(Options { definitions, ..Options::default() }, path).await.map_err(|error| match error {
        Error::Disk(DiskError::InUse { .. }) => {
            Failure::new(format!("an agent runs already in {shown}")).remedy("see `tiphys machine status`")
        }
        error => Failure::because("cannot open the agent's state", &error)
            .remedy(format!("check the disk; if the file is damaged, empty {shown} and join again")),
    })
}

/// The name under which the machine has joined, and the id of that token.
pub(crate) fn joined(folder: &Path) -> Option<(AgentName, String)> {
    let text = fs::read_to_string(folder.join(JOINED)).ok()?;
    let (name, token) = text.trim().split_once(' ')?;
    Some((AgentName::new(name).ok()?, token.to_owned()))
}

impl Machine {
    fn status(&self) -> Status {
        let (state, reason, pause) = match &*self.phase.lock() {
            Phase::Waiting(state, reason) => (*state, reason.clone(), None),
            Phase::Running(handle) if handle.fleet().is_dormant() => {
                (State::Dormant, None, handle.fleet().pause_reason())
            }
            Phase::Running(handle) => {
                let state = if handle.is_connected() { State::Connected } else { State::Connecting };
                let reason = handle.health().reasons().pop().map(|reason| reason.detail);
                (state, reason, handle.fleet().pause_reason())
            }
        };
        Status {
            agent: joined(&self.config.cache_dir).map(|(name, _)| name.to_string()),
            state,
            reason,
            principal: self.config.agent.server.to_string(),
            token_problem: self.token_problem.get().cloned(),
            runner_problem: self.runner_problem.borrow().clone(),
            pause,
            pid: std::process::id(),
            unit: std::env::var(UNIT).ok(),
        }
    }

    fn wait(&self, state: State, reason: String) {
        tracing::warn!(state = state.word(), reason, "not connected to the principal");
        *self.phase.lock() = Phase::Waiting(state, Some(reason));
    }

    /// Returns at `end`, or if the agent has to start again.
    async fn run_agent(
        &self,
        client: kube::Client,
        registry: Registry,
        end: &CancellationToken,
    ) -> Result<(), Failure> {
        let prepared = async {
            if self.config.is_offline || self.config.joins() && !self.join(&client).await? {
                pending::<()>().await;
            }
            let problem = self.runner_problem.subscribe();
            let prepared = machine::prepare(&self.config.agent, client, problem, registry, end).await;
            prepared.map_err(|problem| Failure::Setup(problem.into()))
        };
        let Some((config, link)) = end.run_until_cancelled(prepared).await.transpose()? else {
            return Ok(());
        };
        let agent = Agent::new(config, link);
        *self.phase.lock() = Phase::Running(agent.handle());
        // The address may lead to a principal later, and nobody may be near the machine then.
        if let Err(error) = agent.run(end.clone()).await {
            self.wait(State::Connecting, error_chain(&error));
            end.run_until_cancelled(sleep(self.config.agent.pauses.max)).await;
        }
        Ok(())
    }

    /// Uses a new token, if one is configured. Returns whether the agent has a certificate.
    async fn join(&self, client: &kube::Client) -> Result<bool, Failure> {
        let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
        let stored = secrets.get_opt(CERTIFICATE_SECRET).await.or_fail("cannot read the certificate")?;
        let used = joined(&self.config.cache_dir).map(|(_, id)| id);
        let unused = self.config.token.as_ref().filter(|token| Some(&token.id) != used.as_ref());
        let is_in_unit = std::env::var_os(UNIT).is_some();
        let foreign = self
            .config
            .foreign_token()
            .map(|what| format!("{what}; rejoin_as in agent.yaml allows another name"));
        let hidden =
            self.config.check_for_unit().err().filter(|_| is_in_unit).map(|problem| problem.to_string());
        let refusal = match (unused, foreign.or(hidden)) {
            (None, _) => None,
            (Some(_), Some(what)) => Some(what),
            (Some(token), None) => match self.enrol(token).await {
                Ok(issued) => {
                    let store = SecretStore::new(client.clone(), NAMESPACE, true);
                    store.save(&issued.material).await.or_fail("cannot store the certificate")?;
                    let record = format!("{} {}\n", token.agent, token.id);
                    file::replace(&self.config.cache_dir.join(JOINED), &record)
                        .or_fail("cannot store the name")?;
                    tracing::info!(agent = %token.agent, "joined");
                    return Ok(true);
                }
                Err(error) => Some(error_chain(&error)),
            },
        };
        if stored.is_none() {
            self.wait(State::Unjoined, refusal.unwrap_or_else(|| "no unused token is configured".to_owned()));
        } else if let Some(reason) = refusal {
            tracing::warn!(reason, "the token is refused; using the present certificate");
            self.token_problem.get_or_init(|| reason);
        }
        Ok(stored.is_some())
    }

    /// Waits for an absent principal without limit.
    async fn enrol(&self, token: &JoinToken) -> Result<join::Joined, join::Error> {
        let HostPort { host, port } = &self.config.agent.server;
        let (mut backoff, mut retries) =
            (Backoff::random(self.config.agent.pauses), self.config.join_retries);
        *self.phase.lock() = Phase::Waiting(State::Joining, Some("it has not answered yet".to_owned()));
        loop {
            let error = match join::enrol(host, *port, self.config.agent.bus.as_ref(), token).await {
                Ok(issued) => return Ok(issued),
                Err(error) => error,
            };
            if error.needs_new_token() {
                let Some(left) = retries.checked_sub(1) else { return Err(error) };
                retries = left;
            }
            self.wait(State::Joining, error_chain(&error));
            sleep(backoff.next_delay(Duration::ZERO)).await;
        }
    }

    async fn follow_runner(&self) -> Infallible {
        let Config { agent, health_timeout, health_retries, .. } = &self.config;
        let mut silent = 0;
        loop {
            let asked = Instant::now();
            let answer = timeout(*health_timeout, runner::ask(&agent.runner, &self.runner_metrics)).await;
            let answer =
                answer.unwrap_or_else(|_| Err(format!("no answer within {health_timeout:?}").into()));
            silent = if answer.is_ok() { 0 } else { (silent + 1).min(health_retries + 1) };
            // A runner that restarts is not reported.
            if answer.is_ok() || silent > *health_retries {
                let socket = agent.runner.display();
                let mut problem = answer
                    .unwrap_or_else(|error| Some(format!("its runner does not answer at {socket}: {error}")));
                if let Some(text) = &mut problem {
                    text.truncate(text.floor_char_boundary(MAX_PROBLEM_BYTES));
                }
                if *self.runner_problem.borrow() != problem {
                    match &problem {
                        Some(problem) => tracing::warn!(problem, "the machine is unhealthy"),
                        None => tracing::info!("the machine is healthy again"),
                    }
                    self.runner_problem.send_replace(problem);
                }
            }
            // Some providers are asked by starting a program.
            sleep((50 * asked.elapsed()).clamp(HEALTH_INTERVAL.0, HEALTH_INTERVAL.1)).await;
        }
    }

    fn pages(self: &Arc<Self>, registry: Registry) -> Router {
        let health = async |Shared(machine): Shared<Arc<Self>>| {
            let status = machine.status();
            let is_healthy = status.state.is_as_configured() && status.runner_problem.is_none();
            (if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE }, Json(status))
        };
        let pages = Router::new().route("/health", get(health)).with_state(Arc::clone(self));
        let profiles = if self.config.has_profiles { profiles::pages() } else { Router::new() };
        pages
            .merge(pages::metrics(registry))
            .merge(profiles)
            .layer(from_fn_with_state(Arc::clone(self), admit))
    }
}

async fn admit(
    Shared(machine): Shared<Arc<Machine>>,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let is_listed = peer.address.is_some_and(|address| {
        machine.config.allowed_ips.iter().any(|network| network.contains(&address.ip().to_canonical()))
    });
    if peer.is_same_host() || is_listed && matches!(request.uri().path(), "/health" | "/metrics") {
        return next.run(request).await;
    }
    (StatusCode::FORBIDDEN, "other machines read /health and /metrics, if they are in access.allowed_ips\n")
        .into_response()
}
