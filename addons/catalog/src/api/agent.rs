//! Requests of `agent/` and `status/` about the catalog itself. Consul's agent is the caller here.

use axum::response::{IntoResponse as _, Response};
use serde_json::{Value, json};
use tiphys_core::process::clock;

use super::Api;
use super::call::{Call, Refusal};
use super::views::NodeView;
use crate::node::Node;

/// The release of Consul whose answers these are. Some clients choose their requests by it.
const CONSUL_VERSION: &str = "1.14.0";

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

/// Only at the replica that gets the request. After a refusal, the former options stay.
pub(super) async fn reload(api: &Api, _: &Call) -> Result<Response, Refusal> {
    drop(api.state.read().map_err(Refusal::failed)?);
    let reload =
        api.reload.as_ref().ok_or_else(|| Refusal::invalid("this catalog has no options to read again"))?;
    api.apply(reload().map_err(Refusal::invalid)?).await?;
    tracing::info!("the options are read again");
    Ok(().into_response())
}
