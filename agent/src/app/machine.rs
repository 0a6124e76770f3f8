//! The configuration of an agent on a machine without Kubernetes: autonomous, with a runner, and without any Applications.

use std::path::PathBuf;
use std::time::Duration;

use prometheus::Registry;
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::options::{HostPort, KeyPair, Problem, Roots};
use tiphys_core::process::tasks;
use tiphys_core::security::passwords::Credentials;
use tiphys_core::security::tls::Policy;
use tiphys_kube::credentials::Reader;
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_model::Mode;
use tiphys_net::transport::DialOptions;
use tiphys_net::transport::bus::Bus;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::setup::{ClientCertificate, client_tls, log_route, register_expiry, shared_registry};
use crate::Config;
use crate::addons::commands::RunnerAddress;
use crate::fleet::onboarding::renewal::Renewal;
use crate::fleet::sessions::{Grpc, Sites};
use crate::options::transport::proxy;

/// The namespace of a machine agent's Secrets and ConfigMaps. It is `default`, because every API server has that one.
pub const NAMESPACE: &str = "default";

/// The settings of an agent on a machine without Kubernetes. Such an agent is autonomous, has no Applications, passes remote
/// commands to a runner, and logs in with its client certificate.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The principal's address.
    pub server: HostPort,
    /// The NATS server through which the agent reaches the principal, if it does not connect directly.
    pub bus: Option<Bus>,
    /// The CAs with which the principal's certificate is verified.
    pub roots: Roots,
    /// The agent's client certificate and key.
    pub identity: KeyPair,
    /// The path of the runner's Unix socket.
    pub runner: PathBuf,
    /// The delays between attempts to connect to the principal.
    pub backoff: Schedule,
    /// The machine's health is sent this often, and when it changes.
    pub heartbeat: Duration,
}

/// Prepares the configuration of an agent on a machine without Kubernetes, and the connection to its principal. Until `cancel`,
/// certificates are reloaded in the background, and a client certificate from a Secret is renewed.
///
/// `client` leads to the API server that stores the agent's state. `problem` has the reason while the machine cannot run commands.
///
/// # Errors
/// Fails if the certificates or the HTTP proxy of the environment cannot be used.
pub async fn prepare(
    settings: &Settings,
    client: kube::Client,
    problem: watch::Receiver<Option<String>>,
    registry: Registry,
    cancel: &CancellationToken,
) -> Result<(Config, Grpc), Problem> {
    let Settings { server, bus, roots, identity, runner, backoff, heartbeat } = settings;
    let reader = Reader::new(client.clone(), NAMESPACE, EventRecorder::default(), &registry)
        .map_err(shared_registry)?;
    let tls =
        client_tls(&reader, Some(roots), identity, ClientCertificate::Required, Policy::default(), cancel)
            .await?;
    register_expiry(&registry, Some(tls.clone()))?;

    let mut dial = DialOptions::new(server.host.clone(), server.port, Some(tls.clone()));
    dial.proxy = proxy(server, |name| std::env::var(name).ok())?;
    dial.bus = bus.clone();
    log_route(&dial);
    let sites = Sites::stored(client.clone(), NAMESPACE);
    let link = Grpc { sites, ..Grpc::new(dial, Credentials::Mtls, NAMESPACE) };

    if let KeyPair::Secret(name) = identity {
        let link = link.clone();
        let renewal =
            Renewal::new(client.clone(), NAMESPACE, name, move || link.dial_in_use(), tls, &registry);
        tasks::spawn(renewal.map_err(shared_registry)?.run(cancel.clone()));
    }

    let config = Config {
        runner: Some(RunnerAddress::Unix(runner.clone())),
        backoff: *backoff,
        machine_health: Some((problem, *heartbeat)),
        registry,
        ..Config::new(Mode::Autonomous, client, NAMESPACE)
    };
    Ok((config, link))
}
