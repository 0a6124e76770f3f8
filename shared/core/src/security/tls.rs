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
mod process_clock;
mod read_ahead;
mod refused_clients;
mod signatures;
mod svid;
mod without_ca;

use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::RwLock;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{NoServerSessionStorage, WantsServerCert, WebPkiClientVerifier};
use rustls::{ClientConfig, ConfigBuilder, ServerConfig};
use tokio::sync::watch;

use self::ca_bundle::CaBundle;
pub use self::ca_bundle::ServerVerifier;
use self::client_verifier::ClientVerifier;
pub use self::policy::{
    Alpn, ClientCertificate, Policy, ServerIdentity, Version, cipher_suite, cipher_suite_names,
};
use self::process_clock::ProcessClock;
pub use self::read_ahead::ReadAhead;
use self::refused_clients::RefusedClients;
pub use self::refused_clients::{CertificateFault, RefusedClient};
use self::svid::SvidVerifier;
use self::without_ca::AcceptAnyServer;
use super::blocklist::Blocklist;
pub use super::pem::TlsCredentials;
use super::{pem, pki};

/// The words for this end's certificate chain in error messages.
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

/// Returns a function that turns any error into [`Error::BadCertificate`]. `what` names the source of the certificates.
pub fn bad_certificate<E: ToString>(what: &'static str) -> impl Fn(E) -> Error {
    move |error| Error::BadCertificate { what, reason: error.to_string() }
}

/// When the certificate and the CAs of some [`TlsCredentials`] expire, and when they should have been replaced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    /// When this end's certificate or one of its intermediate CAs expires, or `None` if it has no certificate.
    pub certificate: Option<Timestamp>,
    /// The earliest expiry among the CA certificates, or `None` if there are none. Of SPIRE's CAs, only the one that expires
    /// last counts.
    pub first_ca: Option<Timestamp>,
    /// When this end's certificate is [due](pki::Certificate::due) for replacement.
    pub due: Option<Timestamp>,
    /// The earliest time at which one of the CA certificates is due for replacement.
    pub ca_due: Option<Timestamp>,
}

impl Validity {
    /// Returns a name, the expiry and the due time for the certificate (as `name`) and for its CAs (as `name-ca`). A part
    /// that is absent is left out.
    pub fn named(self, name: &str) -> impl Iterator<Item = (String, Timestamp, Timestamp)> + use<> {
        let parts = [
            (name.to_owned(), self.certificate, self.due),
            (format!("{name}-ca"), self.first_ca, self.ca_due),
        ];
        parts.into_iter().filter_map(|(name, expiry, due)| Some((name, expiry?, due?)))
    }
}

impl TlsCredentials {
    /// Parses the first certificate of the chain, or returns `None` if the chain is empty.
    pub fn leaf(&self) -> Result<Option<pki::Certificate>, Error> {
        if self.chain.is_empty() {
            return Ok(None);
        }
        let chain = certificates(&self.chain, CHAIN)?;
        let leaf = chain.first().map(|leaf| pki::Certificate::from_der(leaf)).transpose();
        leaf.map_err(bad_certificate(CHAIN))
    }

    /// Checks that every certificate of the chain, and at least one of the CA bundle, is within its validity period at `now`.
    /// An empty chain or bundle passes, and no signatures are checked.
    pub fn check_validity(&self, now: Timestamp) -> Result<(), Error> {
        for certificate in pki::Certificate::all_from_pem(&self.chain).map_err(bad_certificate(CHAIN))? {
            check_certificate_validity(&certificate, now)?;
        }
        let roots = pki::Certificate::all_from_pem(&self.ca).map_err(bad_certificate(CA_BUNDLE))?;
        if roots.iter().any(|root| root.is_valid_at(now)) {
            return Ok(());
        }
        // No CA is valid, so the problem of the last one is reported. An empty bundle has none.
        roots.last().map_or(Ok(()), |root| check_certificate_validity(root, now))
    }

