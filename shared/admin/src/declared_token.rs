//! Join tokens that users declare, each in a Secret of its own at the control plane. No I/O.
//!
//! Tiphys never writes these Secrets, so Argo CD, Flux or Terraform can own them. A declared token therefore is not used up: it
//! works until it expires or its Secret is deleted.

use std::fmt;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use tiphys_core::security::join_token::DECLARED_PREFIX;
use tiphys_model::AgentName;
use tiphys_model::agent::InvalidName;
use tiphys_model::argocd::label;
use tiphys_model::pattern::NamePattern;

use crate::join_secret::{InvalidLabel, Labels, parse_labels};

const AGENT: &str = "agent";
const AGENT_PATTERN: &str = "agentPattern";
const EXPIRES: &str = "expires";
const LABELS: &str = "labels";
const TOKEN_HASH: &str = "tokenHash";
const KEYS: [&str; 5] = [AGENT, AGENT_PATTERN, EXPIRES, LABELS, TOKEN_HASH];

/// The names under which clusters may join with a declared token.
#[derive(Clone, Debug)]
pub enum Names {
    /// The token is for this agent, whether it exists already or not.
    One(AgentName),
    /// The token is for many clusters. Each takes a name that matches the pattern, and that is not in use.
    Unused(NamePattern),
}

impl Names {
    /// Returns true if the name fits. It does not check whether the name is in use.
    pub fn includes(&self, agent: &AgentName) -> bool {
        match self {
            Self::One(name) => name == agent,
            Self::Unused(pattern) => pattern.matches(agent.as_str()),
        }
    }
}

/// Writes the name or the pattern.
impl fmt::Display for Names {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(name) => write!(f, "{name}"),
            Self::Unused(pattern) => write!(f, "{pattern}"),
        }
    }
}

/// The content of a Secret that declares a join token.
#[derive(Clone, Debug)]
pub struct DeclaredToken {
    /// The name of the Secret.
    pub id: String,
    pub names: Names,
    /// The SHA-256 of the whole token, in lower-case hex.
    pub hash: String,
    pub expires: Timestamp,
    /// The labels of the cluster Secrets that joins with the token create.
    pub labels: Labels,
}

/// The reason why a Secret declares no usable token.
#[derive(Debug, thiserror::Error)]
pub enum InvalidToken {
    #[error("its name must begin with {DECLARED_PREFIX}")]
    SecretName,
    #[error("it lacks the label {}=true", label::JOIN_TOKENS)]
    NoLabel,
    /// A misspelled key is an error, because it could be meant to restrict the token.
    #[error("it has the unknown key {0:?}; the keys are agent, agentPattern, expires, labels and tokenHash")]
    UnknownKey(String),
    #[error("it needs either the key agent, for one cluster, or agentPattern, for many")]
    Names,
    #[error(transparent)]
    Agent(#[from] InvalidName),
    #[error("its agentPattern cannot be used: {0}")]
    Pattern(String),
    #[error("its tokenHash must be the SHA-256 of the whole token, as 64 hexadecimal digits")]
    Hash,
    #[error("its key expires must be a time such as 2030-01-31T00:00:00Z")]
    Expires,
    #[error(transparent)]
    Label(#[from] InvalidLabel),
}

impl DeclaredToken {
    /// Reads the token that a Secret declares. It does not check whether the token has expired.
    pub fn read(secret: &Secret) -> Result<Self, InvalidToken> {
        let id = secret.name_any();
        if !id.starts_with(DECLARED_PREFIX) {
            return Err(InvalidToken::SecretName);
        }
        if secret.labels().get(label::JOIN_TOKENS).is_none_or(|value| value != "true") {
            return Err(InvalidToken::NoLabel);
        }
        let data = secret.data.clone().unwrap_or_default();
        if let Some(key) = data.keys().find(|key| !KEYS.contains(&key.as_str())) {
            return Err(InvalidToken::UnknownKey(key.clone()));
        }
        let text = |key: &str| data.get(key).map(|bytes| String::from_utf8_lossy(&bytes.0).trim().to_owned());

        let names = match (text(AGENT), text(AGENT_PATTERN)) {
            (Some(name), None) => Names::One(AgentName::new(name)?),
            (None, Some(text)) => {
                let pattern =
                    NamePattern::new(&text).map_err(|error| InvalidToken::Pattern(error.to_string()))?;
                Names::Unused(pattern)
            }
            (Some(_), Some(_)) | (None, None) => return Err(InvalidToken::Names),
        };
        let hash = text(TOKEN_HASH).unwrap_or_default().to_ascii_lowercase();
        if hash.len() != 64 || !hash.bytes().all(|b| b.is_ascii_hexdigit()) {
            return Err(InvalidToken::Hash);
        }
        let expires: Timestamp =
            text(EXPIRES).and_then(|time| time.parse().ok()).ok_or(InvalidToken::Expires)?;
        let labels = parse_labels(&text(LABELS).unwrap_or_default())?;
        Ok(Self { id, names, hash, expires, labels })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;
    use crate::join_secret;

    /// Returns a valid token for many clusters, with these keys set or removed.
    fn secret(changes: &[(&str, Option<&str>)]) -> Secret {
        let hash = format!("{}\n", "AB".repeat(32));
        let valid =
            [(AGENT_PATTERN, "store-*"), (EXPIRES, "2030-01-31T00:00:00Z"), (TOKEN_HASH, hash.as_str())];
        let entries = valid.map(|(key, value)| (key.to_owned(), ByteString(value.into())));
        let mut secret = join_secret::to_secret(format!("{DECLARED_PREFIX}stores"), entries);
        let data = secret.data.get_or_insert_default();
        for (key, value) in changes {
            match value {
                Some(value) => data.insert((*key).to_owned(), ByteString(value.as_bytes().to_vec())),
                None => data.remove(*key),
            };
        }
        secret
    }

    #[test]
    fn valid_secret_gives_names_hash_and_labels() {
        let token = DeclaredToken::read(&secret(&[(LABELS, Some("env=test"))])).unwrap();
        assert_eq!(token.hash, "ab".repeat(32));
        assert_eq!(token.labels["env"], "test");
        assert!(token.names.includes(&AgentName::new("store-1").unwrap()));
        assert!(!token.names.includes(&AgentName::new("my-store-1").unwrap()));
        assert!(join_secret::all(&secret(&[])).is_empty(), "it is taken for single-use tokens");
    }

    #[test]
    fn secret_with_mistake_declares_no_token() {
        for (changes, expected) in [
            (vec![(EXPIRES, None)], "expires must be"),
            (vec![(EXPIRES, Some("30d"))], "expires must be"),
            (vec![(TOKEN_HASH, None)], "SHA-256"),
            (vec![(TOKEN_HASH, Some("stores.secret"))], "SHA-256"),
            (vec![(AGENT_PATTERN, None)], "either"),
            (vec![(AGENT, Some("store-1"))], "either"),
            (vec![(AGENT_PATTERN, Some("store-["))], "agentPattern cannot"),
            (vec![(AGENT_PATTERN, None), (AGENT, Some("store-*"))], "DNS-1123"),
            (vec![(LABELS, Some("env"))], "KEY=VALUE"),
            (vec![("label", Some("env=test"))], "unknown key"),
        ] {
            let error = DeclaredToken::read(&secret(&changes)).unwrap_err().to_string();
            assert!(error.contains(expected), "{changes:?}: {error}");
        }
        let mut unlabelled = secret(&[]);
        unlabelled.metadata.labels = None;
        assert!(matches!(DeclaredToken::read(&unlabelled), Err(InvalidToken::NoLabel)));
    }
}
