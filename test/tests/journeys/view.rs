//! The view that people have of an Application, without what differs between any two installations.

use std::collections::BTreeSet;

use anyhow::Context as _;
use kube::api::{Api, DynamicObject, ListParams};
use kube::{Client, ResourceExt as _};
use serde_json::{Map, Value, json};

use super::documented;
use super::place::{self, EDGE, Place, SERVER, resource};

/// Fields of metadata that each API server gives.
const OF_API_SERVER: [&str; 6] =
    ["uid", "resourceVersion", "creationTimestamp", "managedFields", "generation", "selfLink"];

/// The Application at the control plane, or null.
pub(crate) async fn application(place: &Place, name: &str) -> anyhow::Result<Value> {
    let shown = serde_json::to_value(place.api("Application").get_opt(name).await?)?;
    Ok(without_chance(place, &shown))
}

/// The Applications of this name that the cluster's Argo CD works with.
pub(crate) async fn on_cluster(place: &Place, name: &str) -> anyhow::Result<Value> {
    let only = ListParams::default().fields(&format!("metadata.name={name}"));
    let found =
        Api::<DynamicObject>::all_with(place.cluster.clone(), &resource("Application")).list(&only).await?;
    Ok(serde_json::to_value(found.items)?)
}

/// Messages of the cluster's Events about an Application that have this reason.
pub(crate) async fn events(place: &Place, name: &str, reason: &str) -> anyhow::Result<Value> {
    let all = Api::<DynamicObject>::all_with(place.cluster.clone(), &resource("Event"));
    let all = all.list(&ListParams::default()).await?.items.into_iter().map(|event| event.data);
    let found = all.filter(|event| event["involvedObject"]["name"] == name && event["reason"] == reason);
    Ok(found.map(|mut event| event["message"].take()).collect())
}

/// Content of the workloads of a kind, by name.
pub(crate) async fn workloads(cluster: &Client, kind: &str, namespace: &str) -> anyhow::Result<Value> {
    let list = place::workloads(cluster, kind, namespace).list(&ListParams::default()).await?;
    let content = |object: &DynamicObject| object.data.get("data").cloned().unwrap_or_default();
    // Kubernetes puts this one into each namespace.
    Ok(list
        .iter()
        .filter(|object| object.name_any() != "kube-root-ca.crt")
        .map(|object| (object.name_any(), content(object)))
        .collect::<Map<_, _>>()
        .into())
}

/// The Application, its resources in Argo CD's user interface, and the workloads on the cluster.
pub(crate) async fn all(place: &Place, name: &str, namespace: &str) -> anyhow::Result<Value> {
    let path = format!("/api/v1/applications/{name}/resource-tree?appNamespace={EDGE}");
    let tree = match place.ask("GET", &path, None).await {
        Ok(tree) => {
            let nodes: Value = tree["nodes"].as_array().into_iter().flatten().map(node).collect();
            without_chance(place, &nodes)
        }
        Err(refusal) => json!(neutral(place, &refusal)),
    };
    let mut application = application(place, name).await?;
    forget_healing(&mut application);
    documented::forget(&mut application)?;
    let second = place.second.as_ref().context("this place is not compared")?;
    Ok(json!({
        "application": application,
        "tree": tree,
        "ConfigMaps": workloads(&place.cluster, "ConfigMap", namespace).await.context("ConfigMaps")?,
        "ConfigMaps of the second cluster": workloads(second, "ConfigMap", namespace).await?,
        "pods": workloads(&place.cluster, "Pod", namespace).await.context("pods")?,
    }))
}

/// Removes the traces of self-healing. Argo CD repeats an automated sync when it has not seen the effect of the last one
/// yet.
fn forget_healing(application: &mut Value) {
    let Some(state) = application.pointer_mut("/status/operationState") else { return };
    if state["operation"]["initiatedBy"]["automated"] == true {
        for (parent, field) in [
            ("/operation/sync", "autoHealAttemptsCount"),
            ("/operation/sync", "resources"),
            ("/syncResult", "resources"),
            ("", "retryCount"),
        ] {
            _ = state.pointer_mut(parent).and_then(Value::as_object_mut).map(|parent| parent.remove(field));
        }
    }
}

fn node(node: &Value) -> Value {
    json!([node["kind"], node["namespace"], node["name"], node["health"]["status"]])
}

/// Replaces names that only this place has.
pub(crate) fn neutral(place: &Place, text: &str) -> String {
    // Argo CD ends a sync with one of two messages, by chance.
    text.replace(&place.server, SERVER).replace("(no more tasks)", "(all tasks run)")
}

fn without_chance(place: &Place, value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let kept = fields.iter().filter(|(name, _)| !OF_API_SERVER.contains(&name.as_str()));
            let kept = kept.map(|(name, value)| (name.clone(), without_chance(place, value)));
            // Argo CD reads a field that is missing as an empty one.
            kept.filter(|(_, value)| *value != json!({}) && *value != json!([])).collect()
        }
        // Argo CD sorts resources by the time of their events.
        Value::Array(items) => {
            let mut items: Vec<Value> = items.iter().map(|item| without_chance(place, item)).collect();
            items.sort_by_cached_key(Value::to_string);
            items.into()
        }
        Value::String(text) if text.parse::<jiff::Timestamp>().is_ok() => json!("TIME"),
        Value::String(text) => json!(neutral(place, text)),
        _ => value.clone(),
    }
}

/// Fields that differ from the first place, one line each.
pub(crate) fn differences(places: &[&Place], seen: &[Value]) -> Vec<String> {
    let Some((alone, others)) = seen.split_first() else { return Vec::new() };
    let mut found = Vec::new();
    for (place, other) in places.iter().skip(1).zip(others) {
        compare("", alone, other, &mut |path, alone, other| {
            found.push(format!("{path}: alone {}, {} {}", short(alone), place.name, short(other)));
        });
    }
    found
}

fn compare(path: &str, one: &Value, other: &Value, found: &mut impl FnMut(&str, &Value, &Value)) {
    match (one, other) {
        _ if one == other => {}
        (Value::Object(left), Value::Object(right)) => {
            for name in left.keys().chain(right.keys()).collect::<BTreeSet<_>>() {
                let (left, right) = (&one[name.as_str()], &other[name.as_str()]);
                compare(&format!("{path}/{name}"), left, right, &mut *found);
            }
        }
        (Value::Array(left), Value::Array(right)) if left.len() == right.len() => {
            for (left, right) in left.iter().zip(right) {
                compare(&format!("{path}/*"), left, right, &mut *found);
            }
        }
        _ => found(path, one, other),
    }
}

fn short(value: &Value) -> String {
    let text = value.to_string();
    let cut = text.char_indices().nth(600).map_or(text.len(), |(index, _)| index);
    text.get(..cut).unwrap_or_default().to_owned()
}
