//! Two sites and their agents, with links that can be cut one by one.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{Api, PostParams};
use kube::core::DynamicObject;
use tiphys_admin::site_record::{Role, Status};
use tiphys_agent::End;
use tiphys_agent::fleet::sessions::Sites;
use tiphys_kube::cluster_secret;
use tiphys_model::{AgentName, Kind, Mode};
use tiphys_net::transport::DialOptions;
use tiphys_net::transport::proxy::Proxy;
use tiphys_net::transport::tunnel::copy_both;
use tiphys_test::installation::resources;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::harness::fleet::{Cluster, Fleet, Process, application, create_namespace};
use crate::harness::site::{Place, places};

/// The way to a site. A cut closes its connections, and refuses new ones.
#[derive(Clone)]
pub(super) struct Link {
    to: SocketAddr,
    is_cut: watch::Sender<bool>,
}

impl Link {
    fn new(to: &Place) -> Self {
        Self { to: to.address, is_cut: watch::Sender::new(false) }
    }

    pub(super) fn cut(&self) {
        self.is_cut.send_replace(true);
    }

    pub(super) fn mend(&self) {
        self.is_cut.send_replace(false);
    }

    /// `greeting` is sent to `near` when the site has answered.
    async fn carry(self, mut near: TcpStream, greeting: &[u8]) -> std::io::Result<()> {
        let carrying = async {
            let far = TcpStream::connect(self.to).await?;
            near.write_all(greeting).await?;
            copy_both(near, far).await.map(drop)
        };
        let mut is_cut = self.is_cut.subscribe();
        let cut = async { _ = is_cut.wait_for(|is_cut| *is_cut).await };
        tokio::select! {
            biased;
            () = cut => Ok(()),
            carried = carrying => carried,
        }
    }
}

/// Serves a port of the loopback interface. Connections may end with errors.
async fn listen<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> (SocketAddr, AbortOnDropHandle<()>)
where
    F: Future<Output = std::io::Result<()>> + Send + 'static,
{
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    let accepting = async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    };
    (address, AbortOnDropHandle::new(tokio::spawn(accepting)))
}

pub(super) struct Edge {
    pub(super) to_first: Link,
    pub(super) to_second: Link,
    pub(super) dial: DialOptions,
}

pub(super) struct RunningAgent {
    pub(super) handle: tiphys_agent::Handle,
    pub(super) end: JoinHandle<End>,
    _process: Process,
}

pub(super) struct Network {
    fleet: Fleet,
    pub(super) first: Place,
    pub(super) second: Place,
    /// From each site to the other one.
    pub(super) between: [Link; 2],
    pub(super) edges: BTreeMap<&'static str, Edge>,
    _listeners: Vec<AbortOnDropHandle<()>>,
}

impl Network {
    /// Registers the agents, and starts nothing.
    pub(super) async fn new(agents: &[&'static str]) -> Self {
        let clusters = agents.iter().map(|name| ((*name).to_owned(), Cluster::embedded())).collect();
        let fleet = Fleet::prepare(Cluster::embedded(), clusters, &[], 16 << 20).await;
        let (mut first, mut second) = places(&fleet, fleet.control.clone(), Cluster::embedded());
        let (between, mut listeners) = ([Link::new(&second), Link::new(&first)], Vec::new());
        for (site, link) in [&mut first, &mut second].into_iter().zip(between.clone()) {
            let (address, listener) = listen(move |stream| link.clone().carry(stream, b"")).await;
            site.other = Some(address);
            listeners.push(listener);
            for namespace in agents.iter().copied().chain([fleet.namespace()]) {
                create_namespace(&site.cluster.client(), namespace).await;
            }
            fleet.store_ca(&site.cluster.client()).await.unwrap();
        }
        let secrets: Api<Secret> = Api::namespaced(fleet.control_client(), fleet.namespace());
        let mut edges = BTreeMap::new();
        for name in agents {
            let (agent, certificate) =
                (AgentName::new(*name).unwrap(), fleet.client_certificate(name).unwrap());
            let cluster = cluster_secret::Cluster::new(
                &agent,
                cluster_secret::server("proxy:9090", &agent),
                &certificate,
            );
            secrets.create(&PostParams::default(), &cluster.into_secret(&agent, [].into())).await.unwrap();

            // All agents are told the same address of the second site, so each needs an HTTP proxy for links of its own.
            let (links, configured) =
                ([Link::new(&first), Link::new(&second)], format!(":{} ", first.address.port()));
            let [to_first, to_second] = links.clone();
            let (proxy, listener) = listen(move |mut stream| {
                let ([to_first, to_second], configured) = (links.clone(), configured.clone());
                async move {
                    let mut head = String::new();
                    while !head.ends_with("\r\n\r\n") {
                        head.push(stream.read_u8().await?.into());
                    }
                    let link = if head.contains(&configured) { to_first } else { to_second };
                    link.carry(stream, b"HTTP/1.1 200 Connection established\r\n\r\n").await
                }
            })
            .await;
            listeners.push(listener);
            let environment = |name: &str| (name == "HTTPS_PROXY").then(|| format!("http://{proxy}"));
            let proxy = Proxy::from_environment(environment, "principal.fleet.test", 443).unwrap();
            let dial = DialOptions { proxy, ..fleet.dial_options(name, first.address.port()).unwrap() };
            edges.insert(*name, Edge { to_first, to_second, dial });
        }
        Self { fleet, first, second, between, edges, _listeners: listeners }
    }

    pub(super) fn start_agent(&self, name: &str) -> RunningAgent {
        let process = Process::new();
        let client = self.fleet.cluster(name).client();
        let mut link = self.fleet.link(self.edges[name].dial.clone());
        link.sites = Sites::stored(client.clone(), self.fleet.namespace());
        let agent = tiphys_agent::Agent::new(self.fleet.agent_config(Mode::Managed, client), link);
        let (handle, stop) = (agent.handle(), process.stop.clone());
        let end = process.handle.spawn(async { agent.run(stop).await.unwrap() });
        RunningAgent { handle, end, _process: process }
    }

    /// Waits until the second site is in sync with the first one, which serves this number of agents.
    pub(super) async fn until_in_sync(&self, agents: usize) {
        let has_agents = |status: &Status| status.other.as_ref().is_some_and(|other| other.agents == agents);
        self.second
            .until("the sites to be in sync", |_, status| status.in_sync.is_some() && has_agents(status))
            .await;
    }

    pub(super) fn copies(&self, agent: &str) -> Api<DynamicObject> {
        self.fleet.at_cluster(Kind::Application, agent)
    }

    pub(super) fn maps(&self, agent: &str) -> Api<ConfigMap> {
        Api::namespaced(self.fleet.cluster(agent).client(), self.fleet.namespace())
    }

    /// Creates an Application at a site, and waits until the agent has it.
    pub(super) async fn deliver(&self, site: &Place, agent: &str, name: &str) {
        create(site, agent, name).await;
        Fleet::until_is(&self.copies(agent), name, &format!("{name} at {agent}"), |_| true).await;
    }
}

pub(super) async fn create(site: &Place, agent: &str, name: &str) {
    let applications = resources(&site.cluster.client(), Kind::Application, Some(agent));
    applications.create(&PostParams::default(), &application(name, "main")).await.unwrap();
}

pub(super) async fn until_role(site: &Place, role: Role) {
    site.until(role.as_str(), |record, _| record.role == role).await;
}
