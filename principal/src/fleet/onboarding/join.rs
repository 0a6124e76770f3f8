//! Issues an agent's first certificate for a join token.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use kube::api::PostParams;
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry;
use tiphys_core::security::join_token::DECLARED_PREFIX;
use tiphys_core::security::pki::{self, Ca, Purpose};
use tiphys_core::security::tls::TlsCredentials;
use tiphys_kube::client;
use tiphys_kube::client::is_conflict;
use tiphys_kube::cluster_secret::{self, Cluster};
use tiphys_model::AgentName;
use tiphys_model::argocd::{annotation, label};
use tiphys_net::transport::Peer;
use tiphys_proto::join::join_server::Join;
use tiphys_proto::join::{
    AuthoritiesRequest, AuthoritiesResponse, CertificateResponse, JoinRequest, RenewExpiredRequest,
};
use tonic::{Request, Response, Status};

use super::authority::Authority;
use super::join_tokens::{TokenKind, ValidToken, is_reserved};
use super::refusal::Refusal;
use super::{Enrolment, registration};
use crate::fleet::admission::Entrance;

/// Each refusal is delayed by this time, to slow down the guessing of tokens.
const REFUSAL_DELAY: Duration = Duration::from_millis(200);
/// How long the creation of a cluster Secret is retried after transient errors.
const CLUSTER_SECRET_TIMEOUT: Duration = Duration::from_secs(10);
/// The length of the longest valid token ID, which is that of a declared token.
const MAX_ID_LENGTH: usize = DECLARED_PREFIX.len() + 63;

