//! Opens the ports and runs all parts of a catalog.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use futures::future::OptionFuture;
use kube::Client;
use prometheus::Registry;
use tiphys_core::process::metrics;
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_core::security::tls::ServerTls;
use tiphys_kube::event_recorder::{EventRecorder, Limits};
use tiphys_model::catalog::NAMESPACE;
use tiphys_net::http::server::{HeaderCase, HttpServer};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::api::Api;
use crate::budget::Budget;
use crate::heartbeats::Heartbeats;
use crate::index::Index;
use crate::leader::{Leader, Rank, RunChecks};
use crate::lookups::Lookups;
use crate::metrics::Metrics;
use crate::probe::Prober;
use crate::settings::{Reload, Settings};
use crate::state::State;
use crate::writer::{self, Writer};
use crate::{connection, dns, installation};

/// For each address. A query that waits holds a connection.
const MAX_CONNECTIONS: usize = 10_000;

#[derive(Clone, Debug)]
pub struct Config {
    pub datacenter: String,
    pub http: Vec<SocketAddr>,
    pub dns: Option<SocketAddr>,
    pub settings: Settings,
    pub run_checks: RunChecks,
    /// Other replicas forward heartbeats to this address. Callers on loopback count as its IP address, unless that is on
    /// loopback, too.
    pub peer: SocketAddr,
    /// Of the process, in bytes.
    pub memory_limit: usize,
}

