//! X.509 certificates: creates CAs, issues certificates, reads and verifies them.

mod certificate;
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
pub use self::key::KeyAlgorithm;
pub use self::purpose::{Mark, Purpose, WrongPurpose};
pub use self::request::CertificateRequest;
pub use self::trust::{VerifyError, ca_certificates, verify_chain, verify_pinned};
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

/// Extended key usage of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Server,
    Client,
}

/// Contents of a certificate to issue.
#[derive(Clone, Debug)]
pub struct CertificateSpec<'a> {
    /// `CN` of the subject.
    pub common_name: &'a str,
    /// DNS names and IP addresses.
    pub hosts: &'a [String],
    pub usage: Usage,
    /// Purpose of a client certificate. `None`: everything.
    pub mark: Option<Mark>,
    pub key: KeyAlgorithm,
}

/// Certificate authority with its private key.
#[derive(Debug)]
pub struct Ca {
    certificate: Certificate,
    certificate_pem: String,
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

    /// The same CA with another period of validity. Name and key stay, so peers with the old certificate trust it, too.
    ///
    /// # Errors
    /// [`Error::UnusableName`] unless it has signed itself, and its subject is only a common name.
    pub fn with_validity(&self, now: Timestamp, lifetime: Duration) -> Result<Self, Error> {
        let own = &self.certificate;
        let name = own.common_name.as_deref().unwrap_or_default();
        let renewed = Self::self_signed(self.issuer.key(), name, now, lifetime)?;
        let is_same = own.issued_by(own) && own.issued_by(&renewed.certificate);
        if is_same { Ok(renewed) } else { Err(Error::UnusableName { subject: own.subject.clone() }) }
    }

    fn self_signed(
        key: &KeyPair,
        common_name: &str,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<Self, Error> {
        let mut params = parameters(common_name, now, lifetime)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        let certificate = params.self_signed(key).map_err(generate_error)?;
        let key_pem = key.serialize_pem();
        Self::from_pem(certificate.pem().as_bytes(), key_pem.as_bytes())
    }

    /// Loads a CA from PEM text (`tls.crt` and `tls.key` of its Secret).
    pub fn from_pem(certificate: &[u8], key: &[u8]) -> Result<Self, Error> {
        let parsed = Certificate::from_pem(certificate)?;
        if !parsed.is_ca {
            return Err(Error::NotCa { subject: parsed.subject });
        }
        let key_der = pem::private_key(key).map_err(|e| Error::BadKey(e.to_string()))?;
        let pair = KeyPair::try_from(&key_der).map_err(|e| Error::BadKey(e.to_string()))?;
        if !parsed.has_key(&pair) {
            return Err(Error::KeyMismatch);
        }
        let der = rustls::pki_types::CertificateDer::from(parsed.der.to_vec());
        let issuer = Issuer::from_ca_cert_der(&der, pair).map_err(malformed)?;
        let key_pem = Secret::new(key);
        let ca = Self { certificate_pem: parsed.to_pem(), certificate: parsed, key_pem, issuer };
        ca.check_name_encoding()?;
        Ok(ca)
    }

    /// TLS libraries compare issuer and subject byte by byte. If rcgen encodes the name of this CA differently, peers
    /// would refuse every certificate that it issues. A test certificate finds this at once.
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

    /// The CA certificate, which peers get as `ca.crt`.
    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    pub fn key_pem(&self) -> &Secret {
        &self.key_pem
    }

    /// Compares only names, not the signature.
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

    /// Issues a client certificate for `CN=name`, with `uris` (such as SPIFFE IDs) as subject alternative names.
    pub fn issue_client<S: AsRef<str>>(
        &self,
        name: &str,
        uris: &[S],
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<TlsCredentials, Error> {
        self.sign(client_parameters(name, uris, now, lifetime)?, &KeyAlgorithm::default().generate()?)
    }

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

    fn sign(&self, mut params: CertificateParams, key: &KeyPair) -> Result<TlsCredentials, Error> {
        // Written explicitly (`CA:FALSE`), because some Go tools warn if the extension is missing.
        params.is_ca = IsCa::ExplicitNoCa;
        let certificate = self.sign_public_key(params, key)?;
        Ok(TlsCredentials::new(certificate, key.serialize_pem(), self.certificate_pem.as_str()))
    }

    /// Returns a certificate in PEM that is not a CA.
    fn sign_public_key(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<String, Error> {
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer).map_err(generate_error)?.pem())
    }
}

fn generate_error(error: rcgen::Error) -> Error {
    Error::Generate(error.to_string())
}

fn malformed(error: impl std::fmt::Display) -> Error {
    Error::Malformed(error.to_string())
}

/// The default parameters with the subject `CN=common_name`.
fn named_parameters(common_name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params
}

fn parameters(common_name: &str, now: Timestamp, lifetime: Duration) -> Result<CertificateParams, Error> {
    let mut params = named_parameters(common_name);
    let start = now.saturating_sub(BACKDATE).map_err(|_| Error::InvalidValidity)?.max(Timestamp::UNIX_EPOCH);
    let end = now.checked_add(lifetime).map_err(|_| Error::InvalidValidity)?;
    // rcgen expects times of the `time` crate. Adding to its epoch avoids a dependency on that crate.
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    let at = |t: Timestamp| Duration::from_secs(u64::try_from(t.as_second()).unwrap_or(0));
    params.not_before = epoch + at(start);
    params.not_after = epoch + at(end);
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

fn ia5(name: &str) -> Result<rcgen::string::Ia5String, Error> {
    name.try_into().map_err(|e: rcgen::Error| Error::BadName { name: name.into(), reason: e.to_string() })
}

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
