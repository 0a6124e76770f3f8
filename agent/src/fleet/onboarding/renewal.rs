//! Renews the agent's client certificate before it expires, or afterwards if the control plane allows that.
//!
//! Only Secrets with the label from joining or `pki issue` are renewed; other certificates are managed by cert-manager or by
//! people. The new certificate is written into the Secret, and loaded from there like any other change.

use std::time::Duration;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret as KubeSecret;
use kube::api::{Api, PostParams};
use kube::{Client, ResourceExt as _};
use prometheus::{IntCounterVec, Opts, Registry};
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_core::process::metrics::{self, Register, register};
use tiphys_core::security::pki::{Certificate, CertificateRequest};
use tiphys_core::security::tls::ClientTls;
use tiphys_kube::credentials::first_filled;
use tiphys_model::argocd::label;
use tiphys_net::transport::{self, DialOptions};
use tiphys_proto::join::join_client::JoinClient;
use tiphys_proto::join::renewal_client::RenewalClient;
use tiphys_proto::join::{RenewExpiredRequest, RenewRequest};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::join::{self, Joined};

/// The delays between attempts to renew the certificate.
const BACKOFF: Schedule = Schedule::between(Duration::from_secs(5), Duration::from_secs(3600));
/// The longest delay between attempts to renew an expired certificate, which may wait for a user at the control plane.
const MAX_DELAY_AFTER_EXPIRY: Duration = Duration::from_secs(300);

enum RenewalOutcome {
    Renewed,
    /// The Secret lacks the label for renewal, so somebody else manages the certificate.
    NotLabelled,
}

#[derive(Debug, thiserror::Error)]
enum Error {
    #[error(transparent)]
    Issue(#[from] join::Error),
    #[error(
        "it has expired, and the principal's version cannot renew it then: upgrade the principal, or join with a token"
    )]
    Unsupported,
    #[error("the Secret cannot be read or written: {0}")]
    Secret(#[from] kube::Error),
}

/// The task that has the principal issue a new client certificate before the agent's expires, and writes it into the agent's
/// Secret. It leaves a Secret alone that lacks the label for renewal, which joining sets.
pub(crate) struct Renewal {
    secrets: Api<KubeSecret>,
    name: String,
    dial: Box<dyn Fn() -> DialOptions + Send + Sync>,
    tls: ClientTls,
    outcomes: IntCounterVec,
}

impl Renewal {
    /// Creates the task for the certificate in the Secret `name`. `tls` is the configuration that uses this certificate. `dial`
    /// returns how to reach the principal, which may be at another site each time.
    pub(crate) fn new(
        client: Client,
        namespace: &str,
        name: &str,
        dial: impl Fn() -> DialOptions + Send + Sync + 'static,
        tls: ClientTls,
        registry: &Registry,
    ) -> Result<Self, metrics::Error> {
        let outcomes = outcomes(registry)?;
        let secrets = Api::namespaced(client, namespace);
        Ok(Self { secrets, name: name.to_owned(), dial: Box::new(dial), tls, outcomes })
    }

    pub(crate) async fn run(self, cancel: CancellationToken) {
        cancel.run_until_cancelled(Box::pin(self.renew_repeatedly())).await;
    }

    /// Renews each certificate that the agent loads, when its time has come. A failure is retried with backoff, and more often as
    /// the expiry comes closer.
    async fn renew_repeatedly(&self) {
        let mut certificates = self.tls.certificate();
        let mut retries = Backoff::random(BACKOFF);
        loop {
            let loaded = certificates.wait_for(Option::is_some).await.map(|current| current.clone());
            let Ok(Some(current)) = loaded else { return };
            let left = clock::until(current.renew_at());
            if !left.is_zero() {
                // The wait may end early, because the system clock may change, or somebody may replace the certificate. Its result
                // does not matter, because the loop checks again.
                let _ = tokio::time::timeout(left.min(BACKOFF.max), certificates.changed()).await;
                continue;
            }

            let outcome = self.renew(&current).await;
            let mut delay = longest_delay(clock::until(current.not_after));
            match outcome {
                Ok(RenewalOutcome::Renewed) => {
                    retries.reset();
                    self.outcomes.with_label_values(&["renewed"]).inc();
                }
                // A user may still add the label, and the agent is not told of that.
                Ok(RenewalOutcome::NotLabelled) => delay = BACKOFF.max,
                Err(error) => {
                    // The first retries come soon, because the agent may still be looking for the site that serves it.
                    delay = delay.min(retries.next_delay(Duration::ZERO));
                    self.outcomes.with_label_values(&["failed"]).inc();
                    tracing::warn!(
                        %error, end = %current.not_after, retry_in = ?delay,
                        "the client certificate could not be renewed"
                    );
                }
            }
            // Waits until the new certificate is loaded from the Secret, or until the retry. In both cases the loop checks again.
            let _ = tokio::time::timeout(delay, certificates.changed()).await;
        }
    }

