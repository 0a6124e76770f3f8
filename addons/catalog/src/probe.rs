//! Asks a port of a node whether it is healthy. Connections go to the node's address, whatever a URL or a redirect says.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, LOCATION, TE, USER_AGENT};
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message as _;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tiphys_core::body::{self, BoxError};
use tiphys_core::security::tls::{Alpn, ClientTls, Policy, ServerIdentity, TlsCredentials, Version};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::node::{HttpRequest, Protocol, Status, Target, Tls};

/// At the same time. One that waits for its answer has buffers of 20 KiB, and of its head.
const MAX_PROBES: usize = 1000;
/// Longest head of an answer, in bytes.
const MAX_HEAD: u16 = 16 << 10;
const MAX_REDIRECTS: usize = 10;
const MAX_GRPC_ANSWER: usize = 1024;

type Stream = Either<TcpStream, TlsStream<TcpStream>>;
/// The protocol, and whether the verification is skipped.
type TlsKind = (Alpn, bool);

pub(crate) struct Prober {
    pub(crate) turns: Semaphore,
    /// Each is made at its first use, as it reads the system's CAs.
    tls: Mutex<Vec<(TlsKind, Arc<ClientConfig>)>>,
}

impl Prober {
    pub(crate) fn new() -> Self {
        Self { turns: Semaphore::new(MAX_PROBES), tls: Mutex::default() }
    }

    /// Returns the status with its reason. It has no part of the answer's body, which all clients could read.
    pub(crate) async fn probe(&self, caller: IpAddr, target: &Target) -> (Status, String) {
        let address = SocketAddr::new(caller, target.port);
        let outcome = self.ask(address, target).await;
        let (status, reason) = outcome.unwrap_or_else(|error| (Status::Critical, error.to_string()));
        (status, format!("{address}: {reason}"))
    }

    async fn ask(&self, address: SocketAddr, target: &Target) -> Result<(Status, String), BoxError> {
        let tls = target.tls.as_ref();
        match &target.protocol {
            Protocol::Tcp => self
                .connect(address, tls, Alpn::None)
                .await
                .map(|_| (Status::Passing, "connected".to_owned())),
            Protocol::Http(request) => self.http(address, tls, request).await,
            Protocol::Grpc { authority, service } => {
                grpc(self.connect(address, tls, Alpn::H2).await?, authority, service).await
            }
        }
    }

    async fn connect(&self, address: SocketAddr, tls: Option<&Tls>, alpn: Alpn) -> Result<Stream, BoxError> {
        let stream = TcpStream::connect(address).await?;
        let Some(tls) = tls else { return Ok(Either::Left(stream)) };
        let connector = TlsConnector::from(self.tls_config((alpn, tls.skips_verification))?);
        Ok(Either::Right(connector.connect(ServerName::try_from(tls.server_name.clone())?, stream).await?))
    }

    fn tls_config(&self, kind: TlsKind) -> Result<Arc<ClientConfig>, BoxError> {
        let mut made = self.tls.lock();
        if let Some((_, config)) = made.iter().find(|(own, _)| *own == kind) {
            return Ok(Arc::clone(config));
        }
        let (alpn, skips_verification) = kind;
        let server = if skips_verification { ServerIdentity::Unverified } else { ServerIdentity::HostName };
        let policy = Policy { server, min_version: Version::Tls12, alpn, ..Policy::default() };
        let config = ClientTls::new(&TlsCredentials::default(), policy)?.current();
        made.push((kind, Arc::clone(&config)));
        Ok(config)
    }

