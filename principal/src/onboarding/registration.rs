//! Creates and renews cluster Secrets of agents that log in. All share one client certificate; each has its own token.

use std::convert::Infallible;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams, PostParams};
use tiphys_core::model::AgentName;
use tiphys_core::model::argocd::label;
use tiphys_core::process::clock;
use tiphys_core::process::options::{KeyPair, Problem};
use tiphys_core::security::token::{self, Issuer};
use tiphys_kube::cluster_secret::{self, Cluster, is_self_registered};
use tiphys_kube::credentials::{CredentialSources, FileOrSecret, Reader};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::agents::authenticator::Authenticator;

/// Attempts to write a Secret that another client changes at the same time.
const ATTEMPTS: usize = 5;
/// Secrets per list request.
const PAGE: u32 = 100;

/// Settings for the cluster Secrets of agents that log in.
#[derive(Clone)]
pub struct RegistrationConfig {
    pub reader: Reader,
    /// Host and port of the resource proxy, as Argo CD reaches it.
    pub proxy: String,
    /// The Secret with the client certificate, its key and the resource proxy's CA.
    pub certificate: String,
    /// The Secret with the resource proxy's CA, if the other one has no `ca.crt`.
    pub ca_secret: String,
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

pub(crate) struct Registration {
    pub(crate) issuer: Issuer,
    pub(crate) config: RegistrationConfig,
}

impl Registration {
    /// Creates an agent's cluster Secret, or renews its token if that is not valid. Secrets that users created are not
    /// changed.
    pub(crate) async fn register(&self, agent: &AgentName) -> Result<(), Error> {
        let secrets = self.secrets();
        let name = cluster_secret::name(agent);
        for _ in 0..ATTEMPTS {
            let (written, action) = match secrets.get_opt(&name).await? {
                None => {
                    let made = self.desired_secret(agent, None).await?;
                    (secrets.create(&PostParams::default(), &made).await, "created")
                }
                Some(existing) if !is_self_registered(&existing) => return Ok(()),
                Some(existing) => {
                    // A Secret with unreadable content is written again.
                    let known = Cluster::read(&existing).ok();
                    let valid = known.as_ref().and_then(Cluster::token).filter(|token| {
                        let of = self.issuer.verify_resource_proxy(token, clock::now());
                        of.is_ok_and(|of| of == *agent) && self.issuer.is_signed_by_current_key(token)
                    });
                    let made = self.desired_secret(agent, valid.map(str::to_owned)).await?;
                    let mut next = existing.clone();
                    next.data.get_or_insert_default().extend(made.data.unwrap_or_default());
                    if next.data == existing.data {
                        return Ok(());
                    }
                    (secrets.replace(&name, &PostParams::default(), &next).await, "renewed")
                }
            };
            match written {
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                outcome => {
                    outcome?;
                    tracing::info!(%agent, secret = name, "cluster Secret {action}");
                    return Ok(());
                }
            }
        }
        Err(Error::Contended)
    }

    /// Registers an agent that connects.
    ///
    /// # Errors
    /// If the agent must try again later.
    pub(crate) async fn admit(&self, agent: &AgentName, authenticator: &Authenticator) -> Result<(), Status> {
        self.register(agent).await.map_err(|error| {
            authenticator.count_refusal("registration");
            tracing::error!(%agent, %error, "the agent's cluster cannot be registered");
            Status::unavailable(format!("this principal cannot register the cluster: {error}"))
        })
    }

    /// Renews all cluster Secrets whenever the signing key or the client certificate changes, until `cancel`. Agents may
    /// stay connected for longer than either is valid.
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

    async fn renew_all(&self) -> Result<(), kube::Error> {
        let mut page = ListParams::default().labels(&format!("{}=cluster", label::SECRET_TYPE)).limit(PAGE);
        loop {
            let found = self.secrets().list(&page).await?;
            for agent in
                found.items.iter().filter(|it| is_self_registered(it)).filter_map(cluster_secret::agent)
            {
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

    /// Returns the desired Secret, with a new token if `token` is `None`.
    async fn desired_secret(&self, agent: &AgentName, token: Option<String>) -> Result<Secret, Error> {
        let material = self.config.reader.read_all(&self.certificate().await).await?;
        let token = match token {
            Some(token) => token,
            None => {
                let (issuer, agent) = (self.issuer.clone(), agent.clone());
                tokio::task::spawn_blocking(move || issuer.issue_resource_proxy(&agent, clock::now()))
                    .await??
            }
        };
        let server = cluster_secret::server(&self.config.proxy, agent);
        let mark = [(label::SELF_REGISTERED.to_owned(), "true".to_owned())];
        Ok(Cluster::new(agent, server, &material).with_token(token).into_secret(agent, mark.into()))
    }

    async fn certificate(&self) -> CredentialSources {
        let RegistrationConfig { reader, certificate, ca_secret, .. } = &self.config;
        let own = FileOrSecret::Secret { name: certificate.clone(), keys: &["ca.crt"] };
        let ca = match reader.read(&own).await {
            Ok(_) => own,
            // An unreadable Secret is reported with its certificate.
            Err(_) => FileOrSecret::Secret { name: ca_secret.clone(), keys: &["ca.crt", "tls.crt"] },
        };
        CredentialSources::of(&KeyPair::Secret(certificate.clone()), Some(ca))
    }

    fn secrets(&self) -> Api<Secret> {
        self.config.reader.secrets()
    }
}
