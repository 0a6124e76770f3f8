//! Requests of `agent/` about services and checks. Each address reaches its own node, and the services of other hosts.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::response::{IntoResponse as _, Response};
use serde_json::json;
use tiphys_core::process::clock;
use tokio::time::timeout;

use super::Api;
use super::call::{Call, Refusal};
use super::encoding::respond;
use super::views::{CheckView, ServiceView};
use crate::index::Index;
use crate::node::size::MAX_ANSWERS;
use crate::node::{Check, Node, Service, Status};
use crate::registration::{self, Registration, read_check, read_service, read_update, require_checkable};

/// Addresses that have registrations. Each is a ConfigMap.
const MAX_CALLERS: usize = 20_000;
/// Time for a pod that has just started to appear in its EndpointSlice, and for a name to resolve.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Finds the service that a request is about.
type Find<'a> = &'a dyn Fn(&Node) -> Option<&Service>;

/// The address of the node that a request is about, with its state. Besides its own, a caller reaches the services that it has
/// registered for other hosts, and those of former callers if the ID is unique: a Job has another address each time.
fn locate(api: &Api, call: &Call, find: Find<'_>) -> Result<(IpAddr, Arc<Node>), Refusal> {
    let index = api.state.read().map_err(Refusal::failed)?;
    let own = index.caller(call.caller).cloned().unwrap_or_else(|| Arc::new(Node::new(call.caller)));
    if find(&own).is_some() {
        return Ok((call.caller, own));
    }
    let others =
        index.other_hosts().filter_map(|(address, node)| Some((find(node)?.registrant()?, address, node)));
    let others: Vec<_> = others.collect();
    match (others.iter().find(|(by, ..)| *by == call.caller), others.as_slice()) {
        (Some((_, address, node)), _) | (None, [(_, address, node)]) => Ok((*address, Arc::clone(node))),
        (None, []) => Ok((call.caller, own)),
        (None, [(_, first, _), ..]) => Err(Refusal::invalid(format!(
            "{} other hosts have this ID, such as {first}: register the one that you mean again, and repeat the request",
            others.len()
        ))),
    }
}

fn locate_service(api: &Api, call: &Call, id: &str) -> Result<(IpAddr, Arc<Node>), Refusal> {
    locate(api, call, &|node| node.service(id))
}

fn locate_check(api: &Api, call: &Call, id: &str) -> Result<(IpAddr, Arc<Node>), Refusal> {
    let own = api.state.read().map_err(Refusal::failed)?.caller(call.caller).cloned();
    match own.filter(|node| node.check(id).is_some()) {
        Some(node) => Ok((call.caller, node)),
        None => locate(api, call, &|node| node.service(&node.check(id)?.service)),
    }
}

/// The caller's node, and those of other hosts with only the services that it has registered.
fn visible(api: &Api, call: &Call) -> Result<Vec<Arc<Node>>, Refusal> {
    let index = api.state.read().map_err(Refusal::failed)?;
    let is_own = |service: &Service| service.registrant() == Some(call.caller);
    let others = index.other_hosts().filter(|(_, node)| node.services.iter().any(is_own)).map(|(_, node)| {
        let services: Vec<_> = node.services.iter().filter(|it| is_own(it)).cloned().collect();
        let checks = node.checks.iter().filter(|check| services.iter().any(|it| it.id == check.service));
        let checks = checks.cloned().collect();
        Arc::new(Node { address: node.address.clone(), services, checks, is_unreachable: false })
    });
    Ok(others.chain(index.caller(call.caller).cloned()).collect())
}

type Edit<'a> = &'a (dyn Fn(&mut Node) -> Result<(), registration::Error> + Sync);

/// An edit that makes the node no larger is allowed past all limits.
async fn edit(api: &Api, address: IpAddr, change: Edit<'_>) -> Result<Response, Refusal> {
    // Nothing is written before the cluster is known to be the right one.
    drop(api.state.read().map_err(Refusal::failed)?);
    let within_limits = |node: &mut Node| {
        let (was_empty, memory, answers) = (node.is_empty(), node.whole_memory(), node.answers());
        change(node)?;
        if node.answers() > answers.max(MAX_ANSWERS) {
            return Err(registration::Error::TooLarge(format!(
                "the answers about one address have at most {MAX_ANSWERS} bytes; they repeat a node's checks for each service, \
                 and a service's tags for each check"
            )));
        }
        // An index that was complete stays so.
        let Ok(index) = api.state.read() else { return Ok(()) };
        if was_empty && !node.is_empty() && index.local.callers.len() >= MAX_CALLERS {
            let limit = format!("a cluster has registrations of at most {MAX_CALLERS} addresses");
            return Err(registration::Error::TooLarge(limit));
        }
        api.require_memory(&index, node.whole_memory().saturating_sub(memory))
    };
    api.writer.edit(address, &within_limits).await?;
    Ok(().into_response())
}

pub(super) async fn services(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let nodes = visible(api, call)?;
    let all = || nodes.iter().flat_map(|node| &node.services);
    let views = || all().map(|it| (it.id.as_str(), ServiceView::new(it, &api.datacenter)));
    respond(&api.budget, call, |encoder| encoder.json(&encoder.select(views())?)).await
}

pub(super) async fn service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let id = call.named("service ID")?;
    let (_, node) = locate_service(api, call, id)?;
    let service = node.service(id).ok_or_else(|| registration::Error::Unknown("service", id.to_owned()))?;
    call.json(&json!(ServiceView::new(service, &api.datacenter)))
}

