//! Argo CD's cached tree of an Application's resources.

use std::io::{self, Read as _};

use serde_json::{Value, json};

use super::argocd::{Application, Health, HealthStatus, ResourceStatus, SyncStatus, field, is_application};
use super::cache_value;

/// Size limit of the JSON text from which a substitute is made, in bytes, which is enough for about 2,000 resources. The
/// principal parses it at each read, and an agent could exhaust its memory with a small value that unpacks to a huge one.
const MAX_SUBSTITUTE_BYTES: u64 = 1 << 20;

/// Rewrites a resource tree from Argo CD's Redis so that its child Applications in the namespace `from` appear in `to`.
/// The result is compressed if `entry` is. Returns `None` if the tree names no Application, and so needs no change.
pub fn move_children(entry: &[u8], from: &str, to: &str) -> io::Result<Option<Vec<u8>>> {
    let mut text = Vec::new();
    cache_value::decoder(entry).read_to_end(&mut text)?;
    // Most trees name no Application, and this search saves parsing them.
    if !String::from_utf8_lossy(&text).contains(r#""kind":"Application""#) {
        return Ok(None);
    }

    let mut tree: Value = serde_json::from_slice(&text)?;
    if let Some(Value::Array(nodes)) = tree.get_mut("nodes") {
        for node in nodes {
            move_child(node, from, to);
        }
    }
    cache_value::encode(&tree, cache_value::is_compressed(entry)).map(Some)
}

/// Moves one node of a tree to the namespace `to` and removes its parents, if it is an Application in `from`.
fn move_child(node: &mut Value, from: &str, to: &str) {
    if !is_application(node) || node["namespace"] != from {
        return;
    }
    node["namespace"] = json!(to);
    // Argo CD's UI draws no line from an ApplicationSet into another namespace. It does connect a node without parents
    // to the root.
    if let Value::Object(fields) = node {
        fields.remove("parentRefs");
    }
}

/// Returns the tree to show for an Application whose cluster cannot be asked: the `last` one that the cluster has sent, or else
/// the resources in the Application's status. Their health is `Unknown`, with `cause` as its message, because
/// `argocd app get` and `argocd app wait` take the health of resources from the tree.
pub fn substitute(
    application: Application<'_>,
    last: Option<&[u8]>,
    cause: &str,
    is_compressed: bool,
) -> io::Result<Vec<u8>> {
    let tree = match last.and_then(whole_tree) {
        Some(tree) => with_unknown_health(tree, cause),
        None => {
            let status = application.status();
            let nodes: Vec<Value> = status.resources().map(|resource| node_of(resource, cause)).collect();
            json!({"nodes": nodes})
        }
    };
    cache_value::encode(&tree, is_compressed)
}

/// Parses a tree. Returns `None` if that fails, if it is too large, or if it is only the first of several shards: the others may
/// be lost.
fn whole_tree(entry: &[u8]) -> Option<Value> {
    let text = cache_value::decoder(entry).take(MAX_SUBSTITUTE_BYTES);
    let tree: Value = serde_json::from_reader(text).ok()?;
    let shards = tree["shardsCount"].as_u64().unwrap_or(1);
    (tree.is_object() && shards <= 1).then_some(tree)
}

/// Replaces the health of each node that has one with `Unknown`, and names the former one in the message.
fn with_unknown_health(mut tree: Value, cause: &str) -> Value {
    for list in ["nodes", "orphanedNodes"] {
        let Some(Value::Array(nodes)) = tree.get_mut(list) else { continue };
        for node in nodes {
            if let Some(last) = Health::new(&node[field::HEALTH]).status() {
                node[field::HEALTH] = unknown_health(&format!("{cause}; last known health: {last}"));
            }
        }
    }
    tree
}

