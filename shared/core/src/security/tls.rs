//! TLS configuration that can be replaced while the process runs.
//!
//! [`ServerTls`] and [`ClientTls`] are cheap handles. `replace` builds a new rustls configuration and uses it from the
//! next handshake on. If that fails, the old configuration stays in use.
//!
//! rustls' process-wide default provider is not used. Session resumption is disabled: a resumed session does not verify
//! the peer's certificate again, and would ignore a replaced CA.

mod ca_bundle;
mod client_verifier;
mod policy;
mod read_ahead;
mod signatures;
mod svid;
mod without_ca;

use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, WantsServerCert, WebPkiClientVerifier};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig};
use tokio::sync::watch;

pub use self::ca_bundle::ServerVerifier;
pub use self::policy::{
    Alpn, ClientCertificate, Policy, ServerIdentity, Version, cipher_suite, cipher_suite_names,
};
pub use self::read_ahead::ReadAhead;
use super::blocklist::Blocklist;
pub use super::pem::TlsCredentials;
use super::{pem, pki};

use self::ca_bundle::CaBundle;
use self::client_verifier::ClientVerifier;
use self::svid::SvidVerifier;
use self::without_ca::AcceptAnyServer;

/// Names of the own chain and of the CA bundle in error messages.
const CHAIN: &str = "the certificate chain";
const CA_BUNDLE: &str = "the ca bundle";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("no certificate in {what}: expected PEM text with at least one CERTIFICATE block")]
    NoCertificate { what: &'static str },
    #[error("bad certificate in {what}: {reason}")]
    BadCertificate { what: &'static str, reason: String },
    #[error("certificate {subject:?} expired at {end}")]
    Expired { subject: String, end: Timestamp },
    #[error("certificate {subject:?} is not valid before {begin}")]
    NotYetValid { subject: String, begin: Timestamp },
    #[error("private key cannot be used: {0} (expected PEM in PKCS#8, PKCS#1 or SEC1 form, not encrypted)")]
    BadKey(String),
    #[error("private key does not belong to the certificate")]
    KeyMismatch,
    #[error("no ca certificate given, so the peer's certificates cannot be checked")]
    NoCa,
    #[error("no ca certificate given, and the system's trust store cannot be used: {0}")]
    NoSystemCa(String),
    #[error("unknown tls version {0:?}: expected tls1.2 or tls1.3")]
    UnknownVersion(String),
    #[error("tls version {0} is obsolete (RFC 8996) and not available: use tls1.2 or tls1.3")]
    ObsoleteVersion(String),
    #[error("minimum tls version {min} is higher than maximum tls version {max}")]
    VersionOrder { min: Version, max: Version },
    #[error("unknown cipher suite {name:?}: available are {}", cipher_suite_names().join(", "))]
    UnknownCipherSuite { name: String },
    #[error("cipher suite {name} cannot be used with tls versions {min} to {max}")]
    CipherSuiteOutOfRange { name: String, min: Version, max: Version },
    #[error("tls configuration refused: {0}")]
    Refused(String),
}

impl From<rustls::Error> for Error {
    fn from(error: rustls::Error) -> Self {
        match error {
            rustls::Error::InconsistentKeys(_) => Self::KeyMismatch,
            rustls::Error::InvalidCertificate(reason) => bad_certificate(CHAIN)(reason),
            rustls::Error::General(reason) if reason.contains("private key") => Self::BadKey(reason),
            other => Self::Refused(other.to_string()),
        }
    }
}

/// Converts errors of certificates in `what`.
pub fn bad_certificate<E: ToString>(what: &'static str) -> impl Fn(E) -> Error {
    move |error| Error::BadCertificate { what, reason: error.to_string() }
}

/// Expiry times of certificates in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    /// `None` if the chain is empty.
    pub certificate: Option<Timestamp>,
    /// Expiry of the CA certificate that expires first.
    pub first_ca: Option<Timestamp>,
    /// When the certificate is [due](pki::Certificate::due).
    pub due: Option<Timestamp>,
    /// When the first CA certificate is due.
    pub ca_due: Option<Timestamp>,
}

impl Validity {
    /// Name, expiry and due time of the certificate of this use, and of its CAs.
    pub fn named(self, name: &str) -> impl Iterator<Item = (String, Timestamp, Timestamp)> + use<> {
        let parts = [
            (name.to_owned(), self.certificate, self.due),
            (format!("{name}-ca"), self.first_ca, self.ca_due),
        ];
        parts.into_iter().filter_map(|(name, expiry, due)| Some((name, expiry?, due?)))
    }
}

impl TlsCredentials {
    /// `None` if the chain is empty.
    pub fn leaf(&self) -> Result<Option<pki::Certificate>, Error> {
        if self.chain.is_empty() {
            return Ok(None);
        }
        let chain = certificates(&self.chain, CHAIN)?;
        let leaf = chain.first().map(|leaf| pki::Certificate::from_der(leaf)).transpose();
        leaf.map_err(bad_certificate(CHAIN))
    }

