//! Follows the SVID and the trust bundles that a SPIFFE Workload API streams. While it is down, the last ones stay in use.

use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _};
use spiffe::transport::Endpoint;
use spiffe::{SpiffeId, WorkloadApiClient, WorkloadApiError, X509Context};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::backoff::{Backoff, Schedule};
use super::options::Problem;
use super::tasks;
use crate::security::pem::{self, TlsCredentials};
use crate::security::spire::{Method, REMEDY, Spire, TokenVerifier};
use crate::security::tls;

/// How long a starting process waits for its first SVID or bundle before it fails. SPIRE needs some seconds to attest a new
/// pod.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(10));

/// The SPIFFE trust domains whose CAs are used to verify peers: that of this process, that of a given SPIFFE ID, or this
/// process's together with all federated ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Only the trust domain of this process is trusted.
    Own,
    /// Only the trust domain of this SPIFFE ID is trusted.
    Of(SpiffeId),
    /// The trust domain of this process and all federated ones are trusted.
    All,
}

impl Spire {
    /// Checks `--spire-agent-socket` and `--spire-auth-method`, which must be set together. Returns `None` if neither is set.
    pub fn from_options(socket: Option<&str>, method: Option<Method>) -> Result<Option<Self>, Problem> {
        const EXAMPLE: &str =
            "give the socket's URI, such as --spire-agent-socket unix:///run/spire/sockets/agent.sock";
        match (socket, method) {
            (None, None) => Ok(None),
            (None, Some(_)) => Err(Problem::new("--spire-auth-method needs --spire-agent-socket", EXAMPLE)),
            (Some(_), None) => Err(Problem::new(
                "--spire-agent-socket needs --spire-auth-method",
                "set it to mtls in one trust domain, or to jwt in federated ones",
            )),
            (Some(socket), Some(method)) => match Endpoint::parse(socket) {
                Ok(_) => Ok(Some(Self { socket: socket.to_owned(), method })),
                Err(error) => Err(Problem::new(format!("--spire-agent-socket {socket:?}: {error}"), EXAMPLE)),
            },
        }
    }

    /// Waits up to 30 seconds for the public keys that verify JWT-SVIDs, and returns a verifier that follows their rotation
    /// until `cancel`.
    pub async fn token_verifier(&self, cancel: &CancellationToken) -> Result<TokenVerifier, Problem> {
        let open = |client: WorkloadApiClient| async move { client.stream_jwt_bundles().await };
        self.follow("JWT bundles", open, cancel).await.map(TokenVerifier)
    }

    /// Waits for this process's X.509-SVID, and returns the TLS configuration that `build` makes of it. Until `cancel`, a
    /// background task passes each later SVID or trust bundle to `replace`.
    pub async fn tls<T: Clone + Send + 'static>(
        &self,
        trust: Trust,
        build: impl FnOnce(&TlsCredentials) -> Result<T, tls::Error>,
        replace: impl Fn(&T, &TlsCredentials) -> Result<(), tls::Error> + Send + 'static,
        cancel: &CancellationToken,
    ) -> Result<T, Problem> {
        let open = |client: WorkloadApiClient| async move { client.stream_x509_contexts().await };
        let mut contexts = self.follow("X.509-SVID", open, cancel).await?;
        let unusable = |error| Problem::new(format!("the X.509-SVID cannot be used: {error}"), REMEDY);
        let tls = build(&credentials(&contexts.borrow_and_update(), &trust)?).map_err(unusable)?;

        let replaced = tls.clone();
        tasks::spawn(async move {
            while contexts.changed().await.is_ok() {
                let next = credentials(&contexts.borrow_and_update(), &trust);
                match next.and_then(|next| replace(&replaced, &next).map_err(unusable)) {
                    Ok(()) => tracing::info!("X.509-SVID and trust bundle reloaded"),
                    Err(problem) => tracing::warn!(
                        error = problem.message,
                        remedy = problem.remedy,
                        "the last X.509-SVID stays in use"
                    ),
                }
            }
        });
        Ok(tls)
    }

    /// Follows the streaming call that `open` starts, and publishes its newest message in a watch channel until `cancel`.
    /// Fails if the first message does not arrive in time. `subject` names the messages in errors.
    async fn follow<T, S, F>(
        &self,
        subject: &'static str,
        open: impl Fn(WorkloadApiClient) -> F + Send + Sync + 'static,
        cancel: &CancellationToken,
    ) -> Result<watch::Receiver<T>, Problem>
    where
        T: Send + Sync + 'static,
        S: Stream<Item = Result<T, WorkloadApiError>> + Send + 'static,
        F: Future<Output = Result<S, WorkloadApiError>> + Send,
    {
        let mut subscription = Subscription {
            subject,
            socket: self.socket.clone(),
            open,
            call: None,
            backoff: Backoff::random(BACKOFF),
        };
        let Ok(first) = timeout(START_TIMEOUT, subscription.next_message()).await else {
            return Err(Problem::new(
                format!("no {subject} from {} within {START_TIMEOUT:?}", self.socket),
                REMEDY,
            ));
        };

        let (sender, receiver) = watch::channel(first);
        tasks::spawn(cancel.clone().run_until_cancelled_owned(async move {
            loop {
                sender.send_replace(subscription.next_message().await);
            }
        }));
        Ok(receiver)
    }
}

