//! Several principals of the same control plane.
//!
//! ```text
//! discovery ── Lease of each principal
//!     └──▶ link ══ HTTP/2 over TLS ══▶ server ─▶ agents there
//! ```
//!
//! Each principal publishes its address in a [`Lease`](k8s_openapi::api::coordination::v1::Lease), and connects to the
//! others. It learns which agents are connected there, and forwards requests for their clusters. The principals need no
//! leader: all of them watch the same resources, and every write depends on the resource version.

pub(crate) mod alone;
mod balance;
mod discovery;
mod link;
mod server;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use kube::Api;
use kube::api::DeleteParams;
use serde::{Deserialize, Serialize};
use tiphys_core::process::clock;
use tiphys_core::security::pki::{self, Ca};
use tiphys_core::security::tls::{self, Policy, ServerTls};
use tiphys_sync::session::features::Feature;
use tokio::net::TcpListener;

use self::discovery::Discovery;
use crate::servers::{Port, Principal, Server};

/// Name of the port for other principals.
pub(crate) const PORT: &str = "peers";
/// The certificate is generated at each start, and never leaves the process.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// Name in all these certificates. Each one has its own CA, so the name need not tell them apart.
const CERTIFICATE_NAME: &str = "tiphys-principal";
/// Time to delete the own Lease at the end.
const FAREWELL: Duration = Duration::from_secs(2);

/// The port for other principals.
pub struct PeersConfig {
    /// Address that the other principals reach.
    listen: SocketAddr,
    /// Name of this process, for people.
    name: String,
    client: kube::Client,
    tls: ServerTls,
    /// CA of the certificate, in PEM.
    ca: String,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot generate a certificate: {0}")]
    Certificate(#[from] pki::Error),
    #[error("cannot use the generated certificate: {0}")]
    Tls(#[from] tls::Error),
}

/// The address and certificate of a principal. It is signed with the JWT signing key, so that nobody else can publish
/// one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    name: String,
    address: SocketAddr,
    ca: String,
}

impl PeersConfig {
    /// # Errors
    /// If no certificate can be generated.
    pub fn new(listen: SocketAddr, name: String, client: kube::Client) -> Result<Self, Error> {
        let now = clock::now();
        let ca = Ca::generate(CERTIFICATE_NAME, now, CERTIFICATE_LIFETIME)?;
        let certificate = ca.issue_server(&[CERTIFICATE_NAME], now, CERTIFICATE_LIFETIME)?;
        let tls = ServerTls::new(&certificate, Policy::default())?;
        Ok(Self { listen, name, client, tls, ca: ca.certificate_pem().to_owned() })
    }
}

#[tonic::async_trait]
impl Server for PeersConfig {
    fn port(&self) -> Port {
        Port {
            name: PORT,
            listen: self.listen,
            tls: Some(self.tls.clone()),
            has_own_certificate: false,
            feature: Some(Feature::Pings),
        }
    }

    async fn run(self: Box<Self>, listener: TcpListener, principal: Arc<Principal>) {
        let address = listener.local_addr().unwrap_or(self.listen);
        // A principal has one port for the others.
        _ = principal.agents.own_address.set(address.to_string().into());
        let identity = Identity { name: self.name.clone(), address, ca: self.ca };
        let leases: Api<Lease> = Api::namespaced(self.client, &principal.namespace);
        let discovery = Discovery::new(leases.clone(), identity, Arc::clone(&principal));
        tokio::select! {
            biased;
            () = principal.stop.cancelled() => {}
            () = server::serve(listener, self.tls, &principal) => {}
            () = discovery.publish() => {}
            () = discovery.follow() => {}
            () = balance::run(&principal.agents, &principal.metrics.agents_moved) => {}
        }
        // Otherwise the others delete it when it has expired.
        let params = DeleteParams::default();
        let deleted = leases.delete(discovery.own_lease(), &params);
        if !matches!(tokio::time::timeout(FAREWELL, deleted).await, Ok(Ok(_))) {
            tracing::debug!("the lease of this principal was not deleted");
        }
    }
}