/// Returns the node for a resource in an Application's status.
fn node_of(resource: ResourceStatus<'_>, cause: &str) -> Value {
    let mut node = json!({
        "group": resource.group(),
        "version": resource.version(),
        "kind": resource.kind(),
        "namespace": resource.namespace(),
        "name": resource.name(),
        "health": unknown_health(cause),
    });
    // The status has no UIDs, and `argocd app resources --output tree` tells nodes apart by them. A UID also lets the
    // Application's users read and delete the resource, so only a synced one gets it: another may be forbidden by the project.
    if resource.sync_status() == Some(SyncStatus::Synced) {
        let path = [resource.group(), resource.kind(), resource.namespace(), resource.name()].join("/");
        node["uid"] = json!(format!("unknown:{path}"));
    }
    node
}

fn unknown_health(message: &str) -> Value {
    json!({"status": HealthStatus::Unknown, "message": message})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Object;

    /// Returns the substitute for the tree of an Application with a synced and a missing resource.
    fn substitute_for(last: Option<&[u8]>, is_compressed: bool) -> Value {
        let resources = json!([
            {"group": "apps", "version": "v1", "kind": "Deployment", "namespace": "a", "name": "web", "status": "Synced"},
            {"version": "v1", "kind": "Secret", "namespace": "b", "name": "key", "status": "OutOfSync"},
        ]);
        let application = json!({"metadata": {"name": "shop"}, "status": {"resources": resources}});
        let application: Object = serde_json::from_value(application).unwrap();
        let tree = substitute(Application::of(&application), last, "off", is_compressed).unwrap();
        assert_eq!(cache_value::is_compressed(&tree), is_compressed);
        serde_json::from_reader(cache_value::decoder(&tree)).unwrap()
    }

    #[test]
    fn substitute_with_last_tree_has_no_old_health() {
        let tree = |health: Value| {
            let pod = json!({"kind": "Pod", "uid": "1", "health": health});
            json!({"nodes": [pod, {"kind": "ConfigMap", "uid": "2"}], "orphanedNodes": [pod]})
        };
        let expected = tree(json!({"status": "Unknown", "message": "off; last known health: Healthy"}));
        for is_compressed in [false, true] {
            let last = cache_value::encode(&tree(json!({"status": "Healthy"})), is_compressed).unwrap();
            assert_eq!(substitute_for(Some(last.as_slice()), is_compressed), expected);
        }
    }

    #[test]
    fn substitute_without_usable_tree_lists_the_status() {
        let health = json!({"status": "Unknown", "message": "off"});
        let expected = json!({"nodes": [
            {
                "group": "apps", "version": "v1", "kind": "Deployment", "namespace": "a", "name": "web",
                "uid": "unknown:apps/Deployment/a/web", "health": health,
            },
            {"group": "", "version": "v1", "kind": "Secret", "namespace": "b", "name": "key", "health": health},
        ]});
        for last in [None, Some("no JSON"), Some("null"), Some(r#"{"nodes": [], "shardsCount": 2}"#)] {
            assert_eq!(substitute_for(last.map(str::as_bytes), true), expected, "{last:?}");
        }
    }

    #[test]
    fn substitute_with_huge_tree_lists_the_status() {
        let huge = json!({"nodes": [{"name": "a".repeat(MAX_SUBSTITUTE_BYTES as usize)}]});
        let last = cache_value::encode(&huge, true).unwrap();
        assert!(substitute_for(Some(last.as_slice()), true) == substitute_for(None, true));
    }

    #[test]
    fn only_applications_of_the_namespace_are_moved() {
        let node = |kind, namespace| json!({"group": "argoproj.io", "kind": kind, "namespace": namespace});
        let tree = |own| json!({"nodes": [node("Application", own), node("Application", "team"), node("AppProject", "argocd")]});
        let moved = move_children(tree("argocd").to_string().as_bytes(), "argocd", "edge").unwrap().unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&moved).unwrap(), tree("edge"));
        assert_eq!(move_children(br#"{"nodes":[{"kind":"Pod"}]}"#, "argocd", "edge").unwrap(), None);
    }
}
