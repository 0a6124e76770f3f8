//! Adds Argo CD's credentials to the cluster Secrets that users declare without them, for example in Git.
//!
//! This does not depend on a join, so a Secret that is deleted and applied again gets new credentials, too.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, PostParams};
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_kube::client::is_conflict;
use tiphys_kube::cluster_secret;
use tiphys_kube::reflector::{Change, Reflector, Select};
use tiphys_model::AgentName;
use tiphys_model::argocd::label;
use tokio_util::sync::CancellationToken;

use super::authority::Authority;
use super::join::ClusterSecretError;
use super::registration::Registration;
use crate::routing::clusters::Clusters;

/// The delay before a Secret is tried again. It doubles with each failure in a row.
const DELAY: Duration = Duration::from_secs(1);
const WORKERS: usize = 4;

/// The origin of the credentials with which Argo CD reaches a cluster through the resource proxy.
pub(super) enum CredentialSource {
    /// The principal's CA issues a certificate for each cluster.
    Authority(Arc<Authority>),
    /// Each cluster gets the shared certificate of self-registration, and a token of its own.
    Registration(Arc<Registration>),
}

/// Watches the cluster Secrets, and completes those that [await credentials](cluster_secret::awaits_credentials).
pub(super) struct DeclaredClusters {
    secrets: Api<Secret>,
    source: CredentialSource,
    clusters: Clusters,
    /// The names of the Secrets that await credentials.
    waiting: WorkQueue<String, ()>,
}

impl DeclaredClusters {
    pub(super) fn new(source: CredentialSource, clusters: Clusters) -> Self {
        let secrets = match &source {
            CredentialSource::Authority(authority) => authority.config.reader.secrets(),
            CredentialSource::Registration(registration) => registration.config.reader.secrets(),
        };
        Self { secrets, source, clusters, waiting: WorkQueue::default() }
    }

    /// Completes Secrets until `cancel`.
    pub(super) async fn run(self, cancel: CancellationToken) {
        let this = &self;
        let work = |secret: String, ()| async move {
            match this.complete(&secret).await {
                Ok(progress) => progress,
                Err(ClusterSecretError::Write(error)) if is_conflict(&error) => Progress::Early,
                Err(error) => {
                    tracing::warn!(secret, %error, "cannot add credentials to a cluster Secret; retrying");
                    Progress::Failed
                }
            }
        };
        let watching = cancel.run_until_cancelled(self.watch());
        tokio::join!(watching, self.waiting.run(WORKERS, DELAY, cancel.clone(), work));
    }

    /// Queues each Secret that awaits credentials. Never returns.
    async fn watch(&self) {
        let labels = format!("{}=cluster", label::SECRET_TYPE);
        let read = |secret: Secret| cluster_secret::awaits_credentials(&secret);
        let mut secrets = Reflector::new(self.secrets.clone(), Select::Labels(&labels), read)
            .warning("cluster Secrets without credentials get none");
        loop {
            for Change { name, new, .. } in secrets.changed().await.unwrap_or_default() {
                if new.is_some() {
                    self.waiting.enqueue(name, ());
                }
            }
        }
    }

    /// Reads a cluster Secret again and, if it still awaits credentials, adds the entries that it lacks. Those that
    /// users have written stay, so that the tool which applies the Secret sees no drift.
    async fn complete(&self, name: &str) -> Result<Progress, ClusterSecretError> {
        let Some(mut secret) = self.secrets.get_opt(name).await? else { return Ok(Progress::Done) };
        let Some(agent) = cluster_secret::awaits_credentials(&secret) else { return Ok(Progress::Done) };
        // An ignored Secret may count later, when the one that it is to replace has been pruned.
        if self.clusters.secret_name(&agent).as_deref() != Some(name) {
            return Ok(Progress::Failed);
        }

        let mut whole = self.whole_secret(&agent).await?;
        cluster_secret::keep_url_of(&secret, &mut whole);
        let data = secret.data.get_or_insert_default();
        for (key, value) in whole.data.unwrap_or_default() {
            data.entry(key).or_insert(value);
        }
        self.secrets.replace(name, &PostParams::default(), &secret).await?;
        tracing::info!(%agent, secret = name, "credentials added to the cluster Secret");
        Ok(Progress::Done)
    }

    /// Builds the cluster Secret that the principal would create for the agent.
    async fn whole_secret(&self, agent: &AgentName) -> Result<Secret, ClusterSecretError> {
        match &self.source {
            CredentialSource::Registration(registration) => {
                Ok(registration.desired_secret(agent, None).await?)
            }
            CredentialSource::Authority(authority) => {
                let ca = authority.read_ca().await?;
                let authorities = authority.read_ca_certificates().await?;
                authority.cluster_secret(agent, &ca, &authorities)
            }
        }
    }
}
