//! The connection to the other site: HTTP/2 inside a gRPC stream to that site's port for agents.

use std::time::Duration;

use futures::stream;
use http::{Request, StatusCode, Uri};
use serde::de::DeserializeOwned;
use tiphys_admin::site_record::{OtherSite, Role};
use tiphys_core::body;
use tiphys_core::process::options::Problem;
use tiphys_core::process::{clock, tasks};
use tiphys_core::security::pki::{self, Ca, Purpose};
use tiphys_core::security::tls::{self, ClientTls, TlsCredentials};
use tiphys_core::security::token::{self, PrincipalToken};
use tiphys_kube::credentials::{CredentialSources, FileOrSecret};
use tiphys_net::transport::tunnel::{self, ByteStream, Requester};
use tiphys_net::transport::{self, DialOptions};
use tiphys_proto::site::site_client::SiteClient;
use tiphys_sync::session::other_site::TERM_KEY;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::MetadataMap;

use super::calls::Roster;
use super::{OtherSiteTls, Site};

/// The host name that marks a request on the link as one for the other site's status.
pub(super) const STATUS_HOST: &str = "site";
/// The host name that marks a request on the link as one for the other site's list of agents.
pub(super) const ROSTER_HOST: &str = "roster";
/// The host name that marks a request on the link as one for the other site's API server.
pub(super) const API_HOST: &str = "api";
/// The name with which this site authenticates at the other one, in its client certificate and its token.
const CLIENT_NAME: &str = "tiphys-other-site";
/// The lifetime of the client certificate. It can be short, because a new one is issued for each connection.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The other site is pinged this often, and the connection counts as broken if an answer takes as long.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for opening the link, and for the start of each answer about the status or the agents.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Size limit of the other site's status or list of agents, in bytes.
const MAX_ANSWER: usize = 8 << 20;

