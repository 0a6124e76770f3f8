//! Reads pages from the demo's own ports.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::header::HOST;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tower::BoxError;

/// How long a request may take. The limit is needed because a process that got SIGSTOP still accepts connections.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a GET, and returns the body of the answer. If the status is not a success, the error has status and body.
pub(super) async fn get(address: SocketAddr, path: &str) -> Result<String, BoxError> {
    tokio::time::timeout(TIMEOUT, exchange(address, path)).await?
}

async fn exchange(address: SocketAddr, path: &str) -> Result<String, BoxError> {
    let request = Request::get(path).header(HOST, address.to_string()).body(Empty::<Bytes>::new())?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(TcpStream::connect(address).await?)).await?;
    // The connection ends when the sender is dropped.
    let response = async move {
        let (head, body) = sender.send_request(request).await?.into_parts();
        Ok((head.status, body.collect().await?.to_bytes()))
    };
    let ((status, body), ()) = tokio::try_join!(response, connection)?;
    let text = String::from_utf8(body.into())?;
    if status.is_success() { Ok(text) } else { Err(format!("{status}: {}", text.trim()).into()) }
}
