//! Join tokens, which are stored in Secrets at the control plane.

use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::Api;
use tiphys_admin::join_secret;
use tiphys_core::model::AgentName;
use tiphys_core::security::join_token;
use tokio::sync::Mutex;

use super::refusal::Refusal;

/// Checks join tokens against their Secrets, and uses them up.
pub(super) struct JoinTokens {
    pub(super) secrets: Api<Secret>,
    /// A lock for each of the Secrets over which the tokens are spread. A thousand clusters may join at once, and their
    /// writes would otherwise conflict.
    locks: [Mutex<()>; join_secret::COUNT],
}

/// A valid token that has not been used up yet.
pub(super) struct ValidToken {
    pub(super) agent: AgentName,
    id: String,
    /// The token's value in its Secret. The token is deleted only if it still has this value.
    entry: ByteString,
}

impl JoinTokens {
    pub(super) fn new(secrets: Api<Secret>) -> Self {
        Self { secrets, locks: Default::default() }
    }

    /// Finds the token with this ID, and checks that the secret matches, that it has not expired, and that it is for this agent.
    /// An expired token is deleted. A valid one stays until `consume` is called.
    pub(super) async fn find_valid(
        &self,
        id: &str,
        secret: &str,
        agent: &str,
        now: Timestamp,
    ) -> Result<ValidToken, Refusal> {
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

        let token = ValidToken { agent: stored.agent, id: id.to_owned(), entry: entry.clone() };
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

    /// Deletes a token from its Secret, and fails if it is gone or changed already. So of several simultaneous requests with the
    /// same token, only one succeeds.
    pub(super) async fn consume(&self, token: &ValidToken) -> Result<(), Refusal> {
        let _guard = self.locks[join_secret::number(&token.id)].lock().await;
        let is_first = join_secret::remove_entry(&self.secrets, &token.id, &token.entry).await?;
        if is_first { Ok(()) } else { Err(Refusal::UsedConcurrently) }
    }
}
