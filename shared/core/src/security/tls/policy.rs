//! TLS settings: versions, cipher suites, client certificates and ALPN.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::{SupportedCipherSuite, SupportedProtocolVersion};

use super::Error;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    Tls12,
    #[default]
    Tls13,
}

impl FromStr for Version {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "tls1.2" => Ok(Self::Tls12),
            "tls1.3" => Ok(Self::Tls13),
            "tls1.0" | "tls1.1" => Err(Error::ObsoleteVersion(text.into())),
            other => Err(Error::UnknownVersion(other.chars().take(40).collect())),
        }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tls12 => "tls1.2",
            Self::Tls13 => "tls1.3",
        })
    }
}

/// Whether a server asks its clients for a certificate. One that a client sends is always verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientCertificate {
    /// Clients without a certificate are refused.
    Required,
    /// Clients without a certificate may connect.
    Requested,
    #[default]
    None,
}

/// How a client verifies a server's certificate: by the host name that it connects to, by a SPIFFE ID, or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ServerIdentity {
    #[default]
    HostName,
    /// The server must have this SPIFFE ID. With `None`, any ID that a trusted CA has signed is accepted.
    Spiffe(Option<spiffe::SpiffeId>),
    /// Any certificate is accepted, whatever its name and its CA. The connection is encrypted, but anybody can pose as the server.
    Unverified,
}

/// The ALPN protocol that a client offers instead of HTTP/2 if it has no certificate yet, and comes to request one.
pub(super) const JOIN_PROTOCOL: &[u8] = b"tiphys-join";

/// The application protocols that are offered in the TLS handshake (ALPN).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Alpn {
    /// Only HTTP/2 is offered, as gRPC needs it.
    #[default]
    H2,
    /// HTTP/2 and HTTP/1.1 are offered, and HTTP/2 is preferred.
    H2OrHttp1,
    Http1,
    /// The protocol of clients that have no certificate yet, and come to request one.
    Join,
    /// ALPN is not used. This is for protocols other than HTTP, such as that of Redis.
    None,
}

impl Alpn {
    pub fn protocols(self) -> Vec<Vec<u8>> {
        match self {
            Self::H2 => vec![b"h2".to_vec()],
            Self::H2OrHttp1 => vec![b"h2".to_vec(), b"http/1.1".to_vec()],
            Self::Http1 => vec![b"http/1.1".to_vec()],
            Self::Join => vec![JOIN_PROTOCOL.to_vec()],
            Self::None => Vec::new(),
        }
    }
}

/// TLS settings of a server or client. The default is TLS 1.3 with all its cipher suites, HTTP/2, and no client
/// certificate.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Policy {
    pub min_version: Version,
    pub max_version: Version,
    /// The allowed cipher suites. An empty list allows all. As in Go, a list without TLS 1.3 suites does not restrict TLS 1.3.
    pub cipher_suites: Vec<SupportedCipherSuite>,
    /// Whether a server asks for client certificates. Clients ignore this setting.
    pub client_certificate: ClientCertificate,
    /// The identity that a client demands of the server. Servers ignore this setting.
    pub server: ServerIdentity,
    pub alpn: Alpn,
    /// If true, a server accepts clients without a certificate if they offer [`Alpn::Join`], so that they can request
    /// one. Clients ignore this setting.
    pub enrolment: bool,
}

impl Policy {
    /// Returns the default settings, except that every client needs a certificate.
    pub fn mutual() -> Self {
        Self { client_certificate: ClientCertificate::Required, ..Self::default() }
    }

    /// Returns the default settings, except that a client accepts any server certificate, without checking its CA or its
    /// name.
    pub fn unverified() -> Self {
        Self { server: ServerIdentity::Unverified, ..Self::default() }
    }

    /// Returns the allowed TLS versions for rustls, the newest first.
    pub(super) fn versions(&self) -> Result<Vec<&'static SupportedProtocolVersion>, Error> {
        if self.min_version > self.max_version {
            return Err(Error::VersionOrder { min: self.min_version, max: self.max_version });
        }
        let mut versions = Vec::new();
        if self.allows(Version::Tls13) {
            versions.push(&rustls::version::TLS13);
        }
        if self.allows(Version::Tls12) {
            versions.push(&rustls::version::TLS12);
        }
        Ok(versions)
    }

    fn allows(&self, version: Version) -> bool {
        (self.min_version..=self.max_version).contains(&version)
    }

    /// Returns the cryptography for rustls, restricted to the allowed cipher suites. Fails if one of them belongs to a TLS
    /// version that is not allowed.
    pub(super) fn provider(&self) -> Result<Arc<CryptoProvider>, Error> {
        let mut provider = aws_lc_rs::default_provider();
        if self.cipher_suites.is_empty() {
            return Ok(Arc::new(provider));
        }
        if let Some(suite) = self.cipher_suites.iter().find(|suite| !self.allows(version_of(**suite))) {
            let name = iana_name(*suite);
            return Err(Error::CipherSuiteOutOfRange { name, min: self.min_version, max: self.max_version });
        }

        // As in Go, a list without TLS 1.3 suites leaves all of those allowed.
        let is_tls13 = |suite: &SupportedCipherSuite| version_of(*suite) == Version::Tls13;
        let mut chosen = self.cipher_suites.clone();
        if !chosen.iter().any(is_tls13) {
            chosen.extend(provider.cipher_suites.iter().copied().filter(is_tls13));
        }
        provider.cipher_suites = chosen;
        Ok(Arc::new(provider))
    }
}

/// Finds a cipher suite by its IANA name, or by its name in Go.
pub fn cipher_suite(name: &str) -> Result<SupportedCipherSuite, Error> {
    let name = match name.trim() {
        // Go has these two names in addition to the IANA names.
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305" => "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
        other => other,
    };
    let mut suites = aws_lc_rs::ALL_CIPHER_SUITES.iter();
    let found = suites.find(|suite| iana_name(**suite) == name).copied();
    found.ok_or_else(|| Error::UnknownCipherSuite { name: name.chars().take(80).collect() })
}

pub fn cipher_suite_names() -> Vec<String> {
    aws_lc_rs::ALL_CIPHER_SUITES.iter().copied().map(iana_name).collect()
}

fn version_of(suite: SupportedCipherSuite) -> Version {
    if suite.tls13().is_some() { Version::Tls13 } else { Version::Tls12 }
}

fn iana_name(suite: SupportedCipherSuite) -> String {
    // rustls writes `TLS13_` where IANA writes `TLS_`.
    suite.suite().as_str().unwrap_or_default().replacen("TLS13_", "TLS_", 1)
}
