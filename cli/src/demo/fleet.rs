//! Starts the control planes and the clusters, from the same parts as in production, connected over loopback.

use std::fs::Permissions;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kube::Client;
use kube::api::PostParams;
use prometheus::Registry;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::json;
use tempfile::TempDir;
use tiphys_agent::commands::RunnerAddress;
use tiphys_agent::connection::Grpc;
use tiphys_agent::{Agent, End, ProxyPolicy};
use tiphys_apiserver::ApiServer;
use tiphys_core::model::{Kind, Mode};
use tiphys_core::process::options::{KeyPair, Roots};
use tiphys_core::process::telemetry::LevelControl;
use tiphys_core::security::passwords::Credentials;
use tiphys_core::security::tls::{ClientTls, Policy};
use tiphys_kube::client::api_server::ApiServer as PassingApiServer;
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tiphys_kube::event_recorder::{self, EventRecorder};
use tiphys_kube::kinds;
use tiphys_net::transport::DialOptions;
use tiphys_principal::AgentStatus;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::installation::{self, OPERATOR, Pki};
use super::ledger::Ledger;
use super::principals::{self, Addresses, Site};
use super::rollout::Git;
use super::summary::Events;
use super::{Options, argocd, catalogs, runners};
use crate::daemon::embedded::kubeconfig_file::{Entry, document, user_with_certificate, user_with_token};
use crate::daemon::embedded::{self, ClientFiles, create_namespace};
use crate::failure::{Failure, OrFail as _};
use crate::operator::names;
use crate::{file, output};

/// Namespace of Argo CD on all clusters.
pub(super) const NAMESPACE: &str = "argocd";
const CONTROL_PLANE: &str = "control-plane";
const SECOND_SITE: &str = "second-site";
/// A cluster without an agent, for users to try joining.
const SPARE: &str = "spare";
/// A second user of the control planes, who can approve runs.
const COLLEAGUE: &str = "colleague";
/// Each cluster stores the exports of all others, and each catalog has four sockets.
const MAX_CATALOGS: usize = 50;
/// Time for each layer to shut down.
const DRAIN: Duration = Duration::from_secs(10);
/// Minimum time between two Events about one application. Users want to see each of their edits reverted.
const EVENT_DELAY: Duration = Duration::from_secs(1);

/// A cluster's API server.
#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) address: SocketAddr,
    /// The CA of its certificate, in DER.
    pub(super) ca: Vec<u8>,
    /// Receives the requests that the agent's proxy forwards.
    api_server: PassingApiServer,
}

/// Handles to everything that runs.
pub(super) struct Fleet {
    /// The site that is active at the start.
    pub(super) control: Cluster,
    pub(super) sites: Vec<Site>,
    pub(super) clusters: Vec<Cluster>,
    pub(super) git: Git,
    /// An agent that starts again has a new handle.
    agents: Vec<watch::Receiver<tiphys_agent::Handle>>,
    /// Of the first clusters; mostly of all.
    catalogs: Vec<tiphys_catalog::Addresses>,
    folder: PathBuf,
    addresses: Addresses,
}

/// Owns the tasks and the temporary folder.
pub(super) struct Engine {
    folder: TempDir,
    /// In the order of shutdown: agents, principals, API servers.
    layers: [Layer; 3],
}

/// Tasks that are stopped together.
#[derive(Default)]
pub(super) struct Layer {
    stop: CancellationToken,
    tasks: JoinSet<Result<(), Failure>>,
}

impl Fleet {
    /// Starts the clusters with their agents, and the sites with their principals.
    pub(super) async fn start(
        options: &Options,
        levels: &LevelControl,
        ledger: &Arc<Ledger>,
    ) -> Result<(Self, Engine), Failure> {
        // The sessions of a demo of root run as nobody, in folders below this one.
        let passable = Permissions::from_mode(0o711);
        let folder = tempfile::Builder::new().prefix("tiphys-demo-").permissions(passable).tempdir();
        let folder = folder.or_fail("cannot make a temporary folder")?;
        let mut engine = Engine { folder, layers: Default::default() };
        match Self::build(options, levels, ledger, &mut engine).await {
            Ok(fleet) => Ok((fleet, engine)),
            Err(failure) => {
                // A partial start is shut down in order, too. If file descriptors ran out, the folder can only be
                // removed after the sockets are closed.
                engine.end().await;
                Err(failure)
            }
        }
    }