    /// Returns when the certificate and the CAs expire. A chain or CA bundle that cannot be read is treated as absent.
    pub fn validity(&self) -> Validity {
        let all_authorities = self.ca_certificates().unwrap_or_default();
        let (of_spire, mut authorities): (Vec<_>, Vec<_>) =
            all_authorities.into_iter().partition(pki::Certificate::has_spiffe_id);
        // SPIRE keeps retired CAs in its bundles, so of its CAs only the one that expires last counts.
        authorities.extend(of_spire.into_iter().max_by_key(|authority| authority.not_after));

        let first = pki::first_to_expire(&self.chain);
        Validity {
            certificate: first.as_ref().map(|first| first.not_after),
            due: first.as_ref().map(pki::Certificate::due),
            ca_due: authorities.iter().map(pki::Certificate::due).min(),
            first_ca: authorities.iter().map(|authority| authority.not_after).min(),
        }
    }

    /// Like [`Self::validity`], but ignores the intermediate CAs in the bundle. A client's copy of those is never replaced, and
    /// its server presents the current ones.
    fn validity_for_client(&self) -> Validity {
        Self::new(self.chain.as_slice(), "", pki::roots(&self.ca)).validity()
    }

    pub fn ca_certificates(&self) -> Result<Vec<pki::Certificate>, Error> {
        if self.ca.is_empty() {
            return Ok(Vec::new());
        }
        let bundle = certificates(&self.ca, CA_BUNDLE)?;
        let read = bundle.iter().map(|der| pki::Certificate::from_der(der)).collect::<Result<_, _>>();
        read.map_err(bad_certificate(CA_BUNDLE))
    }

