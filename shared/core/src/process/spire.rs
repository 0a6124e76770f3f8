//! Follows the SVID and the trust bundles of a Workload API. While it is down, the last ones stay in use.

use std::time::Duration;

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

/// SPIRE needs some seconds to attest a new pod.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(10));

/// The trust domains whose CAs verify peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    Own,
    /// That of this ID.
    Of(SpiffeId),
    /// The own one and all federated ones.
    All,
}

impl Spire {
    /// Checks `--spire-agent-socket` and `--spire-auth-method`.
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

    /// Waits for the keys that sign JWT-SVIDs, and follows their rotation until `cancel`.
    pub async fn token_verifier(&self, cancel: &CancellationToken) -> Result<TokenVerifier, Problem> {
        let open = |client: WorkloadApiClient| async move { client.stream_jwt_bundles().await };
        self.follow("JWT bundles", open, cancel).await.map(TokenVerifier)
    }

    /// Waits for the X.509-SVID, and makes a TLS configuration of it with `build`. `replace` gets each later one, until `cancel`.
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

    /// The newest message of a streaming call, which is opened again with backoff.
    async fn follow<T, S, F>(
        &self,
        what: &'static str,
        open: impl Fn(WorkloadApiClient) -> F + Send + Sync + 'static,
        cancel: &CancellationToken,
    ) -> Result<watch::Receiver<T>, Problem>
    where
        T: Send + Sync + 'static,
        S: Stream<Item = Result<T, WorkloadApiError>> + Send + 'static,
        F: Future<Output = Result<S, WorkloadApiError>> + Send,
    {
        let state = (self.socket.clone(), open, None, Backoff::random(BACKOFF));
        let messages =
            futures::stream::unfold(state, move |(socket, open, mut call, mut backoff)| async move {
                loop {
                    let next = async {
                        if call.is_none() {
                            call = Some(open(WorkloadApiClient::connect_to(&socket).await?).await?.boxed());
                        }
                        let message = futures::stream::iter(&mut call).flatten().next().await;
                        message.unwrap_or(Err(WorkloadApiError::EmptyResponse))
                    };
                    let began = Instant::now();
                    match next.await {
                        Ok(message) => return Some((message, (socket, open, call, backoff))),
                        Err(error) => {
                            tracing::warn!(
                                socket,
                                error = &error as &dyn std::error::Error,
                                remedy = REMEDY,
                                "no {what} from SPIRE; retrying"
                            )
                        }
                    }
                    call = None;
                    sleep(backoff.next_delay(began.elapsed())).await;
                }
            });
        let mut messages = messages.boxed();
        let Ok(Some(first)) = timeout(START_TIMEOUT, messages.next()).await else {
            return Err(Problem::new(
                format!("no {what} from {} within {START_TIMEOUT:?}", self.socket),
                REMEDY,
            ));
        };
        let (sender, receiver) = watch::channel(first);
        let forward = messages.for_each(move |message| {
            sender.send_replace(message);
            std::future::ready(())
        });
        tasks::spawn(cancel.clone().run_until_cancelled_owned(forward));
        Ok(receiver)
    }
}

/// The default SVID, with the CAs of the trusted domains.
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
