//! The principals of the demo's sites: their ports, their options, and the load balancers in front of them.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;
use tokio::sync::watch;

use super::fleet::{Cluster, Layer};
use super::installation::OPERATOR;
use super::members::Members;
use super::{Options, balancer};
use crate::daemon::principal::Serving;
use crate::failure::{Failure, OrFail as _};

/// Principals at each site.
pub(super) const REPLICAS: usize = 2;

/// A control plane with its principals.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) principals: Vec<Principal>,
}

#[derive(Clone)]
pub(super) enum Principal {
    /// Has `None` at its start and at a standby.
    Task(watch::Receiver<Option<Serving>>),
    /// It is ready once it is started, and its site is the only one.
    Process,
}

impl Site {
    pub(super) fn is_active(&self) -> bool {
        self.principals.iter().any(|principal| match principal {
            Principal::Task(serving) => serving.borrow().is_some(),
            Principal::Process => true,
        })
    }

    /// Waits until all principals accept agents. Fails if one ends before.
    pub(super) async fn ready(&self) -> Result<(), watch::error::RecvError> {
        for principal in &self.principals {
            if let Principal::Task(serving) = principal {
                serving.clone().wait_for(Option::is_some).await?;
            }
        }
        Ok(())
    }
}

/// Addresses that users and agents know.
#[derive(Clone, Copy)]
pub(super) struct Addresses {
    /// Of the first site, which tells agents that of the second one.
    pub(super) agents: SocketAddr,
    /// This one and the next lead to the site that is active.
    pub(super) proxy: SocketAddr,
    pub(super) web: SocketAddr,
}

/// A port that is among the options of a principal or agent, so it is chosen before that listens. At a standby this can take hours.
pub(super) struct Port {
    pub(super) address: SocketAddr,
    /// Linux lets a listener share the port with this socket, and gives it to nobody who asks for a free one.
    _reservation: Option<TcpSocket>,
}

impl Port {
    pub(super) fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        // Metrics and health checks listen on all interfaces, so the port must be free on all. This socket never listens.
        socket.bind((Ipv4Addr::UNSPECIFIED, 0).into())?;
        let address = (Ipv4Addr::LOCALHOST, socket.local_addr()?.port()).into();
        Ok(Self { address, _reservation: cfg!(target_os = "linux").then_some(socket) })
    }
}

/// The ports of one principal.
pub(super) struct Ports {
    pub(super) agents: Port,
    pub(super) proxy: Port,
    pub(super) web: Port,
    /// The name of its Lease has this port, so a restart replaces the Lease of a killed principal.
    pub(super) peers: Port,
}

impl Ports {
    fn reserve() -> io::Result<Self> {
        Ok(Self {
            agents: Port::reserve()?,
            proxy: Port::reserve()?,
            web: Port::reserve()?,
            peers: Port::reserve()?,
        })
    }
}

/// Starts the principals of one control plane or two. The first control plane is the active site.
pub(super) async fn start(
    control_planes: Vec<Cluster>,
    demo: &Options,
    members: &mut Members,
    layer: &mut Layer,
) -> Result<(Vec<Site>, Addresses), Failure> {
    let has_standby = control_planes.len() > 1;
    let replicas = if demo.once && !demo.distributed.is_on { 1 } else { REPLICAS };
    let (mut all_ports, mut for_agents) = (Vec::new(), Vec::new());
    for _ in &control_planes {
        let ports: io::Result<Vec<Ports>> = (0..replicas).map(|_| Ports::reserve()).collect();
        let ports = ports.or_fail("cannot find free ports")?;
        for_agents.push(balancer::start(ports.iter().map(|it| it.agents.address).collect(), layer).await?);
        all_ports.push(ports);
    }
    let of_all = |port: fn(&Ports) -> SocketAddr| all_ports.iter().flatten().map(port).collect();
    let addresses = Addresses {
        agents: *for_agents.first().or_fail("there is no control plane")?,
        proxy: balancer::start(of_all(|it| it.proxy.address), layer).await?,
        web: balancer::start(of_all(|it| it.web.address), layer).await?,
    };

    let mut sites = Vec::new();
    let roles = ["primary", "replica"].into_iter().zip(for_agents.iter().rev());
    for ((cluster, site_ports), (role, other_site)) in control_planes.into_iter().zip(all_ports).zip(roles) {
        let mut principals = Vec::new();
        for ports in site_ports {
            let mut options = vec![
                ("auth", "mtls:subject:CN=([^,]+)".to_owned()),
                ("allowed-namespaces", "*".to_owned()),
                ("listen-host", Ipv4Addr::LOCALHOST.to_string()),
                ("listen-port", ports.agents.address.port().to_string()),
                ("resource-proxy-listen-port", ports.proxy.address.port().to_string()),
                ("resource-proxy-address", addresses.proxy.to_string()),
                ("resource-proxy-operators", OPERATOR.to_owned()),
                ("redis-server-address", "none".to_owned()),
                ("web-port", ports.web.address.port().to_string()),
                // The page needs no login. Remote commands need a token.
                ("web-auth", "local".to_owned()),
            ];
            if !demo.once {
                options.push(("catalog", "true".to_owned()));
            }
            if replicas > 1 {
                options.extend([
                    ("peer-host", Ipv4Addr::LOCALHOST.to_string()),
                    ("peer-port", ports.peers.address.port().to_string()),
                ]);
            }
            if has_standby {
                options.extend([
                    ("ha-enabled", "true".to_owned()),
                    ("ha-preferred-role", role.to_owned()),
                    ("ha-peer-address", other_site.to_string()),
                ]);
            }
            let options = options.into_iter().map(|(flag, value)| (flag.to_owned(), value)).collect();
            principals.push(members.start_principal(&cluster, options, ports, layer).await?);
        }
        sites.push(Site { cluster, principals });
    }
    Ok((sites, addresses))
}
