//! Sends requests to the demo's own ports.

use std::error::Error;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http::request::Builder;
use http_body_util::{BodyExt as _, Empty};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use tower::BoxError;

/// How long a request may take. The limit is needed because a process that got SIGSTOP still accepts connections.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a GET, and returns the body of the answer. If the status is not a success, the error has status and body.
pub(super) async fn get(address: SocketAddr, path: &str) -> Result<String, BoxError> {
    send(Request::get(format!("http://{address}{path}"))).await
}

/// Like [`get`], for any request without a body.
pub(super) async fn send(request: Builder) -> Result<String, BoxError> {
    tokio::time::timeout(TIMEOUT, exchange(request)).await?
}

async fn exchange(request: Builder) -> Result<String, BoxError> {
    let client = Client::builder(TokioExecutor::new()).build_http::<Empty<Bytes>>();
    let request = request.body(Empty::new())?;
    let response = client.request(request).await.map_err(|error| root_cause(&error))?;

    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    let text = String::from_utf8(body.into())?;
    if status.is_success() { Ok(text) } else { Err(format!("{status}: {}", text.trim()).into()) }
}

/// Returns the message of an error's innermost cause. hyper-util's own message only names the step that has failed.
fn root_cause(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => root_cause(cause),
        None => error.to_string(),
    }
}
