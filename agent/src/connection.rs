//! The connection to the principal: dials, authenticates, subscribes and runs the session; reconnects with growing
//! delays.

mod authorized_channel;
mod fleet_client;
mod last_login;
mod log_and_terminal;
mod manifest_client;
pub(crate) mod monitor;
pub(crate) mod namespaces;
pub(crate) mod ping;
pub(crate) mod principal;
pub(crate) mod report;
mod sites;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use tiphys_core::model::Mode;
use tiphys_core::model::cluster_claims::{self, ClusterClaims};
use tiphys_core::model::profile::Profile;
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::clock;
use tiphys_core::process::options::MAX_MESSAGE_SIZE;
use tiphys_core::security::passwords::{Credentials, Error as CredentialsError};
use tiphys_core::security::pki::Certificate;
use tiphys_core::security::tls::ClientTls;
use tiphys_core::security::token;
use tiphys_net::transport::{self, Channel, DialOptions, tunnel};
use tiphys_proto::auth::authentication_client::AuthenticationClient;
use tiphys_proto::auth::{AuthRequest, AuthResponse};
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_proto::tunnel::tunnel_client::TunnelClient;
use tiphys_sync::session::features::{Features, METADATA_KEY, NAMESPACE_KEY};
use tiphys_sync::session::other_site::ON_STANDBY;
use tiphys_sync::session::pump;
use tokio::sync::{mpsc, watch};
use tonic::codec::CompressionEncoding;
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};

pub use self::fleet_client::PauseClient;
pub use self::last_login::LastLogin;
use self::last_login::Login;
pub use self::log_and_terminal::LogAndTerminalStreams;
pub use self::manifest_client::ManifestClient;
pub use self::ping::Ping;
use self::ping::pings;
pub use self::sites::Sites;

/// Messages between the pump and the connection. Kept small: pending updates belong in the outbox, where newer ones
/// replace older ones.
const OUTGOING: usize = 32;
/// Largest response to a unary RPC, in bytes.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// Timeout of unary RPCs.
const RPC_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection is replaced when 1/4 of its certificate's validity is left, if there is a newer certificate: before the
/// principal reports the old one as due.
const RENEWAL_FRACTION: u32 = 4;
/// Pauses between attempts to connect. A connection that lasts a second carries some work, so a link that flaps is still used.
pub(crate) const BACKOFF: Schedule = Schedule {
    initial: Duration::from_secs(1),
    max: Duration::from_secs(30),
    stable_after: Duration::from_secs(1),
};
/// Patience and number of attempts to connect while a balancer may lead to a principal that hangs.
const HURRY: (Duration, usize) = (Duration::from_millis(500), 10);
/// Keepalive interval of tunnels, so that dead ones are replaced.
const TUNNEL_KEEPALIVE: Duration = Duration::from_secs(30);
/// Bytes of manifests that may be on their way. On a slow link, events wait behind them.
const MANIFEST_WINDOW: u32 = 256 << 10;

/// Errors that end a session or prevent it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot reach the principal: {0}")]
    Dial(#[from] transport::Error),
    #[error("credentials cannot be read: {0}")]
    Credentials(#[from] CredentialsError),
    #[error("the principal refused this agent: {} ({:?}){}", .0.message(), .0.code(), remedy(.0))]
    Refused(Box<Status>),
    #[error("{0}; the other site is on standby: `tiphys ha promote` lets it take over")]
    Standby(Box<Self>),
    #[error("the principal did not answer in time")]
    TimedOut,
    #[error("the stream ended: {0}")]
    Ended(#[from] pump::End),
    #[error(
        "the principal accepted the connection, and then no call got through: the path probably loses large packets (check its \
         MTU), or is very slow"
    )]
    Stalled,
    #[error("the client certificate was replaced, and the old one is about to expire")]
    Renewed,
    #[error("the other site has taken over")]
    TakenOver,
    #[error("argocd has given this cluster another name")]
    Renamed,
    #[error("the principal sent a token that is not ascii")]
    BadToken,
    #[error(
        "another replica of this agent is connected; this one changes nothing and takes over when the other one ends"
    )]
    Replaced,
}

impl Error {
    /// The principal may have moved to another site.
    fn is_unavailable(&self) -> bool {
        match self {
            Self::Dial(_) | Self::TimedOut => true,
            Self::Refused(status) => status.code() == Code::Unavailable,
            _ => false,
        }
    }

