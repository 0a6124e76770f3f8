//! JWTs that identify an agent after it has authenticated.
//!
//! They are signed with RS512, as in argocd-agent. Only principals verify them, so Tiphys' own agents get tokens with
//! HS512, whose signatures take microseconds. With a 4096-bit RSA key, one CPU core signs only 130 tokens in a second.
//!
//! An access token authorises RPCs for five minutes. A refresh token gets new access tokens for a day. The claims are
//! the same as in `argocd-agent`, because its agents and principals use the same tokens. `now` is an argument, so that
//! tests can check expiry without waiting.

mod key_info;
mod key_set;

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, Header, Validation};
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tiphys_model::agent::{AgentName, Mode};
use tiphys_model::timing::ACCESS_TOKEN_LIFETIME;
use tokio::sync::watch;

pub use self::key_info::{KeyInfo, inspect_key};
use self::key_set::KeySet;
use super::secret::Secret;

/// The `iss` claim of all tokens. The principals of argocd-agent write and expect the same.
pub const ISSUER: &str = "argocd-agent-server";
pub const REFRESH_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// When an agent refreshes its access token, it also gets a new refresh token if the present one expires sooner than this.
pub const REFRESH_RENEWAL: Duration = Duration::from_secs(10 * 60);

const RESOURCE_PROXY: &str = "resource-proxy";
/// A token is accepted this long before its `nbf` claim, because the clock of the replica that issued it may be ahead.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(30);
/// Tokens with more bytes than this are refused without parsing. Real ones have about a kilobyte.
const MAX_LENGTH: usize = 16 * 1024;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("token is malformed: {0}")]
    Malformed(String),
    #[error("token is signed with {0}, only RS512 and HS512 are accepted")]
    Algorithm(String),
    #[error("token has a bad signature: it was not issued by this principal or its key has been replaced")]
    Signature,
    #[error("token expired at {0}")]
    Expired(Timestamp),
    #[error("token is not valid before {0}: clocks may differ")]
    NotYetValid(Timestamp),
    #[error("token is for {found:?}, not for {expected:?}")]
    Audience { expected: String, found: Vec<String> },
    #[error("token was issued by {found:?}, not by {expected:?}")]
    Issuer { expected: String, found: String },
    #[error("token has a bad subject: {0}")]
    Subject(String),
    #[error(
        "signing key cannot be used: {0} (expected an RSA key of at least 2048 bits, PEM, PKCS#8 or PKCS#1)"
    )]
    Key(String),
    #[error("cannot sign: {0}")]
    Sign(String),
}

/// The agent that a token identifies. It is written as JSON into the `sub` claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    #[serde(rename = "clientID")]
    pub agent: AgentName,
    /// The mode that the agent declared when it authenticated.
    pub mode: Mode,
}

/// The agent and the expiry of a token that has been verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VerifiedToken {
    pub subject: Subject,
    pub expires: Timestamp,
}

/// The tokens that an agent receives when it logs in or refreshes its access token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenPair {
    pub access: String,
    /// A new refresh token, or `None` if the agent's current one can still be used for a while.
    pub refresh: Option<String>,
}

/// The purpose of a token that one principal issues for the other principals of the same control plane: to vouch for its
/// identity, to connect to them, or to vouch for a site's term or a run's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrincipalToken {
    /// The token vouches for the address and the certificate that its issuer publishes. It does not expire.
    Identity,
    /// The token lets its issuer connect to another principal. It expires after five minutes.
    Access,
    /// The token vouches for the term of the issuer's site, a number that grows with each failover to a standby. It does not
    /// expire.
    Term,
    /// The token vouches for the digest of the record of a remote command's run. It does not expire.
    Run,
}

impl PrincipalToken {
    fn audience(self) -> &'static str {
        match self {
            Self::Identity => "principal-identity",
            Self::Access => "principal-access",
            Self::Term => "site-term",
            Self::Run => "run",
        }
    }
}

/// Issues and verifies tokens. Clones share the keys.
#[derive(Clone)]
pub struct Issuer {
    keys: Arc<RwLock<KeySet>>,
    /// Counts how often the signing key has changed.
    rotations: Arc<watch::Sender<u64>>,
}

#[derive(Serialize)]
struct IssuedClaims<'a> {
    iss: &'static str,
    sub: &'a str,
    aud: [String; 1],
    #[serde(skip_serializing_if = "Option::is_none")]
    exp: Option<i64>,
    nbf: i64,
    iat: i64,
    jti: String,
}