pub(super) async fn checks(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let nodes = visible(api, call)?;
    let views = || {
        nodes.iter().flat_map(|node| node.checks.iter().map(|it| (it.id.as_str(), CheckView::new(node, it))))
    };
    respond(&api.budget, call, |encoder| encoder.json(&encoder.select(views())?)).await
}

/// Refusals are logged, because some clients swallow them.
pub(super) async fn register(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let log = |Refusal(_, reason): &Refusal| tracing::warn!(caller = %call.caller, reason, "a registration is refused");
    store_service(api, call).await.inspect_err(log)
}

async fn store_service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let registration = read_service(&call.body, api.state.settings().check_interval)?;
    let (place, replaces_checks) = (registration.place(call.caller)?, call.flag("replace-existing-checks")?);
    require_own_name(&registration, call.caller).await?;
    require_free_name(api, &registration.service.about.name, place).await?;
    let by = Some(call.caller).filter(|caller| *caller != place);
    let stored =
        edit(api, place, &|node| node.register(&registration, by, replaces_checks, clock::now())).await?;
    // The service may have had another address.
    let id = registration.service.id.as_str();
    let has_id = |node: &Arc<Node>| node.address.parse().ok().filter(|_| node.service(id).is_some());
    let former: Vec<IpAddr> =
        visible(api, call)?.iter().filter_map(has_id).filter(|it| *it != place).collect();
    for address in former {
        edit(api, address, &|node| node.service(id).map(drop).map_or(Ok(()), |()| node.deregister(id)))
            .await?;
    }
    Ok(stored)
}

/// Refuses a check of a host name that leads elsewhere, because it would connect to the caller.
async fn require_own_name(registration: &Registration, caller: IpAddr) -> Result<(), Refusal> {
    let Some(name) = registration.checked_name() else { return Ok(()) };
    let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, tokio::net::lookup_host((name, 0))).await else {
        return Ok(());
    };
    let found: Vec<_> = found.map(|it| it.ip().to_canonical()).collect();
    match found.first().filter(|_| !found.iter().any(|it| *it == caller || it.is_loopback())) {
        Some(other) => Err(Refusal::invalid(format!(
            "{name} is another host, and checks do not resolve names: write {other} in Address and in the checks, or localhost in \
             the checks for the caller"
        ))),
        None => Ok(()),
    }
}

async fn require_free_name(api: &Api, name: &str, address: IpAddr) -> Result<(), Refusal> {
    let id = name.to_lowercase();
    let holder = |index: &Index| index.reserver(&id, address).cloned();
    _ = timeout(LOOKUP_TIMEOUT, api.state.until(|index| holder(index).is_none())).await;
    match holder(&*api.state.read().map_err(Refusal::failed)?) {
        Some(holder) => Err(Refusal::forbidden(format!(
            "{name:?} is the name of the Kubernetes Service {}/{}, and {address} is none of its endpoints: choose another name",
            holder.namespace, holder.name
        ))),
        None => Ok(()),
    }
}

pub(super) async fn deregister(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let id = call.named("service ID")?;
    edit(api, locate_service(api, call, id)?.0, &|node| node.deregister(id)).await
}

pub(super) async fn maintain_service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let id = call.named("service ID")?;
    maintain(api, call, locate_service(api, call, id)?.0, id).await
}

pub(super) async fn maintain_node(api: &Api, call: &Call) -> Result<Response, Refusal> {
    maintain(api, call, call.caller, "").await
}

async fn maintain(api: &Api, call: &Call, address: IpAddr, service: &str) -> Result<Response, Refusal> {
    call.text("enable").ok_or_else(|| Refusal::invalid("add ?enable=true or ?enable=false"))?;
    let reason = call.flag("enable")?.then(|| call.text("reason").unwrap_or("in maintenance"));
    edit(api, address, &|node| node.maintain(service, reason, clock::now())).await
}

pub(super) async fn add_check(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let (check, host) = read_check(&call.body, api.state.settings().check_interval)?;
    let (address, _) = locate_service(api, call, &check.service)?;
    require_checkable(&check, host.as_deref(), address, call.caller)?;
    edit(api, address, &|node| node.add_check(check.clone(), clock::now())).await
}

pub(super) async fn remove_check(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let id = call.named("check ID")?;
    edit(api, locate_check(api, call, id)?.0, &|node| node.remove_check(id)).await
}

pub(super) async fn pass(api: &Api, call: &Call) -> Result<Response, Refusal> {
    heartbeat(api, call, Status::Passing, call.text("note").unwrap_or_default()).await
}

pub(super) async fn warn(api: &Api, call: &Call) -> Result<Response, Refusal> {
    heartbeat(api, call, Status::Warning, call.text("note").unwrap_or_default()).await
}

pub(super) async fn fail(api: &Api, call: &Call) -> Result<Response, Refusal> {
    heartbeat(api, call, Status::Critical, call.text("note").unwrap_or_default()).await
}

pub(super) async fn update(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let (status, output) = read_update(&call.body)?;
    heartbeat(api, call, status, &output).await
}

async fn heartbeat(api: &Api, call: &Call, status: Status, output: &str) -> Result<Response, Refusal> {
    let id = call.named("check ID")?;
    // First, so that the timer does not undo the new status.
    api.heartbeats.deliver(locate_check(api, call, id)?.0, id).await;
    api.metrics.checks.with_label_values(&[status.as_str()]).inc();
    let (address, node) = locate_check(api, call, id)?;
    if !node.check(id).is_some_and(Check::expects_heartbeats)
        || node.is_news(id, status, output, clock::now())
    {
        // No limit holds back a status.
        api.writer.edit(address, &|node| node.heartbeat(id, status, output, clock::now())).await?;
    }
    Ok(().into_response())
}
