//! Requests to argocd-agent, which has no tunnel: each is sent as an event. The answer is an event too, or for logs and
//! terminals a stream that the agent opens.
//!
//! Pending requests are stored with their agent, so that no other agent can answer them. Each event is sent once. If no
//! answer begins in time, the client gets a refusal with the reason.

mod answers;
mod logs;
mod pending_requests;
mod service;
mod streams;
mod terminal;
mod timestamps;
mod translate;

use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Response, StatusCode, request};
use hyper::body::Incoming;
use tiphys_core::body::{self, ReadError};
use tiphys_model::api_request::{ApiRequest, Target as ApiTarget};
use tiphys_model::event::{ResourceRequest, ResourceResponse};
use tiphys_model::{EventKind, Payload, Target};
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::proxy_answer::ProxyAnswer;
use tiphys_net::http::refusal::Refusal;

pub(crate) use self::answers::ApiAnswers;
pub(super) use self::service::MAX_MESSAGE;
use self::translate::AgentRequest;
use super::{Proxy, bad_request};
use crate::fleet::sessions::Agent;
use crate::fleet::sessions::pending_requests::PendingRequests;

/// Size limit of a request's body, in bytes. Kubernetes' API server has the same.
const MAX_BODY: usize = 3 << 20;

impl Proxy {
    /// Serves a Kubernetes API request for a cluster with argocd-agent. Logs and `exec` get a stream of their own, and the
    /// principal answers `/version` itself. Any other request becomes one event, and its answer another, or is refused if
    /// argocd-agent would not carry it out correctly.
    pub(super) async fn forward_as_event(
        &self,
        record: &AuditRecord,
        agent: &Agent,
        query: Option<&str>,
        api_request: &ApiRequest,
        parts: request::Parts,
        incoming: Incoming,
    ) -> Result<ProxyAnswer, Refusal> {
        match &api_request.target {
            ApiTarget::Resource(path) if path.group.is_empty() && path.resource == "pods" => {
                if path.subresource == "log" && parts.method == Method::GET {
                    return self.log(record, agent, api_request, path, query).await;
                }
                if path.subresource == "exec" {
                    return self.terminal(record, agent, api_request, path, query, parts).await;
                }
            }
            ApiTarget::Other { path } if path == "/version" && parts.method == Method::GET => {
                return Ok(json_answer(StatusCode::OK, translate::version()));
            }
            _ => {}
        }

        let content_type = parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let mut translated = translate::plan(&parts.method, api_request, query, content_type)?;
        let body = body::read_limited(body::boxed(incoming), MAX_BODY).await.map_err(unreadable_body)?;
        translated.take_body(&body)?;

        let AgentRequest { request, form } = translated;
        let kind = EventKind::Verb(request.method.clone());
        let payload = |uuid| Payload::ResourceRequest(ResourceRequest { uuid, ..request });
        let pending = agent.state::<PendingRequests<ResourceResponse>>();
        let response = pending_requests::ask(agent, &pending, Target::Resource, kind, payload).await?;
        if response.status >= 500 {
            self.count_error(record, "agent_error");
        }
        let (status, text) = translate::answer(form, response, api_request);
        Ok(json_answer(status, text))
    }
}

fn unreadable_body(error: ReadError) -> Refusal {
    match error {
        ReadError::TooLarge(limit) => {
            let why = format!("the request's body has more than {limit} bytes");
            Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "bad_request", why)
        }
        ReadError::Broken(_) => bad_request(format!("the request's body cannot be read: {error}")),
    }
}

fn json_answer(status: StatusCode, text: String) -> ProxyAnswer {
    let mut response = Response::new(body::full(text));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response.into()
}
