//! Reads certificates and keys in PEM, including files that were joined or copied carelessly.

use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tiphys_model::text;

use super::secret::Secret;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";

/// The certificate, private key and CA bundle that one end of a TLS connection uses, all in PEM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsCredentials {
    /// This end's certificate, followed by intermediate certificates. It is empty for a client without a certificate.
    pub chain: Vec<u8>,
    /// The private key of the certificate. It is empty for a client without a certificate.
    pub key: Secret,
    /// The CA certificates with which the peer's certificate is verified. If it is empty, a client that verifies host names
    /// uses the system's trust store.
    pub ca: Vec<u8>,
}

impl TlsCredentials {
    pub fn new(chain: impl Into<Vec<u8>>, key: impl Into<Secret>, ca: impl Into<Vec<u8>>) -> Self {
        Self { chain: chain.into(), key: key.into(), ca: ca.into() }
    }

    /// Creates the credentials of a client that verifies servers with `ca`, and has no certificate of its own.
    pub fn ca_only(ca: impl Into<Vec<u8>>) -> Self {
        Self { ca: ca.into(), ..Self::default() }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl From<pem::Error> for Error {
    fn from(error: pem::Error) -> Self {
        Self(match error {
            pem::Error::NoItemsFound => "no PEM block of the expected kind".to_owned(),
            pem::Error::MissingSectionEnd { .. } => "a PEM block has no END line".to_owned(),
            pem::Error::Base64Decode(_) => "a PEM block is not base64".to_owned(),
            // The parser's message quotes the text, which may contain a key.
            pem::Error::IllegalSectionStart { .. } => "a PEM block begins with a malformed line".to_owned(),
            other => other.to_string(),
        })
    }
}

/// Reads all certificates in a PEM text. The result is empty if it has none.
///
/// # Errors
/// Fails if any certificate cannot be read. If a CA were dropped silently, all peers that it signed would be refused.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let text = normalise(pem);
    let found = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>()?;
    let read = found.len();
    let all = text.matches(BEGIN).count();
    if read < all {
        return Err(Error(format!(
            "only {read} of {all} certificates can be read: each needs a BEGIN and an END line"
        )));
    }
    Ok(found)
}

/// Reads the first private key in a PEM text.
///
/// # Errors
/// Fails if the text has no private key, or only an encrypted one.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    Ok(PrivateKeyDer::from_pem_slice(normalise(pem).as_bytes())?)
}

/// Encodes DER bytes as a PEM block with this label, such as `CERTIFICATE`.
pub(crate) fn encode(label: &str, der: &[u8]) -> String {
    use base64::Engine as _;
    let body = base64::engine::general_purpose::STANDARD.encode(der);
    let lines = body.as_bytes().chunks(64).map(|line| String::from_utf8_lossy(line) + "\n");
    format!("-----BEGIN {label}-----\n{}-----END {label}-----\n", lines.collect::<String>())
}

/// Removes indentation and separates blocks, so that PEM text copied out of YAML and files joined without a line break
/// can be read.
fn normalise(pem: &[u8]) -> String {
    let text = String::from_utf8_lossy(&text::to_utf8(pem)).replace("----------BEGIN", "-----\n-----BEGIN");
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;

    use super::super::pki::Ca;
    use super::*;

    #[test]
    fn bundle_is_parsed_despite_joins_and_encoding() {
        let make = |name: &&str| Ca::generate(name, Timestamp::now(), Duration::from_secs(60)).unwrap();
        let pems: Vec<String> =
            ["one", "two"].iter().map(|name| make(name).certificate_pem().to_owned()).collect();
        let clean = certificates(pems.concat().as_bytes()).unwrap();
        assert_eq!(clean.len(), 2);
        let (first, second) = (pems[0].trim_end(), pems[1].trim_end());
        for joined in [
            format!("{first}{second}"),
            format!("\u{FEFF}{first}\n\u{FEFF}{second}"),
            format!("subject: one\r\n{}\r\n\r\n{second}", first.replace('\n', "\r\n")),
            format!("  {}\n    {}", first.replace('\n', "\n  "), second.replace('\n', "\n\t")),
        ] {
            assert_eq!(certificates(joined.as_bytes()).unwrap(), clean, "{joined}");
        }
        let cut = format!("{first}\n{}", &second[..100]);
        assert!(certificates(cut.as_bytes()).is_err());
        assert_eq!(certificates(b"nothing").unwrap(), Vec::<CertificateDer>::new());
    }
}
