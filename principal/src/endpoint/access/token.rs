//! Checks a user's token of the control plane. The API server is asked with that very token, so the principal needs no
//! permission to review other users.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use k8s_openapi::api::authorization::v1::{NonResourceAttributes, SelfSubjectAccessReviewSpec};
use kube::Client;
use kube::config::AuthInfo;
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tiphys_kube::client::{is_forbidden, is_not_found};
use tiphys_kube::{client, self_review};
use tokio::time::Instant;

use super::{CACHE_TIME, MAX_CACHED, RUN_URL, Refused};

/// A permission to start a remote command or to read its output is cached only this long. Runs and their output last long, so
/// they must not begin on a permission that has just been removed. The permission to approve is cached like any other.
const COMMAND_CACHE_TIME: Duration = Duration::from_secs(1);
/// Time limit for the API server's answer about a user.
pub(super) const API_SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The name and the groups of an authenticated user.
#[derive(Clone, Default)]
pub(crate) struct Identity {
    pub(crate) name: String,
    pub(crate) groups: Vec<String>,
}

/// A cache of successful logins and permission checks. Its keys are hashes, so it keeps no credentials. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Cache(pub(super) Arc<Mutex<HashMap<[u8; 32], CachedCheck>>>);

pub(super) struct CachedCheck {
    valid_until: Instant,
    identity: Identity,
}

impl Cache {
    /// Returns the cached result for `key`, which is a question and the credentials. Otherwise awaits `check`, and caches its
    /// result for `time` if there is room. `check` returns `None` for a refusal, which is not cached.
    pub(super) async fn get_or(
        &self,
        key: [&str; 2],
        time: Duration,
        check: impl Future<Output = Result<Option<Identity>, Refused>>,
    ) -> Result<Option<Identity>, Refused> {
        let digest: [u8; 32] = Sha256::digest(key.join("\n")).into();
        let now = Instant::now();
        if let Some(cached) = self.0.lock().get(&digest).filter(|cached| cached.valid_until > now) {
            return Ok(Some(cached.identity.clone()));
        }

        let Some(identity) = check.await? else { return Ok(None) };
        let mut checks = self.0.lock();
        checks.retain(|_, cached| cached.valid_until > now);
        if checks.len() < MAX_CACHED {
            checks.insert(digest, CachedCheck { valid_until: now + time, identity: identity.clone() });
        }
        Ok(Some(identity))
    }
}

/// A user's bearer token, with which the API server is asked about that user's identity and permissions.
pub(crate) struct Token {
    text: String,
    server: Arc<kube::Config>,
    cache: Cache,
    /// The client that sends this token, or the error of building it. It is built only if the cache lacks an answer.
    client: OnceLock<Result<Client, String>>,
}

impl Token {
    pub(super) fn new(text: &str, server: &Arc<kube::Config>, cache: &Cache) -> Self {
        Self {
            text: text.to_owned(),
            server: Arc::clone(server),
            cache: cache.clone(),
            client: OnceLock::new(),
        }
    }

    fn client(&self) -> Result<&Client, Refused> {
        let client = self.client.get_or_init(|| {
            let auth_info = AuthInfo { token: Some(self.text.clone().into()), ..AuthInfo::default() };
            let mut config = kube::Config::clone(&self.server);
            config.auth_info = auth_info;
            client::client(&config).map_err(|error| error.to_string())
        });
        client.as_ref().map_err(|error| Refused::ApiServerFailed(error.clone()))
    }

    /// Returns the name and groups of the token's user, or `None` if the API server does not tell them, as before
    /// Kubernetes 1.28.
    pub(super) async fn identity(&self) -> Result<Option<Identity>, Refused> {
        let ask = async {
            let user = answer(self_review::user_and_groups(self.client()?)).await?;
            Ok(user.map(|(name, groups)| Identity { name, groups }))
        };
        let identity = self.cache.get_or(["identity", &self.text], CACHE_TIME, ask).await?;
        Ok(identity.filter(|identity| !identity.name.is_empty()))
    }

    /// Returns true if RBAC allows the token's user a verb on a non-resource URL. A yes is cached, and a no is not. It is false,
    /// too, if the API server forbids the review itself, or does not support it.
    pub(crate) async fn may(&self, verb: &str, url: &str) -> Result<bool, Refused> {
        let ask = async {
            let attributes =
                NonResourceAttributes { path: Some(url.to_owned()), verb: Some(verb.to_owned()) };
            let spec = SelfSubjectAccessReviewSpec {
                non_resource_attributes: Some(attributes),
                ..Default::default()
            };
            let is_allowed = answer(self_review::may(self.client()?, spec)).await?;
            // The cache keeps identities, so an empty one stands for an allowed request.
            Ok((is_allowed == Some(true)).then(Identity::default))
        };
        Ok(self.cache.get_or([&format!("{verb} {url}"), &self.text], cache_time(url), ask).await?.is_some())
    }
}

/// Returns for how long a permission on this URL is cached.
pub(super) fn cache_time(url: &str) -> Duration {
    if url.starts_with(RUN_URL) { COMMAND_CACHE_TIME } else { CACHE_TIME }
}

/// Waits for the API server's answer to a review. Returns `None` if the user may not ask for it, or if the API server does not
/// have that kind of review.
async fn answer<T>(review: impl Future<Output = Result<T, kube::Error>>) -> Result<Option<T>, Refused> {
    match tokio::time::timeout(API_SERVER_TIMEOUT, review).await {
        Ok(Ok(answer)) => Ok(Some(answer)),
        Ok(Err(kube::Error::Api(status))) if status.code == 401 => Err(Refused::WrongCredentials),
        Ok(Err(error)) if is_forbidden(&error) || is_not_found(&error) => Ok(None),
        Ok(Err(error)) => Err(Refused::ApiServerFailed(error.to_string())),
        Err(_) => Err(Refused::ApiServerFailed("it did not answer in time".to_owned())),
    }
}
