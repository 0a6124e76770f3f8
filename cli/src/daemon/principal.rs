//! `principal`: the control-plane side.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use axum::Router;
use clap::{ArgMatches, Command};
use kube::Client;
use prometheus::Registry;
use tiphys_core::process::options::{Loaded, Problem, Problems};
use tiphys_core::process::readiness::Readiness;
use tiphys_core::process::telemetry::LevelControl;
use tiphys_net::http::pages::{self, TrustedClients};
use tiphys_principal::app::setup::{self, ApiServerAccess};
use tiphys_principal::options::{Options, Settings};
use tiphys_principal::{Config, ControlPlaneConfig, Error, Handle};
use tiphys_sync::session::other_site::ON_STANDBY;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::admin::{self, Ports};
use super::embedded::{ControlPlane, ErrorReporter, RETRY, chosen_options};
use super::{Server, start};
use crate::failure::{Failure, OrFail as _};
use crate::operator::command_with;
use crate::operator::outside_pods::Record;
use crate::operator::probes::Services;
use crate::runtime;

pub(crate) fn command(program: &str) -> Command {
    let examples = format!(
        "\
Examples:
  In the control plane's cluster, with the Secrets listed in --help in
  namespace argocd:
    {program} principal --auth 'mtls:subject:CN=([^,]+)'

  Outside a cluster, with certificates from files:
    {program} principal --kubeconfig ~/.kube/config --namespace argocd \\
      --auth 'mtls:subject:CN=([^,]+)' \\
      --tls-cert tls.crt --tls-key tls.key --root-ca-path ca.crt

  Without Kubernetes, with the control plane in a directory, for kubectl and
  Argo CD:
    {program} principal --embedded ./control-plane

  Options from a file (flags and environment variables override it):
    {program} principal --config principal.yaml"
    );
    let about = "Run the principal, the control-plane side that agents connect to";
    command_with::<Options>("principal", about).after_help(examples)
}

/// Reads the principal's options, and returns the function that runs it, or `None` if only the cipher suites were asked for.
pub(crate) fn prepare(command: &Command, given: &ArgMatches) -> Result<Option<Server>, Failure> {
    let check = |options: Options| (options.lists_cipher_suites(), options.validate());
    let logs = |settings: &Settings| (settings.logging.clone(), settings.notices.clone());
    let Some((loaded, levels)) = start(command, given, check, logs)? else { return Ok(None) };
    let threads = loaded.value.threads;
    let delay = loaded.value.shutdown_delay;
    Ok(Some(Box::new(move || runtime::serve(threads, delay, |stop| serve(loaded, levels, stop)))))
}

/// Opens the process' ports, and runs the principal until `stop`, with a cluster or an embedded API server as its control plane.
async fn serve(
    loaded: Loaded<Settings>,
    levels: LevelControl,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let Loaded { value: settings, settings: options } = loaded;
    let ports = open_ports(&settings).await.map_err(Failure::Setup)?;
    let process = Process {
        ports,
        levels,
        stop,
        options: chosen_options(&options),
        trusted: admin::trusted_clients(),
        serving: watch::Sender::default(),
        control_plane: None,
    };
    let Some(embedded) = &settings.embedded else {
        return Box::pin(serve_cluster(&settings, None, &process)).await;
    };

    let control_plane = tokio::select! {
        started = Box::pin(ControlPlane::start(embedded, &settings, &options)) => started?,
        () = process.stop.cancelled() => return Ok(()),
    };
    let process = Process { control_plane: Some(&control_plane), ..process };
    let result = Box::pin(serve_folder(&settings, &embedded.folder, &control_plane, &process)).await;
    control_plane.end().await;
    result
}

/// Opens the ports for metrics, health checks and profiles, and checks that the principal's other ports are free.
///
/// # Errors
/// Returns a problem for each port that cannot be opened.
async fn open_ports(settings: &Settings) -> Result<Ports, Problems> {
    let mut problems = Problems::default();
    let ports = Ports::open(&settings.metrics, &settings.health, &settings.profiles).await;
    let ports = problems.ok_or_record_all(ports);
    problems.ok_or_record_all(setup::check_ports(settings).await);
    match ports {
        Some(ports) if problems.is_empty() => Ok(ports),
        _ => Err(problems),
    }
}

