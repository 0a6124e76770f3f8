//! High availability: several principals that serve the same control plane.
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
pub(crate) mod options;
pub(crate) mod routes;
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

/// The name, in logs and in the readiness check, of the port at which other replicas of the principal connect.
pub(crate) const PORT: &str = "peers";
/// The lifetime of the peer port's certificate. It is long so that it never needs renewing: the certificate is
/// generated at each start, and its key never leaves the process.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The name in the certificate of every principal's peer port. Each has its own CA, so the name need not tell them
/// apart.
const CERTIFICATE_NAME: &str = "tiphys-principal";
/// How long a stopping principal tries to delete its Lease.
const LEASE_DELETION_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings of the port at which other replicas of the principal connect. Running it as a `Server` also publishes this
/// principal's Lease, connects to the others and rebalances the agents.
pub struct PeersConfig {
    /// The address at which the other principals reach this one.
    listen: SocketAddr,
    /// The name under which users see this principal, such as that of its pod.
    name: String,
    client: kube::Client,
    tls: ServerTls,
    /// The CA that has signed the port's certificate, in PEM.
    ca: String,
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot generate a certificate: {0}")]
    Certificate(#[from] pki::Error),
    #[error("cannot use the generated certificate: {0}")]
    Tls(#[from] tls::Error),
}

/// The name, address and CA of a principal, which it publishes in its Lease. They are signed with the JWT signing key,
/// so that only principals of this control plane can publish them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    name: String,
    address: SocketAddr,
    ca: String,
}

impl PeersConfig {
    /// Generates a certificate for the port.
    ///
    /// # Errors
    /// Fails if no certificate can be generated.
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

    /// Serves other principals, renews this one's Lease, connects to the others and rebalances agents, until the
    /// principal stops. Then it deletes the Lease.
    async fn run(self: Box<Self>, listener: TcpListener, principal: Arc<Principal>) {
        let address = listener.local_addr().unwrap_or(self.listen);
        principal.agents.set_own_address(address.to_string().into());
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
        // If this fails, the other principals delete the Lease when it has expired.
        let params = DeleteParams::default();
        let deleted = leases.delete(discovery.own_lease(), &params);
        if !matches!(tokio::time::timeout(LEASE_DELETION_TIMEOUT, deleted).await, Ok(Ok(_))) {
            tracing::debug!("the lease of this principal was not deleted");
        }
    }
}
