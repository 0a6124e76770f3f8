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
use tiphys_apiserver::ApiServer;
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
/// Begins the name of the temporary folder.
pub(super) const FOLDER_PREFIX: &str = "tiphys-demo-";
const CONTROL_PLANE: &str = "control-plane";
const SECOND_SITE: &str = "second-site";
/// A cluster without an agent, for users to try joining.
const SPARE: &str = "spare";
/// A second user of the control planes, who can approve runs.
const COLLEAGUE: &str = "colleague";
/// Each cluster stores the exports of all others, and each catalog has four sockets.
const MAX_CATALOGS: usize = 50;
/// Time for each layer to shut down. A child process that ignores SIGTERM is killed within it.
const DRAIN: Duration = distributed::GRACE_PERIOD.saturating_add(Duration::from_secs(1));

/// A cluster's API server.
#[derive(Clone)]
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) client: Client,
    pub(super) address: SocketAddr,
    /// The CA of its certificate, in PEM.
    pub(super) ca: Arc<str>,
    /// Of its administrator.
    pub(super) token: Arc<str>,
    /// Receives the requests that the agent's proxy forwards.
    pub(super) api_server: PassingApiServer,
}

/// Handles to everything that runs.
pub(super) struct Fleet {
    /// The site that is active at the start.
    pub(super) control: Cluster,
    pub(super) sites: Vec<Site>,
    /// Those with a running agent.
    pub(super) clusters: Vec<Cluster>,
    /// Its agent ran only during the start.
    pub(super) disconnected: Option<Cluster>,
    /// By cluster, as they were at the start.
    pub(super) labels: BTreeMap<String, Labels>,
    pub(super) git: Git,
    pub(super) members: Members,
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
        // The sessions of a demo of root run as nobody, in folders below this one.
        let passable = Permissions::from_mode(0o711);
        let folder = tempfile::Builder::new().prefix(FOLDER_PREFIX).permissions(passable).tempdir();
        let folder = folder.or_fail("cannot create a temporary directory")?;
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
        let (names, folder) = (options.cluster_names(), engine.folder.path().to_owned());
        let mut members = Members::new(options, levels, &folder)?;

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
            control_planes.push(serve(CONTROL_PLANE, in_memory(), &pki, &tokens[0], server_layer).await?);
        } else {
            let standby = (!options.distributed.is_on).then_some(SECOND_SITE);
            for name in std::iter::once(CONTROL_PLANE).chain(standby) {
                let site = start_in_folder(name, &folder, &pki, &tokens, server_layer).await?;
                catalogs::at_control_plane(&site).await?;
                control_planes.push(site);
            }
        }
        let control = control_planes.first().cloned().or_fail("there is no control plane")?;
        let disconnected_name = options.disconnected_name();
        for name in names.iter().chain(&disconnected_name) {
            create_namespace(&control.client, name).await.or_fail("cannot create a namespace")?;
        }
        let mut project = embedded::default_project();
        project.data["spec"]["description"] = json!("Allows every source and destination");
        kinds::api(&control.client, Kind::AppProject, Some(NAMESPACE))
            .create(&PostParams::default(), &project)
            .await
            .or_fail("cannot create the project")?;

        installation::at_control_planes(&control_planes, &pki).await?;
        let (sites, addresses) =
            principals::start(control_planes, options, &mut members, principal_layer).await?;
        // Agents that are refused would pause before their next attempt.
        if let Some(active) = sites.first()
            && active.ready().await.is_err()
        {
            return Err(principal_layer.broken("a principal").await);
        }
        for site in &sites {
            agent_layer.spawn(|stop| argocd::observe(site.clone(), Arc::clone(ledger), stop).map(Ok));
        }

        let git = Git::default();
        let mut clusters = Vec::new();
        let mut catalogs = Vec::new();
        let mut labels = BTreeMap::new();
        // Commands outlive a runner, and nothing may outlive a launcher that is killed.
        let mut has_runners = !options.once && !options.distributed.is_on;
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
            let cluster = serve(&name, in_memory(), &pki, &tokens[0], server_layer).await?;
            let own_labels = if options.once { Labels::new() } else { scenario::labels(clusters.len()) };
            labels.insert(name.clone(), own_labels.clone());
            installation::on_cluster(&control.client, &cluster, own_labels, &pki, addresses).await?;
            if !options.once {
                installation::workloads(&cluster.client, addresses).await?;
            }
            let has_catalog = !options.once && catalogs.len() < MAX_CATALOGS;
            if has_catalog {
                catalogs.push(catalogs::start(&cluster, agent_layer).await?);
            }
            members.start_agent(&cluster, AgentSetup { addresses, runner, has_catalog }, agent_layer).await?;
            let client = cluster.client.clone();
            agent_layer
                .spawn(|stop| argocd::play(name, client, git.clone(), Arc::clone(ledger), stop).map(Ok));
            clusters.push(cluster);
        }

        let mut disconnected = None;
        if let Some(name) = disconnected_name {
            let cluster = serve(&name, in_memory(), &pki, &tokens[0], server_layer).await?;
            let own_labels = scenario::labels_of_disconnected();
            labels.insert(name.clone(), own_labels.clone());
            installation::on_cluster(&control.client, &cluster, own_labels, &pki, addresses).await?;
            installation::workloads(&cluster.client, addresses).await?;
            let client = cluster.client.clone();
            agent_layer
                .spawn(|stop| argocd::play(name, client, git.clone(), Arc::clone(ledger), stop).map(Ok));
            connect_briefly(&cluster, &control, addresses, &mut members).await?;
            disconnected = Some(cluster);
        }

        let spare = serve(SPARE, in_memory(), &pki, &tokens[0], server_layer).await?;
        let fleet = Self {
            control,
            sites,
            clusters,
            disconnected,
            labels,
            git,
            members,
            catalogs,
            folder,
            addresses,
        };
        fleet.write_kubeconfig(&pki, &tokens, &spare)?;
        let line =
            |(cluster, it): (&Cluster, _)| format!("{}  # {}\n", catalogs::variables(it), cluster.name);
        let lines: String = fleet.clusters.iter().zip(&fleet.catalogs).map(line).collect();
        file::replace(&fleet.folder.join("catalogs"), &lines)
            .or_fail("cannot write the addresses of the catalogs")?;
        if let Members::Distributed(launcher) = &fleet.members {
            launcher.finish_start(&embedded::kubeconfig(&fleet.folder), &fleet.catalogs, agent_layer)?;
        }
        Ok(fleet)
    }

    fn write_kubeconfig(
        &self,
        pki: &Pki,
        [token, colleagues]: &[String; 2],
        spare: &Cluster,
    ) -> Result<(), Failure> {
        let operator = pki.issue_client(OPERATOR)?;
        let clusters = self.clusters.iter().chain(&self.disconnected);
        let direct = self.sites.iter().map(|site| &site.cluster).chain(clusters.clone()).chain([spare]).map(
            |cluster| Entry {
                name: cluster.name.clone(),
                server: format!("https://{}", cluster.address),
                user: "demo",
            },
        );
        let proxied = clusters.map(|cluster| Entry {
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

    /// `None` between a demotion and the next promotion.
    pub(super) fn active_site(&self) -> Option<&Cluster> {
        self.sites.iter().find(|site| site.is_active()).map(|site| &site.cluster)
    }

    /// The address of the web page, and commands to try. With the live view, it has to fit a terminal of 80 × 24.
    pub(super) fn invitation(&self) -> String {
        let first = self.clusters.first().map_or(CONTROL_PLANE, |cluster| cluster.name.as_str());
        let (kubeconfig, (purpose, command), end) = match &self.members {
            Members::InProcess(_) => (
                embedded::kubeconfig(&self.folder),
                (
                    "use kubectl through an agent, as for a cluster behind NAT",
                    format!("kubectl --context {first}-proxied get applications"),
                ),
                "press Ctrl-C to stop everything and remove all files",
            ),
            Members::Distributed(launcher) => (
                launcher.kubeconfig(),
                (
                    "kill a principal, and watch its agents fail over",
                    r#"kill -9 $(cat "$(dirname "$KUBECONFIG")/principal-1.pid")"#.to_owned(),
                ),
                "Press Ctrl+C to shutdown all processes",
            ),
        };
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
            let drained = tokio::time::timeout(DRAIN, layer.drain());
            if drained.await.is_err() {
                tracing::warn!(left = layer.tasks.len(), "some parts did not end in time");
                layer.tasks.shutdown().await;
            }
        }
        if let Err(error) = folder.close() {
            tracing::warn!(%error, "the temporary directory could not be removed");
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

    async fn drain(&mut self) {
        while let Some(ended) = self.tasks.join_next().await {
            if let Ok(Err(failure)) = ended {
                tracing::error!(error = failure.what(), "a part failed at the shutdown");
            }
        }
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
    let cluster = serve(name, server, pki, token, layer).await?;
    ClientFiles::new(&folder, cluster.address, pki.ca.certificate_pem().as_bytes(), token, NAMESPACE)
        .write()?;
    Ok(cluster)
}

async fn serve(
    name: &str,
    server: ApiServer,
    pki: &Pki,
    token: &str,
    layer: &mut Layer,
) -> Result<Cluster, Failure> {
    let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let bound = server.bind(loopback, Some(pki.servers.current())).await.or_fail(NO_SERVER)?;
    let cluster = Cluster {
        name: name.to_owned(),
        client: server.client(),
        address: bound.local_addr(),
        ca: pki.ca.certificate_pem().into(),
        token: token.into(),
        api_server: PassingApiServer::from_service(server.service()),
    };
    layer.spawn(|stop| server.run_controllers(stop).map(Ok));
    layer.spawn(|stop| bound.run(stop).map(Ok));
    create_namespace(&cluster.client, NAMESPACE).await.or_fail(NO_SERVER)?;
    Ok(cluster)
}
