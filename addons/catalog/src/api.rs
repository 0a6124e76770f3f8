//! Consul's HTTP API: the token, the table of requests, and errors as text.

mod absent;
mod agent;
mod blocking;
mod call;
mod encoding;
mod filter;
mod keys;
mod registrations;
mod services;
mod table;
mod views;

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use futures::future::BoxFuture;
use http::header::{ALLOW, AUTHORIZATION, CONNECTION, CONTENT_TYPE, ORIGIN, X_CONTENT_TYPE_OPTIONS};
use http::request::Parts;
use http::{HeaderValue, Request, StatusCode};
use hyper::body::{Body as _, Incoming};
use kube::Client;
use prometheus::Registry;
use subtle::ConstantTimeEq as _;
use tiphys_core::process::metrics;
use tiphys_net::http::bearer;
use tokio_util::sync::CancellationToken;
use tower::Service;

use self::call::{Call, Refusal};
use crate::budget::Budget;
use crate::heartbeats::Heartbeats;
use crate::index::Index;
use crate::metrics::Metrics;
use crate::settings::{Access, Reload, Settings};
use crate::state::State;
use crate::writer::{self, MAX_VALUE, Writer};
use crate::{installation, registration};

/// Time for which a write waits for the first lists.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Memory of a write for each byte of its body: it is parsed, and copied on its way to the API server and back.
const WRITE_FACTOR: usize = 16;

pub(crate) struct Api {
    pub(crate) datacenter: String,
    pub(crate) client: Client,
    pub(crate) reload: Option<Reload>,
    /// The address of callers on loopback.
    pub(crate) pod_address: Option<IpAddr>,
    pub(crate) state: Arc<State>,
    pub(crate) writer: Arc<Writer>,
    pub(crate) heartbeats: Arc<Heartbeats>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) registry: Registry,
    pub(crate) budget: Arc<Budget>,
    /// Queries that wait are answered then.
    pub(crate) stop: CancellationToken,
}

type Answer<'a> = BoxFuture<'a, Result<Response, Infallible>>;

