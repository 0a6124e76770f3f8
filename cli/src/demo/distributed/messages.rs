//! Stand-ins for workloads that send messages to other clusters, and for the sinks that receive them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use ::http::{HeaderMap, Request, StatusCode, Uri};
use axum::Router;
use bytes::Bytes;
use tiphys_net::http::server::HttpServer;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::http;
use super::lookups::{EDGES, INTERVAL};
use super::notices::Notices;
use crate::failure::{Failure, OrFail as _};

/// The principals' `--message-rules`, which let every agent send to every other.
pub(super) const RULES: &str = "* -> *";
/// The type of the demo's own messages. The sink shows only others.
const OWN_TYPE: &str = "io.tiphys.demo";

/// Serves the sinks of all agents at `address` until `stop`. The path of each is the name of its agent.
pub(super) async fn receive(
    address: SocketAddr,
    notices: Arc<Notices>,
    stop: CancellationToken,
) -> Result<(), Failure> {
    let listener = TcpListener::bind(address).await.or_fail("cannot open the port for messages")?;
    let show = move |uri: Uri, headers: HeaderMap, _: Bytes| {
        let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
        if header("ce-type") != Some(OWN_TYPE) {
            let receiver = uri.path().trim_start_matches('/');
            // An event in structured mode has its attributes in the body.
            let sender =
                header("ce-tiphyssender").map(|sender| format!(" from {sender}")).unwrap_or_default();
            notices.add(&format!("{receiver} has received a message{sender}"));
        }
        std::future::ready(StatusCode::NO_CONTENT)
    };
    let router: Router = Router::new().fallback(show);
    HttpServer::new(listener, None).serve(router, &stop).await;
    Ok(())
}

/// Sends a message along each of [`EDGES`] again and again, for ever. `ports` has the address of each agent's port for messages.
pub(super) async fn send(ports: BTreeMap<String, SocketAddr>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        for (from, to) in EDGES {
            let Some(port) = ports.get(from) else { continue };
            let request = Request::post(format!("http://{port}/agents/{to}"))
                .header("ce-specversion", "1.0")
                .header("ce-id", uuid::Uuid::new_v4().to_string())
                .header("ce-source", "/demo")
                .header("ce-type", OWN_TYPE);
            // A message is refused while its agent is down.
            if let Err(error) = http::send(request).await {
                tracing::debug!(from, to, %error, "a message was refused");
            }
        }
    }
}