/// A streaming call to the Workload API that is opened again whenever it fails or ends.
struct Subscription<T, Open> {
    /// The name of the messages in the log.
    subject: &'static str,
    socket: String,
    /// The function that starts the call with a connected client.
    open: Open,
    /// The running call, if any.
    call: Option<BoxStream<'static, Result<T, WorkloadApiError>>>,
    backoff: Backoff,
}

impl<T, S, F, Open> Subscription<T, Open>
where
    Open: Fn(WorkloadApiClient) -> F,
    F: Future<Output = Result<S, WorkloadApiError>>,
    S: Stream<Item = Result<T, WorkloadApiError>> + Send + 'static,
{
    /// Waits for the next message. Failures are logged, and retried with backoff for as long as it takes.
    async fn next_message(&mut self) -> T {
        loop {
            let began = Instant::now();
            // The future of a gRPC connection is large. Boxing it keeps the futures of all callers small.
            match Box::pin(self.try_next_message()).await {
                Ok(message) => return message,
                Err(error) => tracing::warn!(
                    socket = self.socket,
                    error = &error as &dyn std::error::Error,
                    remedy = REMEDY,
                    "no {} from SPIRE; retrying",
                    self.subject
                ),
            }
            self.call = None;
            sleep(self.backoff.next_delay(began.elapsed())).await;
        }
    }

    /// Opens the call if none is running, and waits for its next message. The end of the call is an error.
    async fn try_next_message(&mut self) -> Result<T, WorkloadApiError> {
        let call = match &mut self.call {
            Some(call) => call,
            None => {
                let client = WorkloadApiClient::connect_to(&self.socket).await?;
                let call = (self.open)(client).await?;
                self.call.insert(call.boxed())
            }
        };
        call.next().await.unwrap_or(Err(WorkloadApiError::EmptyResponse))
    }
}

/// Converts the default SVID of this process, and the CAs of the trusted domains, to PEM. Fails if SPIRE has sent no
/// SVID, or no CA of those domains.
fn credentials(context: &X509Context, trust: &Trust) -> Result<TlsCredentials, Problem> {
    let svid = context.default_svid().ok_or_else(|| Problem::new("SPIRE sent no X.509-SVID", REMEDY))?;
    let domain = match trust {
        Trust::Own => Some(svid.spiffe_id().trust_domain()),
        Trust::Of(id) => Some(id.trust_domain()),
        Trust::All => None,
    };

    let bundles = context.bundle_set().iter().filter(|(of, _)| domain.is_none_or(|domain| domain == *of));
    let encode = |certificate: &spiffe::Certificate| pem::encode("CERTIFICATE", certificate.as_bytes());
    let ca: String = bundles.flat_map(|(_, bundle)| bundle.authorities()).map(encode).collect();
    if ca.is_empty() {
        let domain = domain.unwrap_or_else(|| svid.spiffe_id().trust_domain());
        return Err(Problem::new(
            format!("SPIRE sent no bundle of the trust domain {domain}"),
            format!("add -federatesWith spiffe://{domain} to the registration entry of {}", svid.spiffe_id()),
        ));
    }

    let chain: String = svid.cert_chain().iter().map(encode).collect();
    Ok(TlsCredentials::new(chain, pem::encode("PRIVATE KEY", svid.private_key().as_bytes()), ca))
}
