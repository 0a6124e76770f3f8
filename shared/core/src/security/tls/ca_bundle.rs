//! Trust in a CA bundle, with the rules of Go and OpenSSL. Accepted are the certificates that a CA of the bundle has
//! signed, and the certificates of the bundle themselves. So a self-signed server certificate can be used as the CA
//! bundle of its clients.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, RootCertStore};

use super::signatures::check_signatures;
use super::{CA_BUNDLE, Error, bad_certificate};
use crate::security::pki;

/// The certificates that a peer is verified with. Besides CAs, it can contain certificates that are trusted as they are.
#[derive(Clone, Debug)]
pub(super) struct CaBundle(pub(super) Vec<CertificateDer<'static>>);

impl CaBundle {
    /// Returns the CA certificates of the bundle as trust anchors for rustls.
    pub(super) fn roots(&self) -> Result<RootCertStore, Error> {
        let mut roots = RootCertStore::empty();
        for certificate in pki::ca_certificates(&self.0) {
            roots.add(certificate.clone()).map_err(bad_certificate(CA_BUNDLE))?;
        }
        if roots.is_empty() {
            // rustls requires at least one CA. The private key of this placeholder is dropped, so it never signs anything.
            let placeholder = pki::Ca::generate("nobody", Timestamp::UNIX_EPOCH, Duration::from_secs(1));
            let placeholder = placeholder.map_err(bad_certificate(CA_BUNDLE))?.certificate().der.to_vec();
            roots.add(placeholder.into()).map_err(bad_certificate(CA_BUNDLE))?;
        }
        Ok(roots)
    }

    /// Gives a certificate that verification by CA has refused a second chance: it is accepted if it is itself in the bundle.
    ///
    /// # Errors
    /// Returns `refusal` if the certificate is not in the bundle, and otherwise any problem with its validity period or
    /// key usage.
    pub(super) fn check_member(
        &self,
        certificate: &CertificateDer<'_>,
        usage: pki::Usage,
        now: UnixTime,
        refusal: rustls::Error,
    ) -> Result<(), rustls::Error> {
        if !self.0.iter().any(|listed| listed == certificate) {
            return Err(refusal);
        }
        let now = i64::try_from(now.as_secs()).ok().and_then(|now| Timestamp::from_second(now).ok());
        pki::verify_pinned(certificate, usage, now.unwrap_or(Timestamp::MAX)).map_err(|distrust| {
            match distrust {
                pki::VerifyError::NotYetValid => CertificateError::NotValidYet.into(),
                pki::VerifyError::Expired => CertificateError::Expired.into(),
                pki::VerifyError::WrongUsage => CertificateError::InvalidPurpose.into(),
                _ => refusal.clone(),
            }
        })
    }
}

/// Verifies server certificates with a CA bundle.
#[derive(Debug)]
pub struct ServerVerifier {
    ca_verifier: Arc<WebPkiServerVerifier>,
    bundle: CaBundle,
    provider: Arc<CryptoProvider>,
}

impl ServerVerifier {
    /// Creates a verifier that accepts these certificates, and all that a CA among them has signed.
    ///
    /// # Errors
    /// Fails with [`Error::BadCertificate`] if a certificate cannot be read.
    pub fn new(
        certificates: Vec<CertificateDer<'static>>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let bundle = CaBundle(certificates);
        let ca_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(bundle.roots()?), Arc::clone(provider))
                .build()
                .map_err(|error| Error::Refused(error.to_string()))?;
        Ok(Self { ca_verifier, bundle, provider: Arc::clone(provider) })
    }
}

impl ServerCertVerifier for ServerVerifier {
    /// Accepts a certificate for `server_name` that a CA of the bundle has signed, or that is itself in the bundle.
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let ca_verifier = &self.ca_verifier;
        match ca_verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            Ok(verified) => Ok(verified),
            Err(refusal) => {
                self.bundle.check_member(end_entity, pki::Usage::Server, now, refusal)?;
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
                Ok(ServerCertVerified::assertion())
            }
        }
    }

    check_signatures!();
}
