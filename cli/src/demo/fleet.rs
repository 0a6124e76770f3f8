//! Starts the control planes and the clusters, from the same parts as in production, connected over loopback.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kube::Client;
use kube::api::PostParams;
use serde_json::json;
use tempfile::TempDir;
use tiphys_apiserver::{ApiServer, Definitions};
use tiphys_core::model::Kind;
use tiphys_core::process::telemetry::LevelControl;
use tiphys_kube::client::api_server::ApiServer as PassingApiServer;
use tiphys_kube::kinds;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::installation::{self, OPERATOR, Pki};
use super::ledger::Ledger;
use super::members::{AgentSetup, Members};
use super::principals::{self, Addresses, Site};
use super::rollout::Git;
use super::scenario::{self, Labels};
use super::{Options, argocd, catalogs, distributed, runners};
use crate::daemon::embedded::kubeconfig_file::{Entry, document, user_with_certificate, user_with_token};
use crate::daemon::embedded::{self, ClientFiles, create_namespace};
use crate::failure::{Failure, OrFail as _};
use crate::{file, output};

/// Namespace of Argo CD on all clusters.
pub(super) const NAMESPACE: &str = "argocd";
/// The beginning of the name of the demo's temporary directory.
pub(super) const FOLDER_PREFIX: &str = "tiphys-demo-";
const CONTROL_PLANE: &str = "control-plane";
const SECOND_SITE: &str = "second-site";
/// A cluster without an agent, for users to try joining.
const SPARE: &str = "spare";
/// A second user of the control planes, who can approve runs.
const COLLEAGUE: &str = "colleague";
/// The most clusters that get a catalog. Each cluster stores the exports of all others, and each catalog needs four sockets.
const MAX_CATALOGS: usize = 50;
/// How long each layer may take to shut down. It leaves time to kill a child process that ignores SIGTERM.
const DRAIN: Duration = distributed::GRACE_PERIOD.saturating_add(Duration::from_secs(1));

/// A cluster's API server.
#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) address: SocketAddr,
    /// The CA of the API server's certificate, in PEM.
    pub(super) ca: Arc<str>,
    /// The bearer token of the cluster's administrator.
    pub(super) token: Arc<str>,
    /// The service that receives the requests which the agent's proxy forwards.
    pub(super) api_server: PassingApiServer,
}

/// Handles to everything that runs.
pub(super) struct Fleet {
    /// The control plane of the site that is active at the start.
    pub(super) control: Cluster,
    pub(super) sites: Vec<Site>,
    /// The clusters that have a running agent.
    pub(super) clusters: Vec<Cluster>,
    /// The cluster whose agent ran only during the start, so that users can see a disconnected one.
    pub(super) disconnected: Option<Cluster>,
    /// The labels that each cluster's Secret had at the start, by the cluster's name.
    pub(super) labels: BTreeMap<String, Labels>,
    pub(super) git: Git,
    pub(super) members: Members,
    /// The addresses of the catalogs, in the order of `clusters`. At most [`MAX_CATALOGS`] clusters have one.
    catalogs: Vec<tiphys_catalog::Addresses>,
    folder: PathBuf,
    addresses: Addresses,
}

/// Owns the demo's tasks and its temporary directory.
pub(super) struct Engine {
    folder: TempDir,
    /// The agents, with the runners, the catalogs and the stand-ins for Argo CD.
    agents: Layer,
    principals: Layer,
    api_servers: Layer,
}

/// Tasks that are stopped together.
#[derive(Default)]
pub(super) struct Layer {
    pub(super) stop: CancellationToken,
    tasks: JoinSet<Result<(), Failure>>,
}

impl Fleet {
    /// Starts the clusters with their agents, and the sites with their principals.
    pub(super) async fn start(
        options: &Options,
        levels: &LevelControl,
        ledger: &Arc<Ledger>,
    ) -> Result<(Self, Engine), Failure> {
        // If root runs the demo, its sessions run as the user nobody, who must be able to enter directories below this one.
        let passable = Permissions::from_mode(0o711);
        let folder = tempfile::Builder::new().prefix(FOLDER_PREFIX).permissions(passable).tempdir();
        let folder = folder.or_fail("cannot create a temporary directory")?;
        let mut engine = Engine {
            folder,
            agents: Layer::default(),
            principals: Layer::default(),
            api_servers: Layer::default(),
        };
        match Self::build(options, levels, ledger, &mut engine).await {
            Ok(fleet) => Ok((fleet, engine)),
            Err(failure) => {
                // A partial start is shut down in order, too. If file descriptors ran out, the directory can only be
                // removed after the sockets are closed.
                engine.end().await;
                Err(failure)
            }
        }
    }

