//! The CA that signs the agents' client certificates.

use std::sync::Arc;

use tiphys_core::process::clock;
use tiphys_core::process::options::{KeyPair, Problem};
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::pki::{self, Ca, Certificate, Purpose};
use tiphys_core::security::tls::TlsCredentials;
use tiphys_kube::credentials::CredentialSources;
use tiphys_model::AgentName;

use super::EnrolmentConfig;
use super::metrics::OnboardingMetrics;
use super::refusal::Refusal;
use crate::fleet::admission::Admission;

/// Signs client certificates with the CA from its Secret, for agents and for Argo CD.
pub(crate) struct Authority {
    pub(super) config: EnrolmentConfig,
    pub(super) rule: AuthRule,
    pub(super) admission: Arc<Admission>,
    pub(super) metrics: OnboardingMetrics,
}

impl Authority {
    /// Reads the CA certificates that agents and Argo CD keep to verify the principal, and returns them in PEM. Intermediate
    /// CAs are left out, because such a copy would soon be outdated.
    pub(super) async fn read_ca_certificates(&self) -> Result<String, Refusal> {
        let roots = pki::roots(self.read_bundle().await?.as_bytes());
        Ok(String::from_utf8_lossy(&roots).into_owned())
    }

    /// Reads all CA certificates that the principal trusts, and returns them in PEM.
    pub(super) async fn read_bundle(&self) -> Result<String, Refusal> {
        let pem = self.config.reader.read(&self.config.ca_certificates).await?;
        String::from_utf8(pem).map_err(|_| {
            Refusal::Authority(Problem::new("the ca certificates are not text", "keep them in PEM form"))
        })
    }

    /// Reads the CA from its Secret. This happens for each request, so that the private key does not stay in memory.
    pub(super) async fn read_ca(&self) -> Result<Ca, Refusal> {
        let name = &self.config.ca_secret;
        let sources = CredentialSources::of(&KeyPair::Secret(name.clone()), None);
        let credentials = self.config.reader.read_all(&sources).await?;
        Ca::from_pem(&credentials.chain, credentials.key.expose()).map_err(|error| {
            Refusal::Authority(Problem::new(
                format!("the CA in Secret {name} cannot be used: {error}"),
                "replace it with a CA certificate and its key",
            ))
        })
    }

    /// Signs a certificate signing request with the common name `name`, and returns the certificate in PEM and parsed.
    /// `uris` become its alternative names, which also record its purpose.
    ///
    /// If the principal authenticates by mTLS, this fails unless the new certificate would log in as `agent`.
    pub(super) fn sign(
        &self,
        ca: &Ca,
        request: &[u8],
        name: &str,
        uris: &[String],
        agent: &str,
    ) -> Result<(String, Certificate), Refusal> {
        let pem = ca
            .sign_request(request, name, uris, clock::now(), self.config.lifetime)
            .map_err(Refusal::Request)?;
        let signed = Certificate::from_pem(pem.as_bytes()).map_err(Refusal::Request)?;
        if matches!(self.rule, AuthRule::Mtls { .. }) {
            let found = self.rule.name_in_certificate(Some(&signed)).map_err(Refusal::NotAccepted)?;
            if found.as_str() != agent {
                return Err(Refusal::OtherAgent);
            }
        }
        Ok((pem, signed))
    }

    /// Issues the certificate and key with which Argo CD reaches an agent's cluster through the resource proxy. The
    /// certificate does not outlive the CA, and the key stays at the control plane.
    pub(super) fn issue_for_argo_cd(&self, ca: &Ca, agent: &AgentName) -> Result<TlsCredentials, pki::Error> {
        let now = clock::now();
        let lifetime = ca.limit_lifetime(now, self.config.lifetime)?;
        let mark = Purpose::Cluster.since(now).renewed_by_principal();
        ca.issue_client(agent.as_str(), &[mark.to_string()], now, lifetime)
    }

    /// Counts a request for a certificate in the metrics, as issued or by the reason for its refusal.
    pub(super) fn count<T>(&self, kind: &str, outcome: &Result<T, Refusal>) {
        let outcome = match outcome {
            Ok(_) => "issued",
            Err(refusal) => refusal.reason(),
        };
        self.metrics.enrolments.with_label_values(&[kind, outcome]).inc();
    }
}
