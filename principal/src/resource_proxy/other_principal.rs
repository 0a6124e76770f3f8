//! Requests that another principal forwards, because their agent is connected here. The other principal has
//! authenticated the client and converted the request's head.

use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use tiphys_core::model::api_request::ApiRequest;
use tiphys_net::body::Body;
use tiphys_net::headers;
use tiphys_net::http::audit::AuditRecord;
use tiphys_net::http::refusal::Refusal;
use tiphys_net::transport::tunnel::upgrade;

use super::forward::{CLUSTER_HOST, check_pause, reserve, unavailable};
use super::{Proxy, bad_request};
use crate::agents::{Agent, Unavailable};
use crate::servers::{ForwardedHandler, Principal};

pub(crate) const HANDLER: (&str, ForwardedHandler) =
    (CLUSTER_HOST, |principal, agent, request| Box::pin(answer(principal, agent, request)));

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
    check_pause(&agent, &asked)?;
    let answer = match agent.own_tunnel().await {
        Ok(requester) => {
            let permit = reserve(&requester, &agent.name)?;
            let protocol = upgrade::requested_protocol(&parts.headers).filter(|_| is_upgrade);
            let protocol = protocol.and_then(|protocol| Some(protocol.to_str().ok()?.to_owned()));
            headers::strip_hop_by_hop(&mut parts.headers);
            let request = Request::from_parts(parts, incoming);
            proxy.forward(&record, &asked, (requester, permit), request, protocol).await?
        }
        Err(Unavailable::NoTunnel) if !agent.is_tiphys() => {
            let uri = parts.uri.clone();
            proxy.forward_as_event(&record, &agent, uri.query(), &asked, parts, incoming).await?
        }
        Err(away) => return Err(unavailable(&agent.name, away)),
    };
    let (mut head, body) = answer.into_response(record).into_parts();
    if is_upgrade {
        upgrade::pack_answer(&mut head);
    }
    headers::strip_hop_by_hop(&mut head.headers);
    Ok(Response::from_parts(head, body))
}
