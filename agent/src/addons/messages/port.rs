//! The port at which workloads post messages for other clusters.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Query;
use axum::response::IntoResponse as _;
use axum::{Json, Router};
use http::header::AUTHORIZATION;
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tiphys_core::body::{self, Body, ReadError};
use tiphys_core::security::secret::Secret;
use tiphys_model::AgentName;
use tiphys_model::messages::{MAX_MESSAGE, MAX_SELECTOR};
use tiphys_model::selector::Selector;
use tiphys_net::http::bearer;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::http::server::HttpServer;
use tiphys_proto::messages::Envelope;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::cloud_event::{CloudEvent, Invalid};
use super::outbound::{Loss, Outbound};
use super::principal::{Address, PrincipalClient};
use crate::fleet::sessions::Link;

/// How many requests are handled at a time. Further ones wait, which bounds the memory.
const MAX_REQUESTS: usize = 64;
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const USAGE: &str = "post to /agents/NAME, or to /agents?selector=LABELS";

pub(super) struct Port<L> {
    /// The SHA-256 of the token, or `None` if none is required. The time that comparing digests takes says nothing about the token.
    token: Option<Vec<u8>>,
    client: Arc<PrincipalClient<L>>,
    outbound: Arc<Outbound>,
    requests: Semaphore,
}

/// The body of the answer to an accepted message.
#[derive(Serialize)]
struct Accepted {
    /// The number of receivers for which the message is queued.
    queued: usize,
    /// The receivers that do not get it, because their queues are full.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    dropped: Vec<AgentName>,
}

#[derive(Deserialize)]
struct Parameters {
    selector: String,
}

impl<L: Link> Port<L> {
    pub(super) fn new(
        token: Option<&Secret>,
        client: Arc<PrincipalClient<L>>,
        outbound: Arc<Outbound>,
    ) -> Self {
        let token = token.map(|token| digest(token.expose()));
        Self { token, client, outbound, requests: Semaphore::new(MAX_REQUESTS) }
    }

    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener, stop: &CancellationToken) {
        let handler = move |request: Request<axum::body::Body>| self.answer(request.map(body::boxed));
        let router: Router = Router::new().fallback(handler);
        HttpServer::new(listener, None).serve(router, stop).await;
    }

    async fn answer(self: Arc<Self>, request: Request<Body>) -> Response<axum::body::Body> {
        let response = match self.accept(request).await {
            Ok(accepted) => (StatusCode::ACCEPTED, Json(accepted)).into_response(),
            Err(refusal) => Refusal::into_response(refusal).map(axum::body::Body::new),
        };
        self.outbound.metrics.requests.with_label_values(&[response.status().as_str()]).inc();
        response
    }

    /// Checks a request, and queues its message. It is refused for lack of room only if no receiver has any, so that one
    /// disconnected cluster does not stop the messages to all.
    async fn accept(&self, request: Request<Body>) -> Result<Accepted, Refusal> {
        let (head, body) = request.into_parts();
        check_token(self.token.as_deref(), &head.headers)?;
        if head.method != Method::POST {
            return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "bad_request", USAGE));
        }
        let _permit = self.requests.acquire().await;
        // The body is read first, because a client that is still writing may miss the reason of a refusal.
        let envelope = read_event(&head.headers, body).await?;
        let address = parse_address(&head.uri)?;
        let receivers = self.client.receivers(&address).await?;

        let dropped = self.outbound.push(&receivers, envelope);
        if dropped.len() == receivers.len() {
            let reason = "the queue is full, because the receiver is slow or disconnected: send the message again later";
            return Err(Refusal::new(StatusCode::TOO_MANY_REQUESTS, "full", reason));
        }
        for receiver in &dropped {
            self.outbound.record_loss(Loss::Overflow, receiver, 1, "the queue is full");
        }
        Ok(Accepted { queued: receivers.len() - dropped.len(), dropped })
    }
}

