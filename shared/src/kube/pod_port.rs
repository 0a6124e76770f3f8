//! HTTP to a port of a pod, through the API server's port-forward.
//!
//! The API server's proxy for pods is no substitute: it removes the header `Authorization`, sends requests to the pod
//! unencrypted, and the pod cannot tell its users from others on the network.

use http::header::HOST;
use http::{HeaderValue, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use kube::client::{Body, ConfigExt as _};
use kube::{Api, Client, Config};
use tokio::io::{AsyncRead, AsyncWrite};
use tower::{BoxError, ServiceBuilder, service_fn};

/// Makes a client for the port. Its requests have the bearer token of `config`, if that has one. Each request opens a
/// connection.
///
/// # Errors
/// If the credentials in `config` cannot be used.
pub fn client(pods: Api<Pod>, pod: String, port: u16, config: &Config) -> Result<Client, kube::Error> {
    let forward = service_fn(move |request| send(pods.clone(), pod.clone(), port, request));
    let service =
        ServiceBuilder::new().option_layer(config.auth_layer()?).map_err(BoxError::from).service(forward);
    Ok(Client::new(service, ""))
}

/// Opens a connection to the port.
pub async fn connect(
    pods: &Api<Pod>,
    pod: &str,
    port: u16,
) -> Result<impl AsyncRead + AsyncWrite + Send + Unpin + use<>, BoxError> {
    let mut forwarder = pods.portforward(pod, &[port]).await?;
    Ok(forwarder.take_stream(port).ok_or("the port was not forwarded")?)
}

async fn send(
    pods: Api<Pod>,
    pod: String,
    port: u16,
    mut request: Request<Body>,
) -> Result<Response<Incoming>, BoxError> {
    let stream = connect(&pods, &pod, port).await?;
    request.headers_mut().insert(HOST, HeaderValue::from_static("localhost"));
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Ends with the response, which needs it.
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}
