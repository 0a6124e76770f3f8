//! Verification of client certificates by a server: first with the CA bundle, then with the blocklist.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName};

use super::ca_bundle::CaBundle;
use super::refused_clients::{CertificateFault, RefusedClients};
use super::signatures::check_signatures;
use crate::process::clock;
use crate::security::blocklist::Blocklist;
use crate::security::pki::{self, Certificate, ClientChain};

/// Refuses revoked certificates that the CA bundle would accept. The client receives the TLS alert
/// `certificate_revoked`.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) ca_verifier: Arc<dyn ClientCertVerifier>,
    pub(super) bundle: CaBundle,
    /// The certificates of `bundle`, parsed.
    pub(super) trusted: Arc<[Certificate]>,
    pub(super) blocklist: Blocklist,
    pub(super) refused: RefusedClients,
    pub(super) provider: Arc<CryptoProvider>,
}

/// Parses the certificates that a client has presented to a server with these `trusted` CAs.
pub(super) fn read_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    trusted: &Arc<[Certificate]>,
) -> Result<ClientChain, pki::Error> {
    Ok(ClientChain {
        leaf: Arc::new(Certificate::from_der(leaf)?),
        intermediates: intermediates
            .iter()
            .map(|der| Certificate::from_der(der))
            .collect::<Result<_, _>>()?,
        trusted: Arc::clone(trusted),
        at: clock::now(),
    })
}

impl ClientCertVerifier for ClientVerifier {
    fn offer_client_auth(&self) -> bool {
        self.ca_verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.ca_verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.ca_verifier.root_hint_subjects()
    }

    /// Accepts a certificate that a CA of the bundle has signed, or that is itself in the bundle, unless it is revoked.
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let chain = read_chain(end_entity, intermediates, &self.trusted)
            .map_err(|_| CertificateError::BadEncoding)?;
        if let Err(refusal) = self.ca_verifier.verify_client_cert(end_entity, intermediates, now) {
            if chain.has_only_expired() {
                self.refused.note(Arc::clone(&chain.leaf), CertificateFault::Expired);
            }
            self.bundle.check_member(end_entity, pki::Usage::Client, now, refusal)?;
        }
        if self.blocklist.check(&chain).is_err() {
            self.refused.note(chain.leaf, CertificateFault::Revoked);
            return Err(CertificateError::Revoked.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    check_signatures!();
}