async fn read_event(headers: &HeaderMap, body: Body) -> Result<Envelope, Refusal> {
    let bytes = match tokio::time::timeout(READ_TIMEOUT, body::read_limited(body, MAX_MESSAGE)).await {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(ReadError::TooLarge(_))) => return Err(refusal_of(Invalid::TooLarge)),
        Ok(Err(ReadError::Broken(_))) | Err(_) => return Err(bad_request("the body has not arrived whole")),
    };
    let event = CloudEvent::from_http(headers, bytes).map_err(refusal_of)?;
    if event.names_sender() {
        return Err(refusal_of(Invalid::Sender));
    }
    Ok(event.into_envelope())
}

fn digest(token: &[u8]) -> Vec<u8> {
    Sha256::digest(token).to_vec()
}

/// Refuses a request unless it has the bearer token with the digest `expected`, or none is expected.
fn check_token(expected: Option<&[u8]>, headers: &HeaderMap) -> Result<(), Refusal> {
    let Some(expected) = expected else { return Ok(()) };
    let given = headers.get(AUTHORIZATION).and_then(|value| bearer::token(value.as_bytes()));
    if given.is_some_and(|token| digest(token) == expected) {
        return Ok(());
    }
    let reason =
        "the token is missing or wrong: send that of --message-token-file as `Authorization: Bearer TOKEN`";
    Err(Refusal::new(StatusCode::UNAUTHORIZED, "token", reason))
}

fn parse_address(uri: &Uri) -> Result<Address, Refusal> {
    if let Some(name) = uri.path().strip_prefix("/agents/") {
        return AgentName::new(name).map(Address::Name).map_err(|mistake| bad_request(mistake.to_string()));
    }
    if uri.path() != "/agents" {
        return Err(Refusal::new(StatusCode::NOT_FOUND, "bad_request", USAGE));
    }
    let Query(Parameters { selector }) =
        Query::<Parameters>::try_from_uri(uri).map_err(|_| bad_request(USAGE))?;
    // An empty selector would match all agents, and more likely comes from a variable that is not set.
    if selector.trim().is_empty() || selector.len() > MAX_SELECTOR {
        return Err(bad_request(format!("the selector must have 1 to {MAX_SELECTOR} characters")));
    }
    Selector::parse(&selector)
        .map_err(|mistake| bad_request(format!("the selector is invalid: {mistake}")))?;
    Ok(Address::Selector(selector))
}

fn bad_request(reason: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, "bad_request", reason)
}

fn refusal_of(invalid: Invalid) -> Refusal {
    let code = match invalid {
        Invalid::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Invalid::Format | Invalid::Compressed => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        Invalid::Missing(_) | Invalid::Json | Invalid::Header | Invalid::Sender => StatusCode::BAD_REQUEST,
    };
    Refusal::new(code, "bad_request", invalid.to_string())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn path_names_an_agent_or_has_a_selector() {
        let parse = |path| parse_address(&Uri::from_static(path)).map_err(|refusal| refusal.code.as_u16());
        assert_eq!(parse("/agents/shop-1"), Ok(Address::Name("shop-1".parse().unwrap())));
        assert_eq!(
            parse("/agents?selector=role%3Dshop,a=b"),
            Ok(Address::Selector("role=shop,a=b".to_owned()))
        );
        assert_eq!(parse("/shop-1"), Err(404));
        for wrong in ["/agents", "/agents/", "/agents/a/b", "/agents?selector=", "/agents?selector=a=*"] {
            assert_eq!(parse(wrong), Err(400), "{wrong}");
        }
    }

    #[test]
    fn only_the_right_token_passes() {
        let expected = digest(b"secret");
        assert!(check_token(None, &HeaderMap::new()).is_ok());
        assert!(check_token(Some(&expected[..]), &HeaderMap::new()).is_err());
        for (value, passes) in
            [("Bearer secret", true), ("bearer  secret", true), ("Bearer secre", false), ("secret", false)]
        {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, HeaderValue::from_static(value));
            assert_eq!(check_token(Some(&expected[..]), &headers).is_ok(), passes, "{value}");
        }
    }
}