    async fn build(
        options: &Options,
        levels: &LevelControl,
        ledger: &Arc<Ledger>,
        engine: &mut Engine,
    ) -> Result<Self, Failure> {
        let [agent_layer, principal_layer, server_layer] = &mut engine.layers;
        let (count, folder) = (options.agents, engine.folder.path().to_owned());
        let width = count.to_string().len();
        let names: Vec<String> = (1..=count).map(|number| format!("cluster-{number:0width$}")).collect();

        let pki = Pki::new()?;
        let tokens = [embedded::new_token(), embedded::new_token()];
        let definitions = embedded::crds().or_fail(NO_SERVER)?;
        let in_memory = || {
            let (tokens, definitions) =
                ([(tokens[0].clone(), "demo".to_owned())].into(), definitions.clone());
            ApiServer::new(tiphys_apiserver::Options { tokens, definitions, ..Default::default() })
        };
        let mut control_planes = Vec::new();
        if options.once {
            // A measurement leaves out the disk, the standby, runners, catalogs and Deployments, which only people try.
            control_planes.push(serve(CONTROL_PLANE, in_memory(), &pki, server_layer).await?);
        } else {
            for name in [CONTROL_PLANE, SECOND_SITE] {
                let site = start_in_folder(name, &folder, &pki, &tokens, server_layer).await?;
                catalogs::at_control_plane(&site).await?;
                control_planes.push(site);
            }
        }
        let control = control_planes.first().cloned().or_fail("there is no control plane")?;
        for name in &names {
            create_namespace(&control.client, name).await.or_fail("cannot create a namespace")?;
        }
        let mut project = embedded::default_project();
        project.data["spec"]["description"] = json!("Allows every source and destination");
        kinds::api(&control.client, Kind::AppProject, Some(NAMESPACE))
            .create(&PostParams::default(), &project)
            .await
            .or_fail("cannot create the project")?;

        installation::at_control_planes(&control_planes, &pki).await?;
        let (sites, addresses) = principals::start(control_planes, levels, principal_layer).await?;
        // Agents that are refused would pause before their next attempt.
        for mut principal in sites.iter().take(1).flat_map(|site| &site.principals).cloned() {
            if principal.wait_for(Option::is_some).await.is_err() {
                return Err(principal_layer.broken("a principal").await);
            }
        }
        for site in &sites {
            agent_layer.spawn(|stop| argocd::observe(site.clone(), Arc::clone(ledger), stop).map(Ok));
        }

        let git = Git::default();
        let mut clusters = Vec::new();
        let mut agents = Vec::new();
        let mut catalogs = Vec::new();
        let mut has_runners = !options.once;
        for name in names {
            let mut runner = None;
            if has_runners {
                let started = runners::start(&name, &folder, agent_layer).await;
                // For example, the path of the socket is too long. Everything else can still be tried.
                let warn =
                    |failure: Failure| output::say(&format!("no runners from {name} on: {}", failure.what()));
                runner = started.map_err(warn).ok();
                has_runners = runner.is_some();
            }
            let cluster = serve(&name, in_memory(), &pki, server_layer).await?;
            installation::on_cluster(&control.client, &cluster, &pki, addresses).await?;
            if !options.once {
                installation::workloads(&cluster.client, addresses).await?;
            }
            let has_catalog = !options.once && catalogs.len() < MAX_CATALOGS;
            if has_catalog {
                catalogs.push(catalogs::start(&cluster, agent_layer).await?);
            }
            agents.push(start_agent(&cluster, addresses.agents, runner, has_catalog, agent_layer).await?);
            let client = cluster.client.clone();
            agent_layer
                .spawn(|stop| argocd::play(name, client, git.clone(), Arc::clone(ledger), stop).map(Ok));
            clusters.push(cluster);
        }

        let spare = serve(SPARE, in_memory(), &pki, server_layer).await?;
        let fleet = Self { control, sites, clusters, git, agents, catalogs, folder, addresses };
        fleet.write_kubeconfig(&pki, &tokens, &spare)?;
        let line =
            |(cluster, it): (&Cluster, _)| format!("{}  # {}\n", catalogs::variables(it), cluster.name);
        let lines: String = fleet.clusters.iter().zip(&fleet.catalogs).map(line).collect();
        file::replace(&fleet.folder.join("catalogs"), &lines)
            .or_fail("cannot write the addresses of the catalogs")?;
        Ok(fleet)
    }

