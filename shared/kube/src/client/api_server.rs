//! An API server as an HTTP service: bodies are streamed, and connections can be upgraded.
//!
//! Proxied requests use it directly, and each [`kube::Client`] is built on one. kube's own constructors would add an HTTP
//! client to the program for each kind of proxy.

use futures::future::BoxFuture;
use http::{HeaderValue, Request, Response};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use kube::Config;
use kube::client::ConfigExt as _;
use secrecy::ExposeSecret as _;
use tiphys_core::body::{self, Body, BoxError};
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceBuilder, ServiceExt as _};

use super::connector::connector;
use super::renewal::renewing;
use super::token_file::TokenFile;
use super::{Access, Error};

/// Sends any request to an API server. Clones share its connections.
///
/// It uses HTTP/1.1 with one connection per concurrent request. An API server limits the streams of an HTTP/2
/// connection, and a watch beyond that limit would wait for ever.
#[derive(Clone)]
pub struct ApiServer {
    pub(super) service: BoxCloneSyncService<Request<Body>, Response<Body>, BoxError>,
}

impl ApiServer {
    /// Makes a service for the API server of `config`, without connecting yet. It has no read timeout, because a proxied
    /// request such as `exec` can be idle for any time.
    pub fn connect(config: &Config) -> Result<Self, Error> {
        renewing(&without_read_timeout(config), None)
    }

    /// Like [`Self::connect`], for a long-running process. It also follows changes to the credentials of its context in the
    /// kubeconfig.
    pub fn connect_process(access: &Access, config: &Config) -> Result<Self, Error> {
        renewing(&without_read_timeout(config), Some(access))
    }

    /// Makes a service whose credentials are those in `config`. It runs no credential plugin, and does not renew its
    /// client certificate.
    pub(super) fn direct(mut config: Config) -> Result<Self, Error> {
        let token = TokenFile::take(&mut config)?;
        // kube would panic on a token that cannot be sent in a header.
        if let Some(inline_token) = &config.auth_info.token
            && HeaderValue::from_str(inline_token.expose_secret()).is_err()
        {
            return Err(Error::Token);
        }
        let auth = config.auth_layer()?;
        let client: Client<_, Body> = Client::builder(TokioExecutor::new()).build(connector(&config)?);
        let service = ServiceBuilder::new()
            .layer(config.base_uri_layer())
            .option_layer(auth)
            .option_layer(token.map(TokenFile::layer))
            .layer(config.extra_headers_layer()?)
            .map_err(BoxError::from)
            .service(client);
        Ok(Self::from_service(service))
    }

    /// Wraps a service, such as an API server in this process.
    pub fn from_service<S, B>(service: S) -> Self
    where
        S: Service<Request<Body>, Response = Response<B>> + Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        S::Error: Into<BoxError>,
        B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
        B::Error: Into<BoxError>,
    {
        let service = service.map_response(|response| response.map(body::boxed)).map_err(Into::into);
        Self { service: BoxCloneSyncService::new(service) }
    }

    /// Sends a request and waits for the head of the response. Only path and query of the URI are used. A response with
    /// status 101 can be upgraded.
    pub fn send(&self, request: Request<Body>) -> BoxFuture<'static, Result<Response<Body>, BoxError>> {
        Box::pin(self.service.clone().oneshot(request))
    }
}

fn without_read_timeout(config: &Config) -> Config {
    let mut config = config.clone();
    config.read_timeout = None;
    config
}
