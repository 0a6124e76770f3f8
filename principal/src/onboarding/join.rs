//! Issues an agent's first certificate for a join token.

use std::collections::BTreeMap;
use std::time::Duration;

use kube::api::PostParams;
use tiphys_core::model::AgentName;
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry;
use tiphys_core::security::pki::{Ca, Purpose};
use tiphys_core::security::tls::TlsCredentials;
use tiphys_kube::client;
use tiphys_kube::cluster_secret::{self, Cluster};
use tiphys_net::transport::Peer;
use tiphys_proto::join::join_server::Join;
use tiphys_proto::join::{AuthoritiesRequest, AuthoritiesResponse, CertificateResponse, JoinRequest};
use tonic::{Request, Response, Status};

use super::Enrolment;
use super::refusal::Refusal;

/// Delay of each refusal, which slows down guessing.
const REFUSAL_DELAY: Duration = Duration::from_millis(200);
/// Time during which writing the cluster Secret is retried.
const CLUSTER_SECRET_TIMEOUT: Duration = Duration::from_secs(10);

impl Enrolment {
    async fn enrol(&self, request: &JoinRequest) -> Result<CertificateResponse, Refusal> {
        let JoinRequest { agent, id, secret, request } = request;
        let ticket = self.join_tokens.find_valid(id, secret, agent, clock::now()).await?;
        // The token is used up last, so that it is still valid after an error.
        let ca = self.authority.read_ca().await?;
        let authorities = self.authority.read_ca_certificates().await?;
        let name = ticket.agent.as_str();
        // With a clock that is behind, a revocation of earlier certificates would include this one.
        let revoked = self.authority.blocklist.revoked_until(&ticket.agent);
        let earliest = revoked.and_then(|until| until.checked_add(Duration::from_millis(1)).ok());
        let mark = Purpose::Agent.since(earliest.unwrap_or_default().max(clock::now()));
        let (certificate, signed) = self.authority.sign(&ca, request, name, &[mark.to_string()], name)?;
        self.join_tokens.consume(&ticket).await?;
        tracing::info!(
            agent = %ticket.agent, token = id, fingerprint = signed.fingerprint, until = %signed.not_after,
            "agent joined"
        );
        let warning = match self.create_cluster_secret(&ticket.agent, &ca, &authorities).await {
            Ok(()) => String::new(),
            Err(reason) => {
                tracing::error!(agent = %ticket.agent, reason, "the agent has joined, but has no cluster Secret");
                format!("Argo CD does not know this cluster yet: {reason}; make its cluster Secret by hand")
            }
        };
        Ok(CertificateResponse { certificate, authorities, warning })
    }

    /// Creates the agent's cluster Secret, with a client certificate for the resource proxy. An existing Secret is kept.
    async fn create_cluster_secret(
        &self,
        agent: &AgentName,
        ca: &Ca,
        authorities: &str,
    ) -> Result<(), String> {
        let Some(proxy) = &self.authority.config.proxy else { return Ok(()) };
        let own = self.authority.issue_for_argo_cd(ca, agent).map_err(|error| error.to_string())?;
        let material = TlsCredentials { ca: authorities.as_bytes().to_vec(), ..own };
        let server = cluster_secret::server(proxy, agent);
        let made = Cluster::new(agent, server, &material).into_secret(agent, BTreeMap::new());
        let secrets = &self.join_tokens.secrets;
        let written = retry(CLUSTER_SECRET_TIMEOUT, client::is_transient, || async {
            match secrets.create(&PostParams::default(), &made).await {
                Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
                outcome => outcome.map(|_| true),
            }
        });
        if !written.await.map_err(|error| error.to_string())? {
            tracing::info!(%agent, secret = cluster_secret::name(agent), "existing cluster Secret kept");
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl Join for Enrolment {
    async fn authorities(
        &self,
        _: Request<AuthoritiesRequest>,
    ) -> Result<Response<AuthoritiesResponse>, Status> {
        let authorities = self.authority.read_ca_certificates().await;
        if let Err(refusal) = &authorities {
            tracing::warn!(reason = %refusal, "cannot send the ca certificates");
        }
        Ok(Response::new(AuthoritiesResponse { authorities: authorities? }))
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