/// Serves agents with a control plane in a cluster. Unusable Secrets end the process, and Kubernetes restarts it.
///
/// If a second site is configured for failover, the principal first waits on standby until its own site is the active one, and
/// goes back to standby after a demotion. `api_server`, if given, replaces the one that `settings` name.
pub(crate) async fn serve_cluster(
    settings: &Settings,
    api_server: Option<ApiServerAccess>,
    process: &Process<'_>,
) -> Result<(), Failure> {
    loop {
        let registry = admin::registry()?;
        let attempt = process.stop.child_token();
        let _reloading = attempt.clone().drop_guard();
        let preparing = Box::pin(async {
            let access = match api_server.clone() {
                Some(access) => access,
                None => setup::connect(settings, &registry).await?,
            };
            setup::prepare(settings, access, registry.clone(), &attempt).await
        });
        // A slow or silent API server must not delay the shutdown.
        let preparing = process.stop.run_until_cancelled(preparing);
        let starting = Readiness::new();
        let _unready = starting.condition("control-plane", "its API server has not answered yet");
        let config = process.with_admin_pages(pages::metrics(registry.clone()), &starting, preparing).await;
        let Some(config) = config else { return Ok(()) };
        let config = config.map_err(Failure::Setup)?;

        if config.site.is_some() {
            process.stand_by(&config).await.or_fail("this site cannot be on standby")?;
        }
        if !process.stop.is_cancelled() {
            process.run(config).await.or_fail("the principal cannot run")?;
        }
        // Without a second site, a principal ends only when it is stopped.
        if settings.site.is_none() || process.stop.is_cancelled() {
            return Ok(());
        }
    }
}

/// Serves agents with an embedded control plane. Unusable Secrets, and a failure to read or store the control plane's UUID, are
/// reported and retried, and do not end the process, because users need its API server to correct them. Other errors, such as a
/// port in use, end it.
async fn serve_folder(
    settings: &Settings,
    folder: &Path,
    control_plane: &ControlPlane,
    process: &Process<'_>,
) -> Result<(), Failure> {
    let readiness = Readiness::new();
    let mut errors = ErrorReporter::new(folder, &readiness);
    let mut delay = Duration::ZERO;
    loop {
        let attempt = process.stop.child_token();
        let preparing = process.stop.run_until_cancelled(Box::pin(async {
            tokio::time::sleep(delay).await;
            control_plane.prepare(settings, &mut errors, &attempt).await
        }));
        let prepared =
            process.with_admin_pages(pages::metrics(admin::registry()?), &readiness, preparing).await;
        let Some(prepared) = prepared else { return Ok(()) };
        match process.run(prepared?).await {
            Err(error @ Error::Identity { .. }) => {
                let remedy =
                    "free space on the directory's disk if it is full, or correct the problem in the message";
                errors.report(Problem::new(error.to_string(), remedy).into());
            }
            result => return result.or_fail("the principal cannot run"),
        }
        attempt.cancel();
        delay = RETRY;
    }
}

/// Returns the pages of the metrics port that need no login.
fn open_pages(config: &ControlPlaneConfig) -> Router {
    let redis = config.cluster_view.as_ref().map(|view| view.redis.clone());
    let repo_server = config.repo_server.clone();
    pages::metrics(config.registry.clone()).merge(Services { redis, repo_server }.page())
}

/// The process that runs a principal, with its ports for metrics and health checks.
pub(crate) struct Process<'a> {
    pub(crate) ports: Ports,
    pub(crate) levels: LevelControl,
    pub(crate) stop: CancellationToken,
    /// The options that differ from their defaults. A principal outside pods records them for the operators' commands.
    pub(crate) options: BTreeMap<String, String>,
    /// The local clients that may use the operator API at the metrics port without a login: those in the same pod or, outside
    /// pods, root and the account of this process.
    pub(crate) trusted: TrustedClients,
    /// Publishes the running principal to the demo's view. It holds `None` during the start and on standby.
    pub(crate) serving: watch::Sender<Option<Serving>>,
    /// The embedded control plane, or `None` if the control plane is a cluster.
    pub(crate) control_plane: Option<&'a ControlPlane>,
}

/// The handle and the metrics of a principal whose port for agents is open, as the demo's view reads them.
#[derive(Clone)]
pub(crate) struct Serving {
    pub(crate) handle: Handle,
    pub(crate) registry: Registry,
}

