//! Nodes, services and checks in the JSON of Consul.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::index::Instance;
use crate::node::{Check, Node, Protocol, Service, Status};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct NodeView<'a> {
    #[serde(rename = "ID")]
    pub(super) id: String,
    pub(super) node: String,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: Tagged<'a>,
    meta: Empty,
    #[serde(flatten)]
    indexes: Indexes,
}

#[derive(Clone, Copy, Serialize)]
struct Tagged<'a> {
    lan: &'a str,
    wan: &'a str,
}

#[derive(Serialize)]
struct Empty {}

/// Always 0, for clients that insist on the fields. A version would change the answer with each write of its object.
#[derive(Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Indexes {
    create_index: u64,
    modify_index: u64,
}

impl<'a> NodeView<'a> {
    pub(super) fn new(node: &'a Node, datacenter: &'a str) -> Self {
        let address = node.address.as_str();
        // Traefik tells instances apart by the IDs of node and service.
        let id = Sha256::digest(address).iter().take(16).fold(0, |id, byte| id << 8 | u128::from(*byte));
        let (id, tagged_addresses) =
            (uuid::Uuid::from_u128(id).to_string(), Tagged { lan: address, wan: address });
        Self {
            id,
            node: node.name(),
            address,
            datacenter,
            tagged_addresses,
            meta: Empty {},
            indexes: Indexes::default(),
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct ServiceView<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    service: &'a str,
    tags: &'a [String],
    address: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    tagged_addresses: Option<Value>,
    meta: &'a BTreeMap<String, String>,
    port: u16,
    weights: WeightsView,
    enable_tag_override: bool,
    datacenter: &'a str,
    #[serde(flatten)]
    indexes: Indexes,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct WeightsView {
    passing: u16,
    warning: u16,
}

impl<'a> ServiceView<'a> {
    pub(super) fn new(service: &'a Service, datacenter: &'a str) -> Self {
        let about = &service.about;
        let tagged =
            about.tagged_addresses.iter().map(|(tag, it)| (tag, json!({"Address": it.0, "Port": it.1})));
        Self {
            id: &service.id,
            service: &about.name,
            tags: &about.tags,
            address: &service.address,
            tagged_addresses: (!about.tagged_addresses.is_empty()).then(|| tagged.collect()),
            meta: &about.meta,
            port: service.port,
            weights: WeightsView { passing: about.weights.passing, warning: about.weights.warning },
            enable_tag_override: false,
            indexes: Indexes::default(),
            datacenter,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct CheckView<'a> {
    pub(super) node: String,
    #[serde(rename = "CheckID")]
    check_id: &'a str,
    name: &'a str,
    pub(super) status: Status,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    #[serde(rename = "Type")]
    kind: &'static str,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> CheckView<'a> {
    /// The check that each node of Consul has. Clients that watch all checks notice a new node by it.
    pub(super) fn of_node(node: &Node) -> Self {
        Self {
            node: node.name(),
            check_id: "serfHealth",
            name: "Serf Health Status",
            status: if node.is_unreachable { Status::Critical } else { Status::Passing },
            notes: "",
            output: if node.is_unreachable { "the agent of this datacenter is disconnected" } else { "" },
            service_id: "",
            service_name: "",
            service_tags: &[],
            kind: "",
            indexes: Indexes::default(),
        }
    }

    pub(super) fn new(node: &'a Node, check: &'a Check) -> Self {
        let about = node.service(&check.service).map(|service| &service.about);
        let kind =
            check.probe.as_ref().map_or("", |probe| match probe.target.as_ref().map(|it| &it.protocol) {
                None => "ttl",
                Some(Protocol::Tcp) => "tcp",
                Some(Protocol::Http(_)) => "http",
                Some(Protocol::Grpc { .. }) => "grpc",
            });
        Self {
            node: node.name(),
            check_id: &check.id,
            name: &check.name,
            status: check.status,
            notes: &check.notes,
            output: &check.output,
            service_id: &check.service,
            service_name: about.map_or("", |about| &about.name),
            service_tags: about.map_or(&[], |about| &about.tags),
            kind,
            indexes: Indexes::default(),
        }
    }
}

/// An entry of `health/service`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct HealthView<'a> {
    node: NodeView<'a>,
    service: ServiceView<'a>,
    checks: Vec<CheckView<'a>>,
}

impl<'a> HealthView<'a> {
    pub(super) fn new(instance: &'a Instance, datacenter: &'a str) -> Self {
        let node = &instance.node;
        let own = instance.checks().map(|check| CheckView::new(node, check));
        Self {
            node: NodeView::new(node, datacenter),
            service: ServiceView::new(instance.service(), datacenter),
            checks: std::iter::once(CheckView::of_node(node)).chain(own).collect(),
        }
    }
}

/// An entry of `catalog/service`.
pub(super) fn catalog_entry(instance: &Instance, datacenter: &str) -> Value {
    let (node, service) =
        (NodeView::new(&instance.node, datacenter), ServiceView::new(instance.service(), datacenter));
    json!({
        "ID": node.id, "Node": node.node, "Address": node.address, "Datacenter": datacenter,
        "TaggedAddresses": node.tagged_addresses, "NodeMeta": node.meta,
        "ServiceKind": "", "ServiceID": service.id, "ServiceName": service.service, "ServiceTags": service.tags,
        "ServiceAddress": service.address, "ServiceTaggedAddresses": service.tagged_addresses,
        "ServiceMeta": service.meta, "ServicePort": service.port, "ServiceWeights": service.weights,
        "ServiceEnableTagOverride": service.enable_tag_override, "CreateIndex": 0, "ModifyIndex": 0,
    })
}
