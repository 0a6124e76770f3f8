//! Join tokens, which are stored in Secrets at the control plane.

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams};
use tiphys_admin::declared_token::{DeclaredToken, Names};
use tiphys_admin::join_secret::{self, Labels};
use tiphys_core::security::join_token;
use tiphys_model::AgentName;
use tiphys_model::argocd::IN_CLUSTER;
use tokio::sync::Mutex;

use super::refusal::Refusal;

/// Checks join tokens against their Secrets, and uses up those for single use.
pub(super) struct JoinTokens {
    pub(super) secrets: Api<Secret>,
    /// A lock for each of the Secrets over which the tokens are spread. A thousand clusters may join at once, and their
    /// writes would otherwise conflict.
    locks: [Mutex<()>; join_secret::COUNT],
}

/// A valid token that has not been used up yet.
pub(super) struct ValidToken {
    pub(super) agent: AgentName,
    pub(super) id: String,
    /// The labels of the cluster Secret, if the join creates one.
    pub(super) labels: Labels,
    pub(super) kind: TokenKind,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum TokenKind {
    /// The token works once. It is deleted only if it still has this value in its Secret.
    SingleUse(ByteString),
    /// Users have declared the token for this agent.
    ForOneCluster,
    /// Users have declared the token for many clusters, so the agent's name must not be in use.
    ForManyClusters,
}

/// Checks that `secret` is the declared token, that this has not expired, and that it is for the name `agent`.
fn check_declared(
    declared: DeclaredToken,
    secret: &str,
    agent: &str,
    now: Timestamp,
) -> Result<ValidToken, Refusal> {
    let DeclaredToken { id, names, hash, expires, labels } = declared;
    if !join_token::is_same_hash(&hash, &join_token::hash_secret(secret.as_bytes())) {
        return Err(Refusal::WrongHash);
    }
    if expires <= now {
        return Err(Refusal::Expired);
    }
    let agent = AgentName::new(agent).map_err(|_| Refusal::Malformed("it has no valid agent name"))?;
    let kind = match &names {
        Names::One(_) if names.includes(&agent) => TokenKind::ForOneCluster,
        Names::One(_) => return Err(Refusal::OtherAgent),
        Names::Unused(_) if names.includes(&agent) => TokenKind::ForManyClusters,
        Names::Unused(_) => return Err(Refusal::OtherNames(names.to_string())),
    };
    Ok(ValidToken { agent, id, labels, kind })
}

/// Returns true if a token for many clusters must leave this name alone, although no agent may have it yet. It belongs to the
/// control plane in `namespace` or to Kubernetes, or one of the Secrets in `tokens` has a valid token for this name alone.
pub(super) fn is_reserved(agent: &AgentName, namespace: &str, tokens: &[Secret], now: Timestamp) -> bool {
    let name = agent.as_str();
    if [namespace, IN_CLUSTER, "default"].contains(&name) || name.starts_with("kube-") {
        return true;
    }
    let mut single_use = tokens.iter().flat_map(join_secret::all);
    let mut declared = tokens.iter().filter_map(|secret| DeclaredToken::read(secret).ok());
    single_use.any(|token| token.agent == *agent && token.expires > now)
        || declared
            .any(|token| matches!(&token.names, Names::One(one) if one == agent) && token.expires > now)
}

impl JoinTokens {
    pub(super) fn new(secrets: Api<Secret>) -> Self {
        Self { secrets, locks: Default::default() }
    }

    /// Finds the token with this ID, and checks that the secret matches, that it has not expired, and that it is for this agent.
    /// An expired single-use token is deleted. A valid one stays until `consume` is called.
    pub(super) async fn find_valid(
        &self,
        id: &str,
        secret: &str,
        agent: &str,
        now: Timestamp,
    ) -> Result<ValidToken, Refusal> {
        if join_token::declared_id(secret).as_deref() == Some(id) {
            return check_declared(self.read_declared(id).await?, secret, agent, now);
        }
        if !join_token::is_token_id(id) {
            return Err(Refusal::Malformed("its token has no valid id"));
        }
        let name = join_secret::name(id);
        let stored_tokens =
            self.secrets.get_opt(&name).await?.and_then(|found| found.data).unwrap_or_default();
        let entry = stored_tokens.get(id).ok_or(Refusal::Unknown)?;
        let stored = join_secret::read(id, entry).map_err(|error| {
            tracing::warn!(secret = name, key = id, %error, "unreadable join token");
            Refusal::Unknown
        })?;
        if !join_token::is_same_hash(&stored.hash, &join_token::hash_secret(secret.as_bytes())) {
            return Err(Refusal::WrongSecret);
        }

        let kind = TokenKind::SingleUse(entry.clone());
        let token = ValidToken { agent: stored.agent, id: stored.id, labels: stored.labels, kind };
        if stored.expires <= now {
            // The expired token is deleted. If that fails, the next attempt to use it tries again.
            let _ = self.consume(&token).await;
            return Err(Refusal::Expired);
        }
        if token.agent.as_str() != agent {
            return Err(Refusal::OtherAgent);
        }
        Ok(token)
    }

