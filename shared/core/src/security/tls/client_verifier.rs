//! Verification of client certificates by a server: first with the CA bundle, then with the blocklist.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DistinguishedName};

use super::ca_bundle::CaBundle;
use super::signatures::check_signatures;
use crate::security::blocklist::Blocklist;
use crate::security::pki::{self, Certificate};

/// Refuses revoked certificates that the CA bundle would accept. The client receives the TLS alert
/// `certificate_revoked`.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    pub(super) ca_verifier: Arc<dyn ClientCertVerifier>,
    pub(super) bundle: CaBundle,
    pub(super) blocklist: Blocklist,
    pub(super) provider: Arc<CryptoProvider>,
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
        if let Err(refusal) = self.ca_verifier.verify_client_cert(end_entity, intermediates, now) {
            self.bundle.check_member(end_entity, pki::Usage::Client, now, refusal)?;
        }
        match Certificate::from_der(end_entity) {
            Ok(certificate) if self.blocklist.check(&certificate).is_err() => {
                Err(rustls::Error::InvalidCertificate(CertificateError::Revoked))
            }
            // A certificate that cannot be parsed passes here. The listener refuses it after the handshake.
            _ => Ok(ClientCertVerified::assertion()),
        }
    }

    check_signatures!();
}
