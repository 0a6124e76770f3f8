//! One-time token with which a cluster joins. It is created at the control plane and shown once.
//!
//! Format: `tiphys1.AGENT.ID.SECRET.CAS`. The control plane stores a hash of SECRET under ID. CAS is a hash of its CA
//! certificates: the agent uses it to verify the principal before it sends the secret.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use rustls::crypto::aws_lc_rs;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::pki::{self, Certificate};
use super::secret::Secret;
use crate::model::agent::{AgentName, InvalidName};

const PREFIX: &str = "tiphys1";
/// The length of a token's secret in bytes. A SHA-256 hash has the same length.
const SECRET_BYTES: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("join token is invalid or incomplete: expected tiphys1.AGENT.ID.SECRET.CAS")]
    Malformed,
    #[error(transparent)]
    BadName(#[from] InvalidName),
    #[error("cannot read the ca certificates: {0}")]
    InvalidCa(#[from] pki::Error),
    #[error("no ca certificate found")]
    NoCa,
    #[error("the system's random number generator failed")]
    NoRandom,
}

/// A one-time token with which one agent joins. `Display` writes all of it, including the secret, which `Debug` hides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinToken {
    /// Only an agent with this name can join with the token.
    pub agent: AgentName,
    /// Identifies the token at the control plane.
    pub id: String,
    pub secret: Secret,
    /// The hash of the control plane's CA certificates, as [`ca_hash`] computes it.
    pub ca_hash: String,
}

impl JoinToken {
    /// Creates a token for a control plane with these CA certificates (PEM).
    pub fn generate(agent: AgentName, authorities: &[u8]) -> Result<Self, Error> {
        let ca_hash = ca_hash(authorities)?;
        let random = aws_lc_rs::default_provider().secure_random;
        let mut id = [0; 5];
        random.fill(&mut id).map_err(|_| Error::NoRandom)?;
        let mut secret = [0; SECRET_BYTES];
        random.fill(&mut secret).map_err(|_| Error::NoRandom)?;
        Ok(Self { agent, id: hex::encode(id), secret: BASE64.encode(secret).into(), ca_hash })
    }

    /// Returns the hash of the token's secret, which is all that the control plane stores of it.
    pub fn secret_hash(&self) -> String {
        hash_secret(self.secret.expose())
    }
}

/// Returns the SHA-256 of a token's secret in lower-case hex. The secret is random and long, so it needs no salt.
pub fn hash_secret(secret: &[u8]) -> String {
    hex::encode(Sha256::digest(secret))
}

/// Compares two hashes in constant time.
pub fn is_same_hash(one: &str, other: &str) -> bool {
    one.as_bytes().ct_eq(other.as_bytes()).into()
}

/// Checks the format of a token ID: ten lower-case hex digits.
pub fn is_token_id(text: &str) -> bool {
    text.len() == 10 && text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b))
}

/// Computes a hash of the CA certificates in a PEM text. Their order and duplicates make no difference. Intermediate CAs are
/// left out, so that a token stays valid when they are renewed.
///
/// # Errors
/// Fails if the text has no certificate, or one that cannot be read.
pub fn ca_hash(pem: &[u8]) -> Result<String, Error> {
    hash_of_all(&pki::roots(pem))
}

/// Returns those of the CA certificates in a PEM text for which a token's `hash` vouches, or `None` if it does not match them.
///
/// # Errors
/// Fails like [`ca_hash`].
pub fn verified_cas(pem: &[u8], hash: &str) -> Result<Option<Vec<u8>>, Error> {
    // The hash in a token of c79e909e includes the intermediate CAs.
    for cas in [pki::roots(pem), pem.to_vec()] {
        if is_same_hash(&hash_of_all(&cas)?, hash) {
            return Ok(Some(cas));
        }
    }
    Ok(None)
}

