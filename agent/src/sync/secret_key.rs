//! Gives this cluster's Argo CD a `server.secretkey` in `argocd-secret`, if it has none.
//!
//! Only Argo CD's server generates that key, and a cluster runs none. Without it, Argo CD takes its settings for incomplete, and
//! does not tell the controller's cache of changes to them. Comparisons read the new settings nevertheless, so the resources of
//! a kind that was just excluded are in the cache but not among the manifests, and are pruned. When the key arrives, the cache
//! catches up with all changes that it has missed.
//!
//! The write is a compare-and-swap, so of two pods of this agent, or of the agent and a server, the first one wins.

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::Api;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_kube::client::api_message;
use tiphys_kube::compare_and_swap;
use tiphys_kube::reflector::Reflector;
use tiphys_model::argocd::{SECRET, SECRET_KEY};
use tiphys_model::argocd_problem::{ArgoCdProblem, reason};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

use crate::argocd_problems::ArgoCdProblems;
use crate::component::{Component, Components, Context};
use crate::sync::contention::Contention;

/// The component that writes the key where it is missing, and reports if it cannot. It never creates the Secret, because an
/// installer would fail on one that it has not created itself.
pub(super) struct ServerSecretKey {
    secrets: Api<Secret>,
    namespace: String,
    problems: ArgoCdProblems,
    is_present: watch::Sender<bool>,
}

#[tonic::async_trait]
impl Component for ServerSecretKey {
    async fn watch(&self, _: &Components) {
        let mut states = Reflector::one(self.secrets.clone(), SECRET)
            .warning("cannot make sure that argo cd has a server.secretkey");
        let mut contention = Contention::default();
        let mut backoff = Backoff::random(Schedule::default());
        let mut lacks_key = false;
        let mut next_attempt = None;
        loop {
            let state = match next_attempt {
                Some(due) => timeout_at(due, states.next_state()).await,
                None => Ok(states.next_state().await),
            };
            match state {
                Ok(Ok(secret)) => {
                    let is_present = secret.as_ref().is_some_and(has_key);
                    let was_present = self.is_present.send_replace(is_present);
                    if was_present && !is_present {
                        contention.record_undone(Instant::now());
                    }
                    lacks_key = secret.is_some() && !is_present;
                }
                // The reflector has logged this, and tries again.
                Ok(Err(_)) => continue,
                Err(_attempt_is_due) => {}
            }

            if lacks_key {
                next_attempt = self.add_key(&mut contention, &mut backoff).await;
            } else {
                next_attempt = None;
                backoff.reset();
                self.problems.set(SECRET, None);
            }
        }
    }
}

impl ServerSecretKey {
    pub(super) fn new(context: &Context) -> Self {
        let namespace = context.principal().namespaces().own().to_owned();
        let secrets = Api::namespaced(context.client(), &namespace);
        Self {
            secrets,
            namespace,
            problems: context.argocd_problems(),
            is_present: watch::Sender::new(false),
        }
    }

    /// Returns a channel whose value is true while the key is known to exist.
    pub(super) fn subscribe(&self) -> watch::Receiver<bool> {
        self.is_present.subscribe()
    }

    /// Writes the key, unless the agent gives way to another owner. Returns when to try again, or `None` if the watch will report
    /// a new state of the Secret.
    async fn add_key(&self, contention: &mut Contention, backoff: &mut Backoff) -> Option<Instant> {
        if let Some(until) = contention.gives_way_until(Instant::now()) {
            self.report(
                reason::SECRET_KEY_REMOVED,
                "another owner keeps removing it, so the agent has given way",
            );
            return Some(until);
        }
        match compare_and_swap::update(&self.secrets, SECRET, |secret| secret.map(with_key)).await {
            // An admission webhook has removed the key from the write.
            Ok(Some(stored)) if !has_key(&stored) => {
                contention.record_undone(Instant::now());
                Some(Instant::now())
            }
            Ok(Some(_)) => {
                tracing::info!("the Secret {SECRET} has a {SECRET_KEY} now");
                None
            }
            Ok(None) => None,
            Err(error) => {
                let cause = format!("the agent cannot add it: {}", api_message(&error));
                self.report(reason::SECRET_KEY_MISSING, &cause);
                Some(Instant::now() + backoff.next_delay(Duration::ZERO))
            }
        }
    }

    fn report(&self, reason: &str, cause: &str) {
        let problem = ArgoCdProblem {
            reason: reason.to_owned(),
            namespace: self.namespace.clone(),
            name: SECRET.to_owned(),
            message: format!(
                "Argo CD can prune resources after a change of its settings, because the Secret {SECRET} lacks {SECRET_KEY}; {cause}"
            ),
            keys: Vec::new(),
        };
        self.problems.set(SECRET, Some(problem));
    }
}

/// Returns true if the Secret has the key. Argo CD accepts any value, even an empty one.
fn has_key(secret: &Secret) -> bool {
    secret.data.as_ref().is_some_and(|data| data.contains_key(SECRET_KEY))
}

/// Returns the Secret with its own key, or else with a random one.
fn with_key(mut secret: Secret) -> Secret {
    // A server that is installed later signs its sessions with this. UUIDs come from the operating system's generator.
    let random =
        || ByteString(format!("{}{}", Uuid::new_v4().simple(), Uuid::new_v4().simple()).into_bytes());
    secret.data.get_or_insert_default().entry(SECRET_KEY.to_owned()).or_insert_with(random);
    secret
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn secret_with_any_key_is_unchanged() {
        for value in ["", "b3du"] {
            let secret: Secret = serde_json::from_value(json!({"data": {SECRET_KEY: value}})).unwrap();
            assert_eq!(with_key(secret.clone()), secret);
        }
    }

    #[test]
    fn secrets_without_key_get_different_ones() {
        assert!(has_key(&with_key(Secret::default())));
        assert_ne!(with_key(Secret::default()), with_key(Secret::default()));
    }
}
