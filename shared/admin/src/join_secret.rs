//! Secrets with the single-use join tokens of a control plane. They store hashes, never the tokens.
//!
//! Their number is fixed, because an RBAC role can name objects, but not a prefix: so the principal, which removes used
//! tokens, may change these Secrets and no others. Several Secrets stay small, and clusters that join at the same time
//! usually change different ones.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tiphys_core::security::join_token::JoinToken;
use tiphys_kube::client::{is_conflict, is_not_found};
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tiphys_model::selector::is_label;

const PREFIX: &str = "argocd-agent-join-tokens-";
/// Maximum number of attempts to remove a token, while other writers cause conflicts.
const ATTEMPTS: usize = 20;

/// Number of Secrets over which the tokens are spread.
pub const COUNT: usize = 16;

/// Returns the index of the Secret that stores the token `id`, which is the ID's first hexadecimal digit.
pub fn number(id: &str) -> usize {
    id.chars().next().and_then(|digit| digit.to_digit(16)).unwrap_or_default() as usize
}

/// Returns the name of the Secret that stores the token `id`.
pub fn name(id: &str) -> String {
    format!("{PREFIX}{:x}", number(id))
}

/// Returns the label selector for all Secrets with join tokens, including declared ones.
pub fn selector() -> String {
    format!("{}=true", label::JOIN_TOKENS)
}

/// The stored data of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredToken {
    /// The public part of the token, which is its key in the Secret.
    pub id: String,
    /// The agent that may join with the token.
    pub agent: AgentName,
    /// The hash of the token's secret part.
    pub hash: String,
    pub expires: Timestamp,
    /// The labels of the cluster Secret that a join with the token creates.
    pub labels: Labels,
}

pub type Labels = BTreeMap<String, String>;

/// A label that a token cannot give to a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the label {text:?} {problem}")]
pub struct InvalidLabel {
    text: String,
    problem: &'static str,
}

/// Parses the labels of a token: `KEY=VALUE`, separated by commas. They are checked here, because the API server would refuse
/// them only when a cluster joins.
pub fn parse_labels(list: &str) -> Result<Labels, InvalidLabel> {
    let mut labels = Labels::new();
    for text in list.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        let invalid = |problem| InvalidLabel { text: text.to_owned(), problem };
        let (key, value) = text.split_once('=').ok_or_else(|| invalid("is not KEY=VALUE"))?;
        if !is_label(key, value) {
            return Err(invalid("is not valid in Kubernetes"));
        }
        if [label::AGENT_NAME, label::SECRET_TYPE, label::SELF_REGISTERED].contains(&key) {
            return Err(invalid("is set by the principal"));
        }
        if labels.insert(key.to_owned(), value.to_owned()).is_some() {
            return Err(invalid("repeats a key"));
        }
    }
    Ok(labels)
}

