//! Issues client certificates to agents: the first for a join token, each later one for the current certificate.
//!
//! ```text
//! tiphys-join (no certificate) ─▶ join ─▶ join token ─▶ authority ─▶ cluster Secret
//! tiphys-join (expired one) ────▶ expired ────────────▶ authority
//! agent's connection ───────────▶ renewal ────────────▶ authority
//!                       cluster_certificates ─────────▶ authority ─▶ cluster Secret
//!                       declared_clusters ────────────▶ authority ─▶ cluster Secret
//! ```
//!
//! A single-use token is deleted before the certificate is sent, so only one of several simultaneous requests with it succeeds.

mod authority;
pub(crate) mod cluster_certificates;
mod declared_clusters;
mod expired;
mod join;
mod join_tokens;
pub(crate) mod login;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod own_certificates;
mod refusal;
pub(crate) mod registration;
mod renewal;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_core::process::tasks::Tasks;
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_kube::credentials::{FileOrSecret, Reader};
use tiphys_net::transport::{Connection, serve_grpc_briefly};
use tiphys_proto::join::join_server::JoinServer;
use tiphys_proto::join::renewal_server::RenewalServer;
use tokio::sync::{Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use self::authority::Authority;
use self::cluster_certificates::ClusterCertificates;
use self::declared_clusters::{CredentialSource, DeclaredClusters};
use self::join_tokens::JoinTokens;
use self::metrics::OnboardingMetrics;
use self::registration::Registration;
use crate::component::Component;
use crate::fleet::admission::Admission;
use crate::fleet::registry::AgentRegistry;
use crate::routing::clusters::Clusters;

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
    /// Lifetime of the issued certificates, both those of agents and those of Argo CD in cluster Secrets.
    pub lifetime: Duration,
    /// Host and port at which Argo CD reaches the resource proxy, for the cluster Secret that a join creates. If this is `None`,
    /// the CA issues no certificates for new cluster Secrets: the proxy is turned off, or self-registration provides them.
    pub proxy: Option<String>,
    /// Limit on the open connections without a client certificate. The same number may wait for their turn. Agents beyond
    /// that are refused, and retry.
    pub max_connections: usize,
}

impl EnrolmentConfig {
    /// The limit on the open connections of joining agents, which have no client certificate yet. No option changes it.
    pub const DEFAULT_MAX_CONNECTIONS: usize = 256;
}

/// The component that renews the credentials in cluster Secrets, and serves agents that join with a token.
pub(crate) struct Onboarding {
    registration: Option<Arc<Registration>>,
    /// The enrolment and its waiting connections, until it is started. It is `None` if enrolment is turned off.
    enrolment: Mutex<Option<(Enrolment, mpsc::Receiver<Connection>)>>,
    cluster_certificates: ClusterCertificates,
    clusters: Clusters,
    tasks: Tasks,
}

/// The services of onboarding that the port for agents uses: self-registration, the renewal of certificates, and joining with a
/// token. Each is `None` if it is turned off.
#[derive(Default)]
pub(crate) struct OnboardingServices {
    /// Creates the cluster Secret of an agent that logs in.
    pub(crate) registration: Option<Arc<Registration>>,
    /// The gRPC service at which agents renew their certificates.
    pub(crate) renewal: Option<RenewalServer<Authority>>,
    /// Takes the connections of agents that have no certificate yet.
    pub(crate) joining: Option<mpsc::Sender<Connection>>,
}

impl Onboarding {
    /// Creates the component, and returns it with its services.
    pub(crate) fn new(
        registration: Option<Arc<Registration>>,
        enrolment: Option<Enrolment>,
        cluster_certificates: ClusterCertificates,
        clusters: Clusters,
        tasks: Tasks,
    ) -> (Self, OnboardingServices) {
        let mut services = OnboardingServices { registration: registration.clone(), ..Default::default() };
        let mut waiting = None;
        if let Some(enrolment) = enrolment {
            let (sender, connections) = mpsc::channel(enrolment.max_waiting());
            services.renewal = Some(enrolment.renewal());
            services.joining = Some(sender);
            waiting = Some((enrolment, connections));
        }
        (
            Self { registration, enrolment: Mutex::new(waiting), cluster_certificates, clusters, tasks },
            services,
        )
    }

    /// Returns where the credentials of new cluster Secrets come from, or `None` if this principal writes no such Secrets.
    fn credential_source(&self, authority: Option<&Arc<Authority>>) -> Option<CredentialSource> {
        if let Some(registration) = &self.registration {
            return Some(CredentialSource::Registration(Arc::clone(registration)));
        }
        let authority = authority.filter(|authority| authority.config.proxy.is_some())?;
        Some(CredentialSource::Authority(Arc::clone(authority)))
    }
}

#[tonic::async_trait]
impl Component for Onboarding {
    /// Starts the tasks that renew self-registered cluster Secrets, serve joining agents and complete declared cluster Secrets,
    /// where those are turned on. Then it watches Argo CD's certificates in cluster Secrets until `cancel`, and renews them only
    /// if enrolment is turned on.
    async fn run(&self, cancel: CancellationToken) {
        if let Some(registration) = &self.registration {
            self.tasks.spawn(Arc::clone(registration).renew_on_change(cancel.clone()));
        }
        let mut authority = None;
        let enrolment = self.enrolment.lock().take();
        if let Some((enrolment, connections)) = enrolment {
            authority = Some(Arc::clone(&enrolment.authority));
            self.tasks.spawn(enrolment.serve(connections, cancel.clone()));
        }
        if let Some(source) = self.credential_source(authority.as_ref()) {
            self.tasks.spawn(DeclaredClusters::new(source, self.clusters.clone()).run(cancel.clone()));
        }
        self.cluster_certificates.clone().run(authority, cancel).await;
    }
}

/// Issues the first client certificate to agents that present a join token. It is the gRPC service `Join`.
pub(crate) struct Enrolment {
    authority: Arc<Authority>,
    join_tokens: JoinTokens,
    /// Provides the credentials of new cluster Secrets, if self-registration is turned on.
    registration: Option<Arc<Registration>>,
    registry: Arc<AgentRegistry>,
    /// The principal's namespace, whose name a token for many clusters does not give to an agent.
    namespace: String,
}

impl Enrolment {
    pub(crate) fn new(
        config: EnrolmentConfig,
        rule: AuthRule,
        admission: Arc<Admission>,
        metrics: OnboardingMetrics,
        registration: Option<Arc<Registration>>,
        registry: Arc<AgentRegistry>,
        namespace: String,
    ) -> Self {
        let join_tokens = JoinTokens::new(config.reader.secrets());
        let authority = Authority { config, rule, admission, metrics };
        Self { authority: Arc::new(authority), join_tokens, registration, registry, namespace }
    }

    /// Returns how many connections may wait while the limit of open connections is reached.
    fn max_waiting(&self) -> usize {
        self.authority.config.max_connections
    }

    /// Returns the gRPC service at which agents renew the certificate that they have.
    fn renewal(&self) -> RenewalServer<Authority> {
        RenewalServer::from_arc(Arc::clone(&self.authority)).max_decoding_message_size(MAX_MESSAGE_SIZE)
    }

    /// Serves the connections of agents that have no certificate, at most `max_connections` at a time. After `cancel`, it
    /// accepts no more, and waits until the open ones have closed.
    async fn serve(self, mut connections: mpsc::Receiver<Connection>, cancel: CancellationToken) {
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
