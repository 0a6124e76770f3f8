//! Verification of a server by its SPIFFE ID instead of its host name.

use std::sync::Arc;

use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, OtherError, RootCertStore};
use spiffe::SpiffeId;

use super::signatures::check_signatures;

#[derive(Debug, thiserror::Error)]
#[error("its SPIFFE ID is {found}, and --spire-principal-id is {expected}")]
struct OtherId {
    found: String,
    expected: String,
}

#[derive(Debug)]
pub(super) struct SvidVerifier {
    pub(super) roots: RootCertStore,
    /// The SPIFFE ID that the server must have. With `None`, any ID is accepted.
    pub(super) expected: Option<SpiffeId>,
    pub(super) provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for SvidVerifier {
    /// Accepts a certificate that a trusted CA has signed, and that has the expected SPIFFE ID. The host name is ignored.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms)?;

        let refused = |error| rustls::Error::from(CertificateError::Other(OtherError(error)));
        let found =
            spiffe::cert::spiffe_id_from_der(end_entity).map_err(|error| refused(Arc::new(error) as _))?;
        if let Some(expected) = &self.expected
            && *expected != found
        {
            return Err(refused(Arc::new(OtherId {
                found: found.to_string(),
                expected: expected.to_string(),
            })));
        }
        Ok(ServerCertVerified::assertion())
    }

    check_signatures!();
}
