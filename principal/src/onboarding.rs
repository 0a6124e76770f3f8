//! Issues client certificates to agents: the first for a join token, each later one for the current certificate.
//!
//! ```text
//! tiphys-join (no certificate) ─▶ joining ─▶ ticket ─▶ authority ─▶ cluster Secret
//! agent's connection ───────────▶ renewal ───────────▶ authority
//!                       cluster_certificates ────────▶ authority ─▶ cluster Secret
//! ```
//!
//! A token is removed before its certificate is sent, so only one of several simultaneous requests succeeds.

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

/// Maximum age of a connection without client certificate.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(60);
/// Largest message in a request for a certificate, in bytes.
const MAX_MESSAGE_SIZE: usize = 32 * 1024;

/// Settings for issuing client certificates.
#[derive(Clone)]
pub struct EnrolmentConfig {
    /// Also writes join tokens and cluster Secrets.
    pub reader: Reader,
    /// The Secret with the CA's certificate and key.
    pub ca_secret: String,
    /// The CA certificates that agents use to verify the principal.
    pub ca_certificates: FileOrSecret,
    /// Lifetime of issued certificates.
    pub lifetime: Duration,
    /// Host and port of the resource proxy, as Argo CD reaches it. `None`: no cluster Secrets are created.
    pub proxy: Option<String>,
    /// Limit on open connections without client certificate. As many again may wait; agents beyond that are refused and
    /// retry.
    pub max_connections: usize,
}

impl EnrolmentConfig {
    /// Default of [`Self::max_connections`].
    pub const DEFAULT_MAX_CONNECTIONS: usize = 256;
}

/// Issues client certificates. Its gRPC service is for agents that have none.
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

    /// Number of further connections that may wait until another one ends.
    pub(crate) fn max_waiting(&self) -> usize {
        self.authority.config.max_connections
    }

    pub(crate) fn authority(&self) -> Arc<Authority> {
        Arc::clone(&self.authority)
    }

    /// The service for agents that have a certificate.
    pub(crate) fn renewal(&self) -> RenewalServer<Authority> {
        RenewalServer::from_arc(Arc::clone(&self.authority)).max_decoding_message_size(MAX_MESSAGE_SIZE)
    }

    /// Serves agents without certificate until `cancel`.
    pub(crate) async fn serve(self, mut connections: mpsc::Receiver<Connection>, cancel: CancellationToken) {
        let places = Arc::new(Semaphore::new(self.authority.config.max_connections));
        let routes = Routes::new(JoinServer::new(self).max_decoding_message_size(MAX_MESSAGE_SIZE)).prepare();
        let open = Tasks::default();
        let accepting = async {
            while let Ok(place) = Arc::clone(&places).acquire_owned().await
                && let Some(connection) = connections.recv().await
            {
                let connection = connection.with_permit(place);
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
