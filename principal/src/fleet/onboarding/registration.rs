//! Self-registration: creates and renews the cluster Secrets of agents that log in. All these Secrets have the same client
//! certificate for the resource proxy, and each has a bearer token of its own.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams, PostParams};
use tiphys_core::process::clock;
use tiphys_core::process::options::{KeyPair, Problem};
use tiphys_core::security::token::{self, Issuer};
use tiphys_kube::client::is_conflict;
use tiphys_kube::cluster_secret::{self, Cluster, is_self_registered};
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::fleet::admission::authenticator::Authenticator;
use crate::routing::clusters::Clusters;

/// How many times writing a cluster Secret is tried in all, if each attempt conflicts with another client's write.
const ATTEMPTS: usize = 5;
/// How many Secrets are read with one list request.
const PAGE: u32 = 100;

/// Settings of self-registration, with which the principal creates a cluster Secret for each agent that logs in.
#[derive(Clone)]
pub struct RegistrationConfig {
    pub reader: Reader,
    /// Host and port of the resource proxy, as Argo CD reaches it.
    pub proxy: String,
    /// The name of the Secret with the client certificate, its key and the resource proxy's CA.
    pub certificate: String,
    /// The name of the Secret from which the resource proxy's CA is read if the Secret `certificate` has no `ca.crt`.
    pub ca_secret: String,
    /// The labels that each new cluster Secret gets.
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{}; {}", .0.message, .0.remedy)]
    Certificate(#[from] Problem),
    #[error(transparent)]
    Token(#[from] token::Error),
    #[error("no token could be issued: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error("the cluster Secret cannot be written: {0}")]
    Write(#[from] kube::Error),
    #[error("another client keeps changing the cluster Secret")]
    Contended,
}

/// Writes the cluster Secrets of agents that register themselves by logging in.
pub(crate) struct Registration {
    pub(crate) issuer: Issuer,
    pub(crate) config: RegistrationConfig,
    pub(crate) clusters: Clusters,
}

impl Registration {
    /// Creates an agent's cluster Secret, or brings its certificate and token up to date. Secrets that users created are
    /// not changed. After a conflict with another writer, it starts again, at most [`ATTEMPTS`] times in all. This is not
    /// `compare_and_swap::update`, because computing the change needs requests of its own, which can fail.
    pub(crate) async fn register(&self, agent: &AgentName) -> Result<(), Error> {
        let secrets = self.secrets();
        let name = self.clusters.secret_name(agent).unwrap_or_else(|| cluster_secret::name(agent));
        for _ in 0..ATTEMPTS {
            let existing = secrets.get_opt(&name).await?;
            let written = match &existing {
                None => {
                    let secret = self.desired_secret(agent, None).await?;
                    secrets.create(&PostParams::default(), &secret).await
                }
                Some(existing) if !is_self_registered(existing) => return Ok(()),
                Some(existing) => {
                    let renewed = self.renewed_secret(agent, existing).await?;
                    if renewed.data == existing.data {
                        return Ok(());
                    }
                    secrets.replace(&name, &PostParams::default(), &renewed).await
                }
            };
            match written {
                Ok(_) => {
                    let action = if existing.is_some() { "renewed" } else { "created" };
                    tracing::info!(%agent, secret = name, "cluster Secret {action}");
                    return Ok(());
                }
                Err(error) if is_conflict(&error) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Contended)
    }

    /// Returns `existing` with the current client certificate. It keeps its token if that is still valid, and gets a new
    /// one otherwise, for example if its content is unreadable.
    async fn renewed_secret(&self, agent: &AgentName, existing: &Secret) -> Result<Secret, Error> {
        let cluster = Cluster::read(existing).ok();
        let token = cluster.as_ref().and_then(Cluster::token).filter(|token| self.is_current(token, agent));
        let mut desired = self.desired_secret(agent, token.map(str::to_owned)).await?;
        if cluster.as_ref().is_some_and(Cluster::has_kept_url) {
            cluster_secret::keep_url_of(existing, &mut desired);
        }

        let mut renewed = existing.clone();
        renewed.data.get_or_insert_default().extend(desired.data.unwrap_or_default());
        Ok(renewed)
    }

    /// Returns true if a token for the resource proxy is valid for this agent, and signed with the newest key.
    fn is_current(&self, token: &str, agent: &AgentName) -> bool {
        let owner = self.issuer.verify_resource_proxy(token, clock::now());
        owner.is_ok_and(|owner| owner == *agent) && self.issuer.is_signed_by_current_key(token)
    }

    /// Creates or renews the cluster Secret of an agent that is logging in or connecting. A failure is logged, and counted as a
    /// refused authentication.
    ///
    /// # Errors
    /// `Unavailable` if the Secret cannot be built or written, so that the agent is refused and tries again later.
    pub(crate) async fn admit(&self, agent: &AgentName, authenticator: &Authenticator) -> Result<(), Status> {
        self.register(agent).await.map_err(|error| {
            authenticator.count_refusal("registration");
            tracing::error!(%agent, %error, "the agent's cluster cannot be registered");
            Status::unavailable(format!("this principal cannot register the cluster: {error}"))
        })
    }

    /// Renews all self-registered cluster Secrets whenever the JWT signing key or their shared client certificate changes, until
    /// `cancel`. Renewing them at login is not enough, because agents may stay connected for longer than either is valid.
    pub(crate) async fn renew_on_change(self: Arc<Self>, cancel: CancellationToken) {
        let mut rotations = self.issuer.rotations();
        let replaced = Arc::new(Notify::new());
        let sources = self.certificate().await;
        let known = self.config.reader.read_all(&sources).await.unwrap_or_default();
        let notify = Arc::clone(&replaced);
        self.config.reader.reload_on_change("cluster-client", sources, known, &cancel, move |_| {
            notify.notify_one();
            Ok::<_, Infallible>(())
        });
        loop {
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                changed = rotations.changed() => if changed.is_err() { return },
                () = replaced.notified() => {}
            }
            if let Err(error) = self.renew_all().await {
                tracing::warn!(%error, "cluster Secrets cannot be read; each is renewed when its agent connects");
            }
        }
    }

    /// Renews each self-registered cluster Secret. A Secret that cannot be renewed is logged and skipped.
    async fn renew_all(&self) -> Result<(), kube::Error> {
        let mut page = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE)).limit(PAGE);
        loop {
            let found = self.secrets().list(&page).await?;
            let self_registered = found.items.iter().filter(|secret| is_self_registered(secret));
            for agent in self_registered.filter_map(cluster_secret::agent) {
                if let Err(error) = self.register(&agent).await {
                    tracing::warn!(%agent, %error, "cluster Secret cannot be renewed");
                }
            }
            match found.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => page = page.continue_token(&token),
                None => return Ok(()),
            }
        }
    }