fn hash_of_all(pem: &[u8]) -> Result<String, Error> {
    let mut fingerprints: Vec<String> =
        Certificate::all_from_pem(pem)?.into_iter().map(|certificate| certificate.fingerprint).collect();
    if fingerprints.is_empty() {
        return Err(Error::NoCa);
    }
    fingerprints.sort_unstable();
    fingerprints.dedup();
    Ok(BASE64.encode(Sha256::digest(fingerprints.concat().as_bytes())))
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let secret = self.secret.expose_str().unwrap_or_default();
        write!(f, "{PREFIX}.{}.{}.{secret}.{}", self.agent, self.id, self.ca_hash)
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parts: Vec<&str> = text.trim().split('.').collect();
        let [PREFIX, agent, id, secret, authorities] = parts[..] else { return Err(Error::Malformed) };
        let is_hash = |text: &str| BASE64.decode(text).is_ok_and(|bytes| bytes.len() == SECRET_BYTES);
        if !is_token_id(id) || !is_hash(secret) || !is_hash(authorities) {
            return Err(Error::Malformed);
        }
        Ok(Self {
            agent: AgentName::new(agent)?,
            id: id.to_owned(),
            secret: Secret::from(secret),
            ca_hash: authorities.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use jiff::Timestamp;

    use super::*;
    use crate::security::pki::Ca;

    fn ca(name: &str) -> String {
        let ca = Ca::generate(name, Timestamp::UNIX_EPOCH, Duration::from_secs(3600)).unwrap();
        ca.certificate_pem().to_owned()
    }

    #[test]
    fn token_survives_round_trip_but_no_truncation() {
        let token = JoinToken::generate(AgentName::new("edge-1").unwrap(), ca("a").as_bytes()).unwrap();
        let text = token.to_string();
        assert_eq!(text.parse::<JoinToken>().unwrap(), token);
        assert_eq!(format!(" {text}\n").parse::<JoinToken>().unwrap(), token);
        for end in 0..text.len() {
            assert!(text[..end].parse::<JoinToken>().is_err(), "{}", &text[..end]);
        }
        for wrong in ["", "tiphys1", "tiphys2.a.b.c.d", &text.replacen("edge-1", "Edge", 1)] {
            assert!(wrong.parse::<JoinToken>().is_err(), "{wrong}");
        }
        assert!(!format!("{token:?}").contains(token.secret.expose_str().unwrap()), "Debug shows the secret");
        assert_ne!(
            JoinToken::generate(token.agent.clone(), ca("a").as_bytes()).unwrap().secret,
            token.secret
        );
    }

    #[test]
    fn ca_hash_ignores_order_and_duplicates() {
        let (one, other) = (ca("a"), ca("b"));
        let both = ca_hash(format!("{one}{other}").as_bytes()).unwrap();
        assert_eq!(ca_hash(format!("{other}{one}{one}").as_bytes()).unwrap(), both);
        assert_ne!(ca_hash(one.as_bytes()).unwrap(), both);
        assert!(matches!(ca_hash(b""), Err(Error::NoCa)));
    }

    #[test]
    fn token_outlasts_renewal_of_intermediate_ca() {
        let hour = Duration::from_secs(3600);
        let root = Ca::generate("root", Timestamp::UNIX_EPOCH, hour).unwrap();
        let bundle = || {
            let signer = root.issue_intermediate("signer", Timestamp::UNIX_EPOCH, hour).unwrap();
            [root.certificate_pem(), signer.certificate_pem()].concat().into_bytes()
        };
        let (before, after) = (bundle(), bundle());
        let hash = ca_hash(&before).unwrap();
        assert_eq!(verified_cas(&after, &hash).unwrap().unwrap(), root.certificate_pem().as_bytes());
        assert_eq!(verified_cas(ca("root").as_bytes(), &hash).unwrap(), None);

        let of_earlier_release = hash_of_all(&before).unwrap();
        assert_eq!(verified_cas(&before, &of_earlier_release).unwrap().unwrap(), before);
    }

    #[test]
    fn hashes_are_compared_completely() {
        assert!(is_same_hash("ab", "ab") && is_same_hash("", ""));
        assert!(!is_same_hash("ab", "ac") && !is_same_hash("ab", "abc") && !is_same_hash("ab", ""));
    }
}
