//! gRPC calls over HTTP/2 or WebSocket, behind one type.

use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::StdError;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

use super::error::Error;

/// Connection to a principal, for gRPC clients. Clones share it.
#[derive(Clone, Debug)]
pub struct Channel {
    service: BoxCloneSyncService<Request<Body>, Response<Body>, StdError>,
    largest_message: usize,
}

impl Channel {
    /// `largest_message` is the most that the transport can carry, in bytes.
    pub fn new<S>(service: S, largest_message: usize) -> Self
    where
        S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + Sync + 'static,
        S::Error: Into<StdError>,
        S::Future: Send + 'static,
    {
        Self { service: BoxCloneSyncService::new(service.map_err(Into::into)), largest_message }
    }

    /// Reduces a limit for messages, in bytes, to the most that the transport can carry.
    pub fn largest_message(&self, wanted: usize) -> usize {
        wanted.min(self.largest_message)
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Body>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Response<Body>, StdError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.service.call(request)
    }
}

impl Error {
    /// The connection error that made a call fail, if any.
    pub fn from_status(status: &Status) -> Option<Self> {
        let source = std::error::Error::source(status)?;
        source.downcast_ref::<Self>().cloned()
    }
}
