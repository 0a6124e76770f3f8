//! Identities from a SPIFFE Workload API, such as a SPIRE agent: X.509-SVIDs for TLS, and JWT-SVIDs for logins.
//!
//! While the API is down, the last SVID and the last trust bundles stay in use.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
pub use spiffe::SpiffeId;
use spiffe::transport::Endpoint;
use spiffe::{JwtBundleSet, JwtSvid, WorkloadApiClient, WorkloadApiError, X509Context};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::pem::{self, TlsCredentials};
use crate::process::backoff::{Backoff, Schedule};
use crate::process::options::Problem;
use crate::process::tasks;

/// Name of the method in an `Authenticate` call, and in `--auth` and `--creds`.
pub const JWT_METHOD: &str = "spiffe-jwt";
/// Key of the JWT-SVID in the credentials of an `Authenticate` call.
pub const TOKEN: &str = "token";
const AUDIENCE: &str = "argocd-agent-principal";
/// SPIRE needs some seconds to attest a new pod.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(10));
const REMEDY: &str = "check that the SPIRE agent runs, that its socket is mounted at --spire-agent-socket, and that a registration \
     entry selects this workload";

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("SPIRE issued no JWT-SVID: {0}; {REMEDY}")]
    Fetch(#[from] WorkloadApiError),
    #[error("SPIRE issued no JWT-SVID in time; {REMEDY}")]
    Timeout,
    #[error("the JWT-SVID is refused: {0}")]
    Refused(#[from] spiffe::JwtSvidError),
}

/// How agents prove their SPIFFE ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Method {
    /// With a JWT-SVID, also from a federated trust domain
    Jwt,
    /// With an X.509-SVID from the principal's trust domain
    Mtls,
}

/// The trust domains whose CAs verify peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    Own,
    /// That of this ID.
    Of(SpiffeId),
    /// The own one and all federated ones.
    All,
}

/// A Workload API, and the method with which agents log in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spire {
    socket: String,
    pub method: Method,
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

    /// A JWT-SVID for the principal.
    pub async fn fetch_token(&self) -> Result<String, Error> {
        let fetch = async {
            WorkloadApiClient::connect_to(&self.socket).await?.fetch_jwt_token([AUDIENCE], None).await
        };
        Ok(timeout(FETCH_TIMEOUT, fetch).await.map_err(|_| Error::Timeout)??)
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
        build: impl FnOnce(&TlsCredentials) -> Result<T, super::tls::Error>,
        replace: impl Fn(&T, &TlsCredentials) -> Result<(), super::tls::Error> + Send + 'static,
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

/// Verifies JWT-SVIDs with the keys of the own and the federated trust domains.
#[derive(Clone, Debug)]
pub struct TokenVerifier(watch::Receiver<JwtBundleSet>);

impl TokenVerifier {
    pub fn verify(&self, token: &str) -> Result<SpiffeId, Error> {
        Ok(JwtSvid::parse_and_validate(token, &*self.0.borrow(), &[AUDIENCE])?.spiffe_id().clone())
    }
}
