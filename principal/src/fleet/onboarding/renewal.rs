//! Renews an agent's client certificate. The agent authenticates with its current one.

use tiphys_core::process::clock;
use tiphys_net::transport::Peer;
use tiphys_proto::join::renewal_server::Renewal;
use tiphys_proto::join::{CertificateResponse, RenewRequest};
use tonic::{Request, Response, Status};

use super::authority::Authority;
use super::refusal::Refusal;
use crate::fleet::admission::Entrance;

impl Authority {
    /// Signs a certificate signing request with the names of the valid certificate that `peer` has connected with.
    async fn issue_next(&self, peer: Option<&Peer>, request: &[u8]) -> Result<CertificateResponse, Refusal> {
        let current = peer.and_then(|peer| peer.certificate.as_deref()).ok_or(Refusal::NoCertificate)?;
        if !current.is_valid_at(clock::now()) {
            return Err(Refusal::CertificateExpired);
        }
        let agent = self.rule.agent_of(current).map_err(Refusal::NoAgentName)?;
        self.admission.admit(&agent, Entrance::Renewal(current))?;

        let name = current.common_name.clone().unwrap_or_default();
        let ca = self.read_ca().await?;
        let authorities = self.read_ca_certificates().await?;
        let (certificate, signed) =
            self.sign(&ca, request, &name, &current.renewed_uris(), agent.as_str())?;
        tracing::info!(
            %agent, before = current.fingerprint, fingerprint = signed.fingerprint, until = %signed.not_after,
            "certificate renewed"
        );
        Ok(CertificateResponse { certificate, authorities, warning: String::new() })
    }
}

#[tonic::async_trait]
impl Renewal for Authority {
    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<CertificateResponse>, Status> {
        let peer = request.extensions().get::<Peer>();
        let outcome = self.issue_next(peer, &request.get_ref().request).await;
        self.count("renewal", &outcome);
        if let Err(refusal) = &outcome {
            let from = peer.and_then(|peer| peer.address);
            tracing::warn!(from = from.map(tracing::field::display), cause = refusal.reason(), reason = %refusal, "renewal refused");
        }
        Ok(Response::new(outcome?))
    }
}