    /// No principal has done work for this attempt, or one can take the agent at any moment. The next attempt follows soon.
    pub(crate) fn is_retried_soon(&self) -> bool {
        match self {
            // A handshake that takes too long is a sign of a principal with too many of them.
            Self::Dial(error @ transport::Error::Timeout { .. }) => !error.is_overload(),
            Self::Dial(error) => error.is_transient(),
            Self::Refused(status) => status.code() == Code::Unavailable,
            Self::Standby(_) | Self::Replaced => true,
            _ => false,
        }
    }

    /// Label of the failure metric.
    pub(crate) fn label(&self) -> &'static str {
        match self {
            Self::Dial(error) if error.is_transient() => "unreachable",
            Self::Dial(_) => "not-trusted",
            Self::Credentials(_) => "credentials",
            Self::Refused(_) => "refused",
            Self::Standby(error) => error.label(),
            Self::TimedOut => "timeout",
            Self::Ended(pump::End::Silent) => "silent",
            Self::Ended(pump::End::Broken(_)) => "broken",
            Self::Ended(_) => "closed",
            Self::Stalled => "stalled",
            Self::Renewed => "renewed",
            Self::TakenOver => "taken-over",
            Self::Renamed => "renamed",
            Self::BadToken => "bad-token",
            Self::Replaced => "replaced",
        }
    }
}

/// Waits for the response of a unary RPC or for the beginning of a stream.
async fn response<T>(call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Error> {
    match tokio::time::timeout(RPC_TIMEOUT, call).await {
        Err(_) => Err(Error::TimedOut),
        Ok(Ok(response)) => Ok(response.into_inner()),
        // Over WebSocket each call has its own connection, so a failed call may hide a transport error.
        Ok(Err(status)) => Err(transport::Error::from_status(&status)
            .map_or_else(|| Error::Refused(Box::new(status)), Error::Dial)),
    }
}

fn streaming_request<T: Send + 'static>(
    mut messages: mpsc::Receiver<T>,
    token: &str,
) -> Result<Request<impl Stream<Item = T> + Send + use<T>>, Error> {
    let mut request = Request::new(stream::poll_fn(move |context| messages.poll_recv(context)));
    // Without the prefix `Bearer`, which argocd-agent does not accept.
    let token = token.parse().map_err(|_| Error::BadToken)?;
    request.metadata_mut().insert("authorization", token);
    Ok(request)
}

fn remedy(status: &Status) -> &'static str {
    match (status.code(), status.message()) {
        (Code::FailedPrecondition, message) if message.contains("version") => {
            "; an argocd-agent principal accepts only agents of its own version: set --announce-version to it"
        }
        (_, message) if message.contains("invalid compression flag") => {
            "; --server-address and --server-port lead to something else than a principal's port for agents"
        }
        (Code::Unauthenticated, _) => "; check --creds, the client certificate and the principal's --auth",
        (Code::PermissionDenied, _) => {
            "; the client certificate and the credentials must name the same agent"
        }
        _ => "",
    }
}

/// An open event stream.
pub struct OpenStream {
    pub incoming: BoxStream<'static, Result<WireEvent, Status>>,
    pub outgoing: mpsc::Sender<WireEvent>,
    /// The principal's features; `None` until it has answered, empty for argocd-agent.
    pub features: watch::Receiver<Option<Features>>,
    /// The principal's name for this agent.
    pub agent: String,
    /// Namespace of Argo CD at the control plane.
    pub principal_namespace: String,
    pub max_message_size: usize,
    /// `None` if calls do not share the stream's connection.
    pub ping: Option<Ping>,
}

/// The principal's answer to the call that opens the event stream.
type Subscribed = Result<Response<Streaming<WireEvent>>, Status>;

/// A connection on which the principal reaches the cluster.
pub struct Tunnel {
    pub io: tunnel::ByteStream,
    /// `None` if calls do not share its connection.
    pub ping: Option<Ping>,
}

