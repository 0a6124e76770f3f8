//! The principals of the demo's sites. They run as in `tiphys principal`: from options, and the Secrets of their control plane.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use tiphys_core::process::options::ListenAddress;
use tiphys_core::process::telemetry::LevelControl;
use tiphys_net::http::pages::TrustedClients;
use tiphys_principal::app::setup::ApiServerAccess;
use tokio::net::TcpSocket;
use tokio::sync::watch;

use super::balancer;
use super::fleet::{Cluster, Layer, NAMESPACE};
use super::installation::OPERATOR;
use crate::daemon::admin;
use crate::daemon::principal::{Process, Serving, serve_cluster};
use crate::failure::{Failure, OrFail as _};
use crate::operator;
use crate::operator::installation::Installation;

const FAILED: &str = "cannot start a principal";

/// A control plane with its principals.
#[derive(Clone)]
pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) principals: Vec<watch::Receiver<Option<Serving>>>,
}

impl Site {
    /// No principal serves at a standby.
    pub(super) fn serving(&self) -> impl Iterator<Item = Serving> {
        self.principals.iter().filter_map(|principal| principal.borrow().clone())
    }

    pub(super) fn is_active(&self) -> bool {
        self.serving().next().is_some()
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

/// A port that is among a principal's options, so it is chosen before that listens. At a standby this can take hours.
struct Port {
    address: SocketAddr,
    /// Linux lets a listener share the port with this socket, and gives it to nobody who asks for a free one.
    _reservation: Option<TcpSocket>,
}

impl Port {
    fn reserve() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self { address: socket.local_addr()?, _reservation: cfg!(target_os = "linux").then_some(socket) })
    }
}

/// The ports of one principal.
struct Ports {
    agents: Port,
    proxy: Port,
    web: Port,
}

impl Ports {
    fn reserve() -> io::Result<Self> {
        Ok(Self { agents: Port::reserve()?, proxy: Port::reserve()?, web: Port::reserve()? })
    }
}

/// Starts one principal for a single control plane, or two for each of two. The first control plane is the active site.
pub(super) async fn start(
    control_planes: Vec<Cluster>,
    levels: &LevelControl,
    layer: &mut Layer,
) -> Result<(Vec<Site>, Addresses), Failure> {
    let (is_redundant, replicas) = if control_planes.len() > 1 { (true, 2) } else { (false, 1) };
    let (mut all_ports, mut for_agents) = (Vec::new(), Vec::new());
    for _ in &control_planes {
        let ports: io::Result<Vec<Ports>> = (0..replicas).map(|_| Ports::reserve()).collect();
        let ports = ports.or_fail("cannot find free ports")?;
        for_agents.push(balancer::start(ports.iter().map(|it| it.agents.address).collect(), layer).await?);
        all_ports.push(ports);
    }
    let of_all = |port: fn(&Ports) -> SocketAddr| all_ports.iter().flatten().map(port).collect();
    let addresses = Addresses {
        agents: *for_agents.first().or_fail(FAILED)?,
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
            if is_redundant {
                options.extend([
                    ("catalog", "true".to_owned()),
                    ("peer-host", Ipv4Addr::LOCALHOST.to_string()),
                    ("peer-port", "0".to_owned()),
                    ("ha-enabled", "true".to_owned()),
                    ("ha-preferred-role", role.to_owned()),
                    ("ha-peer-address", other_site.to_string()),
                ]);
            }
            let options = options.into_iter().map(|(flag, value)| (flag.to_owned(), value)).collect();
            principals.push(start_principal(&cluster, options, ports, levels, layer).await?);
        }
        sites.push(Site { cluster, principals });
    }
    Ok((sites, addresses))
}

async fn start_principal(
    control: &Cluster,
    options: BTreeMap<String, String>,
    reserved: Ports,
    levels: &LevelControl,
    layer: &mut Layer,
) -> Result<watch::Receiver<Option<Serving>>, Failure> {
    let url = format!("https://{}", control.address);
    let mut server = kube::Config::new(url.parse().or_fail(FAILED)?);
    // The principal checks the tokens of users there.
    server.root_cert = Some(vec![control.ca.clone()]);
    let site = operator::Site {
        client: control.client.clone(),
        namespace: NAMESPACE.to_owned(),
        server: url,
        config: Arc::new(server.clone()),
    };
    let settings = Installation::outside_pods("the demo".to_owned(), &options).principal_settings(&site);
    let settings = settings.map_err(Failure::Setup)?;
    let metrics = ListenAddress { host: Some(Ipv4Addr::LOCALHOST.to_string()), port: 0 };
    let ports = admin::Ports::open(&Some(metrics), &None, &None).await.map_err(Failure::Setup)?;
    let (serving, watched) = watch::channel(None);
    let (levels, api_server) = (levels.clone(), ApiServerAccess { client: site.client, server });
    layer.spawn(|stop| async move {
        let _reserved = reserved;
        // Also in a pod, where nobody would find these principals by their container.
        let trusted = TrustedClients::OwnAccount;
        let process = Process { ports, levels, stop, options, trusted, serving, control_plane: None };
        serve_cluster(&settings, Some(api_server), &process).await
    });
    Ok(watched)
}
