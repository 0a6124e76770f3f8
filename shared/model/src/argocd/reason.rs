//! Finds the reason for an Application's health in the health of its resources.
//!
//! Argo CD gives an Application the worst health of the resources that it manages. It keeps their health in the resource tree in
//! Redis, and in the status only with `controller.resource.health.persist`. Both lists have the same form.

use std::collections::HashMap;
use std::io::{self, Read as _};

use serde::Deserialize;

use super::states::HealthStatus;
use crate::cache_value;
use crate::text::abridged;

/// Size limit of the JSON text of a tree, in bytes, which is enough for about 8,000 resources. An agent could exhaust the
/// principal's memory with a small value that unpacks to a huge one.
const MAX_TREE_BYTES: u64 = 4 << 20;
/// How many further resources a reason names. The tree does not say which ones Argo CD ignores, so the first may not be the cause.
const MAX_NAMED: usize = 3;
/// How many owners of a resource are followed. The limit ends the search among resources that own each other.
const MAX_GENERATIONS: usize = 8;

#[derive(Deserialize)]
struct Tree {
    #[serde(default)]
    nodes: Vec<Resource>,
}

/// A node of a resource tree, or an entry of `status.resources`. Only the former has a UID and owners.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Resource {
    kind: String,
    name: String,
    #[serde(default)]
    uid: String,
    #[serde(default)]
    health: ResourceHealth,
    #[serde(default)]
    parent_refs: Vec<Owner>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResourceHealth {
    status: Option<HealthStatus>,
    message: String,
}

#[derive(Deserialize)]
struct Owner {
    #[serde(default)]
    uid: String,
}

impl Resource {
    fn is(&self, health: &HealthStatus) -> bool {
        self.health.status.as_ref() == Some(health)
    }

    fn is_owned(&self) -> bool {
        !self.parent_refs.is_empty()
    }

    /// Returns the resource's message, after its kind and name unless the message has the name already.
    fn describe(&self, health: &HealthStatus) -> String {
        let Self { kind, name, health: ResourceHealth { message, .. }, .. } = self;
        let description = if message.is_empty() {
            format!("{kind} {name} is {health}")
        } else if message.contains(&format!("\"{name}\"")) {
            message.clone()
        } else {
            format!("{kind} {name}: {message}")
        };
        abridged(&description)
    }
}

/// Returns the reason why an Application has this `health`, from the value of its resource tree in Redis. Returns `None` if no
/// resource has that health.
///
/// # Errors
/// If the value is no tree, or is too large.
pub fn reason_in_tree(tree: &[u8], health: &HealthStatus) -> io::Result<Option<String>> {
    let mut text = Vec::new();
    cache_value::decoder(tree).take(MAX_TREE_BYTES + 1).read_to_end(&mut text)?;
    if text.len() as u64 > MAX_TREE_BYTES {
        return Err(io::Error::other("the resource tree is too large"));
    }
    let tree: Tree = serde_json::from_slice(&text)?;
    Ok(reason(&tree.nodes, health))
}

/// Does the same as [`reason_in_tree`] with the JSON text of `status.resources`.
pub(super) fn reason_in_status(resources: &str, health: &HealthStatus) -> Option<String> {
    let resources: Vec<Resource> = serde_json::from_str(resources).ok()?;
    reason(&resources, health)
}

/// Describes one resource with this health, and names others. A degraded resource that belongs to the first is described,
/// too: a Deployment only says that it makes no progress, and its Pod says why.
fn reason(resources: &[Resource], health: &HealthStatus) -> Option<String> {
    let with_health = || resources.iter().filter(|resource| resource.is(health));
    // `false` sorts before `true`.
    let cause =
        with_health().min_by_key(|resource| (resource.is_owned(), resource.health.message.is_empty()))?;

    let mut parts = vec![cause.describe(health)];
    if let Some(below) = degraded_below(cause, resources) {
        parts.push(below.describe(&HealthStatus::Degraded));
    }
    let others: Vec<&Resource> =
        with_health().filter(|other| !other.is_owned() && !std::ptr::eq(*other, cause)).collect();
    if !others.is_empty() {
        parts.push(format!("also {health}: {}", name_some(&others)));
    }
    Some(parts.join("; "))
}

