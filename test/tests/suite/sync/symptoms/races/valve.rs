//! A client of an embedded API server whose watch or writes wait for as long as a test wants.

use std::sync::Arc;

use futures::StreamExt as _;
use http::{Method, Request};
use http_body_util::{BodyStream, StreamBody};
use kube::client::Body;
use tokio::sync::watch;
use tower::{BoxError, Service as _, service_fn};

use crate::harness::fleet::{Cluster, Connect, Fleet};

/// The traffic that waits while the valve is closed.
#[derive(Clone, Copy)]
pub(super) enum Traffic {
    /// Events of watches of the resource with this plural name. Lists pass.
    WatchOf(&'static str),
    /// Updates and deletions of Applications.
    Writes,
}

/// Open at first.
#[derive(Clone, Default)]
pub(super) struct Valve(watch::Sender<bool>);

impl Valve {
    pub(super) fn close(&self) {
        self.0.send_replace(true);
    }

    pub(super) fn open(&self) {
        self.0.send_replace(false);
    }

    pub(super) async fn until_waited_for(&self) {
        Fleet::until("traffic at the valve", async || (self.0.receiver_count() > 0).then_some(())).await;
    }

    async fn pass(&self) {
        _ = self.0.subscribe().wait_for(|is_closed| !is_closed).await;
    }

    pub(super) fn connect(&self, cluster: &Cluster, traffic: Traffic) -> Connect {
        let (valve, server) = (self.clone(), cluster.embedded_server().unwrap());
        let service = service_fn(move |request: Request<Body>| {
            let (valve, server, url) = (valve.clone(), server.clone(), request.uri().to_string());
            let is_write = [Method::PUT, Method::DELETE].contains(request.method());
            let (holds_request, holds_events) = match traffic {
                Traffic::WatchOf(plural) => (false, url.contains(plural) && url.contains("watch=true")),
                Traffic::Writes => (is_write && url.contains("/applications/"), false),
            };
            async move {
                if holds_request {
                    valve.pass().await;
                }
                let pass = move |frame| {
                    let valve = valve.clone();
                    async move {
                        if holds_events {
                            valve.pass().await;
                        }
                        frame
                    }
                };
                let answer = server.service().call(request).await?;
                Ok::<_, BoxError>(
                    answer.map(|body| StreamBody::new(BodyStream::new(body).then(pass).boxed())),
                )
            }
        });
        Arc::new(move || kube::Client::new(service.clone(), "default"))
    }
}