    /// Checks the validity periods of the chain and of the CA bundle. In the bundle, one valid certificate is enough.
    pub fn check_validity(&self, now: Timestamp) -> Result<(), Error> {
        for certificate in pki::Certificate::all_from_pem(&self.chain).map_err(bad_certificate(CHAIN))? {
            check_certificate_validity(&certificate, now)?;
        }
        let roots = pki::Certificate::all_from_pem(&self.ca).map_err(bad_certificate(CA_BUNDLE))?;
        let outcomes = roots.iter().map(|root| check_certificate_validity(root, now));
        outcomes.reduce(Result::or).unwrap_or(Ok(()))
    }

    /// A chain or CA bundle that cannot be read is treated as absent.
    pub fn validity(&self) -> Validity {
        let authorities = self.ca_certificates().unwrap_or_default().into_iter();
        let (rotated, mut authorities): (Vec<_>, Vec<_>) =
            authorities.partition(pki::Certificate::has_spiffe_id);
        // SPIRE keeps retired CAs in its bundles.
        authorities.extend(rotated.into_iter().max_by_key(|authority| authority.not_after));
        let leaf = self.leaf().ok().flatten();
        Validity {
            certificate: leaf.as_ref().map(|leaf| leaf.not_after),
            due: leaf.as_ref().map(pki::Certificate::due),
            ca_due: authorities.iter().map(pki::Certificate::due).min(),
            first_ca: authorities.iter().map(|authority| authority.not_after).min(),
        }
    }

    pub fn ca_certificates(&self) -> Result<Vec<pki::Certificate>, Error> {
        if self.ca.is_empty() {
            return Ok(Vec::new());
        }
        let bundle = certificates(&self.ca, CA_BUNDLE)?;
        let read = bundle.iter().map(|der| pki::Certificate::from_der(der)).collect::<Result<_, _>>();
        read.map_err(bad_certificate(CA_BUNDLE))
    }

    fn certificate_and_key(&self) -> Result<Option<CertificateAndKey>, Error> {
        if self.chain.is_empty() && self.key.is_empty() {
            return Ok(None);
        }
        let chain = certificates(&self.chain, CHAIN)?;
        let key = pem::private_key(self.key.expose()).map_err(|e| Error::BadKey(e.to_string()))?;
        Ok(Some((chain, key)))
    }
}

fn check_certificate_validity(certificate: &pki::Certificate, now: Timestamp) -> Result<(), Error> {
    let subject = || certificate.subject.clone();
    if now > certificate.not_after {
        Err(Error::Expired { subject: subject(), end: certificate.not_after })
    } else if now < certificate.not_before {
        Err(Error::NotYetValid { subject: subject(), begin: certificate.not_before })
    } else {
        Ok(())
    }
}

type CertificateAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Reads at least one certificate. `what` names the source in errors.
pub fn certificates(pem: &[u8], what: &'static str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found = pem::certificates(pem).map_err(bad_certificate(what))?;
    if found.is_empty() { Err(Error::NoCertificate { what }) } else { Ok(found) }
}

/// TLS configuration of a server. Clones share it.
#[derive(Clone, Debug)]
pub struct ServerTls {
    inner: Arc<ServerInner>,
}

#[derive(Debug)]
struct ServerInner {
    policy: Policy,
    blocklist: Blocklist,
    config: RwLock<ServerConfigs>,
}

#[derive(Debug)]
struct ServerConfigs {
    regular: Arc<ServerConfig>,
    /// For clients that have no certificate yet.
    enrolment: Option<Arc<ServerConfig>>,
    validity: Validity,
}

impl ServerTls {
    pub fn new(material: &TlsCredentials, policy: Policy) -> Result<Self, Error> {
        Self::with_blocklist(material, policy, Blocklist::default())
    }

    /// Also refuses the client certificates on `blocklist`, including those that are added later.
    pub fn with_blocklist(
        material: &TlsCredentials,
        policy: Policy,
        blocklist: Blocklist,
    ) -> Result<Self, Error> {
        let config = RwLock::new(server_configs(material, &policy, &blocklist)?);
        Ok(Self { inner: Arc::new(ServerInner { policy, blocklist, config }) })
    }

    /// Uses `material` from the next handshake on. On error the old configuration stays in use.
    pub fn replace(&self, material: &TlsCredentials) -> Result<(), Error> {
        let config = server_configs(material, &self.inner.policy, &self.inner.blocklist)?;
        *self.inner.config.write() = config;
        Ok(())
    }

    pub fn validity(&self) -> Validity {
        self.inner.config.read().validity
    }

    /// Call this for each handshake: the configuration can change in between.
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.inner.config.read().regular)
    }

    /// Configuration for clients that have no certificate yet; `None` if [`Policy::enrolment`] is off.
    pub fn enrolment(&self) -> Option<Arc<ServerConfig>> {
        self.inner.config.read().enrolment.clone()
    }

    /// Clients without a certificate identify themselves by the ALPN protocol of [`Alpn::Join`].
    pub fn wants_enrolment(hello: &rustls::server::ClientHello<'_>) -> bool {
        hello.alpn().is_some_and(|mut offered| offered.any(|protocol| protocol == policy::JOIN_PROTOCOL))
    }

    pub fn blocklist(&self) -> &Blocklist {
        &self.inner.blocklist
    }
}