/// Names the first few resources, and counts the others.
fn name_some(resources: &[&Resource]) -> String {
    let mut names: Vec<String> = resources
        .iter()
        .take(MAX_NAMED)
        .map(|resource| format!("{} {}", resource.kind, resource.name))
        .collect();
    if resources.len() > MAX_NAMED {
        names.push(format!("and {} more", resources.len() - MAX_NAMED));
    }
    abridged(&names.join(", "))
}

/// Returns the first degraded resource that has a message, and that `top` owns directly or through others.
fn degraded_below<'a>(top: &Resource, resources: &'a [Resource]) -> Option<&'a Resource> {
    let by_uid: HashMap<&str, &Resource> =
        resources.iter().map(|resource| (resource.uid.as_str(), resource)).collect();
    let is_below_top = |mut resource: &'a Resource| {
        for _ in 0..MAX_GENERATIONS {
            let Some(owner) = resource.parent_refs.first() else { return false };
            if owner.uid == top.uid {
                return true;
            }
            let Some(&next) = by_uid.get(owner.uid.as_str()) else { return false };
            resource = next;
        }
        false
    };
    resources.iter().find(|&resource| {
        resource.is(&HealthStatus::Degraded) && !resource.health.message.is_empty() && is_below_top(resource)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a node whose UID is its name. An empty `owner` stands for none.
    fn node(kind: &str, name: &str, owner: &str, health: &str, message: &str) -> Value {
        let owners = if owner.is_empty() { json!([]) } else { json!([{"uid": owner}]) };
        let health = json!({"status": health, "message": message});
        json!({"kind": kind, "name": name, "uid": name, "parentRefs": owners, "health": health})
    }

    #[test]
    fn reason_names_the_resource_and_its_degraded_pod() {
        let deployment = |health, message| node("Deployment", "web", "", health, message);
        let set = || node("ReplicaSet", "web-1", "web", "Progressing", "0 of 1");
        let pod = |owner| node("Pod", "web-1-a", owner, "Degraded", "no image");
        let missing = |name| node("Service", name, "", "Missing", "");
        let cases = [
            (vec![], "Degraded", None),
            (vec![deployment("Healthy", ""), json!({"kind": "Secret", "name": "key"})], "Degraded", None),
            (vec![deployment("Degraded", r#""web" is late"#)], "Degraded", Some(r#""web" is late"#)),
            (
                vec![pod("web-1"), set(), deployment("Degraded", "late")],
                "Degraded",
                Some("Deployment web: late; Pod web-1-a: no image"),
            ),
            (
                vec![set(), pod("web-1"), deployment("Progressing", "waits")],
                "Progressing",
                Some("Deployment web: waits; Pod web-1-a: no image"),
            ),
            (vec![pod("other"), deployment("Degraded", "late")], "Degraded", Some("Deployment web: late")),
            (vec![pod("web-1-a"), deployment("Degraded", "late")], "Degraded", Some("Deployment web: late")),
            (vec![pod("other")], "Degraded", Some("Pod web-1-a: no image")),
            (
                Vec::from(["a", "b", "c", "d", "e"].map(missing)),
                "Missing",
                Some("Service a is Missing; also Missing: Service b, Service c, Service d, and 1 more"),
            ),
        ];
        for (nodes, health, expected) in cases {
            let tree = json!({"nodes": nodes});
            for is_compressed in [false, true] {
                let value = cache_value::encode(&tree, is_compressed).unwrap();
                let reason = reason_in_tree(&value, &HealthStatus::from(health)).unwrap();
                assert_eq!(reason.as_deref(), expected, "{tree}");
            }
        }
    }

    #[test]
    fn huge_or_malformed_tree_is_an_error() {
        let huge = format!("{}{{}}", " ".repeat(MAX_TREE_BYTES as usize));
        for tree in [huge.as_str(), "no JSON"] {
            assert!(reason_in_tree(tree.as_bytes(), &HealthStatus::Degraded).is_err());
        }
    }
}