    /// Starts the control planes, then the principals, then the clusters, and writes the files that users need. All tasks go
    /// into `engine`.
    async fn build(
        options: &Options,
        levels: &LevelControl,
        ledger: &Arc<Ledger>,
        engine: &mut Engine,
    ) -> Result<Self, Failure> {
        let folder = engine.folder.path().to_owned();
        let mut members = Members::new(options, levels, &folder)?;
        let servers = ApiServerFactory::new()?;

        let control_planes =
            start_control_planes(options, &servers, &folder, &mut engine.api_servers).await?;
        let control = control_planes.first().cloned().or_fail("there is no control plane")?;
        create_namespaces_and_project(&control, options).await?;
        installation::at_control_planes(&control_planes, &servers.pki).await?;

        let (sites, addresses) =
            principals::start(control_planes, options, &mut members, &mut engine.principals).await?;
        // Agents start only when the principals are ready, because a refused agent backs off before its next attempt.
        if let Some(active) = sites.first()
            && active.ready().await.is_err()
        {
            return Err(engine.principals.broken("a principal").await);
        }
        for site in &sites {
            engine.agents.spawn(|stop| argocd::observe(site.clone(), Arc::clone(ledger), stop).map(Ok));
        }

        let mut fleet = Self {
            control,
            sites,
            clusters: Vec::new(),
            disconnected: None,
            labels: BTreeMap::new(),
            git: Git::default(),
            members,
            catalogs: Vec::new(),
            folder,
            addresses,
        };
        fleet.add_clusters(options, &servers, ledger, engine).await?;
        if let Some(name) = options.disconnected_name() {
            fleet.add_disconnected_cluster(&name, &servers, ledger, engine).await?;
        }
        let spare = servers.start_in_memory(SPARE, &mut engine.api_servers).await?;

        fleet.write_kubeconfig(&servers, &spare)?;
        fleet.write_catalog_addresses()?;
        if let Members::Distributed(launcher) = &fleet.members {
            launcher.finish_start(
                &embedded::kubeconfig(&fleet.folder),
                &fleet.catalogs,
                &mut engine.agents,
            )?;
        }
        Ok(fleet)
    }

    /// Starts the clusters that stay connected. Each has an API server, an agent and a stand-in for Argo CD. Except with
    /// `--once`, it also gets labels, Deployments, and if possible a runner and a catalog.
    async fn add_clusters(
        &mut self,
        options: &Options,
        servers: &ApiServerFactory,
        ledger: &Arc<Ledger>,
        engine: &mut Engine,
    ) -> Result<(), Failure> {
        // With `--distributed` nothing may outlive a launcher that is killed, and commands outlive their runner.
        let mut has_runners = !options.once && !options.distributed.is_on;
        for name in options.cluster_names() {
            let mut runner = None;
            if has_runners {
                match runners::start(&name, &self.folder, &mut engine.agents).await {
                    Ok(address) => runner = Some(address),
                    // The path of the socket may be too long, for example. Users can still try everything else.
                    Err(failure) => {
                        output::say(&format!("no runners from {name} on: {}", failure.what()));
                        has_runners = false;
                    }
                }
            }

            let cluster = servers.start_in_memory(&name, &mut engine.api_servers).await?;
            let labels = if options.once { Labels::new() } else { scenario::labels(self.clusters.len()) };
            self.register(&cluster, labels, &servers.pki).await?;
            if !options.once {
                installation::workloads(&cluster.client, self.addresses).await?;
            }

            let has_catalog = !options.once && self.catalogs.len() < MAX_CATALOGS;
            if has_catalog {
                self.catalogs.push(catalogs::start(&cluster, &mut engine.agents).await?);
            }

            let setup = AgentSetup { addresses: self.addresses, runner, has_catalog };
            self.members.start_agent(&cluster, setup, &mut engine.agents).await?;
            self.start_argocd(&cluster, ledger, &mut engine.agents);
            self.clusters.push(cluster);
        }
        Ok(())
    }

