//! Certificate signing requests, created by agents and signed by the CA.
//!
//! Only the public key of a request is used, and its common name is checked. Other requested names and extensions are
//! ignored.

use std::time::Duration;

use jiff::Timestamp;
use rcgen::{CertificateSigningRequestParams, KeyPair};
use rustls::pki_types::CertificateSigningRequestDer;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use super::{
    BACKDATE, Ca, Certificate, Error, KeyAlgorithm, client_parameters, generate_error, named_parameters,
    read_key,
};
use crate::security::secret::Secret;

/// Longer requests are refused without parsing. Real ones have a few hundred bytes, or a few thousand with a large RSA key.
const MAX_REQUEST_BYTES: usize = 16 * 1024;

/// A private key with a certificate signing request for it.
#[derive(Debug)]
pub struct CertificateRequest {
    /// The private key in PEM.
    pub key: Secret,
    /// The certificate signing request in DER.
    pub der: Vec<u8>,
}

impl CertificateRequest {
    /// Generates an ECDSA P-256 key and a request for `CN=name`.
    pub fn new(name: &str) -> Result<Self, Error> {
        Self::signed_with(name, &KeyAlgorithm::default().generate()?)
    }

    /// Makes a request for `CN=name` with an existing `key` in PEM, which proves that its sender has that key.
    pub fn with_key(name: &str, key: &[u8]) -> Result<Self, Error> {
        let pair =
            read_key(key).map_err(|reason| Error::Generate(format!("the key cannot be used: {reason}")))?;
        let request = Self::signed_with(name, &pair)?;
        Ok(Self { key: Secret::new(key), ..request })
    }

    fn signed_with(name: &str, key: &KeyPair) -> Result<Self, Error> {
        let request = named_parameters(name).serialize_request(key).map_err(generate_error)?;
        Ok(Self { key: Secret::from(key.serialize_pem()), der: request.der().to_vec() })
    }
}

impl Ca {
    /// Issues a client certificate (PEM) for the key of a request: `CN=name`, with `uris` as subject alternative names.
    /// It expires no later than the CA, and the intermediate CAs follow it.
    ///
    /// # Errors
    /// Fails with [`Error::BadRequest`] if the request is malformed, is not signed with its own key, or asks for another name.
    pub fn sign_request(
        &self,
        request: &[u8],
        name: &str,
        uris: &[String],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<String, Error> {
        let refused = |reason: String| Error::BadRequest { reason };
        if request.len() > MAX_REQUEST_BYTES {
            return Err(refused("it is too long".into()));
        }
        let der = CertificateSigningRequestDer::from(request.to_vec());
        // Parsing also checks the signature, which proves that the sender has the private key.
        let parsed = CertificateSigningRequestParams::from_der(&der).map_err(|e| refused(e.to_string()))?;
        let asked = common_name(request).ok_or_else(|| refused("it has no common name".into()))?;
        if asked != name {
            return Err(refused(format!("it asks for {asked:?}, but only {name:?} is allowed")));
        }

        let lifetime = self.limit_lifetime(now, lifetime)?;
        self.sign_public_key(client_parameters(name, uris, now, lifetime)?, &parsed.public_key)
    }
}

impl Certificate {
    /// Returns the lifetime for which the certificate was issued. That excludes the hour by which its start is backdated.
    pub fn lifetime(&self) -> Duration {
        let issued_at = self.not_before.saturating_add(BACKDATE).unwrap_or(self.not_before);
        Duration::try_from(self.not_after.duration_since(issued_at)).unwrap_or_default()
    }

    /// Returns when the certificate should be renewed, which is after two thirds of its lifetime.
    pub fn renew_at(&self) -> Timestamp {
        self.not_after.saturating_sub(self.lifetime() / 3).unwrap_or(self.not_before)
    }
}

/// Returns the common name that a certificate signing request in DER asks for, if it has exactly one.
fn common_name(request: &[u8]) -> Option<String> {
    let (_, parsed) = X509CertificationRequest::from_der(request).ok()?;
    let subject = &parsed.certification_request_info.subject;
    let mut names = subject.iter_common_name();
    let name = names.next()?.as_str().ok()?.to_owned();
    // Several common names are refused, because only one can be compared.
    names.next().is_none().then_some(name)
}

#[cfg(test)]
mod tests {
    use super::super::super::tls::{ClientTls, Policy, TlsCredentials};
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    fn now() -> Timestamp {
        "2026-11-21T12:00:00Z".parse().unwrap()
    }

    #[test]
    fn request_is_signed_only_for_its_key_and_name() {
        let ca = Ca::generate("root", now(), 10 * DAY).unwrap();
        let request = CertificateRequest::new("edge-1").unwrap();
        let uris = ["spiffe://td/edge-1".to_owned()];
        let pem = ca.sign_request(&request.der, "edge-1", &uris, now(), 30 * DAY).unwrap();
        let certificate = Certificate::from_pem(pem.as_bytes()).unwrap();
        assert_eq!(certificate.subject, "CN=edge-1");
        assert_eq!(certificate.uris, uris);
        assert!(!certificate.is_ca);
        assert_eq!(certificate.not_after, ca.certificate().not_after, "it expires after its CA");
        // The certificate matches the key of the request.
        let material = TlsCredentials::new(pem, request.key, ca.certificate_pem());
        ClientTls::new(&material, Policy::default()).unwrap();

        for (der, name, lesson) in [
            (request.der.clone(), "edge-2", "asks for \"edge-1\""),
            (b"rubbish".to_vec(), "edge-1", "cannot be signed"),
            (vec![0x30; MAX_REQUEST_BYTES + 1], "edge-1", "too long"),
        ] {
            let error = ca.sign_request(&der, name, &[], now(), DAY).unwrap_err().to_string();
            assert!(error.contains(lesson), "{error}");
        }
        // A request with an invalid signature is refused.
        let mut forged = request.der;
        let last = forged.len() - 1;
        forged[last] ^= 1;
        assert!(ca.sign_request(&forged, "edge-1", &[], now(), DAY).is_err());
        let late = now() + 11 * DAY;
        let request = CertificateRequest::new("edge-1").unwrap();
        assert!(matches!(
            ca.sign_request(&request.der, "edge-1", &[], late, DAY),
            Err(Error::CaExpired { .. })
        ));
    }

    #[test]
    fn certificate_is_renewed_after_two_thirds() {
        let ca = Ca::generate("root", now(), 10 * DAY).unwrap();
        let pem = ca.issue_client::<&str>("a", &[], now(), 3 * DAY).unwrap().chain;
        assert_eq!(Certificate::from_pem(&pem).unwrap().renew_at(), now() + 2 * DAY);
    }
}