    /// Has the principal issue a certificate, and writes it into the agent's Secret with its key. Does nothing if that Secret is
    /// not labelled for renewal.
    async fn renew(&self, current: &Certificate) -> Result<RenewalOutcome, Error> {
        let mut secret = self.secrets.get(&self.name).await?;
        if secret.labels().get(label::RENEW).is_none_or(|value| value != "true") {
            tracing::info!(
                secret = self.name, end = %current.not_after,
                "not renewing the client certificate, because its Secret has no label {}=true",
                label::RENEW
            );
            return Ok(RenewalOutcome::NotLabelled);
        }

        let name = current.common_name.as_deref().unwrap_or_default();
        let Joined { material, certificate: renewed, .. } = if clock::now() < current.not_after {
            self.request_with_new_key(name).await?
        } else {
            self.request_after_expiry(name, &secret).await?
        };

        let data = secret.data.get_or_insert_default();
        data.insert("tls.crt".to_owned(), ByteString(material.chain));
        data.insert("tls.key".to_owned(), ByteString(material.key.expose().to_vec()));
        // If somebody changed the Secret since it was read, this is a conflict, and the renewal is retried.
        self.secrets.replace(&self.name, &PostParams::default(), &secret).await?;
        tracing::info!(
            fingerprint = renewed.fingerprint, end = %renewed.not_after, "client certificate renewed"
        );
        Ok(RenewalOutcome::Renewed)
    }

    /// Generates a key, and requests a certificate for it over a connection with the current certificate.
    async fn request_with_new_key(&self, name: &str) -> Result<Joined, join::Error> {
        let channel = transport::dial(&(self.dial)()).await?;
        let request = CertificateRequest::new(name).map_err(join::Error::Key)?;
        let mut client = RenewalClient::new(channel).max_decoding_message_size(join::MAX_RESPONSE_BYTES);
        let answer = join::with_timeout(client.renew(RenewRequest { request: request.der })).await?;
        join::accept(answer, request.key)
    }

    /// Requests a certificate for the key in `secret`, whose certificate has expired. The principal would refuse that in the TLS
    /// handshake, so the agent connects like one that joins, and proves with the request that it has the key.
    async fn request_after_expiry(&self, name: &str, secret: &KubeSecret) -> Result<Joined, Error> {
        let data = secret.data.clone().unwrap_or_default();
        let chain = first_filled(&data, &["tls.crt"]).unwrap_or_default();
        let key = first_filled(&data, &["tls.key"]).unwrap_or_default();
        let request = CertificateRequest::with_key(name, key).map_err(join::Error::Key)?;
        let certificate = String::from_utf8_lossy(chain).into_owned();

        let dial = DialOptions { tls: Some(self.tls.for_enrolment()), websocket: false, ..(self.dial)() };
        let channel = transport::dial(&dial).await.map_err(|error| match error {
            transport::Error::NotHttp2 { target } => join::Error::NotOffered { target },
            other => join::Error::Dial(other),
        })?;
        let mut client = JoinClient::new(channel).max_decoding_message_size(join::MAX_RESPONSE_BYTES);
        let call = client.renew_expired(RenewExpiredRequest { certificate, request: request.der });
        match join::with_timeout(call).await {
            Ok(answer) => Ok(join::accept(answer, request.key)?),
            Err(join::Error::Refused(status)) if status.code() == Code::Unimplemented => {
                Err(Error::Unsupported)
            }
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the longest delay before the next attempt to renew a certificate that is valid for `time_left`.
fn longest_delay(time_left: Duration) -> Duration {
    if time_left.is_zero() {
        MAX_DELAY_AFTER_EXPIRY
    } else {
        (time_left / 20).clamp(BACKOFF.initial, BACKOFF.max)
    }
}

/// Registers the metric that counts renewals by their outcome.
pub(crate) fn outcomes(registry: &impl Register) -> Result<IntCounterVec, metrics::Error> {
    let outcomes = Opts::new(
        "tiphys_agent_certificate_renewals_total",
        "Number of renewals of this agent's certificate, by outcome",
    );
    register(registry, IntCounterVec::new(outcomes, &["outcome"])?)
}
