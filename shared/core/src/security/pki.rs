//! X.509 certificates: creates CAs, issues certificates, reads and verifies them.

mod certificate;
mod chain;
mod client_chain;
mod key;
mod purpose;
mod request;
mod trust;

use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PublicKeyData, SanType,
};

pub use self::certificate::{Certificate, PublicKey, fingerprint};
pub use self::chain::{first_to_expire, roots, whole_chain, with_renewed_cas};
pub use self::client_chain::ClientChain;
pub use self::key::KeyAlgorithm;
pub use self::purpose::{Purpose, PurposeMark, WrongPurpose};
pub use self::request::CertificateRequest;
pub use self::trust::{VerifyError, ca_certificates, verify_chain, verify_despite_expiry, verify_pinned};
use super::pem;
use super::pem::TlsCredentials;
use super::secret::Secret;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("not a certificate: {0}")]
    Malformed(String),
    #[error("no CERTIFICATE block in the pem text")]
    NoCertificate,
    #[error("ca key cannot be used: {0}")]
    BadKey(String),
    #[error("certificate {subject:?} is not a ca: it cannot sign other certificates")]
    NotCa { subject: String },
    #[error("ca key does not belong to the ca certificate")]
    KeyMismatch,
    #[error(
        "ca subject {subject:?} is encoded in a way that issued certificates cannot repeat: use another ca"
    )]
    UnusableName { subject: String },
    #[error("{name:?} cannot be put into a certificate: {reason}")]
    BadName { name: String, reason: String },
    #[error("the request for a certificate cannot be signed: {reason}")]
    BadRequest { reason: String },
    #[error("ca certificate expired at {end}: it cannot sign other certificates")]
    CaExpired { end: Timestamp },
    #[error("validity period is out of range")]
    InvalidValidity,
    #[error("cannot make the certificate: {0}")]
    Generate(String),
}

/// New certificates are valid from this long before now, for peers whose clocks are behind.
const BACKDATE: Duration = Duration::from_secs(3600);

/// Whether a certificate is for a server or a client, which is written as its extended key usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
}

/// Describes a certificate that [`Ca::issue`] should issue.
#[derive(Clone, Debug)]
pub struct CertificateSpec<'a> {
    /// The common name (`CN`) of the subject.
    pub common_name: &'a str,
    /// The DNS names and IP addresses for which the certificate is valid.
    pub hosts: &'a [String],
    pub usage: Usage,
    /// The purpose to which a client certificate is restricted. With `None`, it may be used for every purpose of a client.
    pub mark: Option<PurposeMark>,
    pub key: KeyAlgorithm,
}

/// A certificate authority with its private key, which can issue certificates.
#[derive(Debug)]
pub struct Ca {
    certificate: Certificate,
    certificate_pem: String,
    /// The certificates that follow each issued one, in PEM: this CA's and those above it, but not that of the root.
    intermediates: String,
    /// When this CA or one of the intermediate CAs above it expires, whichever is first.
    end: Timestamp,
    key_pem: Secret,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    /// Creates a CA with an ECDSA P-256 key.
    pub fn generate(common_name: &str, now: Timestamp, lifetime: Duration) -> Result<Self, Error> {
        Self::generate_with(KeyAlgorithm::default(), common_name, now, lifetime)
    }

