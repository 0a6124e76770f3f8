//! The places where a journey is walked: Argo CD alone, and with Tiphys between it and the cluster.

mod controller;
mod on_node;
mod operator;
mod replaceable;
mod replicas;
mod without_git;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use kube::api::{Api, DynamicObject};
use kube::{Client, Config};
use serde_json::{Value, json};
use tiphys_model::Mode;
use tiphys_model::versions::MinorVersion;
pub(crate) use tiphys_test::argocd::{TLS_CERTS, project};
use tiphys_test::chaos::proxy::{Climate, Proxy};
use tiphys_test::installation::realm::ARGOCD;
use tiphys_test::installation::{
    ControlPlane, Edge, Installation, ServedCluster, Servers, create_namespace, figure, until,
};
pub(crate) use tiphys_test::objects::{create, resource, workloads};
use tiphys_test::process::Process;
pub(crate) use tiphys_test::process::output_of;
use tiphys_test::{process_fleet, program, rollouts};
use tokio::net::TcpSocket;
use tokio::process::Command;
use tokio::sync::Mutex;

pub(crate) use self::controller::Polling;
use self::on_node::OnNode;
pub(crate) use self::operator::Operator;
pub(crate) use self::replaceable::Release;
use self::replaceable::Replaceable;
use self::replicas::Replicas;
use super::argocd::{self, ArgoCd, REDIS_PASSWORD, default_project, settings};

pub(crate) const ALONE: &str = "alone";
pub(crate) const BY_NAMESPACE: &str = "mapped by namespace";
pub(crate) const BY_DESTINATION: &str = "mapped by destination";
pub(crate) const WITHOUT_GIT: &str = "without Git";
pub(crate) const MANAGED: &str = "managed, on a node";
pub(crate) const AUTONOMOUS: &str = "autonomous, on a node";
/// The place whose principals are processes that a journey can kill.
pub(crate) const REPLICAS: &str = "with replicas";
/// The place that begins with the previous release, and whose principal and agents a journey can replace.
pub(crate) const REPLACEABLE: &str = "with two releases";
/// Like [`BY_DESTINATION`], for a journey that needs empty clusters and leaves them broken.
pub(crate) const APART: &str = "apart";
/// Like [`BY_DESTINATION`], with real API servers and nodes. It takes the same clusters as [`MANAGED`] and [`AUTONOMOUS`].
pub(crate) const WITH_PODS: &str = "with pods";
/// Places that run at the same time: those with embedded API servers, those with real ones, and those that stand apart.
pub(crate) const STAGES: [&[&str]; 6] = [
    &[ALONE, BY_NAMESPACE, BY_DESTINATION, WITHOUT_GIT],
    &[MANAGED, AUTONOMOUS],
    &[APART],
    &[REPLICAS],
    &[REPLACEABLE],
    &[WITH_PODS],
];

/// The cluster's name in Argo CD, and the namespace of the Applications.
pub(crate) const EDGE: &str = "edge-0";
/// Name of a second cluster.
pub(crate) const SECOND: &str = "edge-1";
/// Name of a cluster that is registered, but never answers.
pub(crate) const AWAY: &str = "edge-2";
/// Name of a third cluster, for rollouts with three waves.
pub(crate) const THIRD: &str = "edge-3";
/// Stands for Argo CD's URL of the cluster in the manifests of journeys.
pub(crate) const SERVER: &str = "https://edge-0.example.com";
const DESTINATIONS: &str = "--destination-based-mapping";

/// True if the journeys run with an older Argo CD than this. `hack/tools.sh` exports the version.
pub(crate) fn is_argocd_before(major: u32, minor: u32) -> anyhow::Result<bool> {
    let version =
        std::env::var("ARGOCD_VERSION").context("ARGOCD_VERSION is not set: use `make journeys`")?;
    let running =
        MinorVersion::parse(&version).with_context(|| format!("ARGOCD_VERSION is no version: {version}"))?;
    Ok(running < MinorVersion { major, minor })
}

