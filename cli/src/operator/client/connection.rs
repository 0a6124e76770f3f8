//! HTTP/1.1 over connections whose other end is known without a certificate, so that they may carry the user's token.
//!
//! The API server's proxy for pods is no substitute for a port-forward: it removes the header `Authorization`, sends
//! requests to the pod unencrypted, and the pod cannot tell its users from others on the network.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::HOST;
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kube::client::{Body, ConfigExt as _};
use kube::{Api, Client, Config};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tiphys_core::process::tasks;
use tiphys_kube::pod_port;
use tiphys_net::transport::Stream;
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tower::{BoxError, service_fn};

use crate::operator::outside_pods::WebPort;

/// A server whose identity is known without a certificate, so that it may get the user's token: a pod behind a port-forward,
/// the web port of a principal on this machine, or the Unix socket of a runner.
pub(super) enum Endpoint {
    /// A port of a pod, which is reached by a port-forward. The API server vouches for the pod.
    Pod { pods: Box<Api<Pod>>, name: String, port: u16 },
    /// The web port of a principal on this machine. The kernel tells which account listens there.
    OutsidePods(WebPort),
    /// The Unix socket of a runner.
    Socket(PathBuf),
}

/// The connections to one endpoint, which are reused for later requests.
///
/// hyper-util's client is no substitute. It wraps the error of a failed connection in its own, so a port-forward that the API
/// server forbids would not reach the caller as a 403. It also starts a new port-forward while it waits for an idle one.
struct Pool {
    endpoint: Endpoint,
    /// Whether a new connection begins with a TLS handshake. It turns false when a handshake fails.
    tries_tls: AtomicBool,
    open: Mutex<Vec<SendRequest<Body>>>,
}

impl Endpoint {
    /// Returns a client that sends its requests to this endpoint.
    ///
    /// With `may_have_tls`, the first connection finds out whether the server speaks TLS, because not every user may read the
    /// principal's options.
    pub(super) fn client(self, may_have_tls: bool) -> Client {
        let pool = Arc::new(Pool { endpoint: self, tries_tls: may_have_tls.into(), open: Mutex::default() });
        Client::new(service_fn(move |request| Arc::clone(&pool).send(request)), "")
    }

    async fn connect(&self) -> Result<Box<dyn Stream>, BoxError> {
        Ok(match self {
            Self::Pod { pods, name, port } => Box::new(pod_port::connect(pods, name, *port).await?),
            Self::OutsidePods(port) => Box::new(port.connect().await?),
            Self::Socket(path) => Box::new(UnixStream::connect(path).await?),
        })
    }
}

impl Pool {
    /// Sends a request over an idle connection, or else over a new one, and keeps the connection for later requests.
    async fn send(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Incoming>, BoxError> {
        let mut sender = match self.take_idle() {
            Some(sender) => sender,
            None => {
                let (sender, connection) = http1::handshake(TokioIo::new(self.connect().await?)).await?;
                // The result of this task is not needed, because errors of the connection also fail its requests.
                tasks::spawn(connection.with_upgrades());
                sender
            }
        };
        request.headers_mut().insert(HOST, HeaderValue::from_static("localhost"));
        let response = sender.send_request(request).await?;
        self.open.lock().push(sender);
        Ok(response)
    }

    /// Takes a connection out of the pool that is ready for a request, and drops those that are closed.
    fn take_idle(&self) -> Option<SendRequest<Body>> {
        let mut open = self.open.lock();
        open.retain(|sender| !sender.is_closed());
        let at = open.iter().position(SendRequest::is_ready)?;
        Some(open.swap_remove(at))
    }

    /// Connects to the endpoint. If TLS is tried, the certificate is not verified, and after a failed handshake this and all
    /// later connections go without TLS.
    async fn connect(&self) -> Result<Box<dyn Stream>, BoxError> {
        if self.tries_tls.load(Ordering::Relaxed) {
            // The certificate is not verified: it has the names by which agents know the principal, and the endpoint's
            // identity is known already.
            let mut config = Config::new(Uri::from_static("https://localhost"));
            config.accept_invalid_certs = true;
            config.root_cert = Some(Vec::new());
            let tls = TlsConnector::from(Arc::new(config.rustls_client_config()?));
            match tls.connect(ServerName::try_from("localhost")?, self.endpoint.connect().await?).await {
                Ok(stream) => return Ok(Box::new(stream)),
                Err(_) => self.tries_tls.store(false, Ordering::Relaxed),
            }
        }
        self.endpoint.connect().await
    }
}