/// Opens connections to the principal. A trait, so that simulations need no network.
pub trait Link: Send + Sync + 'static {
    /// Opens the event stream. `offer` are this agent's features, `claims` describe its cluster.
    fn open(
        &self,
        mode: Mode,
        offer: Features,
        claims: ClusterClaims,
    ) -> impl Future<Output = Result<OpenStream, Error>> + Send;

    /// Opens a tunnel on a separate connection. Called only if the principal supports tunnels.
    fn tunnel(&self, _: Mode) -> impl Future<Output = Result<Tunnel, Error>> + Send {
        std::future::pending()
    }

    /// Opens a separate connection for logs and terminals. Called only when an argocd-agent principal requests one.
    fn log_and_terminal_streams(
        &self,
        _: Mode,
    ) -> impl Future<Output = Result<LogAndTerminalStreams, Error>> + Send {
        std::future::pending()
    }

    /// Opens a separate connection for questions about pauses of the fleet.
    fn fleet_client(&self, _: Mode) -> impl Future<Output = Result<PauseClient, Error>> + Send {
        std::future::pending()
    }

    /// Opens a separate connection for manifests. Called only during a session.
    fn manifest_client(&self, _: Mode) -> impl Future<Output = Result<ManifestClient, Error>> + Send {
        std::future::pending()
    }

    /// Runs during a session. Returns the reason when its connection should be replaced.
    fn needs_reconnect(&self) -> impl Future<Output = Error> + Send {
        std::future::pending()
    }
}

/// Connects to the principal over gRPC.
#[derive(Clone, Debug)]
pub struct Grpc {
    pub dial: DialOptions,
    pub credentials: Credentials,
    /// Namespace of Argo CD and the agent.
    pub namespace: String,
    /// Version to announce. An argocd-agent principal accepts only its own.
    pub version: String,
    pub profile: Profile,
    pub compression: bool,
    /// In bytes.
    pub max_message_size: usize,
    pub sites: Sites,
    pub last_login: LastLogin,
    /// A call on the event stream's connection has no answer yet. After its end this means that the principal hangs.
    pub awaits_answer: Arc<AtomicBool>,
}

impl Link for Grpc {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let (offer, claims) = (&offer, &claims);
        self.at_serving_site(|dial| async move {
            let mut claims = claims.clone();
            if !self.sites.had_last_session(self.is_configured(&dial)) {
                // The two control planes count their changes separately.
                claims = claims.with_newest_changes(&BTreeMap::new());
            }
            self.open_stream(&dial, mode, offer, &claims).await
        })
        .await
    }

    async fn tunnel(&self, mode: Mode) -> Result<Tunnel, Error> {
        let mut dial = self.dial_in_use();
        dial.stream_window = Some(tunnel::LINK_WINDOW);
        dial.connection_window = Some(tunnel::LINK_WINDOW);
        dial.max_frame_size = Some(tunnel::LINK_FRAME);
        dial.keepalive_interval = dial.keepalive_interval.or(Some(TUNNEL_KEEPALIVE));
        let channel = transport::dial(&dial).await?;
        let opened =
            |io| Tunnel { io, ping: (!dial.websocket).then(|| pings(&channel, true, Arc::default())) };
        if let Some(login) = self.reusable_login(&dial, mode) {
            match open_tunnel(channel.clone(), &login).await {
                Err(Error::Refused(status)) if self.last_login.is_refused(&status) => {}
                done => return done.map(opened),
            }
        }
        let login = self.log_in(&dial, mode, channel.clone()).await?;
        open_tunnel(channel.clone(), &login).await.map(opened)
    }

    async fn log_and_terminal_streams(&self, mode: Mode) -> Result<LogAndTerminalStreams, Error> {
        let channel = transport::dial(&self.dial_in_use()).await?;
        let answer = self.authenticate(mode, channel.clone()).await?;
        LogAndTerminalStreams::new(channel, &answer.access_token)
    }

    async fn fleet_client(&self, mode: Mode) -> Result<PauseClient, Error> {
        self.at_serving_site(|mut dial| async move {
            dial.keepalive_interval = dial.keepalive_interval.or(Some(TUNNEL_KEEPALIVE));
            let channel = transport::dial(&dial).await?;
            let answer = self.authenticate(mode, channel.clone()).await?;
            PauseClient::new(channel, &answer.access_token)
        })
        .await
    }

    async fn manifest_client(&self, mode: Mode) -> Result<ManifestClient, Error> {
        let mut dial = self.dial_in_use();
        (dial.stream_window, dial.connection_window) = (Some(MANIFEST_WINDOW / 2), Some(MANIFEST_WINDOW));
        dial.keepalive_interval = dial.keepalive_interval.or(Some(TUNNEL_KEEPALIVE));
        let channel = transport::dial(&dial).await?;
        let answer = self.authenticate(mode, channel.clone()).await?;
        ManifestClient::new(channel, &answer.access_token)
    }

    async fn needs_reconnect(&self) -> Error {
        let renewed = async {
            match &self.dial.tls {
                Some(tls) => wait_for_newer_certificate(tls).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = self.visit_other_site() => Error::TakenOver,
            () = renewed => Error::Renewed,
        }
    }
}

