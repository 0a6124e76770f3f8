//! Starts the control plane and the clusters, from the same parts as in production, connected over loopback.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kube::Client;
use kube::api::PostParams;
use prometheus::Registry;
use serde_json::json;
use tempfile::TempDir;
use tiphys_agent::connection::Grpc;
use tiphys_agent::{Agent, End, ProxyPolicy};
use tiphys_apiserver::ApiServer;
use tiphys_principal::app::setup::{self, ApiServerAccess};
use tiphys_shared::http::pages::{self, TrustedClients};
use tiphys_shared::http::server::HttpServer;
use tiphys_shared::kube::api_server::ApiServer as PassingApiServer;
use tiphys_shared::kube::credentials::Reader;
use tiphys_shared::kube::event_recorder::{self, EventRecorder};
use tiphys_shared::kube::kinds;
use tiphys_shared::model::{Kind, Mode};
use tiphys_shared::process::options::{KeyPair, Roots};
use tiphys_shared::security::passwords::Credentials;
use tiphys_shared::security::tls::{ClientTls, Policy};
use tiphys_shared::transport::DialOptions;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::argocd;
use super::installation::{self, OPERATOR, Pki, Ports};
use super::ledger::Ledger;
use super::summary::Events;
use crate::embedded::kubeconfig_file::{Entry, document, user_with_certificate, user_with_token};
use crate::embedded::{self, create_namespace};
use crate::failure::{Failure, OrFail as _};
use crate::operator::beside::Record;
use crate::operator::installation::Installation;
use crate::operator::{Site, names};

/// Namespace of Argo CD on all clusters.
pub(super) const NAMESPACE: &str = "argocd";
const CONTROL_PLANE: &str = "control-plane";
/// A cluster without an agent, for users to try joining.
const SPARE: &str = "spare";
/// Time for each layer to shut down.
const DRAIN: Duration = Duration::from_secs(10);
/// Minimum time between two Events about one application. Users want to see each of their edits reverted.
const EVENT_PAUSE: Duration = Duration::from_secs(1);

/// A cluster's API server.
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) client: Client,
    address: SocketAddr,
    /// Receives the requests that the agent's proxy forwards.
    api_server: PassingApiServer,
}

/// Handles to everything that runs.
pub(super) struct Fleet {
    pub(super) control: Cluster,
    pub(super) clusters: Vec<Cluster>,
    pub(super) principal: tiphys_principal::Handle,
    /// An agent that starts again has a new handle.
    agents: Vec<watch::Receiver<tiphys_agent::Handle>>,
    registry: Registry,
    kubeconfig: PathBuf,
    ports: Ports,
}

/// Owns the tasks and the temporary folder.
pub(super) struct Engine {
    folder: TempDir,
    /// In the order of shutdown: agents, principal, API servers.
    layers: [Layer; 3],
}

/// Tasks that are stopped together.
#[derive(Default)]
struct Layer {
    stop: CancellationToken,
    tasks: JoinSet<Result<(), Failure>>,
}

impl Fleet {
    /// Starts `count` clusters with their agents, and a control plane with the principal.
    pub(super) async fn start(count: usize, ledger: &Arc<Ledger>) -> Result<(Self, Engine), Failure> {
        let folder = tempfile::Builder::new().prefix("tiphys-demo-").tempdir();
        let folder = folder.or_fail("cannot make a temporary folder")?;
        let mut engine = Engine { folder, layers: Default::default() };
        match Self::build(count, ledger, &mut engine).await {
            Ok(fleet) => Ok((fleet, engine)),
            Err(failure) => {
                // A partial start is shut down in order, too. If file descriptors ran out, the folder can only be
                // removed after the sockets are closed.
                engine.end().await;
                Err(failure)
            }
        }
    }

