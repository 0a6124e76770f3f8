//! Issues client certificates to agents: the first for a join token, each later one for the current certificate.
//!
//! ```text
//! tiphys-join (no certificate) ─▶ join ─▶ join token ─▶ authority ─▶ cluster Secret
//! agent's connection ───────────▶ renewal ────────────▶ authority
//!                       cluster_certificates ─────────▶ authority ─▶ cluster Secret
//! ```
//!
//! A join token is deleted before the certificate is sent, so only one of several simultaneous requests with it succeeds.

mod authority;
pub(crate) mod cluster_certificates;
mod join;
mod join_tokens;
pub(crate) mod login;
mod refusal;
pub(crate) mod registration;
mod renewal;

use std::sync::Arc;
use std::time::Duration;

use tiphys_core::process::tasks::Tasks;
use tiphys_core::security::blocklist::Blocklist;
use tiphys_kube::credentials::{FileOrSecret, Reader};
use tiphys_net::transport::{Connection, serve_grpc_briefly};
use tiphys_proto::join::join_server::JoinServer;
use tiphys_proto::join::renewal_server::RenewalServer;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use self::authority::Authority;
use self::join_tokens::JoinTokens;
use crate::agents::authenticator::Authenticator;
use crate::metrics::Metrics;

/// A connection without a client certificate is closed after this time, so that strangers cannot occupy the port.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);
/// Size limit of a request for a certificate, in bytes.
const MAX_MESSAGE_SIZE: usize = 32 * 1024;

/// Settings for issuing client certificates.
#[derive(Clone)]
pub struct EnrolmentConfig {
    /// Reads the CA. Its client is also used to delete join tokens and to create cluster Secrets.
    pub reader: Reader,
    /// The name of the Secret with the CA's certificate and key.
    pub ca_secret: String,
    /// The CA certificates that agents use to verify the principal.
    pub ca_certificates: FileOrSecret,
    /// Lifetime of issued certificates.
    pub lifetime: Duration,
    /// Host and port at which Argo CD reaches the resource proxy. If this is `None`, no cluster Secrets are created.
    pub proxy: Option<String>,
    /// Limit on the open connections without a client certificate. The same number may wait for their turn. Agents beyond
    /// that are refused, and retry.
    pub max_connections: usize,
}

impl EnrolmentConfig {
    /// Default of [`Self::max_connections`].
    pub const DEFAULT_MAX_CONNECTIONS: usize = 256;
}

/// Issues the first client certificate to agents that present a join token. It is the gRPC service `Join`.
pub(crate) struct Enrolment {
    authority: Arc<Authority>,
    join_tokens: JoinTokens,
}

impl Enrolment {
    pub(crate) fn new(
        config: EnrolmentConfig,
        gate: &Authenticator,
        blocklist: Blocklist,
        metrics: &Arc<Metrics>,
    ) -> Self {
        let join_tokens = JoinTokens::new(config.reader.secrets());
        let authority =
            Authority { config, rule: gate.rule.clone(), blocklist, metrics: Arc::clone(metrics) };
        Self { authority: Arc::new(authority), join_tokens }
    }

    /// Returns how many connections may wait while the limit of open connections is reached.
    pub(crate) fn max_waiting(&self) -> usize {
        self.authority.config.max_connections
    }

    pub(crate) fn authority(&self) -> Arc<Authority> {
        Arc::clone(&self.authority)
    }

    /// Returns the gRPC service at which agents renew the certificate that they have.
    pub(crate) fn renewal(&self) -> RenewalServer<Authority> {
        RenewalServer::from_arc(Arc::clone(&self.authority)).max_decoding_message_size(MAX_MESSAGE_SIZE)
    }

    /// Serves the connections of agents that have no certificate, at most `max_connections` at a time. After `cancel`, it
    /// accepts no more, and waits until the open ones have closed.
    pub(crate) async fn serve(self, mut connections: mpsc::Receiver<Connection>, cancel: CancellationToken) {
        let permits = Arc::new(Semaphore::new(self.authority.config.max_connections));
        let routes = Routes::new(JoinServer::new(self).max_decoding_message_size(MAX_MESSAGE_SIZE)).prepare();
        let open = Tasks::default();
        let accepting = async {
            while let Ok(permit) = Arc::clone(&permits).acquire_owned().await
                && let Some(connection) = connections.recv().await
            {
                let connection = connection.with_permit(permit);
                open.spawn(serve_grpc_briefly(
                    connection,
                    routes.clone(),
                    MAX_CONNECTION_AGE,
                    cancel.clone(),
                ));
            }
        };
        cancel.run_until_cancelled(accepting).await;
        open.finish().await;
    }
}