async fn open_tunnel(channel: Channel, login: &Login) -> Result<tunnel::ByteStream, Error> {
    let (outgoing, chunks) = mpsc::channel(tunnel::QUEUE);
    let request = streaming_request(chunks, &login.token)?;
    let incoming = response(TunnelClient::new(channel).open(request)).await?;
    Ok(tunnel::ByteStream::new(incoming, outgoing))
}

/// Waits until the certificate in use is about to expire and a newer one was loaded.
async fn wait_for_newer_certificate(tls: &ClientTls) {
    let mut own = tls.certificate();
    let Some(used) = own.borrow_and_update().clone() else { return std::future::pending().await };
    let end = used.near_expiry(RENEWAL_FRACTION);
    loop {
        let left = Duration::try_from(end.duration_since(clock::now())).unwrap_or_default();
        if left.is_zero() {
            break;
        }
        // Sleeps for an hour at most, because a longer timer would miss changes of the system clock.
        tokio::time::sleep(left.min(Duration::from_secs(3600))).await;
    }
    let is_newer = |now: &Option<Arc<Certificate>>| {
        now.as_ref().is_some_and(|now| now.fingerprint != used.fingerprint && now.not_after > used.not_after)
    };
    if own.wait_for(is_newer).await.is_err() {
        std::future::pending().await
    }
}

impl Grpc {
    /// How to reach the site that serves this agent.
    pub(crate) fn dial_in_use(&self) -> DialOptions {
        self.sites.in_use(&self.dial)
    }

