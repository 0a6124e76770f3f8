//! Forwards requests from clients to agents.

use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_LENGTH, COOKIE, FORWARDED, HOST, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri, request};
use http_body::Body as _;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tiphys_core::body::{self, Body};
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::api_request::ApiRequest;
use tiphys_model::headers::{self, GROUP, REQUEST_ID, TIPHYS_PREFIX, USER};
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::proxy_answer::{ProxyAnswer, join_upgraded};
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::Peer;
use tiphys_net::transport::tunnel::{MAX_REQUESTS, RequestPermit, Requester, StrictBody, upgrade};
use tiphys_sync::session::features::Feature;
use tokio::time::Instant;

use super::caller::{Caller, UnverifiedRequest};
use super::discovery::DiscoveryRequest;
use super::{Proxy, bad_request, kept_url};
use crate::fleet::sessions::{Agent, Unavailable};
use crate::routing::pauses::PauseStatus;

/// How long a cluster's API server may take to begin its answer, except to long-running requests. This is a little more
/// than its own limit of 60 seconds.
const TIMEOUT: Duration = Duration::from_secs(70);
/// The host name that marks a request in a tunnel as one for the cluster's API server.
pub(super) const CLUSTER_HOST: &str = "cluster";
const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

impl Proxy {
    /// Answers one request of a client with the cluster's response or a refusal. Each request gets an ID, an entry in the
    /// audit log, and is counted in the metrics.
    pub(super) async fn serve(&self, mut request: Request<Incoming>) -> Response<Body> {
        let began = Instant::now();
        let peer = request.extensions_mut().remove::<Peer>().unwrap_or_default();
        let id = uuid::Uuid::new_v4().to_string();
        let mut record = AuditRecord::new(id.clone(), request.method().clone(), request.uri().path());
        let is_discovery = is_discovery(request.uri().path());
        let mut response = match self.answer(&mut record, request, &peer).await {
            Ok(answer) => answer.into_response(record),
            Err(refusal) => {
                self.count_error(&record, refusal.label);
                record.finish_refused(&refusal);
                // During discovery, kubectl does not read a `Status` object, but it shows a plain text.
                let needs_plain_text =
                    is_discovery && matches!(refusal.code, StatusCode::BAD_GATEWAY | StatusCode::FORBIDDEN);
                if needs_plain_text { refusal.into_plain_response() } else { refusal.into_response() }
            }
        };
        self.principal.metrics.record_response_time(response.status(), began.elapsed());
        if let Ok(id) = HeaderValue::from_str(&id) {
            response.headers_mut().insert(REQUEST_ID, id);
        }
        response
    }

    /// Counts a failed request in the metrics. Only agents that have connected get their name as a label, because an
    /// operator can request any name, and the number of labels must stay bounded.
    pub(super) fn count_error(&self, record: &AuditRecord, reason: &str) {
        let is_known = AgentName::new(record.agent.as_str())
            .is_ok_and(|name| self.principal.agents.get(&name).is_some());
        let agent = if is_known { record.agent.as_str() } else { "" };
        self.principal.metrics.proxy_errors.with_label_values(&[agent, reason]).inc();
    }

    /// Authenticates and checks a request, and forwards it to the agent: through its tunnel, through the principal that it is
    /// connected to, or as an event to argocd-agent. Changes are refused while a strict pause applies to the agent.
    ///
    /// The user, the agent and the verb are added to the audit `record` as soon as they are known.
    async fn answer(
        &self,
        record: &mut AuditRecord,
        request: Request<Incoming>,
        peer: &Peer,
    ) -> Result<ProxyAnswer, Refusal> {
        let (mut parts, incoming) = request.into_parts();
        let mut caller = self.authenticate(&parts, peer)?;
        record.user.clone_from(&caller.user);
        record.agent = caller.agent.to_string();
        if let Some(target) = &peer.connect_target {
            let server = self.principal.applications.mapping.clusters.server(&caller.agent);
            caller.path = kept_url::path_on_cluster(&caller.agent, server.as_deref(), target, &caller.path)?;
        }
        let agent = self.principal.agents.get(&caller.agent);
        if agent.is_some() {
            self.principal.metrics.proxy_requests.with_label_values(&[caller.agent.as_str()]).inc();
        }

        let upgrade_protocol = check_head(&parts, &incoming)?;
        let asked = ApiRequest::parse(&parts.method, &caller.path, caller.query.as_deref())?;
        record.verb = asked.verb;

        let Some(agent) = agent else {
            return Err(unavailable(&caller.agent, Unavailable::Disconnected { since: None }));
        };
        check_pause(&*self.principal.pauses, &agent, &asked)?;
        let tunnel = agent.tunnel().await;
        // This check follows the wait for the tunnel, during which the agent may have been replaced by another version.
        check_impersonation(&agent, &parts.headers)?;
        let requester = match tunnel {
            Ok(requester) => requester,
            // argocd-agent has no tunnel.
            Err(Unavailable::NoTunnel) if !agent.is_tiphys() => {
                let query = caller.query.as_deref();
                return self.forward_as_event(record, &agent, query, &asked, parts, incoming).await;
            }
            Err(reason) => return Err(unavailable(&caller.agent, reason)),
        };

        let discovery = DiscoveryRequest::of(&parts, &caller, &agent);
        if let Some(cached) = discovery.as_ref().and_then(DiscoveryRequest::cached) {
            return Ok(cached.into());
        }
        if requester.is_through_principal() {
            self.principal.metrics.forwarded.inc();
        }
        let slot = reserve(&requester, &caller.agent)?;
        rewrite(&mut parts, &caller, &record.id, peer)?;
        if asked.long_running || upgrade_protocol.is_some() {
            record.log_start();
        }
        let request = Request::from_parts(parts, incoming);
        let mut answer = self.forward(record, &asked, requester, slot, request, upgrade_protocol).await?;
        if let Some(discovery) = discovery {
            answer.response = discovery.store(answer.response).await?;
        }
        Ok(answer)
    }

