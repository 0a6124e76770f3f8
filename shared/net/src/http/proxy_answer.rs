//! The resource proxy's answer to a request. Both ends of a tunnel forward bodies and upgraded connections in this way.

use std::io;

use futures::future::BoxFuture;
use http::{Method, Request, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tiphys_core::body::{self, Body};
use tiphys_core::process::tasks;
use tokio_util::sync::CancellationToken;

use super::audit::AuditRecord;
use crate::transport::tunnel::{Requester, StrictBody, copy_both};

/// A response of the resource proxy, together with the upgraded connection that may follow it.
pub struct ProxyAnswer {
    pub response: Response<Body>,
    /// If the connection was upgraded, the future that copies its data in both directions. It returns the number of bytes
    /// to the cluster, and from it.
    pub upgraded: Option<BoxFuture<'static, io::Result<(u64, u64)>>>,
}

impl From<Response<Body>> for ProxyAnswer {
    fn from(response: Response<Body>) -> Self {
        Self { response, upgraded: None }
    }
}

impl ProxyAnswer {
    /// Returns the response for the client. `record` is logged when the body or the upgraded connection has ended.
    pub fn into_response(self, record: AuditRecord) -> Response<Body> {
        let (head, body) = self.response.into_parts();
        let body = match self.upgraded {
            None => record.count_body(head.status, body),
            Some(copying) => {
                tasks::spawn(async move { record.finish_upgraded(copying.await) });
                body
            }
        };
        Response::from_parts(head, body)
    }
}

/// Copies data between the two ends of an upgraded connection until both directions have ended. Returns the number of bytes to
/// the cluster, and from it. Fails with `Interrupted` if `stop` is cancelled first.
pub async fn join_upgraded(
    client: OnUpgrade,
    cluster: OnUpgrade,
    stop: CancellationToken,
) -> io::Result<(u64, u64)> {
    let copying = async {
        let (client, cluster) = tokio::try_join!(client, cluster).map_err(io::Error::other)?;
        copy_both(TokioIo::new(client), TokioIo::new(cluster)).await
    };
    stop.run_until_cancelled(copying).await.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
}

/// Sends a request through a tunnel unchanged, and returns the response unchanged. If the request is an upgrade that is
/// packed as a CONNECT, and it succeeds, a task copies the connection's data until `stop`.
pub async fn relay(
    tunnel: &Requester,
    mut request: Request<Body>,
    stop: CancellationToken,
) -> hyper::Result<Response<Body>> {
    let mut client_upgrade = request.extensions_mut().remove::<OnUpgrade>();
    if request.method() != Method::CONNECT {
        client_upgrade = None;
    }
    if client_upgrade.is_some() {
        // The client's data is copied after the upgrade, not sent as a body.
        *request.body_mut() = body::empty();
    }

    let mut answer = tunnel.send(request).await?;
    let client_upgrade = match client_upgrade {
        Some(upgrade) if answer.status().is_success() => upgrade,
        _ => return Ok(answer.map(|incoming| body::boxed(StrictBody::from(incoming)))),
    };

    let server_upgrade = hyper::upgrade::on(&mut answer);
    tasks::spawn(async move {
        if let Err(error) = join_upgraded(client_upgrade, server_upgrade, stop).await {
            tracing::debug!(%error, "an upgraded connection broke");
        }
    });
    Ok(answer.map(|_| body::empty()))
}
