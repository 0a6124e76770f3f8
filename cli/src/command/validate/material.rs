//! Checks certificates, keys and the Secrets that hold them, without I/O.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tiphys_core::security::blocklist::Revoked;
use tiphys_core::security::pki::{self, Ca, Certificate, Usage, VerifyError, verify_chain};
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::{self, ClientCertificate, Policy, ServerTls, TlsCredentials};
use tiphys_core::security::token;

use super::check::Check;
use super::finding::Findings;
use super::snapshot::Facts;
use crate::operator::names;
use crate::output::joined;

/// The commands that a finding suggests for a missing or unusable Secret.
#[derive(Clone, Copy)]
pub(super) struct SecretRemedies {
    /// The command that creates the Secret, without backquotes.
    pub(super) make: &'static str,
    /// A text that says how to replace the Secret, with commands in backquotes.
    pub(super) remake: &'static str,
}

/// The CA with which a peer verifies a certificate.
#[derive(Clone, Copy)]
pub(super) struct Trust<'a> {
    /// The trusted CA certificates, in PEM.
    pub(super) ca: &'a [u8],
    /// The words for this CA in a message, such as "the CA of the control plane".
    pub(super) ca_name: &'a str,
    /// Whether the peer expects a server's certificate or a client's.
    pub(super) usage: Usage,
}

/// A certificate that expires within this many seconds gets a warning.
const EXPIRY_WARNING_SECONDS: i64 = 14 * 24 * 60 * 60;

/// Checks that the Secret `name` exists, and holds a certificate that is valid now with its matching key. `owner` says in
/// messages whose certificate it is. Returns the certificate if it can be read, even if it has problems. If the user may not list
/// Secrets, it reports nothing.
pub(super) fn check_key_pair(
    findings: &mut Findings<'_>,
    name: &str,
    owner: &str,
    SecretRemedies { make, remake }: SecretRemedies,
) -> Option<Certificate> {
    let facts = findings.facts;
    let at = format!("Secret {}/{name} ({owner})", facts.namespace);
    let Some(secret) = facts.secrets.as_ref()?.get(name) else {
        findings.error(
            Check::SecretMissing,
            format!("{at} does not exist"),
            format!("create it with `{make}`"),
        );
        return None;
    };

    let data = secret.data.as_ref();
    let mut missing = vec!["tls.crt", "tls.key"];
    missing.retain(|key| data.and_then(|data| data.get(*key)).is_none_or(|value| value.0.is_empty()));
    if !missing.is_empty() {
        let has = joined(data.into_iter().flatten().map(|(key, _)| key), "nothing");
        let remedy =
            format!("store certificate and key as tls.crt and tls.key in PEM, or replace it with {remake}");
        findings.error(
            Check::SecretKeys,
            format!("{at} lacks {}; it has {has}", missing.join(" and ")),
            remedy,
        );
        return None;
    }

    let chain = facts.secret_entry(name, &["tls.crt"])?;
    let key = facts.secret_entry(name, &["tls.key"])?;
    let certificate = match Certificate::from_pem(chain) {
        Ok(certificate) => certificate,
        Err(error) => {
            findings.error(
                Check::CertificateUnreadable,
                format!("the certificate in {at} cannot be read: {error}"),
                format!("store it in PEM, or replace it with {remake}"),
            );
            return None;
        }
    };
    check_key(findings, chain, key, &at, remake);
    check_validity(findings, &certificate, &format!("the certificate in {at}"), remake);
    Some(certificate)
}

/// Checks that TLS can use `key`, and that it belongs to the certificate in `chain`. `at` names their Secret in messages.
fn check_key(findings: &mut Findings<'_>, chain: &[u8], key: &[u8], at: &str, remake: &str) {
    let credentials = TlsCredentials::new(chain, Secret::new(key), Vec::new());
    let policy = Policy { client_certificate: ClientCertificate::None, ..Policy::default() };
    match ServerTls::new(&credentials, policy) {
        Ok(_) => {}
        Err(tls::Error::KeyMismatch) => findings.error(
            Check::KeyMismatch,
            format!("the key in {at} does not belong to its certificate"),
            format!("store a matching pair, or replace it with {remake}"),
        ),
        Err(error) => findings.error(
            Check::KeyUnreadable,
            format!("the key in {at} cannot be used: {error}"),
            format!("store an unencrypted key in PEM, or replace it with {remake}"),
        ),
    }
}

