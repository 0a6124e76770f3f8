//! Proves to a principal that a request comes from the owner of a client certificate of the control plane's API server.
//!
//! TLS cannot do that, because the request may pass a port-forward to a plain port, or an ingress. So the client signs the present
//! time with the certificate's key. The proof is `TIME.SCHEME.SIGNATURE.CERTIFICATE[.INTERMEDIATE…]`: Unix seconds, the number of a
//! TLS signature scheme, and the rest in Base64. It is a bearer credential for a few minutes, and useless at the API server.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use rustls::SignatureScheme;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm};
use rustls::sign::CertifiedKey;
use webpki::{EndEntityCert, aws_lc_rs};

use super::pem;
use super::pki::{self, Certificate, Usage, VerifyError};

/// The HTTP header with the proof. It is not `Authorization`, so that principals of earlier releases ignore it.
pub const HEADER: &str = "x-tiphys-certificate";
/// A proof is valid for this many seconds before and after its time, because clocks differ.
const MAX_SKEW: u64 = 300;
/// One signature scheme for each type of key.
const SCHEMES: [(SignatureScheme, &dyn SignatureVerificationAlgorithm); 5] = [
    (SignatureScheme::ECDSA_NISTP256_SHA256, aws_lc_rs::ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, aws_lc_rs::ECDSA_P384_SHA384),
    (SignatureScheme::ECDSA_NISTP521_SHA512, aws_lc_rs::ECDSA_P521_SHA512),
    (SignatureScheme::ED25519, aws_lc_rs::ED25519),
    (SignatureScheme::RSA_PSS_SHA256, aws_lc_rs::RSA_PSS_2048_8192_SHA256_LEGACY_KEY),
];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("its key cannot sign")]
    Key,
    #[error("it is malformed")]
    Malformed,
    #[error("the request is not signed with its key")]
    Signature,
    #[error("your clock and the principal's differ by {0} seconds")]
    Clock(u64),
    #[error(transparent)]
    Untrusted(#[from] VerifyError),
}

/// Returns the text that is signed. No TLS handshake signs one that begins like this.
fn statement(second: i64) -> String {
    format!("tiphys operator API login at {second}")
}

pub fn sign(identity: &CertifiedKey, now: Timestamp) -> Result<String, Error> {
    let signer = identity.key.choose_scheme(&SCHEMES.map(|(scheme, _)| scheme)).ok_or(Error::Key)?;
    let signature = signer.sign(statement(now.as_second()).as_bytes()).map_err(|_| Error::Key)?;
    let mut parts =
        vec![now.as_second().to_string(), u16::from(signer.scheme()).to_string(), STANDARD.encode(signature)];
    parts.extend(identity.cert.iter().map(|certificate| STANDARD.encode(certificate)));
    Ok(parts.join("."))
}

/// Returns the certificate of a proof, if that is fresh and one of the `trusted` CAs, in PEM, has issued it for a client.
pub fn verify(proof: &str, trusted: &[u8], now: Timestamp) -> Result<Certificate, Error> {
    let Proof { second, scheme, signature, chain } = Proof::parse(proof).ok_or(Error::Malformed)?;
    let leaf = CertificateDer::from(chain.first().ok_or(Error::Malformed)?.as_slice());
    let (_, algorithm) = SCHEMES.into_iter().find(|(known, _)| *known == scheme).ok_or(Error::Malformed)?;
    let signer = EndEntityCert::try_from(&leaf).map_err(|_| Error::Malformed)?;
    signer
        .verify_signature(algorithm, statement(second).as_bytes(), &signature)
        .map_err(|_| Error::Signature)?;

    let skew = second.abs_diff(now.as_second());
    if skew > MAX_SKEW {
        return Err(Error::Clock(skew));
    }
    let text: String = chain.iter().map(|der| pem::encode("CERTIFICATE", der)).collect();
    pki::verify_chain(text.as_bytes(), trusted, Usage::Client, now).map_err(|_| Error::Malformed)??;
    Certificate::from_der(&leaf).map_err(|_| Error::Malformed)
}

struct Proof {
    second: i64,
    scheme: SignatureScheme,
    signature: Vec<u8>,
    chain: Vec<Vec<u8>>,
}

impl Proof {
    fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        Some(Self {
            second: parts.next()?.parse().ok()?,
            scheme: parts.next()?.parse::<u16>().ok()?.into(),
            signature: STANDARD.decode(parts.next()?).ok()?,
            chain: parts.map(|part| STANDARD.decode(part).ok()).collect::<Option<_>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rustls::crypto::aws_lc_rs::sign::any_supported_type;

    use super::*;
    use crate::security::pem::TlsCredentials;
    use crate::security::pki::Ca;

    const HOUR: Duration = Duration::from_hours(1);

    fn proof(certificate: &TlsCredentials, key: &TlsCredentials, now: Timestamp) -> String {
        let key = any_supported_type(&pem::private_key(key.key.expose()).unwrap()).unwrap();
        sign(&CertifiedKey::new(pem::certificates(&certificate.chain).unwrap(), key), now).unwrap()
    }

    #[test]
    fn proof_needs_the_key_the_ca_and_the_time() {
        let now: Timestamp = "2026-11-21T12:00:00Z".parse().unwrap();
        let [ca, other] = [(); 2].map(|()| Ca::generate("users", now, 10 * HOUR).unwrap());
        let below = ca.issue_intermediate("team", now, 5 * HOUR).unwrap();
        let [ada, chained, stranger] =
            [&ca, &below, &other].map(|ca| ca.issue_client::<&str>("ada", &[], now, HOUR).unwrap());
        let server = ca.issue_server(&["ada"], now, HOUR).unwrap();
        let later = now + 2 * HOUR;
        let redated = proof(&ada, &ada, now - HOUR).replacen(
            &(now - HOUR).as_second().to_string(),
            &now.as_second().to_string(),
            1,
        );
        for (proof, at, expected) in [
            (proof(&ada, &ada, now), now, Ok(())),
            (proof(&chained, &chained, now), now, Ok(())),
            (proof(&ada, &stranger, now), now, Err(Error::Signature)),
            (redated, now, Err(Error::Signature)),
            (proof(&ada, &ada, now - HOUR), now, Err(Error::Clock(3600))),
            (proof(&ada, &ada, later), later, Err(VerifyError::Expired.into())),
            (proof(&stranger, &stranger, now), now, Err(VerifyError::UnknownIssuer.into())),
            (proof(&server, &server, now), now, Err(VerifyError::WrongUsage.into())),
            ("1.1027.AAAA".to_owned(), now, Err(Error::Malformed)),
        ] {
            let name = verify(&proof, ca.certificate_pem().as_bytes(), at).map(|it| it.common_name.unwrap());
            assert_eq!(name, expected.map(|()| "ada".to_owned()));
        }
    }
}
