//! Requests of `agent/` and `status/`. Consul's agent is the caller here: each address reads and changes only its own node.

use std::sync::Arc;

use axum::response::{IntoResponse as _, Response};
use serde_json::{Value, json};
use tiphys_core::process::clock;

use super::Api;
use super::call::{Call, Refusal};
use super::encoding::respond;
use super::views::{CheckView, NodeView, ServiceView};
use crate::node::size::MAX_ANSWERS;
use crate::node::{Check, Node, Status};
use crate::registration::{self, read_check, read_service, read_update};

/// The release of Consul whose answers these are. Some clients choose their requests by it.
const CONSUL_VERSION: &str = "1.14.0";
/// Addresses that have registrations. Each is a ConfigMap.
const MAX_CALLERS: usize = 20_000;

/// The caller's node; an empty one if it has registered nothing.
fn own(api: &Api, call: &Call) -> Result<Arc<Node>, Refusal> {
    let index = api.state.read().map_err(Refusal::failed)?;
    Ok(index.caller(call.caller).cloned().unwrap_or_else(|| Arc::new(Node::new(call.caller))))
}

type Edit<'a> = &'a (dyn Fn(&mut Node) -> Result<(), registration::Error> + Sync);

async fn edit(api: &Api, call: &Call, edit: Edit<'_>) -> Result<Response, Refusal> {
    // Nothing is written before the cluster is known to be the right one.
    own(api, call)?;
    api.writer.edit(call.caller, edit).await?;
    Ok(().into_response())
}

/// An edit that can make the node larger. One that does not is allowed past all limits.
async fn grow(api: &Api, call: &Call, change: Edit<'_>) -> Result<Response, Refusal> {
    let within_limits = |node: &mut Node| {
        let (was_empty, memory, answers) = (node.is_empty(), node.whole_memory(), node.answers());
        change(node)?;
        if node.answers() > answers.max(MAX_ANSWERS) {
            return Err(registration::Error::TooLarge(format!(
                "the answers about one address have at most {MAX_ANSWERS} bytes; they repeat a node's checks for each service, \
                 and a service's tags for each check"
            )));
        }
        // `edit` has found it complete, and it stays so.
        let Ok(index) = api.state.read() else { return Ok(()) };
        if was_empty && index.local.callers.len() >= MAX_CALLERS {
            let limit = format!("a cluster has registrations of at most {MAX_CALLERS} addresses");
            return Err(registration::Error::TooLarge(limit));
        }
        api.require_memory(&index, node.whole_memory().saturating_sub(memory))
    };
    edit(api, call, &within_limits).await
}

pub(super) async fn describe(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let node = Node::new(call.caller);
    let view = NodeView::new(&node, &api.datacenter);
    call.json(&json!({
        "Config": {
            "Datacenter": api.datacenter, "PrimaryDatacenter": api.datacenter, "NodeName": view.node, "NodeID": view.id,
            "Server": false, "Version": CONSUL_VERSION, "Revision": concat!("tiphys ", env!("CARGO_PKG_VERSION")),
        },
        "Member": {"Name": view.node, "Addr": node.address, "Port": 0, "Tags": {"dc": api.datacenter}, "Status": 1},
        "Meta": {},
    }))
}

pub(super) async fn members(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let server = call.server.ok_or_else(|| Refusal::failed("the connection has no address"))?;
    let node = Node::new(server.ip().to_canonical());
    let tags =
        json!({"role": "consul", "dc": api.datacenter, "build": CONSUL_VERSION, "vsn": "2", "segment": ""});
    call.json(&json!([{"Name": node.name(), "Addr": node.address, "Port": server.port(), "Tags": tags, "Status": 1}]))
}

/// Never fails: Spring's own health check asks it, and Kubernetes would restart every pod.
pub(super) async fn leader(_: &Api, call: &Call) -> Result<Response, Refusal> {
    call.json(&server(call))
}

pub(super) async fn peers(_: &Api, call: &Call) -> Result<Response, Refusal> {
    call.json(&json!([server(call)]))
}

fn server(call: &Call) -> Value {
    call.server.map(|it| std::net::SocketAddr::new(it.ip().to_canonical(), it.port()).to_string()).into()
}

