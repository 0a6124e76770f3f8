//! Serves API requests that another principal forwards, because their agent is connected to this one. The other principal
//! has already authenticated the client and rewritten the request's headers.

use std::sync::Arc;

use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use tiphys_core::body::Body;
use tiphys_model::api_request::ApiRequest;
use tiphys_model::headers;
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::tunnel::upgrade;

use super::forward::{CLUSTER_HOST, check_pause, reserve, unavailable};
use super::{Proxy, bad_request};
use crate::fleet::sessions::{Agent, Unavailable};
use crate::servers::{ForwardedHandler, Principal};

/// Handles the requests for a cluster's API server that other principals forward to this one.
pub(crate) const HANDLER: (&str, ForwardedHandler) =
    (CLUSTER_HOST, |principal, agent, request| Box::pin(answer(principal, agent, request)));

/// Passes a forwarded request on to the agent: through its tunnel, or as an event to argocd-agent. Changes are refused while a
/// strict pause applies to the agent.
///
/// Between principals, an upgrade of the connection travels as an HTTP/2 CONNECT, so such a request is unpacked first, and
/// its answer is packed again.
async fn answer(
    principal: Arc<Principal>,
    agent: Arc<Agent>,
    request: Request<Incoming>,
) -> Result<Response<Body>, Refusal> {
    let proxy = Proxy { operators: Vec::new(), principal };
    let (mut parts, incoming) = request.into_parts();
    let is_upgrade = upgrade::unpack(&mut parts).map_err(|error| bad_request(error.to_string()))?;
    let mut record = AuditRecord::forwarded(&parts);
    record.agent = agent.name.to_string();
    let asked = ApiRequest::parse(&parts.method, parts.uri.path(), parts.uri.query())?;
    record.verb = asked.verb;
    check_pause(&*proxy.principal.pauses, &agent, &asked)?;

    let answer = match agent.own_tunnel().await {
        Ok(requester) => {
            let slot = reserve(&requester, &agent.name)?;
            let protocol = if is_upgrade { upgrade_protocol(&parts.headers) } else { None };
            headers::strip_hop_by_hop(&mut parts.headers);
            let request = Request::from_parts(parts, incoming);
            proxy.forward(&record, &asked, requester, slot, request, protocol).await?
        }
        Err(Unavailable::NoTunnel) if !agent.is_tiphys() => {
            let uri = parts.uri.clone();
            proxy.forward_as_event(&record, &agent, uri.query(), &asked, parts, incoming).await?
        }
        Err(reason) => return Err(unavailable(&agent.name, reason)),
    };

    let (mut head, body) = answer.into_response(record).into_parts();
    if is_upgrade {
        upgrade::pack_answer(&mut head);
    }
    headers::strip_hop_by_hop(&mut head.headers);
    Ok(Response::from_parts(head, body))
}

fn upgrade_protocol(headers: &HeaderMap) -> Option<String> {
    let protocol = upgrade::requested_protocol(headers)?.to_str().ok()?;
    Some(protocol.to_owned())
}
