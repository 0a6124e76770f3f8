//! Reads of `catalog/` and `health/`.

use std::collections::BTreeMap;

use axum::response::Response;
use serde_json::{Value, json};

use super::Api;
use super::blocking::{Rendered, query};
use super::call::{Call, Refusal};
use super::views::{CheckView, HealthView, NodeView, ServiceView, catalog_entry};
use crate::index::{Directory, Instance, Subject};
use crate::node::Status;

/// False if the call selects nodes by their metadata, of which they have none.
fn selects_nodes(call: &Call) -> bool {
    call.text("node-meta").is_none()
}

pub(super) async fn datacenters(api: &Api, call: &Call) -> Result<Response, Refusal> {
    call.json(&api.state.read().map_err(Refusal::failed)?.datacenters().collect::<Value>())
}

pub(super) async fn names(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let render = |directory: &Directory| {
        let mut names = BTreeMap::new();
        names.extend(directory.names().filter(|_| selects_nodes(call)));
        Rendered::json(&names, directory.names_version)
    };
    query(api, call, Subject::Names, &render).await
}

type RenderInstances<'a> = &'a (dyn Fn(Vec<&Instance>, &str, u64) -> Result<Rendered, Refusal> + Sync);

/// Answers with the instances of the service that the call names.
async fn instances(api: &Api, call: &Call, render: RenderInstances<'_>) -> Result<Response, Refusal> {
    let (name, only_passing) = (call.named("service name")?.to_lowercase(), call.flag("passing")?);
    let is_wanted = |instance: &&Instance| {
        selects_nodes(call)
            && call.all("tag").all(|tag| tag.is_empty() || instance.has_tag(tag))
            && (!only_passing || instance.status() == Status::Passing)
    };
    let render = |directory: &Directory| {
        let (instances, version) = directory.service(&name);
        render(instances.iter().filter(is_wanted).collect(), &directory.datacenter, version)
    };
    query(api, call, Subject::Service(name.clone()), &render).await
}

pub(super) async fn service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    instances(api, call, &|instances, datacenter, version| {
        Rendered::json(&instances.iter().map(|it| catalog_entry(it, datacenter)).collect::<Value>(), version)
    })
    .await
}

pub(super) async fn health(api: &Api, call: &Call) -> Result<Response, Refusal> {
    instances(api, call, &|instances, datacenter, version| {
        Rendered::json(
            &instances.iter().map(|it| HealthView::new(it, datacenter)).collect::<Vec<_>>(),
            version,
        )
    })
    .await
}

pub(super) async fn service_checks(api: &Api, call: &Call) -> Result<Response, Refusal> {
    instances(api, call, &|instances, _, version| {
        Rendered::json(&instances.into_iter().flat_map(own_checks).collect::<Vec<_>>(), version)
    })
    .await
}

fn own_checks(instance: &Instance) -> impl Iterator<Item = CheckView<'_>> {
    instance
        .checks()
        .filter(|check| !check.service.is_empty())
        .map(|check| CheckView::new(&instance.node, check))
}

async fn checks(
    api: &Api,
    call: &Call,
    is_wanted: &(dyn Fn(&CheckView<'_>) -> bool + Sync),
) -> Result<Response, Refusal> {
    let render = |directory: &Directory| {
        let of_nodes = directory.nodes().flat_map(|node| {
            let own = node.checks.iter().filter(|check| check.service.is_empty());
            std::iter::once(CheckView::of_node(node)).chain(own.map(|check| CheckView::new(node, check)))
        });
        let all = of_nodes.chain(directory.instances().flat_map(own_checks));
        let wanted: Vec<_> = all.filter(|check| selects_nodes(call) && is_wanted(check)).collect();
        Rendered::json(&wanted, directory.nodes_version)
    };
    query(api, call, Subject::Nodes, &render).await
}

pub(super) async fn node_checks(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let name = call.named("node name")?;
    checks(api, call, &|check| check.node.eq_ignore_ascii_case(name)).await
}

pub(super) async fn state(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let state = call.named("state")?;
    if !["any", "unknown"].contains(&state) && Status::parse(state).is_none() {
        return Err(Refusal::invalid("the state is any, passing, warning or critical"));
    }
    checks(api, call, &|check| state == "any" || check.status.as_str() == state).await
}

pub(super) async fn nodes(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let render = |directory: &Directory| {
        let nodes = directory
            .nodes()
            .filter(|_| selects_nodes(call))
            .map(|it| NodeView::new(it, &directory.datacenter));
        Rendered::json(&nodes.collect::<Vec<_>>(), directory.nodes_version)
    };
    query(api, call, Subject::Nodes, &render).await
}

pub(super) async fn node(api: &Api, call: &Call) -> Result<Response, Refusal> {
    let name = call.named("node name")?;
    let render = |directory: &Directory| {
        let datacenter = &directory.datacenter;
        let answer = directory.node(name).map(|node| {
            let own =
                directory.instances().filter(|it| it.node.address == node.address).map(Instance::service);
            let services: Value = own.map(|it| (&it.id, json!(ServiceView::new(it, datacenter)))).collect();
            json!({"Node": NodeView::new(node, datacenter), "Services": services})
        });
        Rendered::json(&answer.unwrap_or_default(), directory.nodes_version)
    };
    query(api, call, Subject::Nodes, &render).await
}