#[derive(Deserialize)]
struct Claims {
    #[serde(default)]
    iss: String,
    #[serde(default)]
    sub: String,
    aud: Option<Audience>,
    exp: Option<f64>,
    nbf: Option<f64>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Many(Vec<String>),
}

impl Claims {
    fn audiences(&self) -> &[String] {
        match &self.aud {
            None => &[],
            Some(Audience::One(one)) => std::slice::from_ref(one),
            Some(Audience::Many(many)) => many,
        }
    }
}

impl Issuer {
    /// Creates an issuer named [`ISSUER`]. The first RSA key in the PEM text signs; tokens signed with one of the other
    /// keys are accepted too.
    pub fn from_pem(keys: &Secret) -> Result<Self, Error> {
        Ok(Self { keys: Arc::new(RwLock::new(KeySet::load(keys)?)), rotations: Arc::default() })
    }

    /// Generates an RSA key of `bits` (2048, 3072 or 4096) as PKCS#8 in PEM. Can take seconds: do not call it on an
    /// async thread.
    pub fn generate_key(bits: usize) -> Result<Secret, Error> {
        let size = match bits {
            2048 => rcgen::RsaKeySize::_2048,
            3072 => rcgen::RsaKeySize::_3072,
            4096 => rcgen::RsaKeySize::_4096,
            other => {
                return Err(Error::Sign(format!(
                    "rsa keys of {other} bits are not supported: use 2048, 3072 or 4096"
                )));
            }
        };
        let pair = rcgen::KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA512, size).map_err(unsignable)?;
        Ok(Secret::from(pair.serialize_pem()))
    }

    /// Creates an issuer with a new key, and returns both. Can take seconds: do not call it on an async thread.
    pub fn generate(bits: usize) -> Result<(Self, Secret), Error> {
        let key = Self::generate_key(bits)?;
        Ok((Self::from_pem(&key)?, key))
    }

    /// Signs with the first of these keys from now on. The previous keys are accepted for another [`REFRESH_LIFETIME`], but
    /// only in this process, and only eight keys in all. On error nothing changes.
    pub fn rotate(&self, keys: &Secret, now: Timestamp) -> Result<(), Error> {
        let newer = KeySet::load(keys)?;
        if self.keys.write().replace(newer, now) {
            self.rotations.send_modify(|rotations| *rotations = rotations.wrapping_add(1));
        }
        Ok(())
    }

    /// Returns a receiver that is notified when the signing key changes. Tokens that do not expire must then be issued again.
    pub fn rotations(&self) -> watch::Receiver<u64> {
        self.rotations.subscribe()
    }

    /// Issues an access token and a refresh token. Signing both takes about 15 ms of CPU time with a 4096-bit key, and
    /// 2 ms with a 2048-bit key: if many agents can connect at once, do not call it on an async thread.
    pub fn issue(&self, subject: &Subject, now: Timestamp) -> Result<TokenPair, Error> {
        self.issue_pair(Algorithm::RS512, subject, now)
    }

    /// Like [`Self::issue`], with signatures that only Tiphys' principals accept. Takes microseconds.
    pub fn issue_hmac(&self, subject: &Subject, now: Timestamp) -> Result<TokenPair, Error> {
        self.issue_pair(Algorithm::HS512, subject, now)
    }

    /// Issues a new access token for a refresh token. If the refresh token expires soon, it is renewed too. New tokens are
    /// always signed with RS512, which takes milliseconds, even if the refresh token has HS512.
    pub fn refresh(&self, refresh_token: &str, now: Timestamp) -> Result<(Subject, TokenPair), Error> {
        let VerifiedToken { subject, expires } = self.verify_refresh(refresh_token, now)?;
        let expires_soon = now.saturating_add(REFRESH_RENEWAL).is_ok_and(|soon| expires < soon);
        let tokens = if expires_soon {
            self.issue_pair(Algorithm::RS512, &subject, now)?
        } else {
            let access =
                self.sign_for_agent(Algorithm::RS512, "access", &subject, now, ACCESS_TOKEN_LIFETIME)?;
            TokenPair { access, refresh: None }
        };
        Ok((subject, tokens))
    }

    pub fn verify_access(&self, token: &str, now: Timestamp) -> Result<VerifiedToken, Error> {
        self.verify_subject("access", token, now)
    }

    pub fn verify_refresh(&self, token: &str, now: Timestamp) -> Result<VerifiedToken, Error> {
        self.verify_subject("refresh", token, now)
    }

    /// Issues a token with which Argo CD addresses `agent` at the resource proxy. It does not expire.
    pub fn issue_resource_proxy(&self, agent: &AgentName, now: Timestamp) -> Result<String, Error> {
        self.sign(Algorithm::RS512, RESOURCE_PROXY, agent.as_str(), now, None)
    }

    /// Verifies a token for the resource proxy, and returns the agent that it names.
    pub fn verify_resource_proxy(&self, token: &str, now: Timestamp) -> Result<AgentName, Error> {
        let claims = self.verify(RESOURCE_PROXY, token, now)?;
        AgentName::new(claims.sub).map_err(|e| Error::Subject(e.to_string()))
    }

    /// Issues a token for the other principals of this control plane. Only one for [`PrincipalToken::Access`] expires.
    pub fn issue_for_principals(
        &self,
        purpose: PrincipalToken,
        subject: &str,
        now: Timestamp,
    ) -> Result<String, Error> {
        let lifetime = (purpose == PrincipalToken::Access).then_some(ACCESS_TOKEN_LIFETIME);
        // The record of a run is signed again at each change, so it gets the fast algorithm.
        let algorithm = if purpose == PrincipalToken::Run { Algorithm::HS512 } else { Algorithm::RS512 };
        self.sign(algorithm, purpose.audience(), subject, now, lifetime)
    }

    /// Verifies a token that a principal has issued for `purpose` with any of the accepted keys, not only the current one,
    /// and returns its subject.
    pub fn verify_of_principal(
        &self,
        purpose: PrincipalToken,
        token: &str,
        now: Timestamp,
    ) -> Result<String, Error> {
        Ok(self.verify(purpose.audience(), token, now)?.sub)
    }

    /// Returns true if a token has an RS512 signature of the current signing key. Its claims are not checked.
    pub fn is_signed_by_current_key(&self, token: &str) -> bool {
        let current = self.keys.read().verification_key();
        current.is_some_and(|key| {
            token.len() <= MAX_LENGTH
                && jsonwebtoken::decode::<Claims>(token, &key, &signature_only(Algorithm::RS512)).is_ok()
        })
    }

    fn issue_pair(
        &self,
        algorithm: Algorithm,
        subject: &Subject,
        now: Timestamp,
    ) -> Result<TokenPair, Error> {
        let refresh = self.sign_for_agent(algorithm, "refresh", subject, now, REFRESH_LIFETIME)?;
        let access = self.sign_for_agent(algorithm, "access", subject, now, ACCESS_TOKEN_LIFETIME)?;
        Ok(TokenPair { access, refresh: Some(refresh) })
    }

    fn sign_for_agent(
        &self,
        algorithm: Algorithm,
        audience: &str,
        subject: &Subject,
        now: Timestamp,
        lifetime: Duration,
    ) -> Result<String, Error> {
        let subject = serde_json::to_string(subject).map_err(unsignable)?;
        self.sign(algorithm, audience, &subject, now, Some(lifetime))
    }

    /// Builds a token for `audience` and `subject`, and signs it with the current key. Without a `lifetime`, it never expires.
    fn sign(
        &self,
        algorithm: Algorithm,
        audience: &str,
        subject: &str,
        now: Timestamp,
        lifetime: Option<Duration>,
    ) -> Result<String, Error> {
        let end = lifetime.map(|lifetime| now.checked_add(lifetime)).transpose().map_err(unsignable)?;
        let claims = IssuedClaims {
            iss: ISSUER,
            sub: subject,
            aud: [format!("{ISSUER}-{audience}")],
            exp: end.map(Timestamp::as_second),
            nbf: now.as_second(),
            iat: now.as_second(),
            jti: uuid::Uuid::new_v4().to_string(),
        };
        let key = self.keys.read().signing_key(algorithm);
        let (key, id) = key.ok_or_else(|| unsignable("there is no signing key"))?;
        let header = Header { kid: Some(id), ..Header::new(algorithm) };
        jsonwebtoken::encode(&header, &claims, &key).map_err(unsignable)
    }

    /// Verifies an agent's access or refresh token, which must have an expiry, and parses its subject.
    fn verify_subject(&self, audience: &str, token: &str, now: Timestamp) -> Result<VerifiedToken, Error> {
        let claims = self.verify(audience, token, now)?;
        let expires = claims.exp.ok_or_else(|| Error::Malformed("no exp claim".into()))?;
        let subject = serde_json::from_str(&claims.sub).map_err(|e| Error::Subject(e.to_string()))?;
        Ok(VerifiedToken { subject, expires: claim_time(expires)? })
    }

    /// Verifies the signature, issuer, audience and validity period of a token, and returns its claims. The signature comes
    /// first, so that no claim of a forged token is trusted, or repeated in an error.
    fn verify(&self, audience: &str, token: &str, now: Timestamp) -> Result<Claims, Error> {
        if token.len() > MAX_LENGTH {
            return Err(Error::Malformed("too long".into()));
        }
        if token.split('.').count() != 3 {
            return Err(Error::Malformed("not three parts separated by dots".into()));
        }
        let header =
            jsonwebtoken::decode_header(token).map_err(|e| Error::Malformed(format!("header: {e}")))?;
        if !matches!(header.alg, Algorithm::RS512 | Algorithm::HS512) {
            return Err(Error::Algorithm(format!("{:?}", header.alg)));
        }
        let claims = self.decode(token, &header, now)?;

        if claims.iss != ISSUER {
            return Err(Error::Issuer { expected: ISSUER.to_owned(), found: claims.iss });
        }
        let expected = format!("{ISSUER}-{audience}");
        if !claims.audiences().contains(&expected) {
            return Err(Error::Audience { expected, found: claims.audiences().to_vec() });
        }

        if let Some(seconds) = claims.nbf {
            let not_before = claim_time(seconds)?;
            if now.saturating_add(MAX_CLOCK_SKEW).is_ok_and(|latest| latest < not_before) {
                return Err(Error::NotYetValid(not_before));
            }
        }
        if let Some(seconds) = claims.exp {
            let expiry = claim_time(seconds)?;
            if now >= expiry {
                return Err(Error::Expired(expiry));
            }
        }
        Ok(claims)
    }

    /// Returns the claims of a token if one of the accepted keys has signed it.
    fn decode(&self, token: &str, header: &Header, now: Timestamp) -> Result<Claims, Error> {
        // The algorithm decides about the kind of key, so that a public key is never used as a secret.
        let keys = self.keys.read().candidates(header.alg, header.kid.as_deref(), now);
        for key in &keys {
            match jsonwebtoken::decode::<Claims>(token, key, &signature_only(header.alg)) {
                Ok(data) => return Ok(data.claims),
                Err(e) if matches!(e.kind(), ErrorKind::InvalidSignature) => {}
                Err(e) => return Err(Error::Malformed(e.to_string())),
            }
        }
        Err(Error::Signature)
    }
}

