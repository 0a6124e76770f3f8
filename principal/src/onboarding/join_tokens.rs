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

pub(super) struct JoinTokens {
    pub(super) secrets: Api<Secret>,
    /// One lock per Secret with join tokens, because a thousand clusters may join at once and would cause write
    /// conflicts.
    locks: [Mutex<()>; join_secret::COUNT],
}

/// A valid token that has not been used up yet.
pub(super) struct ValidToken {
    pub(super) agent: AgentName,
    id: String,
    entry: ByteString,
}

impl JoinTokens {
    pub(super) fn new(secrets: Api<Secret>) -> Self {
        Self { secrets, locks: Default::default() }
    }

    /// Finds a token, and checks its secret, expiry and agent.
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
        let tokens = self.secrets.get_opt(&name).await?.and_then(|found| found.data).unwrap_or_default();
        let entry = tokens.get(id).ok_or(Refusal::Unknown)?;
        let stored = join_secret::read(id, entry).map_err(|error| {
            tracing::warn!(secret = name, key = id, %error, "unreadable join token");
            Refusal::Unknown
        })?;
        if !join_token::is_same_hash(&stored.hash, &join_token::hash_secret(secret.as_bytes())) {
            return Err(Refusal::WrongSecret);
        }
        let ticket = ValidToken { agent: stored.agent, id: id.to_owned(), entry: entry.clone() };
        if stored.expires <= now {
            // Removes the expired token. An error does not matter: the next attempt removes it.
            _ = self.consume(&ticket).await;
            return Err(Refusal::Expired);
        }
        if ticket.agent.as_str() != agent {
            return Err(Refusal::OtherAgent);
        }
        Ok(ticket)
    }

    /// Removes a token. Only one of several simultaneous requests succeeds.
    pub(super) async fn consume(&self, ticket: &ValidToken) -> Result<(), Refusal> {
        let _turn = self.locks[join_secret::number(&ticket.id)].lock().await;
        let is_first = join_secret::remove_entry(&self.secrets, &ticket.id, &ticket.entry).await?;
        if is_first { Ok(()) } else { Err(Refusal::UsedConcurrently) }
    }
}