pub(crate) struct Place {
    pub(crate) name: &'static str,
    /// API server at which people work.
    pub(crate) control: Client,
    /// API server that runs the workloads.
    pub(crate) cluster: Client,
    /// API server of [`SECOND`], in places that are compared.
    pub(crate) second: Option<Client>,
    /// API server of [`THIRD`], in [`BY_DESTINATION`] and [`WITH_PODS`].
    third: Option<Client>,
    /// The same two places have the operator API, and so does [`REPLACEABLE`].
    operator: Option<Operator>,
    /// Argo CD's own API.
    pub(crate) argocd: Client,
    pub(crate) argocd_address: String,
    /// Home directory of the `argocd` command.
    home: PathBuf,
    /// Argo CD's URL of the cluster.
    pub(crate) server: String,
    /// Of the control plane, then of each cluster.
    components: Mutex<Vec<ArgoCd>>,
    sides: Sides,
}

enum Sides {
    /// Control plane and cluster are the same. The socket keeps the port of [`AWAY`], and does not listen.
    One(Box<ControlPlane>, TcpSocket),
    /// Each agent connects through its proxy. Those that are processes are among the components of their clusters.
    Two(Box<Installation>, Vec<Edge>, Vec<Proxy>),
    OnNode(Box<OnNode>),
    Replicas(Box<Replicas>),
    Replaceable(Box<Replaceable>),
}

/// A control plane with a principal, and Argo CD without an application controller.
struct Hub {
    installation: Installation,
    components: ArgoCd,
    /// Argo CD's URL of [`EDGE`].
    server: String,
    /// Address of Argo CD's API.
    argocd: String,
}

impl Hub {
    async fn start(root: &Path, folder: &str, servers: Servers, options: &[&str]) -> anyhow::Result<Self> {
        // Redis needs no API server, and the principal needs it first.
        let mut components = ArgoCd::new(root, folder)?;
        let redis = components.redis()?;
        let repo_server = components.repo_server(&redis)?;
        let upstream = format!("--redis-server-address={redis}");
        let renderer = format!("--repo-server-address={repo_server}");
        let own = [
            upstream.as_str(),
            renderer.as_str(),
            "--repo-server-plaintext",
            "--redis-password",
            REDIS_PASSWORD,
            "--redis-proxy-port=0",
            "--deletion-limit=50",
        ];
        let installation = Installation::start_with(servers, &[&own, options].concat(), |_| {}).await?;
        let server = known_cluster(&installation, EDGE).await?;
        settings(&installation.control.client(), true).await?;
        components.connect_to(installation.control.cluster.kubeconfig());
        components.applicationset_controller(&repo_server)?;
        let proxy = installation.principal.redis.context("the principal has no Redis proxy")?;
        let argocd = components.server(&repo_server, &format!("127.0.0.1:{}", proxy.port()))?;
        Ok(Self { installation, components, server, argocd })
    }
}

impl Place {
    pub(crate) async fn start(name: &'static str, root: &Path) -> anyhow::Result<Self> {
        let by_destination = [DESTINATIONS, "--allowed-namespaces=*", "--create-namespace"];
        let place = match name {
            ALONE => Self::alone(root).await,
            BY_NAMESPACE => Self::with_tiphys(name, root, Servers::Embedded, &[], &[]).await,
            BY_DESTINATION | APART => {
                Self::with_tiphys(name, root, Servers::Embedded, &by_destination[..1], &by_destination).await
            }
            WITH_PODS => {
                Self::with_tiphys(name, root, real_servers(0)?, &by_destination[..1], &by_destination).await
            }
            WITHOUT_GIT => Self::without_git(root, &by_destination).await,
            MANAGED => Self::on_node(name, Mode::Managed, 0, root).await,
            AUTONOMOUS => Self::on_node(name, Mode::Autonomous, 2, root).await,
            REPLICAS => Self::with_replicas(root).await,
            REPLACEABLE => Self::with_previous_release(root).await,
            other => anyhow::bail!("{other} is no place"),
        }?;
        until(&format!("Argo CD's server, {name}"), async || {
            place.ask("GET", "/api/version", None).await.is_ok()
        })
        .await?;
        if matches!(place.sides, Sides::OnNode(_)) {
            until(&format!("the connected cluster, {name}"), async || place.is_connected().await.is_ok())
                .await?;
        }
        Ok(place)
    }