    /// Parses the chain and the private key. Returns `None` if both are empty, and fails if only one of them is. Intermediate
    /// CAs that the chain lacks are taken from the CA bundle, because the peer may know only the root.
    fn certificate_and_key(&self) -> Result<Option<CertificateAndKey>, Error> {
        if self.chain.is_empty() && self.key.is_empty() {
            return Ok(None);
        }
        let chain = certificates(&pki::whole_chain(&self.chain, &self.ca), CHAIN)?;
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

/// Reads the certificates in a PEM text, and fails if it has none. `what` names the source in errors.
pub fn certificates(pem: &[u8], what: &'static str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let found = pem::certificates(pem).map_err(bad_certificate(what))?;
    if found.is_empty() { Err(Error::NoCertificate { what }) } else { Ok(found) }
}

/// The TLS configuration of a server, which can be replaced while it runs. Clones share it.
#[derive(Clone, Debug)]
pub struct ServerTls {
    inner: Arc<ServerInner>,
}

#[derive(Debug)]
struct ServerInner {
    policy: Policy,
    blocklist: Blocklist,
    refused: RefusedClients,
    config: RwLock<ServerConfigs>,
}

#[derive(Debug)]
struct ServerConfigs {
    regular: Arc<ServerConfig>,
    /// The configuration for clients that have no certificate yet and come to request one.
    enrolment: Option<Arc<ServerConfig>>,
    /// The CAs of clients.
    trusted: Arc<[pki::Certificate]>,
    validity: Validity,
}

impl ServerTls {
    pub fn new(material: &TlsCredentials, policy: Policy) -> Result<Self, Error> {
        Self::with_blocklist(material, policy, Blocklist::default())
    }

    /// Like [`Self::new`], but refuses the client certificates on `blocklist`, including those that are added later.
    pub fn with_blocklist(
        material: &TlsCredentials,
        policy: Policy,
        blocklist: Blocklist,
    ) -> Result<Self, Error> {
        let refused = RefusedClients::default();
        let config = RwLock::new(server_configs(material, &policy, &blocklist, &refused)?);
        Ok(Self { inner: Arc::new(ServerInner { policy, blocklist, refused, config }) })
    }

    /// Uses `material` from the next handshake on. Open connections are not affected, even if their CA is no longer trusted.
    /// On error the old configuration stays in use.
    pub fn replace(&self, material: &TlsCredentials) -> Result<(), Error> {
        let config =
            server_configs(material, &self.inner.policy, &self.inner.blocklist, &self.inner.refused)?;
        *self.inner.config.write() = config;
        Ok(())
    }

    pub fn validity(&self) -> Validity {
        self.inner.config.read().validity
    }

    /// Returns the configuration in use. Call this for each handshake, because it can be replaced in between.
    pub fn current(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.inner.config.read().regular)
    }

    /// Returns the configuration for clients that have no certificate yet, or `None` if [`Policy::enrolment`] is off.
    pub fn enrolment(&self) -> Option<Arc<ServerConfig>> {
        self.inner.config.read().enrolment.clone()
    }

    /// Returns true if a client comes to request a certificate, which it shows by offering the protocol of [`Alpn::Join`].
    pub fn wants_enrolment(hello: &rustls::server::ClientHello<'_>) -> bool {
        hello.alpn().is_some_and(|mut offered| offered.any(|protocol| protocol == policy::JOIN_PROTOCOL))
    }

    /// Parses the certificates that a client has presented, and adds the CAs that this server trusts.
    pub fn client_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<pki::ClientChain, pki::Error> {
        client_verifier::read_chain(leaf, intermediates, &self.inner.config.read().trusted)
    }

    /// Returns the clients whose certificates were refused as expired or revoked since the last call.
    pub fn take_refused(&self) -> Vec<RefusedClient> {
        self.inner.refused.take()
    }

    pub fn blocklist(&self) -> &Blocklist {
        &self.inner.blocklist
    }
}

/// Builds a server's rustls configurations: the regular one, which asks for client certificates as `policy` says, and if
/// the policy allows enrolment, a second one that asks for none.
fn server_configs(
    material: &TlsCredentials,
    policy: &Policy,
    blocklist: &Blocklist,
    refused: &RefusedClients,
) -> Result<ServerConfigs, Error> {
    let provider = policy.provider()?;
    let versions = policy.versions()?;
    let (chain, key) = material.certificate_and_key()?.ok_or(Error::NoCertificate { what: CHAIN })?;
    let builder = ServerConfig::builder_with_details(Arc::clone(&provider), Arc::new(ProcessClock))
        .with_protocol_versions(&versions)?;

    let without_client_auth = builder.clone().with_no_client_auth();
    let mut trusted = Arc::default();
    let builder = match policy.client_certificate {
        ClientCertificate::None => builder.with_no_client_auth(),
        ClientCertificate::Required | ClientCertificate::Requested => {
            let verifier =
                client_verifier(&material.ca, policy.client_certificate, blocklist, refused, provider)?;
            trusted = Arc::clone(&verifier.trusted);
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
    };

    let enrolment = if policy.enrolment {
        Some(with_certificate(without_client_auth, chain.clone(), key.clone_key(), Alpn::Join)?)
    } else {
        None
    };
    let regular = with_certificate(builder, chain, key, policy.alpn)?;
    Ok(ServerConfigs { regular, enrolment, trusted, validity: material.validity() })
}

/// Builds the verifier that checks client certificates against the CA bundle `ca` and the blocklist.
fn client_verifier(
    ca: &[u8],
    wanted: ClientCertificate,
    blocklist: &Blocklist,
    refused: &RefusedClients,
    provider: Arc<CryptoProvider>,
) -> Result<ClientVerifier, Error> {
    if ca.is_empty() {
        return Err(Error::NoCa);
    }
    let bundle = CaBundle(certificates(ca, CA_BUNDLE)?);
    let mut builder =
        WebPkiClientVerifier::builder_with_provider(Arc::new(bundle.roots()?), Arc::clone(&provider));
    if wanted == ClientCertificate::Requested {
        builder = builder.allow_unauthenticated();
    }
    let ca_verifier = builder.build().map_err(|e| Error::Refused(e.to_string()))?;
    // A certificate that cannot be parsed is no trust anchor either.
    let trusted = bundle.0.iter().filter_map(|der| pki::Certificate::from_der(der).ok()).collect();
    Ok(ClientVerifier {
        ca_verifier,
        bundle,
        trusted,
        refused: refused.clone(),
        blocklist: blocklist.clone(),
        provider,
    })
}

/// Completes a server's configuration with its certificate and protocols, and turns session resumption off.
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

/// The TLS configuration of a client, which can be replaced while it runs. Clones share it.
#[derive(Clone, Debug)]
pub struct ClientTls {
    inner: Arc<ClientInner>,
}

#[derive(Debug)]
struct ClientInner {
    policy: Policy,
    current: RwLock<CurrentClientConfig>,
    certificate: watch::Sender<Option<Arc<pki::Certificate>>>,
}

#[derive(Debug)]
struct CurrentClientConfig {
    config: Arc<ClientConfig>,
    /// When the certificates in `config` expire.
    validity: Validity,
}

impl ClientTls {
    /// Creates the configuration of a client. If `material` has no CA bundle, the system's trust store is used, except that
    /// a policy with SPIFFE IDs then fails.
    pub fn new(material: &TlsCredentials, policy: Policy) -> Result<Self, Error> {
        let config = client_config(material, &policy)?;
        let current = RwLock::new(CurrentClientConfig { config, validity: material.validity_for_client() });
        let certificate = watch::Sender::new(material.leaf()?.map(Arc::new));
        Ok(Self { inner: Arc::new(ClientInner { policy, current, certificate }) })
    }

    /// Uses `material` from the next handshake on. On error the old configuration stays in use.
    pub fn replace(&self, material: &TlsCredentials) -> Result<(), Error> {
        let config = client_config(material, &self.inner.policy)?;
        let certificate = material.leaf()?.map(Arc::new);
        *self.inner.current.write() =
            CurrentClientConfig { config, validity: material.validity_for_client() };
        self.inner.certificate.send_replace(certificate);
        Ok(())
    }

    /// Returns a copy of the configuration in use that offers [`Alpn::Join`], for which the server asks for no certificate.
    #[must_use]
    pub fn for_enrolment(&self) -> Self {
        let mut config = self.current();
        Arc::make_mut(&mut config).alpn_protocols = Alpn::Join.protocols();
        let policy = Policy { alpn: Alpn::Join, ..self.inner.policy.clone() };
        let current = RwLock::new(CurrentClientConfig { config, validity: self.validity() });
        Self { inner: Arc::new(ClientInner { policy, current, certificate: watch::Sender::new(None) }) }
    }

    /// Returns a receiver of this client's certificate, if it has one. It is updated by each [`Self::replace`].
    pub fn certificate(&self) -> watch::Receiver<Option<Arc<pki::Certificate>>> {
        self.inner.certificate.subscribe()
    }

    pub fn validity(&self) -> Validity {
        self.inner.current.read().validity
    }

    /// Returns the configuration in use. Call this for each handshake, because it can be replaced in between.
    pub fn current(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.inner.current.read().config)
    }
}

/// Builds a client's rustls configuration. Servers are verified as the policy says, with the CAs of `material`. If that
/// has none, a host name is verified with the system's CAs.
fn client_config(material: &TlsCredentials, policy: &Policy) -> Result<Arc<ClientConfig>, Error> {
    let provider = policy.provider()?;
    let versions = policy.versions()?;
    let builder = ClientConfig::builder_with_details(Arc::clone(&provider), Arc::new(ProcessClock))
        .with_protocol_versions(&versions)?;

    let builder = match policy.server.clone() {
        ServerIdentity::Unverified => {
            builder.dangerous().with_custom_certificate_verifier(Arc::new(AcceptAnyServer { provider }))
        }
        ServerIdentity::Spiffe(expected) => {
            let roots = CaBundle(certificates(&material.ca, CA_BUNDLE)?).roots()?;
            let servers = SvidVerifier { roots, expected, provider };
            builder.dangerous().with_custom_certificate_verifier(Arc::new(servers))
        }
        ServerIdentity::HostName if material.ca.is_empty() => {
            builder.with_root_certificates(without_ca::system_roots()?)
        }
        ServerIdentity::HostName => {
            let servers = ServerVerifier::new(certificates(&material.ca, CA_BUNDLE)?, &provider)?;
            builder.dangerous().with_custom_certificate_verifier(Arc::new(servers))
        }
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
