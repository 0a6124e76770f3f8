//! Renews the certificate of an agent that was off until after its expiry, if a label on its cluster Secret allows that.
//!
//! TLS refuses such a certificate, so the agent connects like one that joins. It sends the certificate, and a request that is
//! signed with the same key. The new certificate is for that key, so a copy of the request is useless to others.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tiphys_admin::agent_registry::RefusalReason;
use tiphys_core::process::clock;
use tiphys_core::security::blocklist::Blocklist;
use tiphys_core::security::pki::{self, Certificate, ClientChain, Usage};
use tiphys_model::argocd::label;
use tiphys_proto::join::{CertificateResponse, RenewExpiredRequest};

use super::authority::Authority;
use super::refusal::Refusal;
use crate::fleet::admission::Entrance;
use crate::routing::clusters::Clusters;

/// A certificate that the principal would accept if it had not expired.
#[derive(Debug)]
struct Former {
    certificate: Certificate,
    /// When the certificate or one of its intermediate CAs has expired.
    end: Timestamp,
}

impl Former {
    /// Checks that a CA in `trusted` has signed `chain`, both in PEM, and that the certificate is not revoked.
    fn verify(chain: &[u8], trusted: &[u8], blocklist: &Blocklist, now: Timestamp) -> Result<Self, Refusal> {
        let end = pki::verify_despite_expiry(chain, trusted, Usage::Client, now).ok_or(Refusal::Untrusted)?;
        let certificate = Certificate::from_pem(chain).map_err(Refusal::Request)?;
        let all = |pem| Certificate::all_from_pem(pem).map_err(Refusal::Request);
        let whole = ClientChain {
            leaf: Arc::new(certificate.clone()),
            intermediates: all(chain)?.into_iter().skip(1).collect(),
            trusted: all(trusted)?.into(),
            at: now.min(end),
        };
        blocklist.check(&whole).map_err(Refusal::Revoked)?;
        Ok(Self { certificate, end })
    }

    /// Returns true if the certificate has expired at most `allowed` ago.
    fn is_renewable(&self, allowed: Duration, now: Timestamp) -> bool {
        Duration::try_from(now.duration_since(self.end)).unwrap_or_default() <= allowed
    }
}

impl Authority {
    /// Issues a certificate with the names and the key of an expired one, and counts and logs the outcome.
    pub(super) async fn renew_expired(
        &self,
        request: &RenewExpiredRequest,
        clusters: &Clusters,
    ) -> Result<CertificateResponse, Refusal> {
        let outcome = self.issue_after_expiry(request, clusters).await;
        self.count("expired", &outcome);
        if let Err(refusal) = &outcome {
            tracing::warn!(cause = refusal.reason(), reason = %refusal, "renewal of an expired certificate refused");
        }
        outcome
    }

    async fn issue_after_expiry(
        &self,
        request: &RenewExpiredRequest,
        clusters: &Clusters,
    ) -> Result<CertificateResponse, Refusal> {
        let now = clock::now();
        let trusted = self.read_bundle().await?;
        let former = Former::verify(
            request.certificate.as_bytes(),
            trusted.as_bytes(),
            &self.admission.config.blocklist,
            now,
        )?;
        let old = &former.certificate;
        let agent = self.rule.agent_of(old).map_err(Refusal::NoAgentName)?;
        self.admission.admit(&agent, Entrance::Renewal(old))?;
        let allowed = clusters.duration_label(&agent, label::RENEW_EXPIRED_FOR).unwrap_or_default();
        if !former.is_renewable(allowed, now) {
            self.admission.refuse(&agent, RefusalReason::CertificateExpired);
            return Err(Refusal::NotAllowed { agent, end: former.end });
        }

        let ca = self.read_ca().await?;
        let authorities = self.read_ca_certificates().await?;
        let name = old.common_name.as_deref().unwrap_or_default();
        let (certificate, signed) =
            self.sign(&ca, &request.request, name, &old.renewed_uris(), agent.as_str())?;
        // Signing has verified the request's signature, so this proves that its author has the old certificate's key.
        if !signed.has_same_key(old) {
            return Err(Refusal::OtherKey);
        }
        tracing::info!(
            %agent, before = old.fingerprint, expired = %former.end, fingerprint = signed.fingerprint,
            until = %signed.not_after, "expired certificate renewed"
        );
        Ok(CertificateResponse { certificate, authorities, warning: String::new() })
    }
}

#[cfg(test)]
mod tests {
    use tiphys_core::security::blocklist::Revoked;
    use tiphys_core::security::pki::{Ca, Purpose};
    use tiphys_model::AgentName;

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn day(number: u32) -> Timestamp {
        Timestamp::UNIX_EPOCH + (number + 1) * DAY
    }

    fn root() -> Ca {
        Ca::generate("root", day(0), 1000 * DAY).unwrap()
    }

    fn chain(ca: &Ca, days: u32) -> Vec<u8> {
        let mark = Purpose::Agent.since(day(0)).to_string();
        ca.issue_client("edge-1", &[mark], day(0), days * DAY).unwrap().chain
    }

    #[test]
    fn expired_certificate_must_be_trusted_and_not_revoked() {
        let ca = root();
        let signer = ca.issue_intermediate("signer", day(0), 30 * DAY).unwrap();
        let server = ca.issue_server(&["edge-1"], day(0), DAY).unwrap().chain;
        let blocklist = Blocklist::default();
        let end = |chain: &[u8]| {
            let former = Former::verify(chain, ca.certificate_pem().as_bytes(), &blocklist, day(200));
            former.map(|former| former.end).map_err(|refusal| refusal.reason())
        };
        assert_eq!(end(&chain(&ca, 90)), Ok(day(90)));
        assert_eq!(end(&chain(&signer, 90)), Ok(day(30)), "a retired intermediate CA could choose the time");
        assert_eq!(end(&chain(&root(), 90)), Err("untrusted"));
        assert_eq!(end(&server), Err("untrusted"));
        assert_eq!(end(b"rubbish"), Err("untrusted"));

        let revoked = Revoked::agent_until(AgentName::new("edge-1").unwrap(), day(150));
        blocklist.replace([(revoked, String::new())].into());
        assert_eq!(end(&chain(&ca, 90)), Err("revoked"));
    }

    #[test]
    fn expired_certificate_is_renewable_only_as_long_as_allowed() {
        let former =
            Former { certificate: Certificate::from_pem(&chain(&root(), 90)).unwrap(), end: day(90) };
        for (allowed, today, expected) in [(0, 89, true), (0, 91, false), (30, 120, true), (30, 121, false)] {
            assert_eq!(former.is_renewable(allowed * DAY, day(today)), expected, "{allowed} {today}");
        }
    }
}