/// Reports a certificate that has expired or is not valid yet as an error, and one that expires soon as a warning.
/// The messages begin with `what`, and `remake` says how to replace the certificate.
pub(super) fn check_validity(
    findings: &mut Findings<'_>,
    certificate: &Certificate,
    what: &str,
    remake: &str,
) {
    let Certificate { not_before, not_after, .. } = certificate;
    let left = not_after.as_second() - findings.now.as_second();
    let renew = format!("renew it: {remake}");
    if left < 0 {
        findings.error(Check::CertificateExpired, format!("{what} expired at {not_after}"), renew);
    } else if findings.now < *not_before {
        findings.error(
            Check::CertificateNotYetValid,
            format!("{what} is not valid before {not_before}"),
            format!("check the clocks of both machines, or {renew}"),
        );
    } else if expires_soon(certificate, findings.now) {
        let days = left / (24 * 60 * 60);
        findings.warn(Check::CertificateExpires, format!("{what} expires in {days} days"), renew);
    }
}

/// Returns true within `EXPIRY_WARNING_SECONDS` of a certificate's expiry, or from the time of its alert if that is earlier, as it
/// is for a root CA.
fn expires_soon(certificate: &Certificate, now: Timestamp) -> bool {
    certificate.not_after.as_second() - now.as_second() < EXPIRY_WARNING_SECONDS || certificate.due() < now
}

/// Checks that a peer with the CA in `trust` accepts the certificate in `chain`, which the messages call `what`. Problems with
/// its dates are left to [`check_validity`], and nothing is reported if the chain or the CA cannot be parsed.
pub(super) fn check_trusted(
    findings: &mut Findings<'_>,
    chain: &[u8],
    what: &str,
    trust: Trust<'_>,
    remake: &str,
) {
    let Trust { ca, ca_name, usage } = trust;
    let anew = format!("issue a new one with {remake}");
    match verify_chain(chain, ca, usage, findings.now) {
        Ok(Ok(()) | Err(VerifyError::Expired | VerifyError::NotYetValid)) | Err(_) => {}
        Ok(Err(VerifyError::UnknownIssuer)) => findings.error(
            Check::CaMismatch,
            format!("{what} is not signed by {ca_name}"),
            format!("{anew}, or distribute the right CA with `pki propagate --force`"),
        ),
        Ok(Err(VerifyError::WrongUsage)) => findings.error(
            Check::CertificateUsage,
            format!("{what} is for the other side of a connection (extended key usage)"),
            anew,
        ),
        Ok(Err(other)) => findings.error(
            Check::CertificateRefused,
            format!("{what} is rejected by a peer with {ca_name}: {other}"),
            anew,
        ),
    }
}

/// Checks the CA certificates in a Secret, and returns them in PEM. While a CA is being replaced, there are several. Returns
/// `None` if the Secret is missing or has no CA certificate, and without a finding if the user may not list Secrets.
pub(super) fn check_ca(
    findings: &mut Findings<'_>,
    name: &str,
    SecretRemedies { make, remake }: SecretRemedies,
) -> Option<Vec<u8>> {
    let facts = findings.facts;
    let at = format!("Secret {}/{name} (CA)", facts.namespace);
    if !facts.secrets.as_ref()?.contains_key(name) {
        findings.error(
            Check::SecretMissing,
            format!("{at} does not exist"),
            format!("create it with `{make}`"),
        );
        return None;
    }
    let Some(pem) = facts.secret_entry(name, &["ca.crt", "tls.crt"]) else {
        let remedy = format!("store the CA's certificate in PEM as ca.crt, or replace it: {remake}");
        findings.error(Check::SecretKeys, format!("{at} has neither ca.crt nor tls.crt"), remedy);
        return None;
    };

    let mut all = match Certificate::all_from_pem(pem) {
        Ok(all) if !all.is_empty() => all,
        unusable => {
            let why =
                unusable.map_or_else(|error| error.to_string(), |_| "it holds no certificate".to_owned());
            findings.error(
                Check::CertificateUnreadable,
                format!("the certificate in {at} cannot be read: {why}"),
                format!("store the CA's certificate in PEM, or replace it: {remake}"),
            );
            return None;
        }
    };

    all.retain(|certificate| certificate.is_ca);
    match all.as_slice() {
        [] => {
            findings.error(
                Check::CaNotCa,
                format!("the certificate in {at} is not a CA certificate: it cannot have signed others"),
                format!("store the certificate of the CA itself, or replace it: {remake}"),
            );
            return None;
        }
        [only] => check_validity(findings, only, &format!("the CA in {at}"), remake),
        several => check_bundle(findings, several, &at, remake),
    }
    facts.authorities(name)
}