/// The reason why an agent's cluster Secret is not written.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClusterSecretError {
    #[error("the resource proxy is turned off")]
    NoProxy,
    #[error(transparent)]
    Authority(#[from] Refusal),
    #[error(transparent)]
    Registration(#[from] registration::Error),
    #[error(transparent)]
    Certificate(#[from] pki::Error),
    #[error(transparent)]
    Write(#[from] kube::Error),
}

impl Enrolment {
    /// Exchanges a join token for a client certificate, and creates the agent's cluster Secret. If only that last step
    /// fails, the agent still gets its certificate, with a warning, unless the token is for many clusters.
    async fn enrol(&self, request: &JoinRequest) -> Result<CertificateResponse, Refusal> {
        let JoinRequest { agent, id, secret, request } = request;
        let token = self.join_tokens.find_valid(id, secret, agent, clock::now()).await?;
        self.authority.admission.admit(&token.agent, Entrance::Join)?;
        let has_lost_secret = self.registry.has_lost_secret(&token.agent);
        let ca = self.authority.read_ca().await?;
        let authorities = self.authority.read_ca_certificates().await?;

        // The certificate is dated after the last revocation of this agent. If this principal's clock were behind, that
        // revocation would otherwise cover the new certificate, too.
        let revoked_until = self.authority.admission.config.blocklist.revoked_until(&token.agent);
        let earliest = revoked_until.and_then(|until| until.checked_add(Duration::from_millis(1)).ok());
        let mark = Purpose::Agent.since(earliest.unwrap_or_default().max(clock::now()));
        let name = token.agent.as_str();
        let (certificate, signed) = self.authority.sign(&ca, request, name, &[mark.to_string()], name)?;

        let warning = if token.kind == TokenKind::ForManyClusters {
            self.take_unused_name(&token, &ca, &authorities).await?;
            String::new()
        } else {
            // The token is used up only here, so that it is still valid after an error above.
            self.join_tokens.consume(&token).await?;
            self.register(&token, &ca, &authorities).await
        };
        if has_lost_secret {
            self.registry.rejoin(&token.agent, &signed);
        }
        tracing::info!(
            agent = %token.agent, token = id, fingerprint = signed.fingerprint, until = %signed.not_after,
            "agent joined"
        );
        Ok(CertificateResponse { certificate, authorities, warning })
    }

    /// Takes the agent's name for a token that serves many clusters, and fails if the name is in use. The name is taken by
    /// creating its cluster Secret, so only one of several simultaneous requests succeeds, also with several principals.
    async fn take_unused_name(&self, token: &ValidToken, ca: &Ca, authorities: &str) -> Result<(), Refusal> {
        let agent = &token.agent;
        let tokens = self.join_tokens.all().await?;
        if is_reserved(agent, &self.namespace, &tokens, clock::now()) || self.registry.is_name_in_use(agent) {
            return Err(Refusal::NameInUse(agent.clone()));
        }
        match self.create_cluster_secret(token, ca, authorities).await {
            Ok(()) => Ok(()),
            Err(ClusterSecretError::Write(error)) if is_conflict(&error) => {
                Err(Refusal::NameInUse(agent.clone()))
            }
            Err(error) => Err(Refusal::NoClusterSecret(error.to_string())),
        }
    }

    /// Creates the cluster Secret for a token that names its agent. An existing Secret is kept, with its labels. Returns a
    /// warning for the user, which is empty if all is well.
    async fn register(&self, token: &ValidToken, ca: &Ca, authorities: &str) -> String {
        let agent = &token.agent;
        // The cluster has a Secret, even if that has lost its label since the token was made.
        if token.labels.contains_key(label::CANDIDATE_AGENT) {
            if self.registry.clusters().has(agent) {
                return String::new();
            }
            return format!(
                "the cluster's Secret lacks the label {}={agent}; set it there",
                label::CANDIDATE_AGENT
            );
        }
        // For the usual name, the API server decides, because the watch may lag.
        let known = self.registry.clusters().secret_name(agent);
        if let Some(secret) = known.filter(|secret| *secret != cluster_secret::name(agent)) {
            return self.keep_secret(token, &secret);
        }
        match self.create_cluster_secret(token, ca, authorities).await {
            Ok(()) => String::new(),
            Err(ClusterSecretError::NoProxy) if token.labels.is_empty() => String::new(),
            Err(ClusterSecretError::Write(error)) if is_conflict(&error) => {
                self.keep_secret(token, &cluster_secret::name(agent))
            }
            Err(error) => {
                let reason = error.to_string();
                tracing::error!(%agent, reason, "the agent has joined, but has no cluster Secret");
                format!("Argo CD does not know this cluster yet: {reason}; make its cluster Secret by hand")
            }
        }
    }

    /// Logs that the agent has a cluster Secret already. Returns a warning, which is empty if that has the token's labels.
    fn keep_secret(&self, token: &ValidToken, secret: &str) -> String {
        tracing::info!(agent = %token.agent, secret, "existing cluster Secret kept");
        let present = self.registry.clusters().labels(&token.agent);
        if token.labels.iter().all(|(key, value)| present.get(key) == Some(value)) {
            return String::new();
        }
        format!("Secret {secret} exists already, and does not get the token's labels; set them there")
    }

    /// Creates the agent's cluster Secret, with credentials for the resource proxy and the token's labels. Fails with a
    /// conflict if the Secret exists.
    async fn create_cluster_secret(
        &self,
        token: &ValidToken,
        ca: &Ca,
        authorities: &str,
    ) -> Result<(), ClusterSecretError> {
        let mut secret = match &self.registration {
            Some(registration) => registration.desired_secret(&token.agent, None).await?,
            None => self.authority.cluster_secret(&token.agent, ca, authorities)?,
        };
        secret.labels_mut().extend(token.labels.clone());
        // After a leak, this tells which clusters have joined with the token.
        if !matches!(token.kind, TokenKind::SingleUse(_)) {
            secret.annotations_mut().insert(annotation::JOIN_TOKEN.to_owned(), token.id.clone());
        }

        let params = PostParams::default();
        let create = || self.join_tokens.secrets.create(&params, &secret);
        retry(CLUSTER_SECRET_TIMEOUT, client::is_transient, create).await?;
        Ok(())
    }
}

impl Authority {
    /// Builds the agent's cluster Secret, with a new client certificate for the resource proxy.
    pub(super) fn cluster_secret(
        &self,
        agent: &AgentName,
        ca: &Ca,
        authorities: &str,
    ) -> Result<Secret, ClusterSecretError> {
        let proxy = self.config.proxy.as_ref().ok_or(ClusterSecretError::NoProxy)?;
        let issued = self.issue_for_argo_cd(ca, agent)?;
        let material = TlsCredentials { ca: authorities.as_bytes().to_vec(), ..issued };
        let server = cluster_secret::server(proxy, agent);
        Ok(Cluster::new(agent, server, &material).into_secret(agent, BTreeMap::new()))
    }
}

#[tonic::async_trait]
impl Join for Enrolment {
    /// Sends the CA certificates that verify the principal to an agent that is about to join. This needs no token. They
    /// include the intermediate CAs, as the hash in a token does.
    async fn authorities(
        &self,
        _: Request<AuthoritiesRequest>,
    ) -> Result<Response<AuthoritiesResponse>, Status> {
        let authorities = self.authority.read_bundle().await;
        if let Err(refusal) = &authorities {
            tracing::warn!(reason = %refusal, "cannot send the ca certificates");
        }
        Ok(Response::new(AuthoritiesResponse { authorities: authorities? }))
    }

    async fn renew_expired(
        &self,
        request: Request<RenewExpiredRequest>,
    ) -> Result<Response<CertificateResponse>, Status> {
        let outcome = self.authority.renew_expired(request.get_ref(), self.registry.clusters()).await;
        if outcome.is_err() {
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        Ok(Response::new(outcome?))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<CertificateResponse>, Status> {
        let outcome = self.enrol(request.get_ref()).await;
        self.authority.count("join", &outcome);
        if let Err(refusal) = &outcome {
            let from = request.extensions().get::<Peer>().and_then(|peer| peer.address);
            // The input is not trusted, so no more is logged than the length of a valid token id.
            let token: String = request.get_ref().id.chars().take(MAX_ID_LENGTH).collect();
            tracing::warn!(from = from.map(tracing::field::display), token, cause = refusal.reason(), reason = %refusal, "join request refused");
            tokio::time::sleep(REFUSAL_DELAY).await;
        }
        Ok(Response::new(outcome?))
    }
}
