//! The resource proxy's answer to a request. Both ends of a tunnel forward bodies and upgraded connections in this way.

use std::io;

use futures::future::BoxFuture;
use http::{Method, Request, Response};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tiphys_core::process::tasks;
use tokio_util::sync::CancellationToken;

use super::audit::AuditRecord;
use crate::body::{self, Body};
use crate::transport::tunnel::{Requester, StrictBody, copy_both};

pub struct ProxyAnswer {
    pub response: Response<Body>,
    /// Carries the data of an upgraded connection. Returns the number of bytes to the cluster, and from it.
    pub upgraded: Option<BoxFuture<'static, io::Result<(u64, u64)>>>,
}

impl From<Response<Body>> for ProxyAnswer {
    fn from(response: Response<Body>) -> Self {
        Self { response, upgraded: None }
    }
}

impl ProxyAnswer {
    /// The response for the client. `record` is logged when its body or the upgraded connection has ended.
    pub fn into_response(self, record: AuditRecord) -> Response<Body> {
        let (head, body) = self.response.into_parts();
        let body = match self.upgraded {
            None => record.count_body(head.status, body),
            Some(carried) => {
                tasks::spawn(async move { record.finish_upgraded(carried.await) });
                body
            }
        };
        Response::from_parts(head, body)
    }
}

/// Copies data between the two ends of an upgraded connection until both directions have ended, or until `stop`.
pub async fn join_upgraded(
    client: OnUpgrade,
    cluster: OnUpgrade,
    stop: CancellationToken,
) -> io::Result<(u64, u64)> {
    let carried = async {
        let (client, cluster) = tokio::try_join!(client, cluster).map_err(io::Error::other)?;
        copy_both(TokioIo::new(client), TokioIo::new(cluster)).await
    };
    stop.run_until_cancelled(carried).await.unwrap_or_else(|| Err(io::ErrorKind::Interrupted.into()))
}

/// Sends a request through a tunnel as it is, and returns the answer as it is. If the request is a packed upgrade that
/// succeeds, its data is carried until `stop`.
pub async fn relay(
    tunnel: &Requester,
    mut request: Request<Body>,
    stop: CancellationToken,
) -> hyper::Result<Response<Body>> {
    let on_client =
        request.extensions_mut().remove::<OnUpgrade>().filter(|_| request.method() == Method::CONNECT);
    if on_client.is_some() {
        *request.body_mut() = body::empty();
    }
    let mut answer = tunnel.send(request).await?;
    let Some(on_client) = on_client.filter(|_| answer.status().is_success()) else {
        return Ok(answer.map(|incoming| body::boxed(StrictBody::from(incoming))));
    };
    let on_server = hyper::upgrade::on(&mut answer);
    tasks::spawn(async move {
        if let Err(error) = join_upgraded(on_client, on_server, stop).await {
            tracing::debug!(%error, "an upgraded connection broke");
        }
    });
    Ok(answer.map(|_| body::empty()))
}
