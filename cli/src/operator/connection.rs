//! HTTP/1.1 over connections whose other end is known without a certificate, so that they may carry the user's token.
//!
//! The API server's proxy for pods is no substitute for a port-forward: it removes the header `Authorization`, sends
//! requests to the pod unencrypted, and the pod cannot tell its users from others on the network.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::HOST;
use http::{HeaderValue, Request, Response, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kube::client::middleware::AuthLayer;
use kube::client::{Body, ConfigExt as _};
use kube::config::AuthInfo;
use kube::{Api, Client, Config};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tiphys_core::process::tasks;
use tiphys_core::text;
use tiphys_kube::client::PluginToken;
use tiphys_kube::pod_port;
use tiphys_net::transport::Stream;
use tokio::net::UnixStream;
use tokio_rustls::TlsConnector;
use tower::{BoxError, ServiceBuilder, service_fn};

use super::beside::WebPort;
use crate::failure::{Failure, OrFail as _};

pub(super) enum Endpoint {
    /// The API server has authenticated the pod.
    Pod {
        pods: Box<Api<Pod>>,
        name: String,
        port: u16,
    },
    /// The kernel tells the account of the listener.
    Beside(WebPort),
    Socket(PathBuf),
}

pub(super) enum Login {
    Token(AuthLayer),
    /// kube's own code for plugins quotes their variables in its errors.
    Plugin(Box<PluginToken>),
}

struct Pool {
    endpoint: Endpoint,
    plugin: Option<Box<PluginToken>>,
    tries_tls: AtomicBool,
    open: Mutex<Vec<SendRequest<Body>>>,
}

impl Endpoint {
    /// `may_have_tls`: the first connection finds out, because not every user may read the principal's options.
    pub(super) fn client(self, login: Option<Login>, may_have_tls: bool) -> Client {
        let (login, plugin) = match login {
            Some(Login::Token(layer)) => (Some(layer), None),
            Some(Login::Plugin(plugin)) => (None, Some(plugin)),
            None => (None, None),
        };
        let pool =
            Arc::new(Pool { endpoint: self, plugin, tries_tls: may_have_tls.into(), open: Mutex::default() });
        let send = service_fn(move |request| Arc::clone(&pool).send(request));
        Client::new(ServiceBuilder::new().option_layer(login).map_err(BoxError::from).service(send), "")
    }

    async fn connect(&self) -> Result<Box<dyn Stream>, BoxError> {
        Ok(match self {
            Self::Pod { pods, name, port } => Box::new(pod_port::connect(pods, name, *port).await?),
            Self::Beside(port) => Box::new(port.connect().await?),
            Self::Socket(path) => Box::new(UnixStream::connect(path).await?),
        })
    }
}

impl Pool {
    async fn send(self: Arc<Self>, mut request: Request<Body>) -> Result<Response<Incoming>, BoxError> {
        if let Some(plugin) = &self.plugin {
            request
                .headers_mut()
                .extend(plugin.header().await?.map(|header| (http::header::AUTHORIZATION, header)));
        }
        let mut sender = match self.take_idle() {
            Some(sender) => sender,
            None => {
                let (sender, connection) = http1::handshake(TokioIo::new(self.connect().await?)).await?;
                // Its errors reach the requests.
                tasks::spawn(connection.with_upgrades());
                sender
            }
        };
        request.headers_mut().insert(HOST, HeaderValue::from_static("localhost"));
        let response = sender.send_request(request).await?;
        self.open.lock().push(sender);
        Ok(response)
    }

    fn take_idle(&self) -> Option<SendRequest<Body>> {
        let mut open = self.open.lock();
        open.retain(|sender| !sender.is_closed());
        let at = open.iter().position(SendRequest::is_ready)?;
        Some(open.swap_remove(at))
    }

    async fn connect(&self) -> Result<Box<dyn Stream>, BoxError> {
        if self.tries_tls.load(Ordering::Relaxed) {
            // The certificate is for the names by which agents know the principal, and would prove nothing new.
            let mut config = Config::new(Uri::from_static("https://localhost"));
            (config.accept_invalid_certs, config.root_cert) = (true, Some(Vec::new()));
            let tls = TlsConnector::from(Arc::new(config.rustls_client_config()?));
            match tls.connect(ServerName::try_from("localhost")?, self.endpoint.connect().await?).await {
                Ok(stream) => return Ok(Box::new(stream)),
                Err(_) => self.tries_tls.store(false, Ordering::Relaxed),
            }
        }
        self.endpoint.connect().await
    }
}

/// The parts of a kubeconfig's user that yield a token. Passwords and keys are for the API server alone.
pub(super) fn token_of(user: &AuthInfo) -> AuthInfo {
    // kube reads the file again when the token is rotated, but would send a line break at its end.
    let file = user.token_file.as_ref().and_then(|path| text::read(Path::new(path)).ok());
    if let Some(token) = file.filter(|token| token.trim() != token && !token.trim().is_empty()) {
        return AuthInfo { token: Some(token.trim().to_owned().into()), ..AuthInfo::default() };
    }
    let AuthInfo { token, token_file, exec, auth_provider, .. } = user.clone();
    AuthInfo { token, token_file, exec, auth_provider, ..AuthInfo::default() }
}

/// `None` if the user has no token. A plugin runs here at first, because it may take longer than a request may.
pub(super) async fn login(user: &AuthInfo) -> Result<Option<Login>, Failure> {
    if let Some(plugin) = PluginToken::of(user) {
        let header = plugin.header().await.or_fail("cannot use the credentials of the kubeconfig")?;
        return Ok(header.map(|_| Login::Plugin(Box::new(plugin))));
    }
    let mut config = Config::new(Uri::from_static("http://localhost"));
    config.auth_info = AuthInfo { exec: None, ..user.clone() };
    Ok(config.auth_layer().or_fail("cannot use the credentials of the kubeconfig")?.map(Login::Token))
}