    fn write_kubeconfig(
        &self,
        pki: &Pki,
        [token, colleagues]: &[String; 2],
        spare: &Cluster,
    ) -> Result<(), Failure> {
        let operator = pki.issue_client(OPERATOR)?;
        let direct =
            self.sites.iter().map(|site| &site.cluster).chain(&self.clusters).chain([spare]).map(|cluster| {
                Entry {
                    name: cluster.name.clone(),
                    server: format!("https://{}", cluster.address),
                    user: "demo",
                }
            });
        let proxied = self.clusters.iter().map(|cluster| Entry {
            name: format!("{}-proxied", cluster.name),
            server: format!("https://{}/agents/{}", self.addresses.proxy, cluster.name),
            user: "operator",
        });
        let server = format!("https://{}", self.control.address);
        let colleague = Entry { name: COLLEAGUE.to_owned(), server, user: COLLEAGUE };
        let entries: Vec<_> = direct.chain(proxied).chain([colleague]).collect();
        let users = [
            user_with_token("demo", token),
            user_with_token(COLLEAGUE, colleagues),
            user_with_certificate("operator", &operator),
        ];
        let document = document(pki.ca.certificate_pem().as_bytes(), NAMESPACE, &users, &entries);
        // JSON is YAML, so kubectl reads it. Its tokens start programs in sessions, so only the owner may read it.
        file::replace(&embedded::kubeconfig(&self.folder), &format!("{document:#}\n"))
            .or_fail("cannot write the kubeconfig")
    }

    /// Waits until every agent is connected.
    pub(super) async fn connected(&self) {
        // Agents offer no notification of the connection, so poll.
        let mut looks = tokio::time::interval(Duration::from_millis(20));
        while !self.agents.iter().all(|agent| agent.borrow().is_connected()) {
            looks.tick().await;
        }
    }

    /// `None` between a demotion and the next promotion.
    pub(super) fn active_site(&self) -> Option<&Cluster> {
        self.sites.iter().find(|site| site.is_active()).map(|site| &site.cluster)
    }

    /// Each agent as seen by the principal that has its session, because only that one knows its queue.
    pub(super) fn statuses(&self) -> Vec<AgentStatus> {
        let principals = self.sites.iter().flat_map(Site::serving);
        let mut all: Vec<_> = principals.flat_map(|principal| principal.handle.agents()).collect();
        all.sort_by_key(|it| (it.name.clone(), it.connected_since.is_none(), it.principal.is_some()));
        all.dedup_by(|next, kept| next.name == kept.name);
        all
    }

    pub(super) fn agent(&self, name: &str) -> Option<tiphys_agent::Handle> {
        let index = self.clusters.iter().position(|cluster| cluster.name == name)?;
        Some(self.agents.get(index)?.borrow().clone())
    }