fn server_configs(
    material: &TlsCredentials,
    policy: &Policy,
    blocklist: &Blocklist,
) -> Result<ServerConfigs, Error> {
    let (provider, versions) = (policy.provider()?, policy.versions()?);
    let (chain, key) = material.certificate_and_key()?.ok_or(Error::NoCertificate { what: CHAIN })?;
    let builder =
        ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&versions)?;
    let open = builder.clone().with_no_client_auth();
    let builder = match policy.client_certificate {
        ClientCertificate::None => builder.with_no_client_auth(),
        wanted => {
            if material.ca.is_empty() {
                return Err(Error::NoCa);
            }
            let bundle = CaBundle(certificates(&material.ca, CA_BUNDLE)?);
            let mut verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(bundle.roots()?), Arc::clone(&provider));
            if wanted == ClientCertificate::Requested {
                verifier = verifier.allow_unauthenticated();
            }
            let ca_verifier = verifier.build().map_err(|e| Error::Refused(e.to_string()))?;
            let blocklist = blocklist.clone();
            let verifier = ClientVerifier { ca_verifier, bundle, blocklist, provider };
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
    };
    let for_enrolment = || with_certificate(open, chain.clone(), key.clone_key(), Alpn::Join);
    let enrolment = policy.enrolment.then(for_enrolment).transpose()?;
    let regular = with_certificate(builder, chain, key, policy.alpn)?;
    Ok(ServerConfigs { regular, enrolment, validity: material.validity() })
}

fn with_certificate(
    builder: ConfigBuilder<ServerConfig, WantsServerCert>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    alpn: Alpn,
) -> Result<Arc<ServerConfig>, Error> {
    let mut config = builder.with_single_cert(chain, key)?;
    config.alpn_protocols = alpn.protocols();
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// TLS configuration of a client. Clones share it.
#[derive(Clone, Debug)]
pub struct ClientTls {
    inner: Arc<ClientInner>,
}

#[derive(Debug)]
struct ClientInner {
    policy: Policy,
    insecure: bool,
    /// With the validity of its certificates.
    config: RwLock<(Arc<ClientConfig>, Validity)>,
    certificate: watch::Sender<Option<Arc<pki::Certificate>>>,
}

impl ClientTls {
    /// Without a CA bundle the system's trust store is used. With `insecure` any server certificate is accepted.
    pub fn new(material: &TlsCredentials, policy: Policy, insecure: bool) -> Result<Self, Error> {
        let config = RwLock::new((client_config(material, &policy, insecure)?, material.validity()));
        let certificate = watch::Sender::new(material.leaf()?.map(Arc::new));
        Ok(Self { inner: Arc::new(ClientInner { policy, insecure, config, certificate }) })
    }

    /// Uses `material` from the next handshake on. On error the old configuration stays in use.
    pub fn replace(&self, material: &TlsCredentials) -> Result<(), Error> {
        let config = client_config(material, &self.inner.policy, self.inner.insecure)?;
        let certificate = material.leaf()?.map(Arc::new);
        *self.inner.config.write() = (config, material.validity());
        self.inner.certificate.send_replace(certificate);
        Ok(())
    }

    /// The current certificate of this client. Changes with [`Self::replace`].
    pub fn certificate(&self) -> watch::Receiver<Option<Arc<pki::Certificate>>> {
        self.inner.certificate.subscribe()
    }

    pub fn validity(&self) -> Validity {
        self.inner.config.read().1
    }

    /// Call this for each handshake: the configuration can change in between.
    pub fn current(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.inner.config.read().0)
    }
}

fn client_config(
    material: &TlsCredentials,
    policy: &Policy,
    insecure: bool,
) -> Result<Arc<ClientConfig>, Error> {
    let (provider, versions) = (policy.provider()?, policy.versions()?);
    let builder =
        ClientConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(&versions)?;
    let builder = if insecure {
        builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyServer { provider }))
    } else if let ServerIdentity::Spiffe(expected) = policy.server.clone() {
        let roots = CaBundle(certificates(&material.ca, CA_BUNDLE)?).roots()?;
        builder.dangerous().with_custom_certificate_verifier(Arc::new(SvidVerifier {
            roots,
            expected,
            provider,
        }))
    } else if material.ca.is_empty() {
        builder.with_root_certificates(without_ca::system_roots()?)
    } else {
        let servers = ServerVerifier::new(certificates(&material.ca, CA_BUNDLE)?, &provider)?;
        builder.dangerous().with_custom_certificate_verifier(Arc::new(servers))
    };
    let mut config = match material.certificate_and_key()? {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = policy.alpn.protocols();
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

#[cfg(test)]
mod tests;