    async fn http(
        &self,
        address: SocketAddr,
        tls: Option<&Tls>,
        given: &HttpRequest,
    ) -> Result<(Status, String), BoxError> {
        let mut path = given.path.clone();
        for _ in 0..=MAX_REDIRECTS {
            let head = Request::builder().method(given.method.as_str()).uri(&path);
            let head = given.headers.iter().fold(head, |head, (name, value)| head.header(name, value));
            let mut request = head.body(Full::from(given.body.clone()))?;
            request.headers_mut().entry(HOST).or_insert(HeaderValue::try_from(&given.authority)?);
            // Services leave requests with this name out of their logs.
            request
                .headers_mut()
                .entry(USER_AGENT)
                .or_insert(HeaderValue::from_static("Consul Health Check"));
            let answer = send(self.connect(address, tls, Alpn::Http1).await?, request).await?;
            let (code, location) =
                (answer.status(), answer.headers().get(LOCATION).and_then(|it| it.to_str().ok()));
            let status = match location.filter(|_| code.is_redirection() && given.follows_redirects) {
                Some(location) => {
                    let next = redirected(&path, location, &given.authority);
                    path = next.ok_or_else(|| format!("HTTP {code} leads to another host or port"))?;
                    continue;
                }
                None if code.is_success() => Status::Passing,
                None if code == StatusCode::TOO_MANY_REQUESTS => Status::Warning,
                None => Status::Critical,
            };
            return Ok((status, format!("HTTP {code}")));
        }
        Err("too many redirects".into())
    }
}

/// The path to which a redirect leads, unless it leaves `authority`.
fn redirected(path: &str, location: &str, authority: &str) -> Option<String> {
    if location.starts_with("//") || location.split('?').next()?.contains("://") {
        let url: Uri = location.parse().ok()?;
        return (url.authority()? == authority)
            .then(|| url.path_and_query().map_or("/", |it| it.as_str()).to_owned());
    }
    let folder = if location.starts_with('/') { "" } else { &path[..=path.split('?').next()?.rfind('/')?] };
    Some(format!("{folder}{location}"))
}

/// Sends one request over HTTP/1, and closes the connection at the head of the answer.
pub(crate) async fn send(
    stream: Stream,
    request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, BoxError> {
    let (mut sender, connection) =
        http1::Builder::new().max_buf_size(MAX_HEAD.into()).handshake(TokioIo::new(stream)).await?;
    Ok(driven(connection, sender.send_request(request)).await?)
}

async fn grpc(stream: Stream, authority: &str, service: &str) -> Result<(Status, String), BoxError> {
    let question = HealthCheckRequest { service: service.to_owned() }.encode_to_vec();
    // A message follows a byte for its compression, and four for its length.
    let message = [&[0][..], &u32::try_from(question.len())?.to_be_bytes(), &question].concat();
    let request = Request::post(format!("http://{authority}/grpc.health.v1.Health/Check"));
    let request = request.header(CONTENT_TYPE, "application/grpc").header(TE, "trailers").body(Full::<
        Bytes,
    >::from(
        message
    ))?;
    let (mut sender, connection) = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(u32::from(MAX_HEAD))
        .handshake(TokioIo::new(stream))
        .await?;
    let exchange = async {
        let answer = sender.send_request(request).await?.into_body();
        Ok::<_, BoxError>(body::read_limited(body::boxed(answer), MAX_GRPC_ANSWER).await?)
    };
    let answer = driven(connection, exchange).await?;
    let message =
        answer.get(5..).ok_or("gRPC: the server has no health service, or does not know the service")?;
    let serving = HealthCheckResponse::decode(message)?.status();
    let status = if serving == ServingStatus::Serving { Status::Passing } else { Status::Critical };
    Ok((status, format!("gRPC {}", serving.as_str_name())))
}

/// Runs a connection until `request` ends. A connection that fails tells its request.
async fn driven<T>(connection: impl Future, request: impl Future<Output = T>) -> T {
    let mut request = std::pin::pin!(request);
    tokio::select! {
        answer = &mut request => answer,
        _ = connection => request.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_is_followed_only_within_its_authority() {
        for (location, next) in [
            ("/b?to=http://x", Some("/b?to=http://x")),
            ("b", Some("/a/b")),
            ("http://web:80/b", Some("/b")),
            ("http://web:81/b", None),
            ("https://other/b", None),
            ("//other/b", None),
        ] {
            assert_eq!(redirected("/a/health?x=/y", location, "web:80").as_deref(), next, "{location}");
        }
    }
}
