//! API server of the control plane or of one cluster, which can be replaced by a restored or an empty one.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{Request, Response};
use kube::Api;
use kube::client::Body;
use parking_lot::Mutex;
use tiphys_apiserver::{ApiServer, ResponseBody, Service};
use tiphys_model::{Kind, Object};
use tokio_util::sync::CancellationToken;

use super::api::Trouble;

/// An API server, with a client that has no simulated faults.
pub(crate) struct Site {
    pub(crate) slot: Arc<Slot>,
    pub(crate) client: kube::Client,
    pub(crate) trouble: Arc<Trouble>,
}

impl Site {
    pub(crate) fn new(server: ApiServer, trouble: Arc<Trouble>) -> Self {
        let slot = Arc::new(Slot::new(server));
        Self { client: kube::Client::new(Direct { slot: Arc::clone(&slot) }, "default"), slot, trouble }
    }

    pub(crate) fn api(&self, kind: Kind, namespace: &str) -> Api<Object> {
        tiphys_kube::kinds::api(&self.client, kind, Some(namespace))
    }

    pub(crate) fn everywhere(&self, kind: Kind) -> Api<Object> {
        tiphys_kube::kinds::api(&self.client, kind, None)
    }
}

/// Holds the current API server of a site.
#[derive(Debug)]
pub(crate) struct Slot {
    seat: Mutex<Seat>,
}

#[derive(Clone, Debug)]
struct Seat {
    server: ApiServer,
    /// Cancelled when another server replaces this one.
    replaced: CancellationToken,
    generation: u32,
}

impl Slot {
    fn new(server: ApiServer) -> Self {
        Self { seat: Mutex::new(Seat { server, replaced: CancellationToken::new(), generation: 0 }) }
    }

    pub(crate) fn server(&self) -> ApiServer {
        self.seat.lock().server.clone()
    }

    pub(crate) fn service(&self) -> Service {
        self.seat.lock().server.service()
    }

    pub(crate) fn replaced(&self) -> CancellationToken {
        self.seat.lock().replaced.clone()
    }

    /// Increases with each replacement, to tell whether a write reached the current server.
    pub(crate) fn generation(&self) -> u32 {
        self.seat.lock().generation
    }

    /// Changes with every write.
    pub(crate) fn state(&self) -> (u32, u64) {
        let seat = self.seat.lock();
        (seat.generation, seat.server.revision())
    }

    /// Replaces the server and breaks all connections to the old one.
    pub(crate) fn replace(&self, server: ApiServer) {
        let mut seat = self.seat.lock();
        let generation = seat.generation + 1;
        let old =
            std::mem::replace(&mut *seat, Seat { server, replaced: CancellationToken::new(), generation });
        drop(seat);
        old.replaced.cancel();
    }
}

/// Service without simulated faults.
#[derive(Clone)]
struct Direct {
    slot: Arc<Slot>,
}

impl tower::Service<Request<Body>> for Direct {
    type Response = Response<ResponseBody>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        tower::Service::call(&mut self.slot.service(), request)
    }
}