    /// Starts a cluster whose agent reports its applications once, and is then stopped.
    async fn add_disconnected_cluster(
        &mut self,
        name: &str,
        servers: &ApiServerFactory,
        ledger: &Arc<Ledger>,
        engine: &mut Engine,
    ) -> Result<(), Failure> {
        let cluster = servers.start_in_memory(name, &mut engine.api_servers).await?;
        self.register(&cluster, scenario::labels_of_disconnected(), &servers.pki).await?;
        installation::workloads(&cluster.client, self.addresses).await?;
        self.start_argocd(&cluster, ledger, &mut engine.agents);
        connect_briefly(&cluster, &self.control, self.addresses, &mut self.members).await?;
        self.disconnected = Some(cluster);
        Ok(())
    }

    /// Registers a cluster with these labels at the control plane, and creates the Secrets of its agent.
    async fn register(&mut self, cluster: &Cluster, labels: Labels, pki: &Pki) -> Result<(), Failure> {
        self.labels.insert(cluster.name.clone(), labels.clone());
        installation::on_cluster(&self.control.client, cluster, labels, pki, self.addresses).await
    }

    /// Starts the stand-in for Argo CD's application controller on a cluster.
    fn start_argocd(&self, cluster: &Cluster, ledger: &Arc<Ledger>, layer: &mut Layer) {
        let name = cluster.name.clone();
        let client = cluster.client.clone();
        layer.spawn(|stop| argocd::play(name, client, self.git.clone(), Arc::clone(ledger), stop).map(Ok));
    }

    /// Writes the file `catalogs`, which has a shell command for each cluster that selects its catalog.
    fn write_catalog_addresses(&self) -> Result<(), Failure> {
        let mut lines = String::new();
        for (cluster, addresses) in self.clusters.iter().zip(&self.catalogs) {
            lines.push_str(&format!("{}  # {}\n", catalogs::variables(addresses), cluster.name));
        }
        file::replace(&self.folder.join("catalogs"), &lines)
            .or_fail("cannot write the addresses of the catalogs")
    }

    /// Writes the kubeconfig for users. It has a context for each API server, one for each cluster through the resource proxy,
    /// and one for the colleague at the control plane.
    fn write_kubeconfig(&self, servers: &ApiServerFactory, spare: &Cluster) -> Result<(), Failure> {
        let control_planes = self.sites.iter().map(|site| &site.cluster);
        let with_agent = self.clusters.iter().chain(&self.disconnected);
        let mut contexts = Vec::new();
        for cluster in control_planes.chain(with_agent.clone()).chain([spare]) {
            let server = format!("https://{}", cluster.address);
            contexts.push(Entry { name: cluster.name.clone(), server, user: "demo" });
        }
        for cluster in with_agent {
            let server = format!("https://{}/agents/{}", self.addresses.proxy, cluster.name);
            contexts.push(Entry { name: format!("{}-proxied", cluster.name), server, user: "operator" });
        }
        let server = format!("https://{}", self.control.address);
        contexts.push(Entry { name: COLLEAGUE.to_owned(), server, user: COLLEAGUE });

        let users = [
            user_with_token("demo", &servers.admin_token),
            user_with_token(COLLEAGUE, &servers.colleague_token),
            user_with_certificate("operator", &servers.pki.issue_client(OPERATOR)?),
        ];
        let document = document(servers.pki.ca.certificate_pem().as_bytes(), NAMESPACE, &users, &contexts);
        // JSON is YAML, so kubectl reads it. Its tokens start programs in sessions, so only the owner may read it.
        file::replace(&embedded::kubeconfig(&self.folder), &format!("{document:#}\n"))
            .or_fail("cannot write the kubeconfig")
    }

    /// Returns the control plane of the active site, or `None` between a demotion and the next promotion.
    pub(super) fn active_site(&self) -> Option<&Cluster> {
        self.sites.iter().find(|site| site.is_active()).map(|site| &site.cluster)
    }

