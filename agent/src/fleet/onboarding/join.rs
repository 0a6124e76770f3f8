//! Joins a cluster to a control plane: generates the agent's key locally, and exchanges a join token for a certificate.
//!
//! The token contains a hash of the principal's CAs. The agent first fetches the CAs over an unverified TLS connection
//! and compares them with the hash. The token's secret is sent only over a second connection, which is verified with
//! these CAs. With a declared token, users provide the CAs, and the first connection is not needed.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret as KubeSecret;
use kube::ResourceExt as _;
use kube::api::{Api, PostParams};
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::retry::retry_with;
use tiphys_core::security::join_token::{self, JoinToken};
use tiphys_core::security::pki::{self, Certificate, CertificateRequest};
use tiphys_core::security::secret::Secret;
use tiphys_core::security::tls::{self, Alpn, ClientTls, Policy, ServerIdentity, TlsCredentials, Version};
use tiphys_kube::client::is_conflict;
use tiphys_kube::private_key;
use tiphys_model::argocd::{annotation, label};
use tiphys_net::transport::bus::Bus;
use tiphys_net::transport::proxy::{BadProxy, Proxy};
use tiphys_net::transport::{self, Channel, DialOptions};
use tiphys_proto::join::join_client::JoinClient;
use tiphys_proto::join::{AuthoritiesRequest, CertificateResponse, JoinRequest};
use tokio::time::Instant;
use tonic::{Code, Status};

