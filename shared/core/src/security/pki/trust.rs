//! Verifies certificates without a TLS handshake, with the same result as in a handshake.

use std::time::Duration;

use jiff::Timestamp;
use rustls::pki_types::{CertificateDer, UnixTime};
use webpki::{ALL_VERIFICATION_ALGS, EndEntityCert, KeyUsage, anchor_from_trusted_cert};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;

use super::{Certificate, Error, Usage, first_to_expire, malformed};
use crate::security::pem;

/// The reason why a certificate is not trusted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VerifyError {
    /// No CA of the bundle has signed the certificate. A CA with the right name but another key does not count.
    #[error("none of the CA certificates signed it")]
    UnknownIssuer,
    #[error("it has expired")]
    Expired,
    #[error("it is not valid yet")]
    NotYetValid,
    #[error("its extended key usage does not allow this use")]
    WrongUsage,
    #[error("{0}")]
    Other(String),
}

/// Verifies the first certificate of `chain` against the CA bundle `ca` (both PEM). One that is itself in the bundle needs no
/// issuer. Host names and revocation are not checked.
///
/// # Errors
/// The outer error means that the input cannot be read, the inner one that the certificate is not trusted.
pub fn verify_chain(
    chain: &[u8],
    ca: &[u8],
    usage: Usage,
    now: Timestamp,
) -> Result<Result<(), VerifyError>, Error> {
    let chain = read(chain)?;
    let roots = read(ca)?;
    let Some((leaf, intermediates)) = chain.split_first() else { return Err(Error::NoCertificate) };
    if roots.contains(leaf) {
        return Ok(verify_pinned(leaf, usage, now));
    }

    let leaf = EndEntityCert::try_from(leaf).map_err(malformed)?;
    let anchors = ca_certificates(&roots)
        .map(anchor_from_trusted_cert)
        .collect::<Result<Vec<_>, _>>()
        .map_err(malformed)?;
    let time = UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(now.as_second()).unwrap_or(0)));
    let usage = match usage {
        Usage::Server => KeyUsage::server_auth(),
        Usage::Client => KeyUsage::client_auth(),
    };
    let verdict =
        leaf.verify_for_usage(ALL_VERIFICATION_ALGS, &anchors, intermediates, time, usage, None, None);
    Ok(verdict.map(drop).map_err(reason_for_distrust))
}

/// Like [`verify_chain`], but a chain that has expired is verified as of its last moment. Returns when the chain expires or has
/// expired, and `None` if it is not trusted or cannot be read.
pub fn verify_despite_expiry(chain: &[u8], ca: &[u8], usage: Usage, now: Timestamp) -> Option<Timestamp> {
    let end = first_to_expire(chain)?.not_after;
    matches!(verify_chain(chain, ca, usage, now.min(end)), Ok(Ok(()))).then_some(end)
}

fn reason_for_distrust(error: webpki::Error) -> VerifyError {
    match error {
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
            VerifyError::UnknownIssuer
        }
        webpki::Error::CertExpired { .. } => VerifyError::Expired,
        webpki::Error::CertNotValidYet { .. } => VerifyError::NotYetValid,
        webpki::Error::RequiredEkuNotFoundContext(_) => VerifyError::WrongUsage,
        other => VerifyError::Other(other.to_string()),
    }
}

/// Verifies a certificate that is itself part of the trusted bundle. Like Go, checks only its validity period and its
/// extended key usage.
pub fn verify_pinned(certificate: &[u8], usage: Usage, now: Timestamp) -> Result<(), VerifyError> {
    let (_, parsed) =
        X509Certificate::from_der(certificate).map_err(|error| VerifyError::Other(error.to_string()))?;
    let uses = parsed.extended_key_usage().map_err(|error| VerifyError::Other(error.to_string()))?;
    let allows_usage = uses.is_none_or(|uses| match usage {
        Usage::Server => uses.value.any || uses.value.server_auth,
        Usage::Client => uses.value.any || uses.value.client_auth,
    });

    let validity = parsed.validity();
    if now.as_second() < validity.not_before.timestamp() {
        Err(VerifyError::NotYetValid)
    } else if now.as_second() > validity.not_after.timestamp() {
        Err(VerifyError::Expired)
    } else if !allows_usage {
        Err(VerifyError::WrongUsage)
    } else {
        Ok(())
    }
}

/// Returns those certificates of a bundle that are CAs. A bundle can also contain certificates that may not sign others.
pub fn ca_certificates<'a, 'b>(
    bundle: &'a [CertificateDer<'b>],
) -> impl Iterator<Item = &'a CertificateDer<'b>> {
    bundle.iter().filter(|der| Certificate::from_der(der).is_ok_and(|certificate| certificate.is_ca))
}

fn read(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found = pem::certificates(pem).map_err(malformed)?;
    if found.is_empty() { Err(Error::NoCertificate) } else { Ok(found) }
}