    /// Builds the cluster Secret that an agent should have. It gets `token`, or a newly issued one if that is `None`.
    pub(super) async fn desired_secret(
        &self,
        agent: &AgentName,
        token: Option<String>,
    ) -> Result<Secret, Error> {
        let material = self.config.reader.read_all(&self.certificate().await).await?;
        let token = match token {
            Some(token) => token,
            None => {
                let issuer = self.issuer.clone();
                let agent = agent.clone();
                tokio::task::spawn_blocking(move || issuer.issue_resource_proxy(&agent, clock::now()))
                    .await??
            }
        };
        let server = cluster_secret::server(&self.config.proxy, agent);
        let mut labels = self.config.labels.clone();
        labels.insert(label::SELF_REGISTERED.to_owned(), "true".to_owned());
        Ok(Cluster::new(agent, server, &material).with_token(token).into_secret(agent, labels))
    }

    /// Returns where the shared client certificate, its key and the resource proxy's CA are read from.
    async fn certificate(&self) -> CredentialSources {
        let RegistrationConfig { reader, certificate, ca_secret, .. } = &self.config;
        let own = FileOrSecret::Secret { name: certificate.clone(), keys: &["ca.crt"] };
        let ca = match reader.read(&own).await {
            Ok(_) => own,
            // If the whole Secret is unreadable, the error comes up when the certificate is read from it.
            Err(_) => FileOrSecret::Secret { name: ca_secret.clone(), keys: &["ca.crt", "tls.crt"] },
        };
        CredentialSources::of(&KeyPair::Secret(certificate.clone()), Some(ca))
    }

    fn secrets(&self) -> Api<Secret> {
        self.config.reader.secrets()
    }
}