    fn new(
        name: &'static str,
        root: &Path,
        [control, cluster]: [Client; 2],
        second: Option<Client>,
        argocd_address: String,
        server: String,
        (components, sides): (Vec<ArgoCd>, Sides),
    ) -> anyhow::Result<Self> {
        let argocd = Client::try_from(Config::new(format!("http://{argocd_address}").parse()?))?;
        Ok(Self {
            name,
            control,
            cluster,
            second,
            third: None,
            operator: None,
            argocd,
            argocd_address,
            home: root.to_owned(),
            server,
            components: Mutex::new(components),
            sides,
        })
    }

    async fn alone(root: &Path) -> anyhow::Result<Self> {
        let control = ControlPlane::start(Servers::Embedded).await?;
        let client = control.client();
        create_namespace(&client, EDGE).await?;
        let server = "https://kubernetes.default.svc".to_owned();
        let second = control.new_cluster(SECOND).await?;
        let away = TcpSocket::new_v4()?;
        away.bind(([127, 0, 0, 1], 0).into())?;
        for (name, server) in [
            (EDGE, server.as_str()),
            (SECOND, second.url()),
            (AWAY, &format!("http://{}", away.local_addr()?)),
        ] {
            let labels = json!({"argocd.argoproj.io/secret-type": "cluster"});
            let known = json!({
                "apiVersion": "v1", "kind": "Secret",
                "metadata": {"name": format!("cluster-{name}"), "namespace": ARGOCD, "labels": labels},
                "stringData": {"name": name, "server": server, "config": r#"{"tlsClientConfig": {"insecure": false}}"#},
            });
            create(&client, known).await?;
        }
        settings(&client, true).await?;
        let mut components = ArgoCd::new(root, "alone")?;
        components.connect_to(control.cluster.kubeconfig());
        let redis = components.redis()?;
        let repo_server = components.repo_server(&redis)?;
        components.plugin()?;
        components.application_controller((&repo_server, false), &redis, None)?;
        components.applicationset_controller(&repo_server)?;
        let argocd = components.server(&repo_server, &redis)?;
        let parts = (vec![components], Sides::One(Box::new(control), away));
        Self::new(ALONE, root, [client.clone(), client], Some(second.client()), argocd, server, parts)
    }

    /// Argo CD without an application controller beside a principal, and with one beside an agent.
    async fn with_tiphys(
        name: &'static str,
        root: &Path,
        servers: Servers,
        principal: &[&str],
        agent: &[&str],
    ) -> anyhow::Result<Self> {
        let folder = name.rsplit(' ').next().unwrap_or(name);
        // The other places show Tiphys without rollouts.
        let has_rollouts = matches!(name, BY_DESTINATION | WITH_PODS);
        let mut principal =
            [principal, &["--sync-unscoped-repositories", "--sync-controller-settings"]].concat();
        if has_rollouts {
            principal.extend(["--compare-rollout-manifests=true", "--metrics-login=remote"]);
        }
        let Hub { mut installation, components: near, server, argocd } =
            Hub::start(root, &format!("{folder}-control"), servers, &principal).await?;
        known_cluster(&installation, SECOND).await?;
        known_cluster(&installation, AWAY).await?;
        let mut clusters = vec![EDGE, SECOND];
        let mut operator = None;
        if has_rollouts {
            rollouts::install_crds(&installation.control.client()).await?;
            known_cluster(&installation, THIRD).await?;
            clusters.push(THIRD);
            operator = Some(Operator::start(&installation, root).await?);
        }

        let control = &mut installation.control;
        let (mut components, mut edges, mut links) = (vec![near], Vec::new(), Vec::new());
        for cluster in clusters {
            let mut far = ArgoCd::new(root, &format!("{folder}-{cluster}"))?;
            let far_redis = far.redis()?;
            let redis = format!("--redis-addr={far_redis}");
            let link = Proxy::open(Some(installation.principal.address), Climate::Mild, fastrand::Rng::new())
                .await?;
            control.address = link.address();
            links.push(link);
            // Applications move to the second cluster only by their destination.
            let has_controller = cluster == EDGE || principal.contains(&DESTINATIONS);
            let timeout = if has_controller { "--controller-timeout=45s" } else { "--controller-timeout=0" };
            let edge = control
                .edge(
                    cluster,
                    &[
                        &[
                            redis.as_str(),
                            "--redis-password",
                            REDIS_PASSWORD,
                            "--proxy-policy=managed",
                            timeout,
                        ],
                        agent,
                    ]
                    .concat(),
                )
                .await?;
            until("the agent's connection", async || edge.witness.is_open()).await?;
            settings(&edge.cluster.client(), false).await?;
            if has_controller {
                far.connect_to(edge.cluster.kubeconfig());
                let repo_server = far.repo_server(&far_redis)?;
                far.application_controller((&repo_server, false), &far_redis, None)?;
            }
            components.push(far);
            edges.push(edge);
        }
        let (clients, second) = ([control.client(), edges[0].cluster.client()], edges[1].cluster.client());
        let third = edges.get(2).map(|edge| edge.cluster.client());
        let parts = (components, Sides::Two(Box::new(installation), edges, links));
        Ok(Self { third, operator, ..Self::new(name, root, clients, Some(second), argocd, server, parts)? })
    }

    /// Starts an application controller at the control plane, which reads these namespaces besides its own, and has its own
    /// repo-server. Both use the Redis proxy, as `redis.server` makes them do. They end when the result is dropped.
    pub(crate) fn start_controller(&self, journey: &str, namespaces: &'static str) -> anyhow::Result<ArgoCd> {
        let Sides::Two(installation, ..) = &self.sides else {
            anyhow::bail!("{} has no principal", self.name)
        };
        let proxy = installation.principal.redis.context("the principal has no Redis proxy")?;
        let redis = format!("127.0.0.1:{}", proxy.port());
        let folder = self.name.rsplit(' ').next().unwrap_or(self.name);
        let mut components = ArgoCd::new(&self.home, &format!("{folder}-{journey}"))?;
        components.controller_namespaces = namespaces;
        components.connect_to(installation.control.cluster.kubeconfig());
        let repo_server = components.repo_server(&redis)?;
        components.application_controller((&repo_server, false), &redis, None)?;
        Ok(components)
    }

    /// Resources of this kind at the control plane, in the namespace where people have them.
    pub(crate) fn api(&self, kind: &str) -> Api<DynamicObject> {
        let namespace = if matches!(kind, "Application" | "ApplicationSet") { EDGE } else { ARGOCD };
        Api::namespaced_with(self.control.clone(), namespace, &resource(kind))
    }

    /// API servers that run workloads.
    pub(crate) fn clusters(&self) -> impl Iterator<Item = &Client> {
        self.second.iter().chain(&self.third).chain([&self.cluster])
    }

    /// Returns the API server of the cluster with this name.
    pub(crate) fn cluster_named(&self, name: &str) -> anyhow::Result<&Client> {
        let all = [(EDGE, Some(&self.cluster)), (SECOND, self.second.as_ref()), (THIRD, self.third.as_ref())];
        let found = all.into_iter().find(|(known, _)| *known == name).and_then(|(_, client)| client);
        found.with_context(|| format!("{} has no cluster {name}", self.name))
    }

    pub(crate) fn operator(&self) -> anyhow::Result<&Operator> {
        self.operator.as_ref().with_context(|| format!("{} has no operator API", self.name))
    }

    /// True if all agents that run have this state in the fleet.
    pub(crate) fn are_agents(&self, state: &str) -> bool {
        let (installation, agents) = match &self.sides {
            Sides::One(..) | Sides::Replicas(_) | Sides::Replaceable(_) => return false,
            Sides::Two(installation, _, links) => (&**installation, links.len()),
            Sides::OnNode(sides) => (&sides.installation, 1),
        };
        figure(&installation.principal.figures, "tiphys_fleet_agents", &[("state", state)]) >= agents as f64
    }

    /// The metrics of the principal and of all agents, if they run in this process.
    pub(crate) fn metrics(&self) -> anyhow::Result<String> {
        let Sides::Two(installation, edges, _) = &self.sides else {
            anyhow::bail!("{} has no principal and agents in this process", self.name);
        };
        let mut text = tiphys_core::process::metrics::render(&installation.principal.figures)?;
        for edge in edges {
            text.push_str(&tiphys_core::process::metrics::render(&edge.figures)?);
        }
        Ok(text)
    }

    /// The network between [`EDGE`] and the control plane, and the address of the principal. Argo CD alone has none.
    pub(crate) fn link(&self) -> Option<(&Proxy, SocketAddr)> {
        match &self.sides {
            Sides::Two(installation, _, links) => Some((&links[0], installation.principal.address)),
            Sides::Replaceable(sides) => Some((&sides.links[0], sides.control.address)),
            Sides::One(..) | Sides::OnNode(_) | Sides::Replicas(_) => None,
        }
    }

    /// Mounts the cluster's `argocd-tls-certs-cm` for the repo-server of [`EDGE`], as a kubelet would.
    pub(crate) async fn mount_certificates(&self) -> anyhow::Result<()> {
        let map = workloads(&self.cluster, "ConfigMap", ARGOCD).get(TLS_CERTS).await?;
        let components = self.components.lock().await;
        let argocd = components.get(1).filter(|_| self.name != WITHOUT_GIT).unwrap_or_else(|| &components[0]);
        for (host, ca) in map.data["data"].as_object().into_iter().flatten() {
            std::fs::write(argocd.certificates().join(host), ca.as_str().unwrap_or_default())?;
        }
        Ok(())
    }

    /// The `argocd` command with these words.
    pub(crate) fn command(&self, line: &str) -> Command {
        argocd::command(&self.argocd_address, &self.home, line)
    }

    /// Runs [`Self::command`], and returns its output.
    pub(crate) async fn run(&self, line: &str) -> anyhow::Result<String> {
        output_of(&mut self.command(line)).await
    }

    /// Sends a request to Argo CD's API, as its user interface does. An error has the API's message.
    pub(crate) async fn ask(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value, String> {
        let send = async {
            let body = body.map(serde_json::to_vec).transpose()?.unwrap_or_default();
            let request = http::Request::builder()
                .method(method)
                .uri(path)
                .header("Content-Type", "application/json")
                .body(kube::client::Body::from(body))?;
            let response = self.argocd.send(request).await?;
            let status = response.status();
            let body = http_body_util::BodyExt::collect(response.into_body()).await?.to_bytes();
            let answer: Value = serde_json::from_slice(&body).unwrap_or_default();
            anyhow::Ok((status, answer))
        };
        match send.await {
            Ok((status, answer)) if status.is_success() => Ok(answer),
            Ok((status, answer)) => {
                Err(format!("{status}: {}", answer["message"].as_str().unwrap_or_default()))
            }
            Err(error) => Err(format!("{error:#}")),
        }
    }

    /// Stops everything. Fails if a process ended before.
    pub(crate) async fn end(mut self) -> anyhow::Result<()> {
        let mut ended = Vec::new();
        for process in self.components.get_mut().iter_mut().flat_map(|it| &mut it.processes) {
            process.look();
            ended.append(&mut process.ended);
            process.kill().await?;
        }
        match self.sides {
            Sides::One(control, _away) => control.end(Vec::new()).await?,
            Sides::Two(installation, edges, _links) => installation.end(edges).await?,
            Sides::Replicas(replicas) => replicas.end().await?,
            Sides::Replaceable(sides) => sides.end().await?,
            Sides::OnNode(sides) => {
                let mut agent = sides.agent.into_inner();
                agent.look();
                ended.append(&mut agent.ended);
                agent.kill().await?;
                sides.installation.end(Vec::new()).await?;
            }
        }
        anyhow::ensure!(ended.is_empty(), "{}: {}", self.name, ended.join("; "));
        Ok(())
    }
}

/// Returns the clusters of `hack/kube.sh`, from cluster-`first` on.
fn real_servers(first: usize) -> anyhow::Result<Servers> {
    let kubeconfig =
        std::env::var_os("TIPHYS_TEST_KUBECONFIG").context("there are no clusters: run `make argocd`")?;
    Ok(Servers::Real(kubeconfig.into(), first.into()))
}

/// Starts the built program as the agent of a cluster, with these further options.
fn start_agent(name: &str, root: &Path, cluster: &ServedCluster, options: &str) -> anyhow::Result<Process> {
    process_fleet::start_agent(&program::built(None)?, name, root, cluster, options)
}

/// Creates the cluster Secret of an agent, and returns its URL.
async fn known_cluster(installation: &Installation, name: &str) -> anyhow::Result<String> {
    installation.control.create_cluster_secret(installation.proxy.port(), name).await
}