    /// Returns the text with the address of the web page and commands to try. Together with the live view, it has to fit a
    /// terminal of 80 × 24 characters.
    pub(super) fn invitation(&self) -> String {
        let kubeconfig;
        let purpose;
        let command;
        let end;
        match &self.members {
            Members::InProcess(_) => {
                let first = self.clusters.first().map_or(CONTROL_PLANE, |cluster| cluster.name.as_str());
                kubeconfig = embedded::kubeconfig(&self.folder);
                purpose = "use kubectl through an agent, as for a cluster behind NAT";
                command = format!("kubectl --context {first}-proxied get applications");
                end = "press Ctrl-C to stop everything and remove all files";
            }
            Members::Distributed(launcher) => {
                kubeconfig = launcher.kubeconfig();
                purpose = "kill a principal, and watch its agents fail over";
                command = r#"kill -9 $(cat "$(dirname "$KUBECONFIG")/principal-1.pid")"#.to_owned();
                end = "Press Ctrl+C to shutdown all processes";
            }
        }
        // No comments behind the commands: an interactive zsh takes them for arguments.
        [
            format!("web page: http://{}/", self.addresses.web),
            "in another terminal:".to_owned(),
            format!("  export KUBECONFIG={}", kubeconfig.display()),
            "find the clusters that run a broken guestbook:".to_owned(),
            "  tiphys apps guestbook --problems".to_owned(),
            "stop deployments in one region for a minute:".to_owned(),
            format!("  tiphys fleet pause -l {} --for 1m --wait", scenario::SELECTOR),
            format!("{purpose}:"),
            format!("  {command}"),
            end.to_owned(),
            String::new(),
        ]
        .join("\n")
    }
}

impl Engine {
    /// Waits until a part fails or ends unexpectedly.
    pub(super) async fn broken(&mut self) -> Failure {
        tokio::select! {
            failure = self.agents.broken("an agent") => failure,
            failure = self.principals.broken("a principal") => failure,
            failure = self.api_servers.broken("an API server") => failure,
        }
    }

    /// Stops the agents, then the principals, then the API servers, and removes the temporary directory.
    pub(super) async fn end(self) {
        let Self { folder, agents, principals, api_servers } = self;
        for layer in [agents, principals, api_servers] {
            layer.shut_down(DRAIN).await;
        }
        if let Err(error) = folder.close() {
            tracing::warn!(%error, "the temporary directory could not be removed");
        }
    }
}

impl Layer {
    /// Spawns the future that `task` returns. `task` gets the token that is cancelled when this layer stops.
    pub(super) fn spawn<F>(&mut self, task: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        self.tasks.spawn(task(self.stop.clone()));
    }

    /// Tells the tasks to stop, and aborts those that have not ended within `timeout`.
    pub(super) async fn shut_down(mut self, timeout: Duration) {
        self.stop.cancel();
        if tokio::time::timeout(timeout, self.drain()).await.is_err() {
            tracing::warn!(left = self.tasks.len(), "some parts did not end in time");
            self.tasks.shutdown().await;
        }
    }

    /// Waits until all tasks have ended, and logs their failures.
    pub(super) async fn drain(&mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            if let Ok(Err(failure)) = ended {
                tracing::error!(error = failure.what(), "a part failed at the shutdown");
            }
        }
    }

    /// Waits until a task ends, and returns that as a failure, because tasks run until they are stopped. `what` names the
    /// tasks in the message.
    pub(super) async fn broken(&mut self, what: &str) -> Failure {
        match self.tasks.join_next().await {
            Some(Ok(Ok(()))) => Failure::new(format!("{what} ended unexpectedly")),
            Some(Ok(Err(failure))) => failure,
            Some(Err(error)) => Failure::because(&format!("{what} failed"), &error),
            None => std::future::pending().await,
        }
    }
}

/// Runs a cluster's agent until the control plane has the statuses of its applications.
async fn connect_briefly(
    cluster: &Cluster,
    control: &Cluster,
    addresses: Addresses,
    members: &mut Members,
) -> Result<(), Failure> {
    let mut layer = Layer::default();
    let stop = layer.stop.clone().drop_guard();
    let setup = AgentSetup { addresses, runner: None, has_catalog: false };
    members.start_agent(cluster, setup, &mut layer).await?;
    tokio::select! {
        deployed = scenario::deploy_before_disconnect(control, &cluster.name) => deployed?,
        failure = layer.broken("an agent") => return Err(failure),
    }
    drop(stop);
    layer.drain().await;
    members.disconnected(&cluster.name).await;
    Ok(())
}

