//! Reads of `catalog/` and `health/`.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::Response;
use serde::Serialize;
use serde_json::Value;

use super::Api;
use super::blocking::{Rendered, query};
use super::call::{Call, Refusal};
use super::encoding::{Encoded, Encoder};
use super::filter::Filter;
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
    let render = |directory: &Directory, encoder: &Encoder| {
        let mut names = BTreeMap::<_, BTreeSet<_>>::new();
        if encoder.filter.is_none() {
            let all = BTreeMap::from_iter(directory.names().filter(|_| selects_nodes(call)));
            return Ok(Rendered::new(encoder.json(&all)?, directory.names_version));
        }
        for (name, _) in directory.names().filter(|_| selects_nodes(call)) {
            for instance in directory.service(&name.to_lowercase()).0 {
                if Filter::selects(encoder.filter.as_ref(), &catalog_entry(instance, &directory.datacenter))?
                {
                    names.entry(name).or_default().extend(&instance.service().about.tags);
                }
            }
        }
        Ok(Rendered::new(encoder.json(&names)?, directory.nodes_version))
    };
    // A filter can ask for any field of an instance.
    query(api, call, if call.text("filter").is_some() { Subject::Nodes } else { Subject::Names }, &render)
        .await
}

type EncodeInstances<'a> = &'a (dyn Fn(&[&Instance], &str, &Encoder) -> Result<Encoded, Refusal> + Sync);

/// Answers with the instances of the service that the call names.
async fn instances(api: &Api, call: &Call, encode: EncodeInstances<'_>) -> Result<Response, Refusal> {
    let (name, only_passing) = (call.named("service name")?.to_lowercase(), call.flag("passing")?);
    let is_wanted = |instance: &&Instance| {
        selects_nodes(call)
            && call.all("tag").all(|tag| tag.is_empty() || instance.has_tag(tag))
            && (!only_passing || instance.status() == Status::Passing)
    };
    let render = |directory: &Directory, encoder: &Encoder| {
        let (instances, version) = directory.service(&name);
        let wanted: Vec<_> = instances.iter().filter(is_wanted).collect();
        Ok(Rendered::new(encode(&wanted, &directory.datacenter, encoder)?, version))
    };
    query(api, call, Subject::Service(name.clone()), &render).await
}

pub(super) async fn service(api: &Api, call: &Call) -> Result<Response, Refusal> {
    instances(api, call, &|all, datacenter, encoder| {
        encoder.list(|| all.iter().map(|it| catalog_entry(it, datacenter)))
    })
    .await
}

pub(super) async fn health(api: &Api, call: &Call) -> Result<Response, Refusal> {
    instances(api, call, &|all, datacenter, encoder| {
        encoder.list(|| all.iter().map(|it| HealthView::new(it, datacenter)))
    })
    .await
}

pub(super) async fn service_checks(api: &Api, call: &Call) -> Result<Response, Refusal> {
    instances(api, call, &|all, _, encoder| encoder.list(|| all.iter().copied().flat_map(own_checks))).await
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
    let render = |directory: &Directory, encoder: &Encoder| {
        let wanted = || {
            let of_nodes = directory.nodes().flat_map(|node| {
                let own = node.checks.iter().filter(|check| check.service.is_empty());
                std::iter::once(CheckView::of_node(node)).chain(own.map(|check| CheckView::new(node, check)))
            });
            let all = of_nodes.chain(directory.instances().flat_map(own_checks));
            all.filter(|check| selects_nodes(call) && is_wanted(check))
        };
        Ok(Rendered::new(encoder.list(wanted)?, directory.nodes_version))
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
    let render = |directory: &Directory, encoder: &Encoder| {
        let nodes = || {
            directory
                .nodes()
                .filter(|_| selects_nodes(call))
                .map(|it| NodeView::new(it, &directory.datacenter))
        };
        Ok(Rendered::new(encoder.list(nodes)?, directory.nodes_version))
    };
    query(api, call, Subject::Nodes, &render).await
}

pub(super) async fn node(api: &Api, call: &Call) -> Result<Response, Refusal> {
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct Answer<'a> {
        node: NodeView<'a>,
        services: BTreeMap<&'a str, ServiceView<'a>>,
    }
    let name = call.named("node name")?;
    let render = |directory: &Directory, encoder: &Encoder| {
        let datacenter = &directory.datacenter;
        let answer = directory.node(name).map(|node| {
            let own =
                directory.instances().filter(|it| it.node.address == node.address).map(Instance::service);
            let services =
                encoder.select(own.map(|it| (it.id.as_str(), ServiceView::new(it, datacenter))))?;
            Ok::<_, Refusal>(Answer { node: NodeView::new(node, datacenter), services })
        });
        Ok(Rendered::new(encoder.json(&answer.transpose()?)?, directory.nodes_version))
    };
    query(api, call, Subject::Nodes, &render).await
}