    /// Reads a declared token from the API server. No cache is used, so that deleting the Secret revokes the token at once.
    async fn read_declared(&self, id: &str) -> Result<DeclaredToken, Refusal> {
        let secret = self.secrets.get_opt(id).await?.ok_or(Refusal::Undeclared)?;
        DeclaredToken::read(&secret).map_err(|error| {
            tracing::warn!(secret = id, %error, "invalid join token");
            Refusal::Undeclared
        })
    }

    /// Returns all Secrets with tokens, both single-use and declared.
    pub(super) async fn all(&self) -> Result<Vec<Secret>, Refusal> {
        let labelled = ListParams::default().labels(&join_secret::selector());
        Ok(self.secrets.list(&labelled).await?.items)
    }

    /// Deletes a single-use token from its Secret, and fails if it is gone or changed already. So of several simultaneous
    /// requests with the same token, only one succeeds. A declared token stays.
    pub(super) async fn consume(&self, token: &ValidToken) -> Result<(), Refusal> {
        let TokenKind::SingleUse(entry) = &token.kind else { return Ok(()) };
        let _guard = self.locks[join_secret::number(&token.id)].lock().await;
        let is_first = join_secret::remove_entry(&self.secrets, &token.id, entry).await?;
        if is_first { Ok(()) } else { Err(Refusal::UsedConcurrently) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "stores.0123456789abcdef0123456789abcdef";
    const BEFORE: &str = "2029-12-31T23:59:59Z";
    const EXPIRES: &str = "2030-01-01T00:00:00Z";

    /// Returns the Secret that declares [`TOKEN`], with `names` under `key`.
    fn declaring(key: &str, names: &str) -> Secret {
        let hash = join_token::hash_secret(TOKEN.as_bytes());
        let entries = [(key, names), ("expires", EXPIRES), ("tokenHash", hash.as_str())];
        let entries = entries.map(|(key, value)| (key.to_owned(), ByteString(value.into())));
        join_secret::to_secret("tiphys-join-token-stores".to_owned(), entries)
    }

    #[test]
    fn declared_token_admits_only_its_names_until_expiry() {
        let one = declaring("agent", "store-1");
        let many = declaring("agentPattern", "store-*");
        for (secret, token, agent, now, expected) in [
            (&one, TOKEN, "store-1", BEFORE, Ok(TokenKind::ForOneCluster)),
            (&one, TOKEN, "store-2", BEFORE, Err("other-agent")),
            (&one, TOKEN, "store-1", EXPIRES, Err("expired")),
            (&many, TOKEN, "store-2", BEFORE, Ok(TokenKind::ForManyClusters)),
            (&many, TOKEN, "office", BEFORE, Err("other-agent")),
            (&many, TOKEN, "store-A", BEFORE, Err("malformed")),
            (&many, TOKEN, "store-2", EXPIRES, Err("expired")),
            (&many, "stores.another", "office", EXPIRES, Err("forged")),
        ] {
            let declared = DeclaredToken::read(secret).unwrap();
            let checked = check_declared(declared, token, agent, now.parse().unwrap());
            let outcome = checked.map(|valid| valid.kind).map_err(|refusal| refusal.reason());
            assert_eq!(outcome, expected, "{token} for {agent} at {now}");
        }
    }

    #[test]
    fn name_of_control_plane_or_waiting_token_is_reserved() {
        let entry = format!(r#"{{"agent": "added", "hash": "", "expires": "{EXPIRES}"}}"#);
        let entries = [("0123456789".to_owned(), ByteString(entry.into_bytes()))];
        let single_use = join_secret::to_secret(join_secret::name("0123456789"), entries);
        let tokens = [single_use, declaring("agent", "declared"), declaring("agentPattern", "*")];
        for (name, now, expected) in [
            ("argocd", EXPIRES, true),
            ("in-cluster", EXPIRES, true),
            ("default", EXPIRES, true),
            ("kube-system", EXPIRES, true),
            ("added", BEFORE, true),
            ("added", EXPIRES, false),
            ("declared", BEFORE, true),
            ("declared", EXPIRES, false),
            ("new", BEFORE, false),
        ] {
            let agent = AgentName::new(name).unwrap();
            assert_eq!(
                is_reserved(&agent, "argocd", &tokens, now.parse().unwrap()),
                expected,
                "{name} at {now}"
            );
        }
    }
}