/// The name of the Secret with the agent's certificate and key. It is the same as in argocd-agent.
pub const CERTIFICATE_SECRET: &str = "argocd-agent-client-tls";
/// The name of the Secret with the control plane's CAs.
pub const CA_SECRET: &str = "argocd-agent-ca";
/// The timeout of each call to the principal.
const RPC_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest response of the principal that is accepted, in bytes.
pub(super) const MAX_RESPONSE_BYTES: usize = 256 * 1024;
/// The total time for which joining is retried while the principal is overloaded. An unreachable address is not retried.
const BUSY_TIMEOUT: Duration = Duration::from_secs(120);
/// The delays between attempts while the principal is busy. They have jitter, so that clusters which join together do not retry
/// together.
const BACKOFF: Schedule = Schedule::between(Duration::from_secs(1), Duration::from_secs(8));

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Dial(#[from] transport::Error),
    #[error("the environment variable {variable} cannot be used: {source}")]
    Proxy { variable: &'static str, source: BadProxy },
    #[error(
        "{target} takes no join requests: it is not a Tiphys principal, runs with --enable-join false, or a proxy in \
         between terminates TLS"
    )]
    NotOffered { target: String },
    #[error(
        "the principal's CAs do not match the token: the connection is intercepted, or the CAs were replaced since; \
         if they were, create a new token"
    )]
    CaMismatch,
    #[error("the principal's CAs cannot be read: {0}")]
    Authorities(#[from] join_token::Error),
    #[error("the principal refused: {}", .0.message())]
    Refused(Box<Status>),
    #[error("the principal did not answer in time")]
    TimedOut,
    #[error("cannot make a key: {0}")]
    Key(#[source] pki::Error),
    #[error("the issued certificate cannot be used: {0}")]
    Unusable(#[from] tls::Error),
    #[error("Secret {namespace}/{name} exists already: this cluster has joined before")]
    AlreadyJoined { namespace: String, name: &'static str },
    #[error(
        "Secret {namespace}/{name} holds a private key, {entry}, which would be overwritten: it does not belong to an agent"
    )]
    HoldsKey {
        namespace: String,
        name: &'static str,
        /// The entry of the Secret that holds the key.
        entry: String,
    },
    #[error("cannot write Secret {namespace}/{name}: {source}")]
    Write { namespace: String, name: &'static str, source: Box<kube::Error> },
}

impl Error {
    /// Returns true if the principal was reached but is overloaded, so that a retry may succeed. An unreachable address does not count.
    fn is_busy(&self) -> bool {
        match self {
            Self::Dial(error) => error.is_overload(),
            // A status with a source was made by tonic for a broken connection.
            Self::Refused(status) => status.code() == Code::Unavailable || status.source().is_some(),
            Self::TimedOut => true,
            _ => false,
        }
    }

    /// Returns true if the join token will never work, so that the user has to create a new one.
    pub fn needs_new_token(&self) -> bool {
        match self {
            Self::CaMismatch => true,
            Self::Refused(status) => matches!(status.code(), Code::Unauthenticated | Code::PermissionDenied),
            _ => false,
        }
    }

    /// Returns true if the join request can be repeated, because it has certainly not used up the token: it was not sent, or the
    /// principal itself has answered that it is unavailable.
    fn is_retryable(&self) -> bool {
        match self {
            Self::Dial(error) => error.is_overload(),
            Self::Refused(status) => status.code() == Code::Unavailable && status.source().is_none(),
            _ => false,
        }
    }
}

/// The credentials that an agent gets by joining.
#[derive(Debug)]
pub struct Joined {
    /// The agent's certificate and key, and the control plane's CAs.
    pub material: TlsCredentials,
    pub certificate: Certificate,
    /// A warning from the principal, which the user should see.
    pub warning: Option<String>,
}

/// Exchanges a join token for a certificate. It verifies the principal's CAs by the token's hash, generates a key, and has the
/// principal sign it. A busy principal is retried for two minutes.
///
/// # Errors
/// Fails if the principal cannot be reached or verified, or refuses. If only its response is lost, the token is used up anyway.
pub async fn enrol(host: &str, port: u16, bus: Option<&Bus>, token: &JoinToken) -> Result<Joined, Error> {
    enrol_trusting(host, port, bus, token, None).await
}

/// Like [`enrol`], but verifies the principal with `known_cas` (PEM) if they are given, and ignores the token's hash then.
///
/// # Errors
/// See [`enrol`].
pub async fn enrol_trusting(
    host: &str,
    port: u16,
    bus: Option<&Bus>,
    token: &JoinToken,
    known_cas: Option<&[u8]>,
) -> Result<Joined, Error> {
    let mut route = DialOptions::new(host, port, None);
    route.bus = bus.map(|bus| bus.clone().named(token.agent.clone()));
    route.proxy = Proxy::from_environment(|name| std::env::var(name).ok(), host, port)
        .map_err(|(variable, source)| Error::Proxy { variable, source })?;
    let began = Instant::now();
    let warn = |reason: &Error, delay: Duration| {
        tracing::warn!(%reason, retry_in = ?delay, "the principal is busy; retrying");
    };

    let fetch = || authorities(&route, token);
    let verified_cas = match known_cas {
        Some(known) => known.to_vec(),
        None => retry_with(BACKOFF, BUSY_TIMEOUT, Error::is_busy, warn, fetch).await?,
    };
    let trusted = TlsCredentials::ca_only(verified_cas);

    let request = CertificateRequest::new(token.agent.as_str()).map_err(Error::Key)?;
    let join_request = JoinRequest {
        agent: token.agent.to_string(),
        id: token.id.clone(),
        secret: token.secret.expose_str().unwrap_or_default().to_owned(),
        request: request.der,
    };
    let join = || async {
        let mut verified = connect(&route, Some(&trusted)).await?;
        with_timeout(verified.join(join_request.clone())).await
    };
    let time_left = BUSY_TIMEOUT.saturating_sub(began.elapsed());
    // A lost response is not requested again, because the token may be used up.
    let answer = retry_with(BACKOFF, time_left, Error::is_retryable, warn, join).await?;
    accept(answer, request.key)
}

/// Builds the agent's credentials from the principal's answer and the `key` that was generated for it, after a join or a renewal.
/// Fails if the certificate is missing or does not match the key. It stores nothing.
pub(super) fn accept(answer: CertificateResponse, key: Secret) -> Result<Joined, Error> {
    let material = TlsCredentials::new(answer.certificate, key, answer.authorities);
    ClientTls::new(&material, Policy::default())?;
    let certificate = material.leaf()?.ok_or(tls::Error::NoCertificate { what: "the answer" })?;
    Ok(Joined { material, certificate, warning: Some(answer.warning).filter(|text| !text.is_empty()) })
}

/// Fetches the control plane's CAs over an unverified connection, and returns them if they match the token's hash.
async fn authorities(route: &DialOptions, token: &JoinToken) -> Result<Vec<u8>, Error> {
    let mut unverified = connect(route, None).await?;
    let answer = with_timeout(unverified.authorities(AuthoritiesRequest {})).await?;
    let authorities = answer.authorities.into_bytes();
    if join_token::is_same_hash(&join_token::ca_hash(&authorities)?, &token.ca_hash) {
        Ok(authorities)
    } else {
        Err(Error::CaMismatch)
    }
}

/// Connects to the principal's join service, and verifies it with the CAs in `trusted`. With `None`, any certificate is accepted.
async fn connect(
    route: &DialOptions,
    trusted: Option<&TlsCredentials>,
) -> Result<JoinClient<Channel>, Error> {
    let server = if trusted.is_some() { ServerIdentity::HostName } else { ServerIdentity::Unverified };
    let policy = Policy { server, alpn: Alpn::Join, min_version: Version::Tls12, ..Policy::default() };
    let no_cas = TlsCredentials::default();
    let tls = ClientTls::new(trusted.unwrap_or(&no_cas), policy)?;
    let dial = DialOptions { tls: Some(tls), ..route.clone() };
    let channel = transport::dial(&dial).await.map_err(|error| match error {
        transport::Error::NotHttp2 { target } => Error::NotOffered { target },
        other => Error::Dial(other),
    })?;
    Ok(JoinClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
}

/// Waits for the response to a call, and converts a timeout or a refusal into an [`Error`](enum@Error).
pub(super) async fn with_timeout<T>(
    call: impl Future<Output = Result<tonic::Response<T>, Status>>,
) -> Result<T, Error> {
    match tokio::time::timeout(RPC_TIMEOUT, call).await {
        Err(_) => Err(Error::TimedOut),
        Ok(Err(status)) if status.code() == Code::DeadlineExceeded => Err(Error::TimedOut),
        Ok(Err(status)) => Err(Error::Refused(Box::new(status))),
        Ok(Ok(response)) => Ok(response.into_inner()),
    }
}

/// Writes the certificate and key that an agent gets by joining, and the control plane's CAs, into two Secrets on its cluster.
#[derive(Clone)]
pub struct SecretStore {
    secrets: Api<KubeSecret>,
    namespace: String,
    /// If true, an existing certificate is overwritten. Otherwise it makes the write fail. Existing CAs never do: they are
    /// replaced.
    replace: bool,
    /// The ID of the join token, which is written into an annotation of the certificate's Secret, so that a repeated join with
    /// the same token can be recognised. With `None`, no annotation is written.
    token_id: Option<String>,
}

/// Tells whether the cluster has a client certificate already and, if so, whether it comes from a given join token, from
/// elsewhere, or belongs to another agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Present {
    /// The cluster has no certificate.
    None,
    FromThisToken,
    /// The certificate does not name another agent, but it was issued for another token or without one.
    Older,
    /// The certificate belongs to the agent of this name, which is not the token's.
    OfAgent(String),
}

impl SecretStore {
    /// Creates a store for the Secrets in `namespace`. With `replace`, it overwrites an existing certificate.
    pub fn new(client: kube::Client, namespace: &str, replace: bool) -> Self {
        Self {
            secrets: Api::namespaced(client, namespace),
            namespace: namespace.to_owned(),
            replace,
            token_id: None,
        }
    }

    /// Returns a store that annotates the certificate's Secret with the ID of `token` when it writes that Secret.
    #[must_use]
    pub fn for_token(self, token: &JoinToken) -> Self {
        Self { token_id: Some(token.id.clone()), ..self }
    }

    /// Returns true if the cluster has the Secret for the agent's certificate.
    ///
    /// # Errors
    /// Fails if the Secret cannot be read.
    pub async fn has_certificate(&self) -> Result<bool, kube::Error> {
        Ok(self.secrets.get_opt(CERTIFICATE_SECRET).await?.is_some())
    }

    /// Reads the cluster's certificate, and tells how it relates to `token`.
    ///
    /// # Errors
    /// Fails if the Secret cannot be read.
    pub async fn present(&self, token: &JoinToken) -> Result<Present, kube::Error> {
        let Some(secret) = self.secrets.get_opt(CERTIFICATE_SECRET).await? else { return Ok(Present::None) };
        let pem = secret.data.as_ref().and_then(|data| data.get("tls.crt"));
        let name = pem.and_then(|pem| Certificate::from_pem(&pem.0).ok()?.common_name);
        Ok(match name {
            Some(name) if name != token.agent.as_str() => Present::OfAgent(name),
            _ if secret.annotations().get(annotation::JOIN_TOKEN) == Some(&token.id) => {
                Present::FromThisToken
            }
            _ => Present::Older,
        })
    }

    /// Checks with a dry run that both Secrets can be written, so that a failure does not waste the token.
    ///
    /// # Errors
    /// Fails for the same reasons as [`SecretStore::save`].
    pub async fn check(&self) -> Result<(), Error> {
        let probe = TlsCredentials::new("probe", "probe", "probe");
        self.write(&probe, &PostParams { dry_run: true, ..PostParams::default() }).await
    }

    /// Writes the certificate, its key and the CAs into their Secrets.
    ///
    /// # Errors
    /// Returns [`Error::Write`], [`Error::AlreadyJoined`] or [`Error::HoldsKey`].
    pub async fn save(&self, material: &TlsCredentials) -> Result<(), Error> {
        self.write(material, &PostParams::default()).await
    }

    /// Writes the Secrets with the agent's certificate and with the CAs. Without `replace`, an existing certificate makes it fail
    /// before anything is written. `params` can make it a dry run.
    async fn write(&self, material: &TlsCredentials, params: &PostParams) -> Result<(), Error> {
        let own = [("tls.crt", material.chain.as_slice()), ("tls.key", material.key.expose())];
        let mut certificate = new_secret(CERTIFICATE_SECRET, &own);
        certificate.type_ = Some("kubernetes.io/tls".to_owned());
        if let Some(id) = &self.token_id {
            certificate.annotations_mut().insert(annotation::JOIN_TOKEN.to_owned(), id.clone());
        }
        let ca = new_secret(CA_SECRET, &[("ca.crt", material.ca.as_slice())]);

        // Existing CAs are always replaced, because the new ones were verified.
        if self.replace {
            // The certificate records that joining is complete, so it comes last.
            self.create_or_replace(CA_SECRET, ca, params).await?;
            return self.create_or_replace(CERTIFICATE_SECRET, certificate, params).await;
        }
        // An existing certificate forbids both writes, so it comes first.
        if !self.create(CERTIFICATE_SECRET, &certificate, params).await? {
            return Err(Error::AlreadyJoined { namespace: self.namespace.clone(), name: CERTIFICATE_SECRET });
        }
        self.create_or_replace(CA_SECRET, ca, params).await
    }

    fn write_error(&self, name: &'static str, source: kube::Error) -> Error {
        Error::Write { namespace: self.namespace.clone(), name, source: Box::new(source) }
    }

    /// Creates a Secret. Returns false if it exists already.
    async fn create(
        &self,
        name: &'static str,
        secret: &KubeSecret,
        params: &PostParams,
    ) -> Result<bool, Error> {
        match self.secrets.create(params, secret).await {
            Ok(_) => Ok(true),
            Err(error) if is_conflict(&error) => Ok(false),
            Err(error) => Err(self.write_error(name, error)),
        }
    }

    /// Creates a Secret, or gives an existing one its data, labels and annotations. It fails if that would remove a private key,
    /// because such a Secret belongs to a control plane.
    async fn create_or_replace(
        &self,
        name: &'static str,
        secret: KubeSecret,
        params: &PostParams,
    ) -> Result<(), Error> {
        if self.create(name, &secret, params).await? {
            return Ok(());
        }
        let failed = |error| self.write_error(name, error);
        let mut current = self.secrets.get(name).await.map_err(failed)?;
        let existing = current.data.take().unwrap_or_default();
        let wanted = secret.data.unwrap_or_default();
        if let Some(entry) = private_key::missing_private_key(&existing, &wanted) {
            return Err(Error::HoldsKey { namespace: self.namespace.clone(), name, entry: entry.to_owned() });
        }
        // The Secret keeps its type, because Kubernetes does not allow a change.
        current.data = Some(wanted);
        current.metadata.labels.get_or_insert_default().extend(secret.metadata.labels.unwrap_or_default());
        current.annotations_mut().extend(secret.metadata.annotations.unwrap_or_default());
        self.secrets.replace(name, params, &current).await.map(drop).map_err(failed)
    }
}

/// Builds a Secret with these entries, and with the label that lets the agent renew it.
fn new_secret(name: &str, data: &[(&str, &[u8])]) -> KubeSecret {
    let mut secret = KubeSecret::default();
    secret.metadata.name = Some(name.to_owned());
    secret.metadata.labels = Some(BTreeMap::from([(label::RENEW.to_owned(), "true".to_owned())]));
    let entries = data.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.to_vec())));
    secret.data = Some(entries.collect());
    secret
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_token_is_needed_only_after_its_refusal() {
        let refused = |code| Error::Refused(Box::new(Status::new(code, "x")));
        for code in [Code::Unauthenticated, Code::PermissionDenied] {
            assert!(refused(code).needs_new_token(), "{code}");
        }
        // The causes are at the principal: its CA, its rules or its API server.
        for code in [Code::FailedPrecondition, Code::Unavailable, Code::InvalidArgument] {
            assert!(!refused(code).needs_new_token(), "{code}");
        }
        assert!(Error::CaMismatch.needs_new_token());
        assert!(!Error::TimedOut.needs_new_token());
    }
}
