//! All requests of the API.

use axum::response::Response;
use futures::future::BoxFuture;
use http::Method;
use serde_json::json;

use super::call::{Call, Refusal};
use super::{Api, agent, keys, registrations, services};

type Handler = for<'a> fn(&'a Api, &'a Call) -> BoxFuture<'a, Result<Response, Refusal>>;

pub(super) struct Row {
    methods: &'static [Method],
    /// Below `/v1/`. One that ends with a slash takes the rest of the path as its argument.
    path: &'static str,
    about: &'static str,
    pub(super) handler: Handler,
}

const READ: &[Method] = &[Method::GET];
const WRITE: &[Method] = &[Method::PUT, Method::POST];
const REMOVE: &[Method] = &[Method::PUT, Method::POST, Method::DELETE];
const DELETE: &[Method] = &[Method::DELETE];

macro_rules! rows {
    ($($methods:ident $path:literal $handler:path: $about:literal,)+) => {
        &[$(Row { methods: $methods, path: $path, about: $about, handler: |api, call| Box::pin($handler(api, call)) },)+]
    };
}

/// A longer path stands before its prefix.
const TABLE: &[Row] = rows![
    READ "health/service/" services::health: "Instances of a service, with their checks",
    READ "health/checks/" services::service_checks: "Checks of a service",
    READ "health/node/" services::node_checks: "Checks of a node",
    READ "health/state/" services::state: "Checks with a status, or any",
    READ "catalog/services" services::names: "Names and tags of all services",
    READ "catalog/service/" services::service: "Instances of a service",
    READ "catalog/nodes" services::nodes: "All nodes",
    READ "catalog/node/" services::node: "A node with its services",
    READ "catalog/datacenters" services::datacenters: "This cluster, and those that export to it",
    READ "kv/" keys::get: "A key, or those with a prefix",
    WRITE "kv/" keys::put: "Writes a key of this cluster",
    DELETE "kv/" keys::delete: "Deletes a key of this cluster, or a directory",
    READ "status/leader" agent::leader: "Address of this server",
    READ "status/peers" agent::peers: "Address of this server, as a list",
    READ "agent/self" agent::describe: "The datacenter, and the caller's node",
    READ "agent/members" agent::members: "This server, as the only member",
    READ "agent/metrics" agent::metrics: "Gauges and counters",
    WRITE "agent/reload" agent::reload: "Reads the file of options and the token again",
    READ "agent/openapi.json" openapi: "This document",
    READ "agent/services" registrations::services: "The caller's services",
    READ "agent/checks" registrations::checks: "The caller's checks",
    WRITE "agent/maintenance" registrations::maintain_node: "Begins or ends maintenance of all the caller's services",
    WRITE "agent/service/register" registrations::register: "Registers a service of the caller",
    REMOVE "agent/service/deregister/" registrations::deregister: "Removes a service of the caller",
    WRITE "agent/service/maintenance/" registrations::maintain_service: "Begins or ends maintenance of a service",
    READ "agent/service/" registrations::service: "A service of the caller",
    WRITE "agent/check/register" registrations::add_check: "Registers a check of the caller",
    REMOVE "agent/check/deregister/" registrations::remove_check: "Removes a check of the caller",
    WRITE "agent/check/pass/" registrations::pass: "Heartbeat: passing",
    WRITE "agent/check/warn/" registrations::warn: "Heartbeat: warning",
    WRITE "agent/check/fail/" registrations::fail: "Heartbeat: critical",
    WRITE "agent/check/update/" registrations::update: "Heartbeat with a status and an output",
];

/// Returns the row with its argument, or else the methods that the path takes.
pub(super) fn find<'a>(method: &Method, path: &'a str) -> Result<(&'static Row, &'a str), String> {
    // `/agent/kv/…` and `/agent/catalog/…` are `/v1/kv/…` and `/v1/catalog/…`; the rest of `/agent/` is `/v1/agent/`.
    let short =
        path.strip_prefix("/agent/").filter(|rest| rest.starts_with("kv/") || rest.starts_with("catalog/"));
    let own = path.strip_prefix('/').filter(|rest| rest.starts_with("agent/"));
    let path = path.strip_prefix("/v1/").or(short).or(own).unwrap_or_default();
    let path = if path == "kv" { "kv/" } else { path };
    let matches = |row: &&Row| path == row.path || (row.path.ends_with('/') && path.starts_with(row.path));
    let first = TABLE.iter().find(matches).map(|row| row.path);
    let rows = TABLE.iter().filter(|row| Some(row.path) == first);
    let method = if method == Method::HEAD { &Method::GET } else { method };
    let found =
        rows.clone().find(|row| row.methods.contains(method)).map(|row| (row, &path[row.path.len()..]));
    found.ok_or_else(|| rows.flat_map(|row| row.methods).map(Method::as_str).collect::<Vec<_>>().join(", "))
}

async fn openapi(_: &Api, call: &Call) -> Result<Response, Refusal> {
    let mut paths = json!({});
    for row in TABLE {
        let has_argument = row.path.ends_with('/');
        let path = &mut paths[format!("/v1/{}{}", row.path, if has_argument { "{name}" } else { "" })];
        if has_argument {
            path["parameters"] =
                json!([{"name": "name", "in": "path", "required": true, "schema": {"type": "string"}}]);
        }
        for method in row.methods {
            let responses = json!({"default": {"description": "As Consul answers"}});
            path[method.as_str().to_lowercase()] = json!({"summary": row.about, "responses": responses});
        }
    }
    let info = json!({"title": "Tiphys catalog", "version": env!("CARGO_PKG_VERSION")});
    call.json(&json!({"openapi": "3.0.3", "info": info, "paths": paths}))
}
