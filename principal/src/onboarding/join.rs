//! Issues an agent's first certificate for a join token.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::api::PostParams;
use tiphys_core::model::AgentName;
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry;
use tiphys_core::security::pki::{self, Ca, Purpose};
use tiphys_core::security::tls::TlsCredentials;
use tiphys_kube::client;
use tiphys_kube::client::is_conflict;
use tiphys_kube::cluster_secret::{self, Cluster};
use tiphys_net::transport::Peer;
use tiphys_proto::join::join_server::Join;
use tiphys_proto::join::{
    AuthoritiesRequest, AuthoritiesResponse, CertificateResponse, JoinRequest, RenewExpiredRequest,
};
use tonic::{Request, Response, Status};

use super::Enrolment;
use super::refusal::Refusal;

/// Each refusal is delayed by this time, to slow down the guessing of tokens.
const REFUSAL_DELAY: Duration = Duration::from_millis(200);
/// How long the creation of a cluster Secret is retried after transient errors.
const CLUSTER_SECRET_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why an agent that has joined gets no cluster Secret.
#[derive(Debug, thiserror::Error)]
enum ClusterSecretError {
    #[error(transparent)]
    Certificate(#[from] pki::Error),
    #[error(transparent)]
    Write(#[from] kube::Error),
}

impl Enrolment {
    /// Exchanges a join token for a client certificate, and creates the agent's cluster Secret. If only that last step
    /// fails, the agent still gets its certificate, with a warning.
    async fn enrol(&self, request: &JoinRequest) -> Result<CertificateResponse, Refusal> {
        let JoinRequest { agent, id, secret, request } = request;
        let token = self.join_tokens.find_valid(id, secret, agent, clock::now()).await?;
        let ca = self.authority.read_ca().await?;
        let authorities = self.authority.read_ca_certificates().await?;

        // The certificate is dated after the last revocation of this agent. If this principal's clock were behind, that
        // revocation would otherwise cover the new certificate, too.
        let revoked_until = self.authority.blocklist.revoked_until(&token.agent);
        let earliest = revoked_until.and_then(|until| until.checked_add(Duration::from_millis(1)).ok());
        let mark = Purpose::Agent.since(earliest.unwrap_or_default().max(clock::now()));
        let name = token.agent.as_str();
        let (certificate, signed) = self.authority.sign(&ca, request, name, &[mark.to_string()], name)?;

        // The token is used up only here, so that it is still valid after an error above.
        self.join_tokens.consume(&token).await?;
        tracing::info!(
            agent = %token.agent, token = id, fingerprint = signed.fingerprint, until = %signed.not_after,
            "agent joined"
        );

        let warning = match self.create_cluster_secret(&token.agent, &ca, &authorities).await {
            Ok(()) => String::new(),
            Err(error) => {
                let reason = error.to_string();
                tracing::error!(agent = %token.agent, reason, "the agent has joined, but has no cluster Secret");
                format!("Argo CD does not know this cluster yet: {reason}; make its cluster Secret by hand")
            }
        };
        Ok(CertificateResponse { certificate, authorities, warning })
    }

    /// Creates the agent's cluster Secret, with a client certificate for the resource proxy. An existing Secret is kept,
    /// and nothing is created if the proxy's address is not configured.
    async fn create_cluster_secret(
        &self,
        agent: &AgentName,
        ca: &Ca,
        authorities: &str,
    ) -> Result<(), ClusterSecretError> {
        let Some(proxy) = &self.authority.config.proxy else { return Ok(()) };
        let issued = self.authority.issue_for_argo_cd(ca, agent)?;
        let material = TlsCredentials { ca: authorities.as_bytes().to_vec(), ..issued };
        let server = cluster_secret::server(proxy, agent);
        let secret = Cluster::new(agent, server, &material).into_secret(agent, BTreeMap::new());

        let params = PostParams::default();
        let create = || self.join_tokens.secrets.create(&params, &secret);
        match retry(CLUSTER_SECRET_TIMEOUT, client::is_transient, create).await {
            Ok(_) => Ok(()),
            Err(error) if is_conflict(&error) => {
                tracing::info!(%agent, secret = cluster_secret::name(agent), "existing cluster Secret kept");
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}

#[tonic::async_trait]
impl Join for Enrolment {
    /// Sends the CA certificates that verify the principal to an agent that is about to join. This needs no token.
    async fn authorities(
        &self,
        _: Request<AuthoritiesRequest>,
    ) -> Result<Response<AuthoritiesResponse>, Status> {
        let authorities = self.authority.read_bundle().await;
        if let Err(refusal) = &authorities {
            tracing::warn!(reason = %refusal, "cannot send the ca certificates");
        }
        Ok(Response::new(AuthoritiesResponse { authorities: authorities? }))
    }

    async fn renew_expired(
        &self,
        request: Request<RenewExpiredRequest>,
    ) -> Result<Response<CertificateResponse>, Status> {
        let outcome = self.authority.renew_expired(request.get_ref()).await;
        if outcome.is_err() {
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        Ok(Response::new(outcome?))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<CertificateResponse>, Status> {
        let outcome = self.enrol(request.get_ref()).await;
        self.authority.count("join", &outcome);
        if let Err(refusal) = &outcome {
            let from = request.extensions().get::<Peer>().and_then(|peer| peer.address);
            // The input is not trusted, so no more is logged than the length of a valid token id.
            let token: String = request.get_ref().id.chars().take(10).collect();
            tracing::warn!(from = from.map(tracing::field::display), token, cause = refusal.reason(), reason = %refusal, "join request refused");
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        Ok(Response::new(outcome?))
    }
}