    async fn build(count: usize, ledger: &Arc<Ledger>, engine: &mut Engine) -> Result<Self, Failure> {
        let [agent_layer, principal_layer, server_layer] = &mut engine.layers;
        let width = count.to_string().len();
        let names: Vec<String> = (1..=count).map(|number| format!("cluster-{number:0width$}")).collect();

        let no_namespace = "cannot create a namespace";
        let pki = Pki::new()?;
        let token = embedded::new_token();
        let control = start_server(CONTROL_PLANE, &pki, &token, server_layer).await?;
        for name in std::iter::once(NAMESPACE).chain(names.iter().map(String::as_str)) {
            create_namespace(&control.client, name).await.or_fail(no_namespace)?;
        }
        let mut project = embedded::default_project();
        project.data["spec"]["description"] = json!("Allows every source and destination");
        kinds::api(&control.client, Kind::AppProject, Some(NAMESPACE))
            .create(&PostParams::default(), &project)
            .await
            .or_fail("cannot create the project")?;

        let registry = Registry::new();
        installation::at_control_plane(&control.client, &pki).await?;
        let ports = Ports::free().await.or_fail("cannot find free ports")?;
        let handle = start_principal(&control, &ports, &registry, principal_layer).await?;
        let client = control.client.clone();
        agent_layer.spawn(|stop| argocd::observe(client, Arc::clone(ledger), stop).map(Ok));

        let mut clusters = Vec::new();
        let mut agents = Vec::new();
        for name in names {
            let cluster = start_server(&name, &pki, &token, server_layer).await?;
            create_namespace(&cluster.client, NAMESPACE).await.or_fail(no_namespace)?;
            installation::on_cluster(&control.client, &cluster, &pki, &ports).await?;
            agents.push(start_agent(&cluster, ports.agents, agent_layer).await?);
            let client = cluster.client.clone();
            agent_layer.spawn(|stop| argocd::play(name, client, Arc::clone(ledger), stop).map(Ok));
            clusters.push(cluster);
        }

        let spare = start_server(SPARE, &pki, &token, server_layer).await?;
        create_namespace(&spare.client, NAMESPACE).await.or_fail(no_namespace)?;

        let kubeconfig = engine.folder.path().join("kubeconfig");
        let fleet = Self { control, clusters, principal: handle, agents, registry, kubeconfig, ports };
        fleet.write_kubeconfig(&pki, &token, &spare)?;
        Ok(fleet)
    }

    fn write_kubeconfig(&self, pki: &Pki, token: &str, spare: &Cluster) -> Result<(), Failure> {
        let operator = pki.issue_client(OPERATOR)?;
        let direct = std::iter::once(&self.control).chain(&self.clusters).chain([spare]).map(|cluster| {
            Entry { name: cluster.name.clone(), server: format!("https://{}", cluster.address), user: "demo" }
        });
        let proxied = self.clusters.iter().map(|cluster| Entry {
            name: format!("{}-proxied", cluster.name),
            server: format!("https://{}/agents/{}", self.ports.proxy, cluster.name),
            user: "operator",
        });
        let entries: Vec<_> = direct.chain(proxied).collect();
        let users = [user_with_token("demo", token), user_with_certificate("operator", &operator)];
        let document = document(pki.ca.certificate_pem().as_bytes(), NAMESPACE, &users, &entries);
        // JSON is YAML, so kubectl reads it.
        std::fs::write(&self.kubeconfig, format!("{document:#}\n")).or_fail("cannot write the kubeconfig")
    }

    /// Waits until the principal is ready and every agent is connected.
    pub(super) async fn connected(&self) {
        self.principal.ready().await;
        // Agents offer no notification of the connection, so poll.
        let mut looks = tokio::time::interval(Duration::from_millis(20));
        while !self.agents.iter().all(|agent| agent.borrow().is_connected()) {
            looks.tick().await;
        }
    }

    pub(super) fn agent(&self, name: &str) -> Option<tiphys_agent::Handle> {
        let index = self.clusters.iter().position(|cluster| cluster.name == name)?;
        Some(self.agents.get(index)?.borrow().clone())
    }