    /// With the defaults of the command line.
    pub fn new(dial: DialOptions, credentials: Credentials, namespace: impl Into<String>) -> Self {
        Self {
            dial,
            credentials,
            namespace: namespace.into(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            profile: Profile::default(),
            compression: false,
            max_message_size: MAX_MESSAGE_SIZE as usize,
            sites: Sites::default(),
            last_login: LastLogin::default(),
            awaits_answer: Arc::default(),
        }
    }

    async fn open_stream(
        &self,
        dial: &DialOptions,
        mode: Mode,
        offer: &Features,
        claims: &ClusterClaims,
    ) -> Result<OpenStream, Error> {
        let mut hurried = dial.clone();
        if self.awaits_answer.load(Ordering::Relaxed) {
            (hurried.time_limit, hurried.attempts) = HURRY;
        }
        let channel = transport::dial(&hurried).await?;
        self.awaits_answer.store(false, Ordering::Relaxed);
        let mut last = self.reusable_login(dial, mode);
        loop {
            let version = last.is_some().then(|| self.version.clone());
            let claims = ClusterClaims { version, profile: self.profile.clone(), ..claims.clone() };
            let login = match last.take() {
                Some(login) => login,
                None => self.log_in(dial, mode, channel.clone()).await?,
            };
            let is_of_tiphys = token::is_of_tiphys(&login.token);
            let is_configured = self.is_configured(dial);
            let (mut stream, opened) =
                self.subscribe(channel.clone(), login, offer, &claims, is_configured)?;
            // An argocd-agent principal sends its response with its first event: the agent must not wait for it before
            // sending.
            if !is_of_tiphys {
                let incoming = stream::once(opened).map_ok(Response::into_inner).try_flatten().boxed();
                return Ok(OpenStream { incoming, ..stream });
            }
            let incoming = match tokio::time::timeout(RPC_TIMEOUT, opened).await {
                Err(_) => return Err(Error::TimedOut),
                Ok(Ok(response)) => {
                    // The principal may have moved since the login.
                    if let Some(Ok(namespace)) = response.metadata().get(NAMESPACE_KEY).map(|it| it.to_str())
                    {
                        namespace.clone_into(&mut stream.principal_namespace);
                    }
                    response.into_inner().boxed()
                }
                Ok(Err(status)) if self.last_login.is_refused(&status) => continue,
                Ok(Err(status)) if status.message() == ON_STANDBY => {
                    return Err(Error::Refused(Box::new(status)));
                }
                Ok(Err(status)) => stream::once(async { Err(status) }).boxed(),
            };
            return Ok(OpenStream { incoming, ..stream });
        }
    }

    /// True for the site whose address is configured.
    fn is_configured(&self, dial: &DialOptions) -> bool {
        (&dial.host, dial.port) == (&self.dial.host, self.dial.port)
    }

    /// Returns the stream without its incoming events, and the call that opens them.
    fn subscribe(
        &self,
        channel: Channel,
        login: Login,
        offer: &Features,
        claims: &ClusterClaims,
        is_configured: bool,
    ) -> Result<(OpenStream, impl Future<Output = Subscribed> + Send + use<>), Error> {
        let limit = channel.largest_message(self.max_message_size);
        // Over WebSocket each call has its own connection.
        let ping = (!self.dial.websocket)
            .then(|| pings(&channel, token::is_of_tiphys(&login.token), Arc::clone(&self.awaits_answer)));
        let mut client = EventStreamClient::new(channel)
            .max_decoding_message_size(limit)
            .max_encoding_message_size(limit)
            .accept_compressed(CompressionEncoding::Gzip);
        if self.compression {
            client = client.send_compressed(CompressionEncoding::Gzip);
        }
        let (outgoing, messages) = mpsc::channel(OUTGOING);
        let mut request = streaming_request(messages, &login.token)?;
        let agent = token::unverified_subject(&login.token).map(|subject| subject.agent.to_string());
        if let Ok(offer) = MetadataValue::try_from(offer.to_metadata()) {
            request.metadata_mut().insert(METADATA_KEY, offer);
        }
        if let Ok(claims) = MetadataValue::try_from(claims.to_metadata()) {
            request.metadata_mut().insert(cluster_claims::METADATA_KEY, claims);
        }
        self.sites.tell(request.metadata_mut());
        let (sites, last_login) = (self.sites.clone(), self.last_login.clone());
        let (confirm, features) = watch::channel(None);
        let principal_namespace = login.principal_namespace.clone();
        let opened = async move {
            let response = client.subscribe(request).await?;
            sites.begin_session(response.metadata(), is_configured);
            let confirmed = response.metadata().get(METADATA_KEY).and_then(|value| value.to_str().ok());
            let confirmed = confirmed.map(Features::parse);
            tracing::info!(tiphys = confirmed.is_some(), "connected to the principal");
            if confirmed.is_some() {
                last_login.set(login);
            }
            confirm.send_replace(Some(confirmed.unwrap_or_default()));
            Ok(response)
        };
        let stream = OpenStream {
            incoming: stream::empty().boxed(),
            outgoing,
            features,
            agent: agent.unwrap_or_default(),
            principal_namespace,
            max_message_size: limit,
            ping,
        };
        Ok((stream, opened))
    }

    /// The last login, if it can be used again. Passwords are checked each time, because a removed user could otherwise
    /// connect once more. Certificates are checked with each request.
    fn reusable_login(&self, dial: &DialOptions, mode: Mode) -> Option<Login> {
        self.last_login.get(dial, mode).filter(|_| matches!(self.credentials, Credentials::Mtls))
    }

    async fn log_in(&self, dial: &DialOptions, mode: Mode, channel: Channel) -> Result<Login, Error> {
        let answer = self.authenticate(mode, channel).await?;
        Ok(Login::new(dial, mode, answer.access_token, answer.principal_namespace))
    }

    async fn authenticate(&self, mode: Mode, channel: Channel) -> Result<AuthResponse, Error> {
        let request = AuthRequest {
            method: self.credentials.method().to_owned(),
            credentials: self.credentials.load().await?,
            mode: mode.as_str().to_owned(),
            version: self.version.clone(),
            agent_namespace: self.namespace.clone(),
        };
        let mut request = Request::new(request);
        // Tells a Tiphys principal that this is no argocd-agent.
        if let Ok(features) = MetadataValue::try_from(Features::all().to_metadata()) {
            request.metadata_mut().insert(METADATA_KEY, features);
        }
        self.sites.tell(request.metadata_mut());
        let mut client = AuthenticationClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        response(client.authenticate(request)).await
    }
}