pub(super) async fn metrics(api: &Api, call: &Call) -> Result<Response, Refusal> {
    if call.text("format") == Some("prometheus") {
        return api.metrics_as_text();
    }
    let (mut gauges, mut counters) = (Vec::new(), Vec::new());
    for family in api.registry.gather() {
        for metric in family.get_metric() {
            let labels: Value =
                metric.get_label().iter().map(|label| (label.name(), label.value())).collect();
            match family.get_field_type() {
                prometheus::proto::MetricType::GAUGE => {
                    gauges.push(json!({"Name": family.name(), "Value": metric.get_gauge().get_value(), "Labels": labels}));
                }
                prometheus::proto::MetricType::COUNTER => {
                    counters.push(json!({"Name": family.name(), "Sum": metric.get_counter().get_value(), "Labels": labels}));
                }
                // Consul's JSON has no histograms.
                _ => {}
            }
        }
    }
    let now = clock::now().to_string();
    call.json(&json!({"Timestamp": now, "Gauges": gauges, "Counters": counters, "Points": [], "Samples": []}))
}

pub(super) async fn services(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let node = own(api, call)?;
    let services = || node.services.iter().map(|it| (it.id.as_str(), ServiceView::new(it, &api.datacenter)));
    respond(&api.budget, call, |encoder| encoder.json(&encoder.select(services())?)).await
}

pub(super) async fn service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let (node, id) = (own(api, call)?, call.named("service ID")?);
    let service = node.service(id).ok_or_else(|| registration::Error::Unknown("service", id.to_owned()))?;
    call.json(&json!(ServiceView::new(service, &api.datacenter)))
}

pub(super) async fn checks(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let node = own(api, call)?;
    let checks = || node.checks.iter().map(|it| (it.id.as_str(), CheckView::new(&node, it)));
    respond(&api.budget, call, |encoder| encoder.json(&encoder.select(checks())?)).await
}

/// Refusals are logged, because some clients swallow them.
pub(super) async fn register(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let log = |Refusal(_, reason): &Refusal| tracing::warn!(caller = %call.caller, reason, "a registration is refused");
    store_service(api, call).await.inspect_err(log)
}

async fn store_service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let (registration, replaces_checks) = (read_service(&call.body)?, call.flag("replace-existing-checks")?);
    let name = &registration.service.about.name;
    if let Some(holder) = api.state.read().map_err(Refusal::failed)?.services.holder(&name.to_lowercase()) {
        let holder = format!("{}/{}", holder.namespace, holder.name);
        return Err(Refusal::forbidden(format!("{name:?} is the name of the Kubernetes Service {holder}")));
    }
    grow(api, call, &|node| node.register(&registration, replaces_checks, clock::now())).await
}

pub(super) async fn deregister(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let id = call.named("service ID")?;
    edit(api, call, &|node| node.deregister(id)).await
}

pub(super) async fn maintain_service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    maintain(api, call, call.named("service ID")?).await
}

pub(super) async fn maintain_node(api: &Api, call: &Call) -> Result<Response, Refusal> {
    maintain(api, call, "").await
}

async fn maintain(api: &Api, call: &Call, service: &str) -> Result<Response, Refusal> {
    call.text("enable").ok_or_else(|| Refusal::invalid("add ?enable=true or ?enable=false"))?;
    let reason = call.flag("enable")?.then(|| call.text("reason").unwrap_or("in maintenance"));
    grow(api, call, &|node| node.maintain(service, reason, clock::now())).await
}

pub(super) async fn add_check(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let check = read_check(&call.body)?;
    grow(api, call, &|node| node.add_check(check.clone(), clock::now())).await
}

pub(super) async fn remove_check(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let id = call.named("check ID")?;
    edit(api, call, &|node| node.remove_check(id)).await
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
    api.heartbeats.deliver(call.caller, id).await;
    api.metrics.checks.with_label_values(&[status.as_str()]).inc();
    let node = own(api, call)?;
    if node.check(id).is_some_and(Check::expects_heartbeats)
        && !node.is_news(id, status, output, clock::now())
    {
        return Ok(().into_response());
    }
    edit(api, call, &|node| node.heartbeat(id, status, output, clock::now())).await
}
