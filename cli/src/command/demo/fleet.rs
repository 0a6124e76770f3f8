//! Starts the control plane and the clusters, from the same parts as in production, connected over loopback.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client};
use prometheus::Registry;
use serde_json::json;
use tempfile::TempDir;
use tiphys_agent::connection::Grpc;
use tiphys_agent::{Agent, ProxyPolicy};
use tiphys_apiserver::ApiServer;
use tiphys_principal::{ControlPlaneConfig, Operator, ProxyConfig, WebConfig};
use tiphys_shared::http::pages::{self, TrustedClients};
use tiphys_shared::http::server::HttpServer;
use tiphys_shared::kube::api_server::ApiServer as PassingApiServer;
use tiphys_shared::kube::event_recorder::{self, EventRecorder};
use tiphys_shared::kube::{cluster_secret, kinds};
use tiphys_shared::model::{AgentName, Kind, Mode};
use tiphys_shared::process::clock;
use tiphys_shared::process::options::NamePattern;
use tiphys_shared::security::auth_rule::AuthRule;
use tiphys_shared::security::passwords::Credentials;
use tiphys_shared::security::pki::{self, Ca};
use tiphys_shared::security::tls::{Alpn, ClientTls, Policy, ServerTls, TlsCredentials};
use tiphys_shared::security::token::Issuer;
use tiphys_shared::transport::DialOptions;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::argocd;
use super::ledger::Ledger;
use super::summary::Events;
use crate::embedded::kubeconfig_file::{Entry, document, user_with_certificate, user_with_token};
use crate::embedded::{self, create_namespace};
use crate::failure::{Failure, OrFail as _};
use crate::operator::beside::Record;