    /// Events that the principal has sent and received.
    pub(super) fn events(&self) -> Events {
        let total = |name: &str| {
            let families = self.registry.gather();
            let metrics =
                families.iter().filter(|family| family.name() == name).flat_map(|it| it.get_metric());
            metrics.map(|metric| metric.get_counter().get_value()).sum::<f64>() as u64
        };
        Events { sent: total("principal_events_sent"), received: total("principal_events_received") }
    }

    /// The address of the web page, and commands to try.
    pub(super) fn invitation(&self) -> String {
        let first = self.clusters.first().map_or(CONTROL_PLANE, |cluster| cluster.name.as_str());
        [
            format!("web page: http://{}/", self.ports.web),
            "try the commands of `tiphys --help` in another terminal, such as:".to_owned(),
            format!("  export KUBECONFIG={}", self.kubeconfig.display()),
            "  tiphys status".to_owned(),
            format!("  kubectl --context {first} delete application guestbook-1    # it returns"),
            format!("other contexts: {CONTROL_PLANE}; {first}-proxied, through its agent;"),
            format!("  {SPARE}, a cluster that can join"),
            "press Ctrl-C to stop everything and remove all files".to_owned(),
            String::new(),
        ]
        .join("\n")
    }
}

impl Engine {
    /// Waits until a part fails or ends unexpectedly.
    pub(super) async fn broken(&mut self) -> Failure {
        let [agents, principal, servers] = &mut self.layers;
        tokio::select! {
            failure = agents.broken("an agent") => failure,
            failure = principal.broken("the principal") => failure,
            failure = servers.broken("an API server") => failure,
        }
    }

    /// Stops the layers in order and removes the folder.
    pub(super) async fn end(self) {
        let Self { layers, folder, .. } = self;
        for mut layer in layers {
            layer.stop.cancel();
            let drained =
                tokio::time::timeout(DRAIN, async { while layer.tasks.join_next().await.is_some() {} });
            if drained.await.is_err() {
                tracing::warn!(left = layer.tasks.len(), "some parts did not end in time");
                layer.tasks.shutdown().await;
            }
        }
        if let Err(error) = folder.close() {
            tracing::warn!(%error, "the temporary folder could not be removed");
        }
    }
}

impl Layer {
    fn spawn<F>(&mut self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        self.tasks.spawn(task(self.stop.clone()));
    }

    async fn broken(&mut self, what: &str) -> Failure {
        match self.tasks.join_next().await {
            Some(Ok(Ok(()))) => Failure::new(format!("{what} ended unexpectedly")),
            Some(Ok(Err(failure))) => failure,
            Some(Err(error)) => Failure::because(&format!("{what} failed"), &error),
            None => std::future::pending().await,
        }
    }
}

/// Argo CD's custom resource definitions.
const DEFINITIONS: [&str; 3] = [
    include_str!("../../../../manifests/crds/applications.yaml"),
    include_str!("../../../../manifests/crds/appprojects.yaml"),
    include_str!("../../../../manifests/crds/applicationsets.yaml"),
];

async fn start_server(name: &str, pki: &Pki, token: &str, layer: &mut Layer) -> Result<Cluster, Failure> {
    let failed = "cannot start an API server";
    let tokens = [(token.to_owned(), "demo".to_owned())].into();
    let server = ApiServer::new(tiphys_apiserver::Options { tokens, ..tiphys_apiserver::Options::default() });
    for documents in DEFINITIONS {
        server.install_crds(documents).or_fail(failed)?;
    }
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let bound = server.bind(loopback, Some(pki.servers.current())).await.or_fail(failed)?;
    let cluster = Cluster {
        name: name.to_owned(),
        client: server.client(),
        address: bound.local_addr(),
        api_server: PassingApiServer::from_service(server.service()),
    };
    layer.spawn(|stop| server.run_controllers(stop).map(Ok));
    layer.spawn(|stop| bound.run(stop).map(Ok));
    Ok(cluster)
}