impl Process<'_> {
    /// Serves agents until the process stops or its site is demoted.
    async fn run(&self, config: Config) -> Result<(), Error> {
        let ControlPlaneConfig { client, namespace, registry, .. } = &config.control_plane;
        let client = client.clone();
        let namespace = namespace.clone();
        let registry = registry.clone();
        let traces = config.traces.clone();
        let open_pages = open_pages(&config.control_plane);
        let bound = tiphys_principal::bind(config).await?;
        tracing::info!(address = %bound.address(), namespace, "principal listens");

        let readiness = bound.handle().readiness();
        let metrics = open_pages.merge(bound.handle().operator_api(self.trusted));
        self.serving.send_replace(Some(Serving { handle: bound.handle(), registry }));
        // This large future is boxed, because the copies in each wrapper would overflow the stack of a worker thread.
        let work = Box::pin(bound.run(self.stop.clone()));
        let serve = |metrics| self.with_admin_pages(metrics, &readiness, work);
        let result = self.with_recorded_address(client, &namespace, metrics, serve).await;

        self.serving.send_replace(None);
        admin::close(traces).await;
        result
    }

    /// Waits until the site of this principal is the active one, or the process stops. Meanwhile it copies the resources of the
    /// other site.
    async fn stand_by(&self, config: &Config) -> Result<(), Error> {
        let ControlPlaneConfig { client, namespace, .. } = &config.control_plane;
        let serving = Readiness::new();
        let readiness = Readiness::new();
        let _standby = serving.condition("site", ON_STANDBY);
        let operator_api = tiphys_principal::standby_operator_api(config, self.trusted);
        let metrics = open_pages(&config.control_plane).merge(operator_api);
        let work = Box::pin(tiphys_principal::stand_by(config, &readiness, &self.stop));
        let serve = |metrics| self.with_admin_pages_and_healthz(&serving, metrics, &readiness, work);
        self.with_recorded_address(client.clone(), namespace, metrics, serve).await
    }

    /// Calls `serve` with the router `metrics`. Outside a pod, the address of the metrics port, unless that is turned off, is
    /// recorded in a ConfigMap for as long as `serve` runs, so that the operators' commands find this principal. The router then
    /// refuses requests that are meant for another principal.
    async fn with_recorded_address<F: Future>(
        &self,
        client: Client,
        namespace: &str,
        metrics: Router,
        serve: impl FnOnce(Router) -> F,
    ) -> F::Output {
        // In a pod, commands find the principal by its container.
        let (Some(port), TrustedClients::OwnAccount) = (self.ports.metrics_port(), self.trusted) else {
            return serve(metrics).await;
        };
        let record =
            Record::write(client, namespace, port, self.control_plane.is_some(), &self.options).await;
        let result = serve(record.guard(metrics)).await;
        record.delete().await;
        result
    }

    /// Runs `work` while serving metrics and health checks, with a `/healthz` that always succeeds.
    async fn with_admin_pages<T>(
        &self,
        metrics: Router,
        readiness: &Readiness,
        work: impl Future<Output = T>,
    ) -> T {
        self.with_admin_pages_and_healthz(&Readiness::new(), metrics, readiness, work).await
    }

    /// Runs `work` while serving metrics and health checks. `/readyz` reports `readiness`, and `/healthz` reports `serving`. With
    /// an embedded control plane, this also renews the certificates meanwhile.
    ///
    /// As in argocd-agent, `/healthz` says only that the process is up and not on standby, because the load balancers in front of
    /// two sites use it.
    async fn with_admin_pages_and_healthz<T>(
        &self,
        serving: &Readiness,
        metrics: Router,
        readiness: &Readiness,
        work: impl Future<Output = T>,
    ) -> T {
        let pages = pages::health("/healthz", serving.clone())
            .merge(pages::health("/livez", Readiness::new()))
            .merge(pages::health("/readyz", readiness.clone()))
            .merge(pages::log_levels(self.levels.clone()));
        // An embedded control plane adds the state of its disk and certificates to `readiness`. This never ends.
        let reporting = async {
            if let Some(control_plane) = self.control_plane {
                control_plane.report(readiness).await;
            }
            std::future::pending().await
        };
        let work = async {
            tokio::select! { result = work => result, result = reporting => result }
        };
        self.ports.serve_during(work, metrics, pages, &self.stop).await
    }
}