impl Api {
    pub(crate) fn service(
        self: Arc<Self>,
    ) -> impl Service<Request<Incoming>, Response = Response, Error = Infallible, Future = Answer<'static>> + Clone
    {
        tower::service_fn(move |request| -> Answer<'static> {
            let api = Arc::clone(&self);
            Box::pin(async move { Ok(api.answer(request).await) })
        })
    }

    async fn answer(&self, request: Request<Incoming>) -> Response {
        let page = match request.uri().path() {
            "/livez" => Some(Ok("ok\n".into_response())),
            "/healthz" | "/agent/health" => {
                let ready = self.state.read().map(|_| "ok\n".into_response());
                Some(ready.map_err(|reason| Refusal(StatusCode::SERVICE_UNAVAILABLE, reason)))
            }
            "/metrics" => Some(self.metrics_as_text()),
            _ => None,
        };
        if let Some(page) = page {
            return page.into_response();
        }
        let headers = request.headers().iter().map(|(name, value)| name.as_str().len() + value.len());
        let head = request.uri().path_and_query().map_or(0, |it| it.as_str().len()) + headers.sum::<usize>();
        let mut answer = match self.budget.open(head, self.state.stored()) {
            Some(_open) => self.route(request).await.into_response(),
            None => ([(CONNECTION, "close")], Refusal::busy("too many requests are open")).into_response(),
        };
        // Values of keys are not web pages.
        answer.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        self.metrics.requests.with_label_values(&[answer.status().as_str()]).inc();
        answer
    }

    async fn route(&self, request: Request<Incoming>) -> Result<Response, Refusal> {
        let (head, body) = request.into_parts();
        let mut call = Call::new(&head, self.pod_address)?;
        self.admit(&head, &call)?;
        let row = match table::find(&head.method, head.uri.path()) {
            Ok((row, argument)) => {
                call.set_argument(argument)?;
                row
            }
            Err(allowed) if allowed.is_empty() => return Err(absent::refusal(head.uri.path())),
            Err(allowed) => {
                let reason = format!("this path takes {allowed}\n");
                return Ok((StatusCode::METHOD_NOT_ALLOWED, [(ALLOW, allowed)], reason).into_response());
            }
        };
        let mut _room = None;
        if !head.method.is_safe() {
            // Any web site can make a browser on loopback send a POST. It names its origin.
            if head.headers.contains_key(ORIGIN) {
                return Err(Refusal::forbidden("changes are not accepted from web pages"));
            }
            if call.text("dc").is_some_and(|name| !name.eq_ignore_ascii_case(&self.datacenter)) {
                return Err(Refusal::forbidden(
                    "only its own cluster writes the keys and services of a datacenter",
                ));
            }
            let length = body.size_hint().upper().and_then(|it| usize::try_from(it).ok());
            let bytes = WRITE_FACTOR * length.unwrap_or(MAX_VALUE).min(MAX_VALUE);
            // Heartbeats and ordinary registrations must not wait behind large answers.
            if bytes > encoding::PIECE {
                _room = Some(Box::pin(encoding::wait_for_room(&self.budget, bytes)).await?);
            }
            Box::pin(call.read_body(body)).await?;
            // A program can start before its sidecar has read the cluster, and does not register again.
            _ = Box::pin(tokio::time::timeout(START_TIMEOUT, self.state.until(|_| true))).await;
        }
        drop(head);
        (row.handler)(self, &call).await
    }

    /// Makes `settings` the present ones. The cluster is known to be the right one.
    pub(crate) async fn apply(&self, mut settings: Settings) -> Result<(), writer::Error> {
        if let Access::TokenInSecret(name) = &settings.access {
            let token = installation::token(&self.client, &self.writer, name, self.state.defaults()).await?;
            settings.access = token.map_or(Access::Anonymous, Access::Token);
        }
        self.state.set_settings(settings);
        Ok(())
    }

    fn admit(&self, head: &Parts, call: &Call) -> Result<(), Refusal> {
        let header = |name| head.headers.get(name).and_then(|value| value.to_str().ok());
        match &self.state.settings().access {
            Access::Anonymous => Ok(()),
            // As in Consul. Spring's health check sends no token.
            Access::Token(_) | Access::TokenInSecret(_) if head.uri.path().starts_with("/v1/status/") => {
                Ok(())
            }
            Access::TokenInSecret(_) => Err(Refusal::failed(
                self.state.read().err().unwrap_or_else(|| "the token is not read yet".to_owned()),
            )),
            Access::Token(token) => {
                let bearer =
                    head.headers.get(AUTHORIZATION).and_then(|value| bearer::token(value.as_bytes()));
                let others =
                    [call.text("token"), header("x-consul-token")].into_iter().flatten().map(str::as_bytes);
                match others.chain(bearer).any(|given| given.ct_eq(token.expose()).into()) {
                    true => Ok(()),
                    false => Err(Refusal::forbidden(
                        "Permission denied: send the catalog's token as X-Consul-Token",
                    )),
                }
            }
            Access::Loopback => {
                let named = head.uri.authority().cloned().or_else(|| header("host")?.parse().ok());
                match named.as_ref().map(|named| named.host().trim_matches(['[', ']'])) {
                    Some(host) if host == "localhost" || host.parse::<IpAddr>().is_ok() => Ok(()),
                    _ => Err(Refusal::forbidden(
                        "use localhost as the host name, or start the catalog with --anonymous",
                    )),
                }
            }
        }
    }

    /// Refuses a write by which the index would grow too much.
    fn require_memory(&self, index: &Index, bytes: usize) -> Result<(), registration::Error> {
        if bytes <= self.budget.free(index.stored()).own {
            return Ok(());
        }
        Err(registration::Error::TooLarge(format!(
            "this needs {bytes} bytes of memory, and keys and registrations take {} of their {}: delete some, or raise the \
             catalog's memory limit",
            index.stored().own,
            self.budget.shares().own
        )))
    }

    fn metrics_as_text(&self) -> Result<Response, Refusal> {
        let text = metrics::render(&self.registry).map_err(|error| Refusal::failed(error.to_string()))?;
        Ok(([(CONTENT_TYPE, metrics::CONTENT_TYPE)], text).into_response())
    }
}