/// Starts the principal as `tiphys principal` does: from options, and the Secrets of the control plane.
async fn start_principal(
    control: &Cluster,
    ports: &Ports,
    registry: &Registry,
    layer: &mut Layer,
) -> Result<tiphys_principal::Handle, Failure> {
    let failed = "cannot start the principal";
    let (client, options) = (control.client.clone(), ports.principal_options());
    let url = format!("https://{}", control.address);
    let server = kube::Config::new(url.parse().or_fail(failed)?);
    let site = Site {
        client: client.clone(),
        namespace: NAMESPACE.to_owned(),
        server: url,
        config: Arc::new(server.clone()),
    };
    let settings = Installation::outside_pods("the demo".to_owned(), &options).principal_settings(&site);
    let settings = settings.map_err(Failure::Setup)?;
    let config =
        setup::prepare(&settings, ApiServerAccess { client, server }, registry.clone(), &layer.stop).await;
    let principal = tiphys_principal::bind(config.map_err(Failure::Setup)?).await.or_fail(failed)?;
    let handle = principal.handle();
    let pages = pages::metrics(registry.clone()).merge(handle.operator_api(TrustedClients::OwnAccount));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.or_fail(failed)?;
    let port = listener.local_addr().or_fail(failed)?.port();
    // Operators' commands find the principal by this record.
    let pages = Record::write(site.client, NAMESPACE, port, false, &options).await.guard(pages);
    layer.spawn(|stop| async move { principal.run(stop).await.or_fail("the principal failed") });
    layer.spawn(|stop| async move {
        HttpServer::new(listener, None).serve(pages, &stop).await;
        Ok(())
    });
    Ok(handle)
}

/// Starts an agent that reaches its API server without a socket: a process may open too few for a thousand agents' watches.
async fn start_agent(
    cluster: &Cluster,
    principal: SocketAddr,
    layer: &mut Layer,
) -> Result<watch::Receiver<tiphys_agent::Handle>, Failure> {
    let failed = "cannot start an agent";
    let registry = Registry::new();
    let recorder = EventRecorder::start(
        cluster.client.clone(),
        NAMESPACE,
        "tiphys-agent",
        Some(event_recorder::Limits { pause: EVENT_PAUSE, ..Default::default() }),
        &registry,
        &layer.stop,
    )
    .or_fail(failed)?;
    let reader =
        Reader::new(cluster.client.clone(), NAMESPACE, recorder.clone(), &registry).or_fail(failed)?;
    let ca = Roots::Secret(names::CA.to_owned()).source(&["ca.crt"]);
    let secrets = KeyPair::Secret(names::CLIENT_TLS.to_owned()).sources(Some(ca));
    let credentials = reader.read_all(&secrets).await?;
    let tls = ClientTls::new(&credentials, Policy::default(), false).or_fail(failed)?;
    let reloaded = tls.clone();
    reader.reload_on_change("client", secrets, credentials, &layer.stop, move |new| reloaded.replace(new));
    let proxy = tiphys_agent::ProxyConfig {
        api_server: cluster.api_server.clone(),
        policy: watch::channel(ProxyPolicy::All).1,
        read_only: false,
        impersonate: false,
    };
    let dial = DialOptions::new(principal.ip().to_string(), principal.port(), Some(tls));
    let client = cluster.client.clone();
    let new_agent = move || {
        let config = tiphys_agent::Config {
            proxy: Some(proxy.clone()),
            registry: Registry::new(),
            recorder: recorder.clone(),
            ..tiphys_agent::Config::new(Mode::Managed, client.clone(), NAMESPACE)
        };
        Agent::new(config, Grpc::new(dial.clone(), Credentials::Mtls, NAMESPACE))
    };
    let mut agent = new_agent();
    let (handles, handle) = watch::channel(agent.handle());
    layer.spawn(|stop| async move {
        // After `tiphys fleet shutdown`, Kubernetes would start it again.
        while agent.run(stop.child_token()).await.or_fail("an agent failed")? != End::Cancelled {
            agent = new_agent();
            handles.send_replace(agent.handle());
        }
        Ok(())
    });
    Ok(handle)
}