    /// Events that the principals have sent and received.
    pub(super) fn events(&self) -> Events {
        let principals = self.sites.iter().flat_map(Site::serving);
        let families: Vec<_> = principals.flat_map(|principal| principal.registry.gather()).collect();
        let total = |name: &str| {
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
            format!("web page: http://{}/", self.addresses.web),
            "try the commands of `tiphys --help` in another terminal, such as:".to_owned(),
            format!("  export KUBECONFIG={}", embedded::kubeconfig(&self.folder).display()),
            "  tiphys status".to_owned(),
            "  tiphys rollout status shop".to_owned(),
            "  tiphys run hello --all".to_owned(),
            format!("  kubectl --context {first} delete application guestbook-1    # it returns"),
            format!("  tiphys export {} > copy.yaml", self.folder.join(CONTROL_PLANE).display()),
            format!("Consul's API and DNS on {first}:"),
            format!("  {}", self.catalogs.first().map(catalogs::variables).unwrap_or_default()),
            "  curl $CONSUL_HTTP_ADDR/v1/health/service/web".to_owned(),
            format!(
                "other contexts: {CONTROL_PLANE}; {SECOND_SITE}, its standby; {COLLEAGUE}, a second user;"
            ),
            format!("  {first}-proxied, through its agent; {SPARE}, a cluster that can join"),
            "press Ctrl-C to stop everything and remove all files".to_owned(),
            String::new(),
        ]
        .join("\n")
    }
}

impl Engine {
    /// Waits until a part fails or ends unexpectedly.
    pub(super) async fn broken(&mut self) -> Failure {
        let [agents, principals, servers] = &mut self.layers;
        tokio::select! {
            failure = agents.broken("an agent") => failure,
            failure = principals.broken("a principal") => failure,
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
    pub(super) fn spawn<F>(&mut self, task: impl FnOnce(CancellationToken) -> F)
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

const NO_SERVER: &str = "cannot start an API server";

/// The folder is like that of `tiphys principal --embedded`, so that `tiphys export` reads it.
async fn start_in_folder(
    name: &str,
    parent: &Path,
    pki: &Pki,
    [token, colleagues]: &[String; 2],
    layer: &mut Layer,
) -> Result<Cluster, Failure> {
    let folder = parent.join(name);
    embedded::make_folder(&folder)?;
    let tokens = [(token, embedded::ADMIN), (colleagues, COLLEAGUE)]
        .map(|(token, user)| (token.clone(), user.to_owned()));
    let server = embedded::open(&folder, tokens.into()).await.or_fail(NO_SERVER)?;
    let cluster = serve(name, server, pki, layer).await?;
    ClientFiles::new(&folder, cluster.address, pki.ca.certificate_pem().as_bytes(), token, NAMESPACE)
        .write()?;
    Ok(cluster)
}

async fn serve(name: &str, server: ApiServer, pki: &Pki, layer: &mut Layer) -> Result<Cluster, Failure> {
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let bound = server.bind(loopback, Some(pki.servers.current())).await.or_fail(NO_SERVER)?;
    let cluster = Cluster {
        name: name.to_owned(),
        client: server.client(),
        address: bound.local_addr(),
        ca: CertificateDer::from_pem_slice(pki.ca.certificate_pem().as_bytes()).or_fail(NO_SERVER)?.to_vec(),
        api_server: PassingApiServer::from_service(server.service()),
    };
    layer.spawn(|stop| server.run_controllers(stop).map(Ok));
    layer.spawn(|stop| bound.run(stop).map(Ok));
    create_namespace(&cluster.client, NAMESPACE).await.or_fail(NO_SERVER)?;
    Ok(cluster)
}

/// Starts an agent that reaches its API server without a socket: a process may open too few for a thousand agents' watches.
async fn start_agent(
    cluster: &Cluster,
    principal: SocketAddr,
    runner: Option<RunnerAddress>,
    catalog: bool,
    layer: &mut Layer,
) -> Result<watch::Receiver<tiphys_agent::Handle>, Failure> {
    let failed = "cannot start an agent";
    let registry = Registry::new();
    let recorder = EventRecorder::start(
        cluster.client.clone(),
        NAMESPACE,
        "tiphys-agent",
        Some(event_recorder::Limits { pause: EVENT_DELAY, ..Default::default() }),
        &registry,
        &layer.stop,
    )
    .or_fail(failed)?;
    let reader =
        Reader::new(cluster.client.clone(), NAMESPACE, recorder.clone(), &registry).or_fail(failed)?;
    let ca = FileOrSecret::of_roots(&Roots::Secret(names::CA.to_owned()), &["ca.crt"]);
    let secrets = CredentialSources::of(&KeyPair::Secret(names::CLIENT_TLS.to_owned()), Some(ca));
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
            runner: runner.clone(),
            catalog,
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