    fn authenticate(&self, parts: &request::Parts, peer: &Peer) -> Result<Caller, Refusal> {
        let unverified = UnverifiedRequest {
            certificate: peer.certificate.as_deref(),
            authorization: parts.headers.get(AUTHORIZATION).map(HeaderValue::as_bytes),
            path: parts.uri.path(),
            query: parts.uri.query(),
        };
        unverified.admit(&self.principal.issuer, &self.operators, clock::now())
    }

    /// Sends a request through an agent's tunnel, and returns the cluster's response. `slot` is the request's permit under the
    /// tunnel's limit of concurrent requests, which the response keeps until it has ended.
    ///
    /// `protocol` is set if the client asks to upgrade the connection, as for `kubectl exec`. If the cluster agrees, the
    /// answer has a future that copies data between the two upgraded connections.
    pub(super) async fn forward(
        &self,
        record: &AuditRecord,
        asked: &ApiRequest,
        requester: Requester,
        slot: RequestPermit,
        mut request: Request<Incoming>,
        protocol: Option<String>,
    ) -> Result<ProxyAnswer, Refusal> {
        let on_client = hyper::upgrade::on(&mut request);
        let (mut parts, incoming) = request.into_parts();
        let body = match &protocol {
            Some(protocol) => {
                upgrade::pack(&mut parts, protocol);
                body::empty()
            }
            None => body::boxed(incoming),
        };
        let request = Request::from_parts(parts, body);
        let mut answer = send(&requester, request, asked, &record.agent).await?;
        if answer.status().is_server_error() {
            self.count_error(record, "agent_error");
        }

        let on_cluster = hyper::upgrade::on(&mut answer);
        let (mut head, incoming) = answer.into_parts();
        if protocol.is_some() && upgrade::unpack_answer(&mut head) {
            let copying = join_upgraded(on_client, on_cluster, self.principal.stop.clone());
            return Ok(ProxyAnswer {
                response: Response::from_parts(head, body::empty()),
                upgraded: Some(Box::pin(async move {
                    let _slot = slot;
                    copying.await
                })),
            });
        }

        headers::strip_hop_by_hop(&mut head.headers);
        let body = StrictBody::from(incoming).map_err(move |error| {
            // The body owns this closure, and with it the slot.
            let _slot = &slot;
            error
        });
        // If the tunnel breaks, a watch ends without an error, as when an API server restarts. Any other body must fail,
        // so that it does not look complete.
        let body = if asked.verb == "watch" { body::end_where_broken(body) } else { body::boxed(body) };
        Ok(Response::from_parts(head, body).into())
    }
}

/// Sends a request through a tunnel, and waits for the head of the response: at most [`TIMEOUT`], unless the request is a
/// long-running one.
async fn send(
    requester: &Requester,
    request: Request<Body>,
    asked: &ApiRequest,
    agent: &str,
) -> Result<Response<Incoming>, Refusal> {
    let sending = requester.send(request);
    let answer =
        if asked.long_running { Ok(sending.await) } else { tokio::time::timeout(TIMEOUT, sending).await };
    match answer {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(error)) => {
            tracing::debug!(%error, "no answer through the tunnel");
            let why = format!("the connection to agent {agent} broke: {error}");
            Err(Refusal::new(StatusCode::BAD_GATEWAY, "tunnel_broken", why))
        }
        Err(_) => {
            let why = format!("the cluster of agent {agent} did not begin to answer within {TIMEOUT:?}");
            Err(Refusal::new(StatusCode::GATEWAY_TIMEOUT, "timeout", why))
        }
    }
}

/// Returns true for the paths with which kubectl first discovers the API, with or without the prefix `/agents/NAME`.
fn is_discovery(path: &str) -> bool {
    let path = match path.strip_prefix("/agents/") {
        Some(named) => named.split_once('/').map_or("", |(_, path)| path),
        None => path.trim_start_matches('/'),
    };
    matches!(path.trim_end_matches('/'), "api" | "apis" | "version") || path.starts_with("openapi/")
}