impl std::fmt::Debug for Issuer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let keys = self.keys.read().len();
        f.debug_struct("Issuer").field("name", &ISSUER).field("keys", &keys).finish_non_exhaustive()
    }
}

/// Returns the settings with which jsonwebtoken checks only the signature. The claims are checked by this module, because
/// the library would read the system clock, and its errors have fewer details.
fn signature_only(algorithm: Algorithm) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.required_spec_claims.clear();
    validation.validate_exp = false;
    validation.validate_nbf = false;
    validation.validate_aud = false;
    validation
}

fn unsignable(error: impl std::fmt::Display) -> Error {
    Error::Sign(error.to_string())
}

fn claim_time(seconds: f64) -> Result<Timestamp, Error> {
    // `as` saturates, and saturated values are out of range for jiff.
    Timestamp::from_second(seconds as i64).map_err(|_| Error::Malformed("a timestamp is out of range".into()))
}

/// Returns true if a token has the algorithm of [`Issuer::issue_hmac`], which shows that a Tiphys principal issued it, and
/// not one of argocd-agent. False proves nothing, because Tiphys also issues tokens with RS512. The token is not verified.
pub fn is_of_tiphys(token: &str) -> bool {
    jsonwebtoken::decode_header(token).is_ok_and(|header| header.alg == Algorithm::HS512)
}

/// Reads the subject without verifying the token, for agents, which do not have the key.
pub fn unverified_subject(token: &str) -> Option<Subject> {
    serde_json::from_str(&unverified_claims(token)?.sub).ok()
}

/// Reads the number of the term in a [`PrincipalToken::Term`], without verifying the token.
pub fn unverified_term(token: &str) -> Option<u64> {
    unverified_claims(token)?.sub.parse().ok()
}

/// Returns true if a token has the audience of [`Issuer::issue_resource_proxy`]. The token is not verified, so this also
/// recognises one whose signing key has been replaced.
pub fn is_for_resource_proxy(token: &str) -> bool {
    let expected = format!("{ISSUER}-{RESOURCE_PROXY}");
    unverified_claims(token).is_some_and(|claims| claims.audiences().contains(&expected))
}

fn unverified_claims(token: &str) -> Option<Claims> {
    let claims = token.split('.').nth(1)?;
    let claims = base64::Engine::decode(&base64::engine::general_purpose::URL_SAFE_NO_PAD, claims).ok()?;
    serde_json::from_slice(&claims).ok()
}

#[cfg(test)]
mod tests;