/// The reason why the other site cannot be reached or copied.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("the address of the other site is not set: --ha-peer-address")]
    NoAddress,
    #[error("{0}")]
    Dial(#[from] transport::Error),
    #[error("{}; {}", .0.message, .0.remedy)]
    Credentials(Problem),
    #[error("no client certificate for the other site can be issued: {0}")]
    Certificate(#[from] pki::Error),
    #[error("the certificates cannot be used: {0}")]
    Tls(#[from] tls::Error),
    #[error("no token for the other site can be issued: {0}")]
    Token(#[from] token::Error),
    #[error("the other site refused this one: {}", .0.message())]
    Refused(#[from] Box<tonic::Status>),
    #[error("the connection to the other site broke: {0}")]
    Broken(#[from] hyper::Error),
    #[error("the other site does not answer")]
    TimedOut,
    #[error("the other site answered {0}")]
    Answer(StatusCode),
    #[error("the answer of the other site cannot be read: {0}")]
    Malformed(String),
    #[error("the other site has its principals in namespace {0}; both need the same --namespace")]
    OtherNamespace(String),
    #[error("the address of the other site, in --ha-peer-address, leads to this site")]
    OwnAddress,
    #[error("the copy begins again, as requested by `tiphys ha resync`")]
    Resync,
    #[error("the copy begins again, because the other site has got the CRDs of rollouts")]
    NewKinds,
    #[error("the other site is no longer active")]
    NotActive,
    /// The other site's control plane has another UID than the one that this standby has copied so far.
    #[error(
        "the other site has another control plane than before: demote it and promote this site if the other one has lost \
         its resources, or run `tiphys ha resync` here to copy it all the same"
    )]
    OtherControlPlane,
    #[error(
        "the API server of the other site was restored from an older state than this site has: demote the other site and \
         promote this one to keep the newer state, or run `tiphys ha resync` here to copy the older one"
    )]
    Restored,
    #[error("cannot copy the resources of the other site: {0}")]
    Kube(#[from] kube::Error),
}

impl Error {
    /// Returns true if reconnecting is not enough, because the other site may have other resources than those copied so far.
    pub(super) fn needs_new_copy(&self) -> bool {
        matches!(
            self,
            Self::Resync | Self::NewKinds | Self::NotActive | Self::OtherControlPlane | Self::Restored
        )
    }
}

/// An open connection to the other site. Dropping it closes the connection.
pub(super) struct Link {
    requester: Requester,
    _connection: AbortOnDropHandle<()>,
}

impl OtherSiteTls {
    /// Reads the CA, issues a client certificate with it, and returns the TLS settings for one connection.
    async fn client(&self) -> Result<ClientTls, Error> {
        let in_ca_secret = |keys| Some(FileOrSecret::Secret { name: self.ca_secret.clone(), keys });
        let sources = CredentialSources {
            chain: in_ca_secret(&["tls.crt"]),
            key: in_ca_secret(&["tls.key"]),
            ca: None,
        };
        let credentials = self.reader.read_all(&sources).await.map_err(Error::Credentials)?;
        let ca = Ca::from_pem(&credentials.chain, credentials.key.expose())?;
        let mark = Purpose::Site.since(clock::now()).to_string();
        let own = ca.issue_client(CLIENT_NAME, &[mark], clock::now(), CERTIFICATE_LIFETIME)?;
        let roots = self.reader.read(&self.roots).await.map_err(Error::Credentials)?;
        Ok(ClientTls::new(&TlsCredentials { ca: roots, ..own }, self.policy.clone())?)
    }
}

/// Connects to the other site: dials its port for agents, opens a gRPC stream there, and starts HTTP/2 inside that stream.
pub(super) async fn connect(site: &Site) -> Result<Link, Error> {
    let channel = dial(site).await?;

    let (outgoing, mut chunks) = mpsc::channel(tunnel::QUEUE);
    let mut request = tonic::Request::new(stream::poll_fn(move |context| chunks.poll_recv(context)));
    add_credentials(site, request.metadata_mut())?;
    let mut client = SiteClient::new(channel);
    let opened = tokio::time::timeout(TIMEOUT, client.open(request)).await.map_err(|_| Error::TimedOut)?;
    let incoming = opened.map_err(Box::new)?.into_inner();

    let (requester, connection) =
        tunnel::open(Box::new(ByteStream::new(incoming, outgoing)), Some(PING_INTERVAL)).await?;
    let task = tasks::spawn(async move {
        if let Err(error) = connection.await {
            tracing::debug!(%error, "the connection to the other site broke");
        }
    });
    Ok(Link { requester, _connection: AbortOnDropHandle::new(task) })
}

/// Opens a gRPC channel to the other site, with flow-control windows that suit bulk data.
async fn dial(site: &Site) -> Result<transport::Channel, Error> {
    let other = site.config.other.as_ref().ok_or(Error::NoAddress)?;
    let tls = match &other.tls {
        Some(tls) => Some(tls.client().await?),
        None => None,
    };
    let options = DialOptions {
        stream_window: Some(tunnel::LINK_WINDOW),
        connection_window: Some(tunnel::LINK_WINDOW),
        max_frame_size: Some(tunnel::LINK_FRAME),
        ..DialOptions::new(other.address.host.clone(), other.address.port, tls)
    };
    Ok(transport::dial(&options).await?)
}

/// Adds this site's access token to a request and, if this site is active, its signed term.
fn add_credentials(site: &Site, metadata: &mut MetadataMap) -> Result<(), Error> {
    let token = site.issuer.issue_for_principals(PrincipalToken::Access, CLIENT_NAME, clock::now())?;
    let token = token.parse().map_err(|_| Error::Malformed("the token is not ASCII".to_owned()))?;
    metadata.insert("authorization", token);
    if site.role() == Role::Active
        && let Ok(term) = site.signed_term().parse()
    {
        // The other site may be unable to reach this one, so this is how it learns that it was replaced.
        metadata.insert(TERM_KEY, term);
    }
    Ok(())
}

impl Link {
    pub(super) async fn status(&self) -> Result<OtherSite, Error> {
        self.get(STATUS_HOST).await
    }

    /// Asks for the other site's registered agents, each with whether it is connected. Returns `None` if that site is a standby,
    /// or has not read its control plane yet.
    pub(super) async fn roster(&self) -> Result<Option<Roster>, Error> {
        self.get(ROSTER_HOST).await
    }

    /// Requests the JSON document that `host` stands for, and parses it.
    async fn get<T: DeserializeOwned>(&self, host: &str) -> Result<T, Error> {
        let request = Request::get(format!("http://{host}/")).body(body::empty());
        let request = request.map_err(|error| Error::Malformed(error.to_string()))?;
        let answer = tokio::time::timeout(TIMEOUT, self.requester.send(request)).await;
        let answer = answer.map_err(|_| Error::TimedOut)??;
        if answer.status() != StatusCode::OK {
            return Err(Error::Answer(answer.status()));
        }
        let malformed = |error: &dyn std::fmt::Display| Error::Malformed(error.to_string());
        let bytes = body::read_limited(body::boxed(answer.into_body()), MAX_ANSWER).await;
        let bytes = bytes.map_err(|error| malformed(&error))?;
        serde_json::from_slice(&bytes).map_err(|error| malformed(&error))
    }
}

/// Read-only access to the other site's API server that outlasts single connections. Requests wait while none is set.
#[derive(Default)]
pub(super) struct OtherApi(watch::Sender<Option<Requester>>);

impl OtherApi {
    /// Sends further requests through `link`, or makes them wait if it is `None`.
    pub(super) fn set(&self, link: Option<&Link>) {
        self.0.send_replace(link.map(|link| link.requester.clone()));
    }

    /// Returns a Kubernetes client that sends each request through the link that is set at that time.
    pub(super) fn client(&self) -> kube::Client {
        let connected = self.0.subscribe();
        let service = tower::service_fn(move |request: Request<kube::client::Body>| {
            let mut connected = connected.clone();
            async move {
                let requester = connected.wait_for(Option::is_some).await?.clone();
                let requester = requester.ok_or("there is no connection")?;
                let (mut parts, body) = request.into_parts();
                let path = parts.uri.path_and_query().map_or("/", |path| path.as_str());
                parts.uri = Uri::builder().scheme("http").authority(API_HOST).path_and_query(path).build()?;
                Ok::<_, body::BoxError>(requester.send(Request::from_parts(parts, body::boxed(body))).await?)
            }
        });
        kube::Client::new(service, "default")
    }
}