/// Checks the dates of several CAs in one Secret. While a CA is being replaced, one valid CA is enough, and an expired one
/// only gets a warning.
fn check_bundle(findings: &mut Findings<'_>, all: &[Certificate], at: &str, remake: &str) {
    let now = findings.now;
    let lasts = |ca: &Certificate| ca.is_valid_at(now) && !expires_soon(ca, now);
    if !all.iter().any(lasts) {
        let begun = all.iter().filter(|ca| now >= ca.not_before);
        // If none is valid yet, report the first.
        if let Some(longest) = begun.max_by_key(|ca| ca.not_after).or_else(|| all.first()) {
            let what =
                format!("the CA {} in {at}, the last of {} CAs to expire,", longest.subject, all.len());
            check_validity(findings, longest, &what, remake);
        }
    }

    let expired: Vec<&str> =
        all.iter().filter(|ca| ca.not_after < now).map(|ca| ca.fingerprint.as_str()).collect();
    if !expired.is_empty() && expired.len() < all.len() {
        let what = format!("of the {} CAs in {at}, these have expired: {}", all.len(), expired.join(", "));
        findings.warn(Check::CertificateExpired, what, "remove them from ca.crt: they are no longer used");
    }
}

/// Checks the key of the CA, which signs certificates for agents that join and for `pki issue`. The key is optional,
/// because it may be kept outside of the cluster.
pub(super) fn check_ca_key(findings: &mut Findings<'_>, name: &str, remedies: SecretRemedies) {
    let facts = findings.facts;
    let Some(key) = facts.secret_entry(name, &["tls.key"]) else { return };
    let at = format!("Secret {}/{name} (CA)", facts.namespace);
    let remedy = "store the key that belongs to tls.crt as tls.key in PEM, or remove tls.key if the key is kept elsewhere: \
                  until then no certificates can be issued, and no agent can join";
    let Some(certificate) = facts.secret_entry(name, &["tls.crt"]) else {
        let what = format!("{at} has tls.key, but no tls.crt to sign with");
        return findings.error(Check::SecretKeys, what, remedy);
    };

    // If the Secret has no ca.crt, tls.crt is also the trusted CA, so `check_ca` has reported its problems already.
    let is_checked = facts.secret_entry(name, &["ca.crt"]).is_none();
    let (check, what) = match Ca::from_pem(certificate, key) {
        Ok(ca) if !is_checked => {
            let what = format!("the CA that signs, tls.crt in {at},");
            return check_validity(findings, ca.certificate(), &what, remedies.remake);
        }
        Err(pki::Error::KeyMismatch) => {
            (Check::KeyMismatch, format!("the key in {at} does not belong to its certificate"))
        }
        Err(pki::Error::BadKey(why)) => {
            (Check::KeyUnreadable, format!("the key in {at} cannot be read: {why}"))
        }
        Err(error) if !is_checked => {
            (Check::CertificateUnreadable, format!("{at} cannot sign certificates: {error}"))
        }
        _ => return,
    };
    findings.error(check, what, remedy);
}

/// Checks that the Secret `name` exists, and holds a usable JWT signing key. If the user may not list Secrets, it reports
/// nothing.
pub(super) fn check_signing_key(findings: &mut Findings<'_>, name: &str) {
    let facts = findings.facts;
    let at = format!("Secret {}/{name} (JWT signing key)", facts.namespace);
    let Some(secrets) = &facts.secrets else { return };
    if !secrets.contains_key(name) {
        let remedy = "create it with `jwt create-key`";
        return findings.error(Check::JwtMissing, format!("{at} does not exist"), remedy);
    }
    let Some(key) = facts.secret_entry(name, names::JWT_KEYS) else {
        let remedy = "create a new key with `jwt create-key --upsert`";
        return findings.error(Check::JwtMissing, format!("{at} has no {}", names::JWT_KEY), remedy);
    };
    if let Err(error) = token::inspect_key(&Secret::new(key)) {
        let remedy = "create a new key with `jwt create-key --upsert`; agents log in again then";
        findings.error(Check::JwtUnusable, format!("{at} cannot be used: {error}"), remedy);
    }
}

/// Reports a certificate that is on the control plane's blocklist. The message calls it `what`.
pub(super) fn check_not_blocked(
    findings: &mut Findings<'_>,
    control: &Facts,
    certificate: &Certificate,
    what: &str,
) {
    let listed = control.config_map(names::BLOCKLIST).into_iter().flat_map(BTreeMap::keys);
    let mut listed = listed.filter_map(|key| Revoked::parse(key));
    if let Some(entry) = listed.find(|entry| entry.includes(&certificate.into())) {
        findings.error(
            Check::CertificateBlocked,
            format!("{what} is on the control plane's blocklist and is rejected"),
            format!("issue a new certificate, or unblock it with `blocklist tls remove {entry}`"),
        );
    }
}