/// Refuses a request that the cluster's API server could interpret differently, which would allow request smuggling. Returns
/// the protocol to which the request wants to upgrade its connection, if any.
fn check_head(parts: &request::Parts, incoming: &Incoming) -> Result<Option<String>, Refusal> {
    let headers = &parts.headers;
    if headers.contains_key(CONTENT_LENGTH) && headers.contains_key(TRANSFER_ENCODING) {
        return Err(bad_request("the request has both Content-Length and Transfer-Encoding"));
    }
    let Some(protocol) = upgrade::requested_protocol(headers) else { return Ok(None) };
    let protocol = protocol.to_str().ok().filter(|protocol| upgrade::is_known(protocol));
    let protocol =
        protocol.ok_or_else(|| bad_request("connections are upgraded to websocket and SPDY/3.1 only"))?;
    if !incoming.is_end_stream() {
        return Err(bad_request("a request for an upgrade must not have a body"));
    }
    Ok(Some(protocol.to_owned()))
}

/// Refuses a request with impersonation headers if the agent would ignore them, and act with its own permissions instead.
fn check_impersonation(agent: &Agent, headers: &HeaderMap) -> Result<(), Refusal> {
    let impersonates = headers.keys().any(|name| name.as_str().starts_with("impersonate-"));
    if !impersonates || agent.has(Feature::Impersonation) {
        return Ok(());
    }
    let remedy = if agent.is_tiphys() { "update it" } else { "it is an argocd-agent" };
    let why = format!("agent {} does not support impersonation: {remedy}", agent.name);
    Err(Refusal::new(StatusCode::FORBIDDEN, "impersonation", why))
}

/// Converts the head of a client's request to the one for the agent. The client's credentials, and all headers with which
/// it could claim an identity, are replaced by the identity that the proxy has verified.
fn rewrite(parts: &mut request::Parts, caller: &Caller, id: &str, peer: &Peer) -> Result<(), Refusal> {
    let query = caller.query.as_deref().map(|query| format!("?{query}")).unwrap_or_default();
    // HTTP/2 needs a host, but any name will do: the agent knows its API server.
    parts.uri = Uri::try_from(format!("http://{CLUSTER_HOST}{}{query}", caller.path))
        .map_err(|error| bad_request(error.to_string()))?;
    parts.version = http::Version::HTTP_2;

    let headers = &mut parts.headers;
    headers::strip_hop_by_hop(headers);
    for name in [AUTHORIZATION, COOKIE, HOST, FORWARDED, REQUEST_ID] {
        headers.remove(name);
    }
    for prefix in [TIPHYS_PREFIX, "x-forwarded-", "x-remote-"] {
        headers::strip_prefixed(headers, prefix);
    }

    append_header(headers, REQUEST_ID, id)?;
    append_header(headers, USER, &caller.user)?;
    for group in &caller.groups {
        append_header(headers, GROUP, group)?;
    }
    if let Some(address) = peer.address {
        append_header(headers, X_FORWARDED_FOR, &address.ip().to_string())?;
    }
    Ok(())
}

/// Appends a header about the client. Only names from its certificate can have characters that make this fail.
fn append_header(headers: &mut HeaderMap, name: HeaderName, text: &str) -> Result<(), Refusal> {
    let value = HeaderValue::from_bytes(text.as_bytes()).map_err(|_| {
        bad_request("the client certificate's name has characters that are not allowed in headers")
    })?;
    headers.append(name, value);
    Ok(())
}

/// Refuses a request that could change the cluster while its agent is under a strict pause. That includes `exec`, port-forwards
/// and dry runs of writes. An ordinary pause refuses nothing.
pub(super) fn check_pause(
    pauses: &dyn PauseStatus,
    agent: &Agent,
    asked: &ApiRequest,
) -> Result<(), Refusal> {
    if asked.is_read_only() || !pauses.is_strict(agent) {
        return Ok(());
    }
    let message = format!("the fleet is paused, and {} is read-only: tiphys fleet status", agent.name);
    Err(Refusal::new(StatusCode::FORBIDDEN, "paused", message))
}

/// Returns a permit under the tunnel's limit of concurrent requests, or refuses the request if that limit is reached.
pub(super) fn reserve(requester: &Requester, agent: &AgentName) -> Result<RequestPermit, Refusal> {
    requester.reserve().ok_or_else(|| {
        let why = format!("{MAX_REQUESTS} requests to agent {agent} are under way already");
        Refusal::new(StatusCode::TOO_MANY_REQUESTS, "too_many_requests", why)
    })
}

/// Returns the refusal for a request whose agent is disconnected, or has no tunnel.
pub(super) fn unavailable(agent: &AgentName, reason: Unavailable) -> Refusal {
    let (label, why) = match reason {
        Unavailable::Disconnected { since: Some(since) } => {
            ("agent_disconnected", format!("is not connected; it disconnected at {since:.0}"))
        }
        Unavailable::Disconnected { since: None } => {
            ("agent_unknown", "is not connected, and has not been since this principal started".to_owned())
        }
        Unavailable::NoTunnel => {
            let why = "is connected, and does not serve its cluster's API: it cannot open a tunnel, or it was \
                       started with --enable-resource-proxy false";
            ("agent_without_tunnel", why.to_owned())
        }
    };
    Refusal::new(StatusCode::BAD_GATEWAY, label, format!("agent {agent} {why}"))
}