/// JSON of a stored token. Its key in the Secret is the token's ID.
#[derive(Serialize, Deserialize)]
struct TokenJson {
    agent: String,
    expires: String,
    hash: String,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    labels: Labels,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its {part} is missing or wrong")]
pub struct InvalidEntry {
    pub part: &'static str,
}

/// Returns the value to store for a new token, under the token's ID as the key.
pub fn entry(token: &JoinToken, expires: Timestamp) -> ByteString {
    labelled_entry(token, expires, &Labels::new())
}

/// Like [`entry`], for a token that gives its cluster these labels.
pub fn labelled_entry(token: &JoinToken, expires: Timestamp, labels: &Labels) -> ByteString {
    let entry = TokenJson {
        agent: token.agent.to_string(),
        expires: expires.to_string(),
        hash: token.secret_hash(),
        labels: labels.clone(),
    };
    ByteString(json!(entry).to_string().into_bytes())
}

/// Returns a new Secret for join tokens that has these entries.
pub fn to_secret(name: String, entries: impl IntoIterator<Item = (String, ByteString)>) -> Secret {
    let mut secret = Secret::default();
    secret.metadata.name = Some(name);
    secret.metadata.labels = Some(BTreeMap::from([(label::JOIN_TOKENS.to_owned(), "true".to_owned())]));
    secret.data = Some(entries.into_iter().collect());
    secret
}

/// Returns a patch that adds the token `id` to a Secret, and removes the tokens with the IDs in `gone`. It has no resource
/// version, so it also applies if the Secret has changed since it was read.
pub fn add_entry(id: &str, entry: &ByteString, gone: &[String]) -> Patch<Value> {
    let mut data: BTreeMap<&str, Option<&ByteString>> = gone.iter().map(|id| (id.as_str(), None)).collect();
    data.insert(id, Some(entry));
    Patch::Merge(json!({ "data": data }))
}

/// Removes a token if it is still stored as `entry`, and returns true if this call has removed it. Of several concurrent callers
/// only one gets true, so a token is used only once. This is not `compare_and_swap::update`, because the principal may only
/// patch these Secrets.
///
/// # Errors
/// If the API server is unavailable or refuses, or with a conflict (409) if others keep writing to the Secret.
pub async fn remove_entry(secrets: &Api<Secret>, id: &str, entry: &ByteString) -> Result<bool, kube::Error> {
    let name = name(id);
    let mut attempts = 0;
    loop {
        let Some(found) = secrets.get_opt(&name).await? else { return Ok(false) };
        if found.data.as_ref().and_then(|data| data.get(id)) != Some(entry) {
            return Ok(false);
        }
        // The patch fails if the Secret has changed meanwhile.
        let version = found.metadata.resource_version;
        let change = json!({"metadata": {"resourceVersion": version}, "data": {id: null}});
        attempts += 1;
        match secrets.patch(&name, &PatchParams::default(), &Patch::Merge(change)).await {
            Ok(_) => return Ok(true),
            Err(error) if is_not_found(&error) => return Ok(false),
            Err(error) if is_conflict(&error) && attempts < ATTEMPTS => {}
            Err(error) => return Err(error),
        }
    }
}

/// Parses the `entry` that a Secret stores under the token ID `id`. It does not check whether the token has expired.
pub fn read(id: &str, entry: &ByteString) -> Result<StoredToken, InvalidEntry> {
    let wrong = |part| InvalidEntry { part };
    let TokenJson { agent, expires, hash, labels } =
        serde_json::from_slice(&entry.0).map_err(|_| wrong("JSON"))?;
    Ok(StoredToken {
        id: id.to_owned(),
        agent: AgentName::new(agent).map_err(|_| wrong("agent"))?,
        hash,
        expires: expires.parse().map_err(|_| wrong("expires"))?,
        labels,
    })
}

/// Returns the tokens in a Secret, including expired ones. Entries that cannot be parsed are skipped.
pub fn all(secret: &Secret) -> Vec<StoredToken> {
    let entries = secret.data.iter().flatten();
    entries.filter_map(|(id, entry)| read(id, entry).ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tiphys_core::security::join_token;
    use tiphys_core::security::pki::Ca;

    use super::*;

    fn token() -> JoinToken {
        let ca = Ca::generate("ca", Timestamp::UNIX_EPOCH, Duration::from_secs(3600)).unwrap();
        JoinToken::generate(AgentName::new("edge-1").unwrap(), ca.certificate_pem().as_bytes()).unwrap()
    }

    fn expires() -> Timestamp {
        "2026-11-21T12:00:00Z".parse().unwrap()
    }

    #[test]
    fn stored_token_is_readable_without_its_secret() {
        let token = token();
        let entry = entry(&token, expires());
        let stored = read(&token.id, &entry).unwrap();
        assert_eq!((&stored.agent, stored.expires, &stored.id), (&token.agent, expires(), &token.id));
        assert!(join_token::is_same_hash(&stored.hash, &join_token::hash_secret(token.secret.expose())));
        let text = String::from_utf8(entry.0.clone()).unwrap();
        assert!(!text.contains(token.secret.expose_str().unwrap()), "{text}");

        let wrong = |text: &str| read("0123456789", &ByteString(text.into())).unwrap_err().part;
        assert_eq!(wrong("edge-1"), "JSON");
        assert_eq!(wrong(r#"{"agent": "edge-1", "hash": ""}"#), "JSON");
        assert_eq!(wrong(r#"{"agent": "A b", "hash": "", "expires": ""}"#), "agent");
        assert_eq!(wrong(r#"{"agent": "edge-1", "hash": "", "expires": "soon"}"#), "expires");
        let entries = [(stored.id.clone(), entry), ("other".to_owned(), ByteString(b"?".into()))];
        let secret = to_secret(name(&token.id), entries);
        assert_eq!(all(&secret), [stored]);
        assert_eq!(name("f00ba4f00b"), "argocd-agent-join-tokens-f");
    }

    #[test]
    fn invalid_reserved_or_repeated_label_is_refused() {
        let labels = parse_labels("env=prod, example.com/flag=,").unwrap();
        assert_eq!(json!(labels), json!({"env": "prod", "example.com/flag": ""}));
        for wrong in ["env", "a!b=c", "env=a b", "a=1,a=2", "argocd.argoproj.io/secret-type=repository"] {
            assert!(parse_labels(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn new_token_replaces_expired_ones() {
        let Patch::Merge(change) = add_entry("new", &ByteString(b"new".into()), &["old".to_owned()]) else {
            panic!("a merge leaves others as they are")
        };
        assert_eq!(change, json!({"data": {"new": "bmV3", "old": null}}));
    }
}
