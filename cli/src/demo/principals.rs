//! The principals of the demo's sites: their ports, their options, and the load balancers in front of them.

use std::collections::BTreeMap;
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

/// The number of principals at each site.
pub(super) const REPLICAS: usize = 2;

/// A control plane with its principals.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) principals: Vec<Principal>,
}

/// A handle to one of the demo's principals.
#[derive(Clone)]
pub(super) enum Principal {
    /// A task of this process. The channel holds `None` while the principal starts or is on standby.
    Task(watch::Receiver<Option<Serving>>),
    /// A child process. It counts as serving, because its start waits until it is ready, and its site is the only one.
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

/// The addresses of the load balancers through which users and agents reach the principals.
#[derive(Clone, Copy)]
pub(super) struct Addresses {
    /// The port for agents at the first site. Its principals tell the agents the address of the second site.
    pub(super) agents: SocketAddr,
    /// The resource proxy of whichever site is active.
    pub(super) proxy: SocketAddr,
    /// The web page of whichever site is active.
    pub(super) web: SocketAddr,
}

/// A free port that is reserved for a principal or agent. The port goes into the options, so it has to be chosen before the
/// process listens on it, which at a standby can be hours later.
pub(super) struct Port {
    pub(super) address: SocketAddr,
    /// A bound socket that holds the port. Linux lets a listener share the port with it, but does not hand the port out as free.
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
    /// The port for other principals. It is part of the Lease's name, so with the same port a restarted principal replaces the
    /// Lease of the killed one.
    pub(super) peers: Port,
}

impl Ports {
    pub(super) fn reserve() -> io::Result<Self> {
        Ok(Self {
            agents: Port::reserve()?,
            proxy: Port::reserve()?,
            web: Port::reserve()?,
            peers: Port::reserve()?,
        })
    }
}

/// Starts the principals of one or two control planes, with load balancers in front of them. The first control plane is the
/// active site, and the second its standby.
pub(super) async fn start(
    control_planes: Vec<Cluster>,
    demo: &Options,
    members: &mut Members,
    layer: &mut Layer,
) -> Result<(Vec<Site>, Addresses), Failure> {
    let has_standby = control_planes.len() > 1;
    let replicas = if demo.once && !demo.distributed.is_on { 1 } else { REPLICAS };

    // All ports are chosen first, because each principal's options name the load balancers.
    let mut ports_by_site = Vec::new();
    let mut agent_balancers = Vec::new();
    for _ in &control_planes {
        let site_ports: io::Result<Vec<Ports>> = (0..replicas).map(|_| Ports::reserve()).collect();
        let site_ports = site_ports.or_fail("cannot find free ports")?;
        let backends = site_ports.iter().map(|ports| ports.agents.address).collect();
        agent_balancers.push(balancer::start(backends, layer).await?);
        ports_by_site.push(site_ports);
    }
    let proxies = ports_by_site.iter().flatten().map(|ports| ports.proxy.address).collect();
    let web_ports = ports_by_site.iter().flatten().map(|ports| ports.web.address).collect();
    let addresses = Addresses {
        agents: *agent_balancers.first().or_fail("there is no control plane")?,
        proxy: balancer::start(proxies, layer).await?,
        web: balancer::start(web_ports, layer).await?,
    };

    let mut sites = Vec::new();
    for (position, (cluster, site_ports)) in control_planes.into_iter().zip(ports_by_site).enumerate() {
        let failover = has_standby.then(|| match position {
            0 => Failover { preferred_role: "primary", other_site: agent_balancers[1] },
            _ => Failover { preferred_role: "replica", other_site: agent_balancers[0] },
        });
        let site = SiteSettings {
            proxy: addresses.proxy,
            has_catalog: !demo.once,
            has_peers: replicas > 1,
            failover,
        };
        let mut principals = Vec::new();
        for ports in site_ports {
            let options = site.principal_options(&ports);
            principals.push(members.start_principal(&cluster, options, ports, layer).await?);
        }
        sites.push(Site { cluster, principals });
    }
    Ok((sites, addresses))
}

/// The settings that all principals of one site share.
struct SiteSettings {
    /// The address at which users reach the resource proxy.
    proxy: SocketAddr,
    has_catalog: bool,
    /// Whether the site has more than one principal.
    has_peers: bool,
    /// The site's part in a failover, or `None` if it is the only site.
    failover: Option<Failover>,
}

struct Failover {
    preferred_role: &'static str,
    /// The load balancer in front of the other site's ports for agents.
    other_site: SocketAddr,
}

impl SiteSettings {
    /// Returns the flags of `tiphys principal`, without the dashes, for the principal that has these ports.
    fn principal_options(&self, ports: &Ports) -> BTreeMap<String, String> {
        let mut options = vec![
            ("auth", "mtls:subject:CN=([^,]+)".to_owned()),
            ("allowed-namespaces", "*".to_owned()),
            ("listen-host", Ipv4Addr::LOCALHOST.to_string()),
            ("listen-port", ports.agents.address.port().to_string()),
            ("resource-proxy-listen-port", ports.proxy.address.port().to_string()),
            ("resource-proxy-address", self.proxy.to_string()),
            ("resource-proxy-operators", OPERATOR.to_owned()),
            ("redis-server-address", "none".to_owned()),
            ("web-port", ports.web.address.port().to_string()),
            // The page needs no login. Remote commands need a token.
            ("web-auth", "local".to_owned()),
        ];
        if self.has_catalog {
            options.push(("catalog", "true".to_owned()));
        }
        if self.has_peers {
            options.extend([
                ("peer-host", Ipv4Addr::LOCALHOST.to_string()),
                ("peer-port", ports.peers.address.port().to_string()),
            ]);
        }
        if let Some(failover) = &self.failover {
            options.extend([
                ("ha-enabled", "true".to_owned()),
                ("ha-preferred-role", failover.preferred_role.to_owned()),
                ("ha-peer-address", failover.other_site.to_string()),
            ]);
        }
        options.into_iter().map(|(flag, value)| (flag.to_owned(), value)).collect()
    }
}
