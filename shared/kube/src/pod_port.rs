//! Connections to a port of a pod, through the API server's port-forward.

use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use tokio::io::{AsyncRead, AsyncWrite};
use tower::BoxError;

pub async fn connect(
    pods: &Api<Pod>,
    pod: &str,
    port: u16,
) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>, BoxError> {
    let mut forwarder = pods.portforward(pod, &[port]).await?;
    Ok(forwarder.take_stream(port).ok_or("the port was not forwarded")?)
}
