//! `agent`: the cluster side.

use axum::Router;
use clap::{ArgMatches, Command};
use tiphys_agent::app::setup;
use tiphys_agent::options::{Options, Settings};
use tiphys_agent::{Agent, End, Handle};
use tiphys_core::process::readiness::Readiness;
use tiphys_core::process::telemetry::LevelControl;
use tiphys_net::http::pages;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::admin::{self, Ports};
use super::{Server, start};
use crate::failure::{Failure, OrFail as _};
use crate::operator::command_with;
use crate::operator::probes::Services;
use crate::runtime;

pub(crate) fn command(program: &str) -> Command {
    without_subcommands(program)
        .args_conflicts_with_subcommands(true)
        .disable_help_subcommand(true)
        .subcommand(
            without_subcommands(program).name("run").about("Run the agent (same as without a subcommand)"),
        )
}

/// Returns the command `agent` with its options and examples, but without the subcommand `run`.
pub(crate) fn without_subcommands(program: &str) -> Command {
    let examples = format!(
        "\
Examples:
  In a cluster, with the Secrets argocd-agent-ca and argocd-agent-client-tls
  in namespace argocd:
    {program} agent --server-address principal.example.com \\
      --agent-mode managed --creds mtls:any

  Outside a cluster, with certificates from files:
    {program} agent --kubeconfig ~/.kube/config \\
      --server-address localhost --server-port 8443 \\
      --agent-mode managed --creds mtls:any \\
      --tls-client-cert tls.crt --tls-client-key tls.key --root-ca-path ca.crt

  Options from a file (flags and environment variables override it):
    {program} agent --config agent.yaml"
    );
    let about = "Run the agent, which connects a cluster to the principal";
    command_with::<Options>("agent", about).after_help(examples)
}

/// Reads the agent's options, and returns the function that runs it, or `None` if only the cipher suites were asked for.
pub(crate) fn prepare(command: &Command, given: &ArgMatches) -> Result<Option<Server>, Failure> {
    // `agent run --x` and `agent --x` are the same.
    let (command, given) = match given.subcommand() {
        Some((name, given)) => (command.find_subcommand(name).unwrap_or(command), given),
        None => (command, given),
    };
    let check = |options: Options| (options.lists_cipher_suites(), options.validate());
    let logs = |settings: &Settings| (settings.logging.clone(), settings.notices.clone());
    let Some((loaded, levels)) = start(command, given, check, logs)? else { return Ok(None) };
    let settings = loaded.value;
    Ok(Some(Box::new(|| runtime::run(1, |stop| serve(settings, levels, stop)))))
}

/// Runs the agent until `stop` is cancelled or `tiphys fleet shutdown` ends it. In both cases, the process then exits.
///
/// A process that is started during such a shutdown waits for its end, and then starts a new agent without exiting.
async fn serve(settings: Settings, levels: LevelControl, stop: CancellationToken) -> Result<(), Failure> {
    let ports = Ports::open(&settings.metrics, &settings.health, &settings.profiles).await;
    let ports = ports.map_err(Failure::Setup)?;
    // The handlers are registered before any slow step, because these signals end a process that has no handler for them.
    let mut signals = Signals {
        pause: signal(SignalKind::user_defined1()).or_fail("cannot listen for signals")?,
        resume: signal(SignalKind::user_defined2()).or_fail("cannot listen for signals")?,
    };
    loop {
        let attempt = stop.child_token();
        let end = run_agent(&settings, &levels, &ports, &mut signals, &attempt).await?;
        // This ends the tasks that reload certificates.
        attempt.cancel();
        match end {
            End::Cancelled => return Ok(()),
            End::ShutDown => {
                tracing::info!("the fleet was shut down; a new start waits for its end");
                return Ok(());
            }
            End::Resumed => tracing::info!("the shutdown of the fleet is over"),
        }
    }
}

/// Loads the agent's clients and certificates, runs it, and returns why it has ended. Metrics and health checks are served during
/// both steps.
async fn run_agent(
    settings: &Settings,
    levels: &LevelControl,
    ports: &Ports,
    signals: &mut Signals,
    stop: &CancellationToken,
) -> Result<End, Failure> {
    let registry = admin::registry()?;

    // A slow or silent API server must not delay the shutdown.
    let preparing = stop.run_until_cancelled(Box::pin(setup::prepare(settings, registry.clone(), stop)));
    let starting = Readiness::new();
    let _unready = starting.condition("cluster", "its API server has not answered yet");
    let pages = health_pages(starting.clone(), starting, levels);
    let prepared = ports.serve_during(preparing, pages::metrics(registry.clone()), pages, stop).await;
    let Some(prepared) = prepared else { return Ok(End::Cancelled) };
    let (config, link) = prepared.map_err(Failure::Setup)?;

    tracing::info!(principal = %settings.server, namespace = settings.namespace, mode = %settings.mode, "agent starts");
    let traces = config.traces.clone();
    let probes = Services { redis: config.redis.clone(), repo_server: None }.page();
    let agent = Agent::new(config, link);
    let handle = agent.handle();
    let pages = health_pages(handle.health(), handle.readiness(), levels);
    let commands = pages::protect(handle.pages(), admin::trusted_clients());
    let metrics = pages::metrics(registry).merge(commands).merge(probes);
    let working = Box::pin(agent.run(stop.clone()));
    let running = async {
        tokio::select! {
            biased;
            result = working => result,
            never = signals.follow(&handle) => never,
        }
    };
    let result = ports.serve_during(running, metrics, pages, stop).await;
    admin::close(traces).await;
    result.or_fail("the agent cannot run")
}

/// The signals with which an agent is paused locally: SIGUSR1 pauses it, and SIGUSR2 ends that pause, but none from the fleet's
/// log.
struct Signals {
    pause: Signal,
    resume: Signal,
}

impl Signals {
    /// Applies each signal to the agent of `handle`, and never returns.
    async fn follow<T>(&mut self, handle: &Handle) -> T {
        loop {
            tokio::select! {
                _ = self.pause.recv() => handle.pauses().pause_locally("SIGUSR1"),
                _ = self.resume.recv() => handle.pauses().resume_locally("SIGUSR2"),
            }
        }
    }
}

/// Returns the pages of the health port: `/livez`, which always succeeds, `/readyz`, the log levels, and `/healthz`, which as
/// in argocd-agent reports whether the agent is connected to the principal.
fn health_pages(connected: Readiness, readiness: Readiness, levels: &LevelControl) -> Router {
    pages::health("/livez", Readiness::new())
        .merge(pages::health("/healthz", connected))
        .merge(pages::health("/readyz", readiness))
        .merge(pages::log_levels(levels.clone()))
}