    pub fn generate_with(
        algorithm: KeyAlgorithm,
        common_name: &str,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<Self, Error> {
        Self::self_signed(&algorithm.generate()?, common_name, now, lifetime)
    }

    /// Returns this CA with a new certificate that is valid for `lifetime` from `now`. Name and key stay the same, so peers
    /// that have the old certificate trust it, too.
    ///
    /// # Errors
    /// Fails with [`Error::UnusableName`] unless the CA is self-signed and its subject is only a common name.
    pub fn with_validity(&self, now: Timestamp, lifetime: Duration) -> Result<Self, Error> {
        let old = &self.certificate;
        let name = old.common_name.as_deref().unwrap_or_default();
        let renewed = Self::self_signed(self.issuer.key(), name, now, lifetime)?;
        let is_self_signed = old.issued_by(old);
        if !is_self_signed || !old.issued_by(&renewed.certificate) {
            return Err(Error::UnusableName { subject: old.subject.clone() });
        }
        Ok(renewed)
    }

    fn self_signed(
        key: &KeyPair,
        common_name: &str,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<Self, Error> {
        let certificate =
            ca_parameters(common_name, now, lifetime)?.self_signed(key).map_err(generate_error)?;
        let key_pem = key.serialize_pem();
        Self::from_pem(certificate.pem().as_bytes(), key_pem.as_bytes())
    }

    /// Creates an intermediate CA below this one, with a new key. Tests use it in the place of cert-manager.
    pub fn issue_intermediate(
        &self,
        common_name: &str,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<Self, Error> {
        let key = KeyAlgorithm::default().generate()?;
        let params = ca_parameters(common_name, now, lifetime)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(generate_error)?;
        let chain = certificate.pem() + &self.intermediates;
        Self::from_pem(chain.as_bytes(), key.serialize_pem().as_bytes())
    }

    /// Loads a CA from PEM text (`tls.crt` and `tls.key` of its Secret). The first certificate is that of the CA, and the
    /// intermediate CAs above it may follow. Fails if it is no CA or the key does not belong to it, but not if it has expired.
    pub fn from_pem(certificate: &[u8], key: &[u8]) -> Result<Self, Error> {
        let parsed = Certificate::from_pem(certificate)?;
        if !parsed.is_ca {
            return Err(Error::NotCa { subject: parsed.subject });
        }
        let pair = read_key(key).map_err(Error::BadKey)?;
        if !parsed.has_key(&pair) {
            return Err(Error::KeyMismatch);
        }
        let der = rustls::pki_types::CertificateDer::from(parsed.der.to_vec());
        let issuer = Issuer::from_ca_cert_der(&der, pair).map_err(malformed)?;
        let key_pem = Secret::new(key);
        let certificate_pem = parsed.to_pem();
        let chain =
            if parsed.is_root() { Vec::new() } else { whole_chain(certificate_pem.as_bytes(), certificate) };
        let end = first_to_expire(&chain).map_or(parsed.not_after, |first| first.not_after);
        let intermediates = String::from_utf8_lossy(&chain).into_owned();
        let ca = Self { certificate: parsed, certificate_pem, intermediates, end, key_pem, issuer };
        ca.check_name_encoding()?;
        Ok(ca)
    }

    /// Issues a test certificate, to check that rcgen encodes the name of this CA exactly as the CA's certificate does. TLS
    /// libraries compare issuer and subject byte by byte, so peers would otherwise refuse every certificate of this CA.
    fn check_name_encoding(&self) -> Result<(), Error> {
        let probe =
            self.issue_client::<&str>("probe", &[], Timestamp::UNIX_EPOCH, Duration::from_secs(7200))?;
        if !Certificate::from_pem(&probe.chain)?.issued_by(&self.certificate) {
            return Err(Error::UnusableName { subject: self.certificate.subject.clone() });
        }
        Ok(())
    }

    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the CA's own certificate, without those above it.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    pub fn key_pem(&self) -> &Secret {
        &self.key_pem
    }

    /// Cuts `lifetime` so that a certificate which is issued `now` does not outlive this CA.
    ///
    /// # Errors
    /// Fails with [`Error::CaExpired`] if no time is left.
    pub fn limit_lifetime(&self, now: Timestamp, lifetime: Duration) -> Result<Duration, Error> {
        let time_left = Duration::try_from(self.end.duration_since(now)).unwrap_or_default();
        if time_left.is_zero() {
            return Err(Error::CaExpired { end: self.end });
        }
        Ok(lifetime.min(time_left))
    }

    /// Returns true if a certificate names this CA as its issuer. The signature is not checked.
    pub fn has_issued(&self, certificate: &Certificate) -> bool {
        certificate.issued_by(&self.certificate)
    }

    /// Issues a server certificate for DNS names and IP addresses. The first one is also the common name.
    pub fn issue_server<S: AsRef<str>>(
        &self,
        names: &[S],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<TlsCredentials, Error> {
        let hosts: Vec<String> = names.iter().map(|name| name.as_ref().to_owned()).collect();
        let common_name = hosts.first().map_or("server", String::as_str);
        let key = KeyAlgorithm::default();
        let leaf = CertificateSpec { common_name, hosts: &hosts, usage: Usage::Server, mark: None, key };
        self.issue(&leaf, now, lifetime)
    }

    /// Generates a key, and issues a client certificate for `CN=name`, with `uris` (such as SPIFFE IDs) as subject
    /// alternative names. Unless one of them is a `tiphys:` URI, the certificate is not restricted to a purpose.
    pub fn issue_client<S: AsRef<str>>(
        &self,
        name: &str,
        uris: &[S],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<TlsCredentials, Error> {
        self.sign(client_parameters(name, uris, now, lifetime)?, &KeyAlgorithm::default().generate()?)
    }

    /// Generates a key, and issues the certificate that `leaf` describes for it. Unlike in `sign_request`, its lifetime is
    /// not cut to that of the CA.
    pub fn issue(
        &self,
        leaf: &CertificateSpec<'_>,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<TlsCredentials, Error> {
        let mut params = parameters(leaf.common_name, now, lifetime)?;
        params.subject_alt_names = leaf.hosts.iter().map(|name| host_name(name)).collect::<Result<_, _>>()?;
        if let Some(mark) = leaf.mark {
            params.subject_alt_names.push(SanType::URI(ia5(&mark.to_string())?));
        }
        params.extended_key_usages = vec![match leaf.usage {
            Usage::Server => ExtendedKeyUsagePurpose::ServerAuth,
            Usage::Client => ExtendedKeyUsagePurpose::ClientAuth,
        }];
        self.sign(params, &leaf.key.generate()?)
    }

    /// Issues the successor of `old`, with its common name, host names and purpose, and with a new key of the same type. It
    /// expires no later than this CA. The caller must check that `old` deserves a renewal.
    pub fn renew(
        &self,
        old: &Certificate,
        usage: Usage,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<TlsCredentials, Error> {
        let mut hosts = old.dns_names.clone();
        hosts.extend(old.addresses.iter().map(ToString::to_string));
        let common_name = old.common_name.as_deref().unwrap_or_default();
        let key = KeyAlgorithm::like(old.public_key);
        let leaf = CertificateSpec { common_name, hosts: &hosts, usage, mark: old.mark, key };
        self.issue(&leaf, now, self.limit_lifetime(now, lifetime)?)
    }

    /// Signs a certificate for `key`. Returns it together with that key, and with this CA's certificate as the CA bundle.
    fn sign(&self, mut params: CertificateParams, key: &KeyPair) -> Result<TlsCredentials, Error> {
        // Written explicitly (`CA:FALSE`), because some Go tools warn if the extension is missing.
        params.is_ca = IsCa::ExplicitNoCa;
        let certificate = self.sign_public_key(params, key)?;
        Ok(TlsCredentials::new(certificate, key.serialize_pem(), self.certificate_pem.as_str()))
    }

    /// Signs a certificate for a public key, and returns it in PEM, followed by the intermediate CAs. It cannot sign others.
    fn sign_public_key(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<String, Error> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let certificate = params.signed_by(key, &self.issuer).map_err(generate_error)?;
        Ok(certificate.pem() + &self.intermediates)
    }
}

/// Reads a private key in PEM, or returns why it cannot sign.
fn read_key(key: &[u8]) -> Result<KeyPair, String> {
    let der = pem::private_key(key).map_err(|error| error.to_string())?;
    KeyPair::try_from(&der).map_err(|error| error.to_string())
}

fn generate_error(error: rcgen::Error) -> Error {
    Error::Generate(error.to_string())
}

fn malformed(error: impl std::fmt::Display) -> Error {
    Error::Malformed(error.to_string())
}

/// Returns rcgen's default parameters with the subject `CN=common_name`.
fn named_parameters(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

/// Returns the parameters of a certificate for `CN=common_name` that is valid from shortly before `now` for `lifetime`.
fn parameters(common_name: &str, now: Timestamp, lifetime: Duration) -> Result<CertificateParams, Error> {
    let mut params = named_parameters(common_name);
    let start = now.saturating_sub(BACKDATE).map_err(|_| Error::InvalidValidity)?.max(Timestamp::UNIX_EPOCH);
    let end = now.checked_add(lifetime).map_err(|_| Error::InvalidValidity)?;
    // rcgen expects times of the `time` crate. Adding to its epoch avoids a dependency on that crate.
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let since_epoch = |time: Timestamp| Duration::from_secs(u64::try_from(time.as_second()).unwrap_or(0));
    params.not_before = epoch + since_epoch(start);
    params.not_after = epoch + since_epoch(end);
    Ok(params)
}

fn ca_parameters(common_name: &str, now: Timestamp, lifetime: Duration) -> Result<CertificateParams, Error> {
    let mut params = parameters(common_name, now, lifetime)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    Ok(params)
}

fn client_parameters<S: AsRef<str>>(
    name: &str,
    uris: &[S],
    now: Timestamp,
    lifetime: Duration,
) -> Result<CertificateParams, Error> {
    let mut params = parameters(name, now, lifetime)?;
    for uri in uris {
        params.subject_alt_names.push(SanType::URI(ia5(uri.as_ref())?));
    }
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    Ok(params)
}

/// Converts a name to the ASCII string type of X.509, in which subject alternative names are stored.
fn ia5(name: &str) -> Result<rcgen::string::Ia5String, Error> {
    name.try_into().map_err(|e: rcgen::Error| Error::BadName { name: name.into(), reason: e.to_string() })
}

/// Converts an IP address or a DNS name, which may begin with `*.`, to a subject alternative name.
fn host_name(name: &str) -> Result<SanType, Error> {
    if let Ok(address) = name.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(address));
    }
    let plain = name.strip_prefix("*.").unwrap_or(name);
    if rustls::pki_types::DnsName::try_from(plain).is_err() {
        return Err(Error::BadName { name: name.into(), reason: "neither a dns name nor an address".into() });
    }
    Ok(SanType::DnsName(ia5(name)?))
}

#[cfg(test)]
mod tests;