impl Config {
    /// Free ports on loopback, and no token.
    pub fn on_loopback(datacenter: &str) -> Self {
        let free = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        Self {
            datacenter: datacenter.to_owned(),
            http: vec![free],
            dns: Some(free),
            settings: Settings::default(),
            run_checks: RunChecks::Auto,
            peer: free,
            memory_limit: 256 << 20,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot listen on {address} for {purpose}: {source}")]
    Listen { address: SocketAddr, purpose: &'static str, source: io::Error },
    #[error(transparent)]
    Metrics(#[from] metrics::Error),
    #[error(
        "this cluster is the datacenter {stored:?}, not {given:?}: check --kubeconfig and --datacenter; to rename it, \
         kubectl -n {NAMESPACE} patch configmap catalog --type merge -p '{{\"data\": {{\"datacenter\": {given:?}}}}}'"
    )]
    OtherDatacenter { stored: String, given: String },
    #[error("cannot read the cluster's datacenter or token: {0}")]
    Cluster(String),
}

#[derive(Clone, Debug)]
pub struct Addresses {
    pub http: Vec<SocketAddr>,
    pub dns: Option<SocketAddr>,
    pub peer: SocketAddr,
}

/// A catalog whose ports are open, but not served yet.
pub struct Server {
    config: Config,
    addresses: Addresses,
    http: Vec<TcpListener>,
    dns: Option<dns::Sockets>,
    peer: TcpListener,
    /// Of the HTTP API.
    pub tls: Option<ServerTls>,
    pub reload: Option<Reload>,
}

impl Server {
    /// # Errors
    /// If a port cannot be opened.
    pub async fn bind(config: Config) -> Result<Self, Error> {
        let failed = |address, purpose| move |source| Error::Listen { address, purpose, source };
        let listen = async |address, purpose| {
            let listener = TcpListener::bind(address).await.map_err(failed(address, purpose))?;
            Ok::<_, Error>((listener.local_addr().map_err(failed(address, purpose))?, listener))
        };
        let (mut http, mut dns) = (Vec::new(), None);
        let mut addresses = Addresses { http: Vec::new(), dns: None, peer: config.peer };
        for address in &config.http {
            let (address, listener) = listen(*address, "HTTP").await?;
            addresses.http.push(address);
            http.push(listener);
        }
        if let Some(address) = config.dns {
            let sockets = dns.insert(dns::Sockets::bind(address).await.map_err(failed(address, "DNS"))?);
            addresses.dns = Some(sockets.address().map_err(failed(address, "DNS"))?);
        }
        // Last, because the startup probe of a sidecar reaches only this port.
        let peer;
        (addresses.peer, peer) = listen(config.peer, "other replicas").await?;
        Ok(Self { config, addresses, http, dns, peer, tls: None, reload: None })
    }

    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// Serves until `stop`. While the API server is unavailable at the start, clients get errors.
    ///
    /// # Errors
    /// If the cluster is another datacenter, lacks the namespace, or refuses this process.
    pub async fn run(self, client: Client, registry: Registry, stop: CancellationToken) -> Result<(), Error> {
        let Self { config, addresses, http, dns, peer, tls, reload } = self;
        let stop = stop.child_token();
        let budget = Arc::new(Budget::new(config.memory_limit));
        let mut index = Index::new(&config.datacenter, Arc::clone(&budget));
        if let Some(own) = addresses.http.first() {
            let address =
                Some(own.ip()).filter(|it| !it.is_unspecified()).unwrap_or_else(|| addresses.peer.ip());
            index.local.set_server((address, own.port()).into());
        }
        let state = Arc::new(State::new(index, config.settings.clone()));
        let metrics = Arc::new(Metrics::new(&registry, &state, &budget)?);
        let writer = Arc::new(Writer::new(&client, Arc::clone(&state), Arc::clone(&metrics)));
        let heartbeats = Arc::new(Heartbeats::new(addresses.peer, Arc::clone(&state)));
        let lookups = Arc::new(Lookups::default());
        let limits = Some(Limits::default());
        let recorder =
            EventRecorder::start(client.clone(), NAMESPACE, "tiphys-catalog", limits, &registry, &stop)?;
        let leader = Rank::of(config.run_checks, addresses.peer, &addresses.http).map(|rank| {
            Arc::new(Leader {
                rank,
                recorder,
                client: client.clone(),
                state: Arc::clone(&state),
                writer: Arc::clone(&writer),
                heartbeats: Arc::clone(&heartbeats),
                lookups: Arc::clone(&lookups),
                metrics: Arc::clone(&metrics),
                prober: Prober::new(),
            })
        });
        let wrap = Some(connection::counted(Arc::clone(&budget), Arc::clone(&state), tls.is_some()));
        let api = Arc::new(Api {
            datacenter: config.datacenter.clone(),
            client: client.clone(),
            reload,
            pod_address: Some(addresses.peer.ip()).filter(|address: &IpAddr| !address.is_loopback()),
            state: Arc::clone(&state),
            writer: Arc::clone(&writer),
            heartbeats: Arc::clone(&heartbeats),
            metrics: Arc::clone(&metrics),
            registry,
            budget,
            stop: stop.clone(),
        });
        let serving = futures::future::join_all(http.into_iter().map(|listener| {
            let server = HttpServer::new(listener, tls.clone());
            let server = HttpServer {
                max_connections: MAX_CONNECTIONS,
                header_case: HeaderCase::Title,
                wrap: wrap.clone(),
                ..server
            };
            server.serve(Arc::clone(&api).service(), &stop)
        }));
        let forwarded = HttpServer::new(peer, None)
            .serve(Arc::clone(&heartbeats).router(Arc::clone(&lookups).router()), &stop);
        let resolving = stop.run_until_cancelled(futures::future::join_all(
            dns.map(|sockets| sockets.serve(Arc::clone(&state), metrics)),
        ));
        let reading = async {
            let _stop_all = stop.drop_guard_ref();
            let Some(claimed) = stop.run_until_cancelled(claim(&api, &config)).await else {
                return Ok(());
            };
            claimed?;
            let follow = futures::future::join(state.watch(&client), lookups.collect(&state, &heartbeats));
            tokio::join!(
                stop.run_until_cancelled(follow),
                OptionFuture::from(leader.map(|it| it.run(&stop)))
            );
            Ok(())
        };
        tokio::join!(Box::pin(reading), serving, forwarded, Box::pin(resolving)).0
    }
}

/// Makes sure that the cluster is this datacenter, before any of its objects is served.
async fn claim(api: &Api, config: &Config) -> Result<(), Error> {
    let warn = |error: &writer::Error, _| {
        tracing::warn!(%error, "cannot read the cluster; trying again");
        api.state.note_failure(crate::index::SOURCES[0], error.to_string());
    };
    let failed = |error: writer::Error| Error::Cluster(error.to_string());
    let claim = || installation::claim(&api.writer, &config.datacenter);
    let (stored, defaults) =
        retry_with(QUICK, FOREVER, writer::Error::is_transient, warn, claim).await.map_err(failed)?;
    if !stored.eq_ignore_ascii_case(&config.datacenter) {
        return Err(Error::OtherDatacenter { stored, given: config.datacenter.clone() });
    }
    api.state.defaults.get_or_init(|| defaults);
    let apply = || api.apply(config.settings.clone());
    retry_with(QUICK, FOREVER, writer::Error::is_transient, warn, apply).await.map_err(failed)
}