/// Starts the API servers of the control planes: one, or two if the demo has a standby site.
async fn start_control_planes(
    options: &Options,
    servers: &ApiServerFactory,
    folder: &Path,
    layer: &mut Layer,
) -> Result<Vec<Cluster>, Failure> {
    if options.once {
        // A measurement leaves out the disk, the standby, runners, catalogs and Deployments, which only people try.
        return Ok(vec![servers.start_in_memory(CONTROL_PLANE, layer).await?]);
    }
    let names: &[&str] =
        if options.distributed.is_on { &[CONTROL_PLANE] } else { &[CONTROL_PLANE, SECOND_SITE] };
    let mut control_planes = Vec::new();
    for name in names {
        let control_plane = servers.start_on_disk(name, folder, layer).await?;
        catalogs::at_control_plane(&control_plane).await?;
        control_planes.push(control_plane);
    }
    Ok(control_planes)
}

/// Creates the namespace of each agent, and the default AppProject, at the control plane.
async fn create_namespaces_and_project(control: &Cluster, options: &Options) -> Result<(), Failure> {
    for name in options.cluster_names().into_iter().chain(options.disconnected_name()) {
        create_namespace(&control.client, &name).await.or_fail("cannot create a namespace")?;
    }
    let mut project = embedded::default_project();
    project.data["spec"]["description"] = json!("Allows every source and destination");
    let projects = kinds::api(&control.client, Kind::AppProject, Some(NAMESPACE));
    projects.create(&PostParams::default(), &project).await.or_fail("cannot create the project")?;
    Ok(())
}

const NO_SERVER: &str = "cannot start an API server";

/// Starts the demo's API servers, which all have the same CA, administrator's token and CRDs.
pub(super) struct ApiServerFactory {
    pub(super) pki: Pki,
    pub(super) admin_token: String,
    /// The token of the user [`COLLEAGUE`], which only the API servers on disk accept.
    pub(super) colleague_token: String,
    crds: Definitions,
}

impl ApiServerFactory {
    pub(super) fn new() -> Result<Self, Failure> {
        Ok(Self {
            pki: Pki::new()?,
            admin_token: embedded::new_token(),
            colleague_token: embedded::new_token(),
            crds: embedded::crds().or_fail(NO_SERVER)?,
        })
    }

    /// Starts an API server that keeps its objects only in memory.
    pub(super) async fn start_in_memory(&self, name: &str, layer: &mut Layer) -> Result<Cluster, Failure> {
        let options = tiphys_apiserver::Options {
            tokens: [(self.admin_token.clone(), "demo".to_owned())].into(),
            definitions: self.crds.clone(),
            ..Default::default()
        };
        self.serve(name, ApiServer::new(options), layer).await
    }

    /// Starts an API server that stores its objects in the directory `name` below `parent`. That directory looks like one of
    /// `tiphys principal --embedded`, so that `tiphys export` reads it.
    pub(super) async fn start_on_disk(
        &self,
        name: &str,
        parent: &Path,
        layer: &mut Layer,
    ) -> Result<Cluster, Failure> {
        let folder = parent.join(name);
        embedded::make_folder(&folder)?;
        let users_by_token = [
            (self.admin_token.clone(), embedded::ADMIN.to_owned()),
            (self.colleague_token.clone(), COLLEAGUE.to_owned()),
        ];
        let server = embedded::open(&folder, users_by_token.into()).await.or_fail(NO_SERVER)?;
        let cluster = self.serve(name, server, layer).await?;

        let ca = self.pki.ca.certificate_pem().as_bytes();
        ClientFiles::new(&folder, cluster.address, ca, &self.admin_token, NAMESPACE).write()?;
        Ok(cluster)
    }

    /// Serves an API server on a free port of loopback, with tasks in `layer`, and creates Argo CD's namespace in it.
    async fn serve(&self, name: &str, server: ApiServer, layer: &mut Layer) -> Result<Cluster, Failure> {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let bound = server.bind(loopback, Some(self.pki.servers.current())).await.or_fail(NO_SERVER)?;
        let cluster = Cluster {
            name: name.to_owned(),
            client: server.client(),
            address: bound.local_addr(),
            ca: self.pki.ca.certificate_pem().into(),
            token: self.admin_token.as_str().into(),
            api_server: PassingApiServer::from_service(server.service()),
        };
        layer.spawn(|stop| server.run_controllers(stop).map(Ok));
        layer.spawn(|stop| bound.run(stop).map(Ok));
        create_namespace(&cluster.client, NAMESPACE).await.or_fail(NO_SERVER)?;
        Ok(cluster)
    }
}