/// Namespace of Argo CD on all clusters.
pub(super) const NAMESPACE: &str = "argocd";
const CONTROL_PLANE: &str = "control-plane";
/// Operator whose certificate the resource proxy accepts for every cluster.
const OPERATOR: &str = "demo";
/// Certificates that end soon would be shown as problems.
const LIFETIME: Duration = Duration::from_secs(60 * 24 * 60 * 60);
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
    agents: Vec<tiphys_agent::Handle>,
    registry: Registry,
    kubeconfig: PathBuf,
    /// Address of the principal's web page.
    web: Option<SocketAddr>,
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
        let pki = Pki::new().await?;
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
        let principal = bind_principal(&control, &pki, &registry).await?;
        let (handle, address) = (principal.handle(), principal.address());
        let (proxy, web) = (principal.address_of("resource-proxy"), principal.address_of("web-page"));
        if let Some(proxy) = proxy {
            register(&control.client, &names, &pki, proxy).await?;
        }
        let operator_api = handle.operator_api(TrustedClients::OwnAccount);
        let pages = pages::metrics(registry.clone()).merge(operator_api);
        let listener =
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.or_fail("cannot serve the metrics")?;
        let port = listener.local_addr().or_fail("cannot serve the metrics")?.port();
        // Operators' commands find the principal by this record.
        let pages = Record::write(control.client.clone(), NAMESPACE, port, false).await.guard(pages);
        principal_layer
            .spawn(|stop| async move { principal.run(stop).await.or_fail("the principal failed") });
        principal_layer.spawn(|stop| async move {
            HttpServer::new(listener, None).serve(pages, &stop).await;
            Ok(())
        });
        let client = control.client.clone();
        agent_layer.spawn(|stop| argocd::observe(client, Arc::clone(ledger), stop).map(Ok));

        let mut clusters = Vec::new();
        let mut agents = Vec::new();
        for name in names {
            let cluster = start_server(&name, &pki, &token, server_layer).await?;
            create_namespace(&cluster.client, NAMESPACE).await.or_fail(no_namespace)?;
            agents.push(start_agent(&cluster, address, &pki, agent_layer)?);
            let client = cluster.client.clone();
            agent_layer.spawn(|stop| argocd::play(name, client, Arc::clone(ledger), stop).map(Ok));
            clusters.push(cluster);
        }

        let kubeconfig = engine.folder.path().join("kubeconfig");
        let fleet = Self { control, clusters, principal: handle, agents, registry, kubeconfig, web };
        fleet.write_kubeconfig(&pki, &token, proxy)?;
        Ok(fleet)
    }

    fn write_kubeconfig(&self, pki: &Pki, token: &str, proxy: Option<SocketAddr>) -> Result<(), Failure> {
        let operator = pki.issue_client(OPERATOR).or_fail("cannot issue a certificate")?;
        let direct = std::iter::once(&self.control).chain(&self.clusters).map(|cluster| Entry {
            name: cluster.name.clone(),
            server: format!("https://{}", cluster.address),
            user: "demo",
        });
        let proxied = proxy.into_iter().flat_map(|proxy| {
            self.clusters.iter().map(move |cluster| Entry {
                name: format!("{}-proxied", cluster.name),
                server: format!("https://{proxy}/agents/{}", cluster.name),
                user: "operator",
            })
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
        while !self.agents.iter().all(tiphys_agent::Handle::is_connected) {
            looks.tick().await;
        }
    }

    pub(super) fn agent(&self, name: &str) -> Option<&tiphys_agent::Handle> {
        let index = self.clusters.iter().position(|cluster| cluster.name == name)?;
        self.agents.get(index)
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

    /// The address of the web page, and kubectl commands to try.
    pub(super) fn invitation(&self) -> String {
        let first = self.clusters.first().map_or(CONTROL_PLANE, |cluster| cluster.name.as_str());
        let page = self.web.map(|address| format!("web page: http://{address}/"));
        let commands = [
            "edit and delete an application on a cluster; its agent reverts both:".to_owned(),
            format!("  export KUBECONFIG={}", self.kubeconfig.display()),
            format!("  kubectl --context {first} patch application guestbook-1 --type merge \\"),
            r#"    --patch '{"spec":{"source":{"path":"elsewhere"}}}'"#.to_owned(),
            format!("  kubectl --context {first} delete application guestbook-1"),
            format!("other contexts: {CONTROL_PLANE}, and {first}-proxied, through its agent"),
            "press Ctrl-C to stop everything and remove all files".to_owned(),
            String::new(),
        ];
        page.into_iter().chain(commands).collect::<Vec<_>>().join("\n")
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

/// Keys and certificates for the demo.
struct Pki {
    ca: Ca,
    issuer: Issuer,
    /// One certificate for all API servers, since they all listen on this machine.
    servers: ServerTls,
}

impl Pki {
    async fn new() -> Result<Self, Failure> {
        let failed = "cannot make keys";
        let ca = Ca::generate("tiphys-demo", clock::now(), LIFETIME).or_fail(failed)?;
        // Generating an RSA key is slow and would block the runtime.
        let issuer = tokio::task::spawn_blocking(|| Issuer::generate(2048)).await.or_fail(failed)?;
        let (issuer, _) = issuer.or_fail(failed)?;
        let policy = Policy { alpn: Alpn::H2OrHttp1, ..Policy::default() };
        let servers = ServerTls::new(&server_material(&ca)?, policy).or_fail(failed)?;
        Ok(Self { ca, issuer, servers })
    }

    fn issue_client(&self, name: &str) -> Result<TlsCredentials, pki::Error> {
        self.ca.issue_client::<&str>(name, &[], clock::now(), LIFETIME)
    }
}

fn server_material(ca: &Ca) -> Result<TlsCredentials, Failure> {
    let issued = ca.issue_server(&["localhost", "127.0.0.1"], clock::now(), LIFETIME);
    issued.or_fail("cannot issue a certificate")
}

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

/// Registers the clusters with Argo CD, as `tiphys agent create` does.
async fn register(client: &Client, names: &[String], pki: &Pki, proxy: SocketAddr) -> Result<(), Failure> {
    let failed = "cannot register a cluster";
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    for name in names {
        let agent = AgentName::new(name.as_str()).or_fail(failed)?;
        let server = cluster_secret::server(&proxy.to_string(), &agent);
        let material = pki.issue_client(name).or_fail(failed)?;
        let secret = cluster_secret::Cluster::new(&agent, server, &material);
        let secret = secret.into_secret(&agent, BTreeMap::new());
        secrets.create(&PostParams::default(), &secret).await.or_fail(failed)?;
    }
    Ok(())
}

async fn bind_principal(
    control: &Cluster,
    pki: &Pki,
    registry: &Registry,
) -> Result<tiphys_principal::Bound, Failure> {
    let failed = "cannot start the principal";
    let material = server_material(&pki.ca)?;
    let tls = ServerTls::new(&material, Policy::mutual()).or_fail(failed)?;
    let policy = Policy { alpn: Alpn::H2OrHttp1, ..Policy::mutual() };
    let proxy_tls = ServerTls::new(&material, policy).or_fail(failed)?;
    let everywhere = NamePattern::new("*").or_fail(failed)?;
    let mut control_plane = ControlPlaneConfig::new(control.client.clone(), NAMESPACE);
    control_plane.sync.allowed_namespaces = vec![everywhere.clone()];
    control_plane.sync.deletion_limit = None;
    control_plane.registry = registry.clone();
    let auth = AuthRule::parse("mtls:subject:CN=([^,]+)").or_fail(failed)?;
    let mut config = tiphys_principal::Config::new(control_plane, auth, pki.issuer.clone());
    config.agents.tls = Some(tls);
    let listen = config.agents.listen;
    config.servers = vec![
        Box::new(ProxyConfig {
            listen,
            tls: proxy_tls,
            operators: vec![Operator { name: OPERATOR.to_owned(), agents: everywhere }],
        }),
        // Read-only, and served to this machine only.
        Box::new(WebConfig {
            listen,
            tls: None,
            argocd_url: None,
            access: tiphys_principal::Access::everybody(),
            allowed: Vec::new(),
        }),
    ];
    tiphys_principal::bind(config).await.or_fail(failed)
}

fn start_agent(
    cluster: &Cluster,
    principal: SocketAddr,
    pki: &Pki,
    layer: &mut Layer,
) -> Result<tiphys_agent::Handle, Failure> {
    let failed = "cannot start an agent";
    let material = pki.issue_client(&cluster.name).or_fail(failed)?;
    let tls = ClientTls::new(&material, Policy::default(), false).or_fail(failed)?;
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
    let proxy = tiphys_agent::ProxyConfig {
        api_server: cluster.api_server.clone(),
        policy: watch::channel(ProxyPolicy::All).1,
        read_only: false,
        impersonate: false,
    };
    let config = tiphys_agent::Config {
        proxy: Some(proxy),
        registry,
        recorder,
        ..tiphys_agent::Config::new(Mode::Managed, cluster.client.clone(), NAMESPACE)
    };
    let dial = DialOptions::new(principal.ip().to_string(), principal.port(), Some(tls));
    let link = Grpc::new(dial, Credentials::Mtls, NAMESPACE);
    let agent = Agent::new(config, link);
    let handle = agent.handle();
    layer.spawn(|stop| async move { agent.run(stop).await.map(drop).or_fail("an agent failed") });
    Ok(handle)
}
