//! Argo CD's cached tree of an Application's resources.

use std::io::{self, Read as _, Write as _};

use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::argocd::is_application;

/// A compressed tree is unpacked up to this size. A larger one cannot be parsed, and so stays as it is.
const MAX_BYTES: u64 = 64 << 20;
/// The first bytes of all data that is compressed with gzip.
const GZIP: [u8; 2] = [0x1f, 0x8b];

/// Rewrites a resource tree from Argo CD's Redis so that its child Applications in the namespace `from` appear in `to`.
/// The result is compressed if `entry` is. Returns `None` if the tree names no Application, and so needs no change.
pub fn move_children(entry: &[u8], from: &str, to: &str) -> io::Result<Option<Vec<u8>>> {
    let is_compressed = entry.starts_with(&GZIP);
    let mut decompressed = Vec::new();
    if is_compressed {
        GzDecoder::new(entry).take(MAX_BYTES).read_to_end(&mut decompressed)?;
    }
    let text = if is_compressed { &decompressed } else { entry };
    // Most trees name no Application, and this search saves parsing them.
    if !String::from_utf8_lossy(text).contains(r#""kind":"Application""#) {
        return Ok(None);
    }

    let mut tree: Value = serde_json::from_slice(text)?;
    if let Some(Value::Array(nodes)) = tree.get_mut("nodes") {
        for node in nodes {
            move_child(node, from, to);
        }
    }

    let text = serde_json::to_vec(&tree)?;
    if !is_compressed {
        return Ok(Some(text));
    }
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(&text)?;
    encoder.finish().map(Some)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_applications_of_the_namespace_are_moved() {
        let node = |kind, namespace| json!({"group": "argoproj.io", "kind": kind, "namespace": namespace});
        let tree = |own| json!({"nodes": [node("Application", own), node("Application", "team"), node("AppProject", "argocd")]});
        let moved = move_children(tree("argocd").to_string().as_bytes(), "argocd", "edge").unwrap().unwrap();
        assert_eq!(serde_json::from_slice::<Value>(&moved).unwrap(), tree("edge"));
        assert_eq!(move_children(br#"{"nodes":[{"kind":"Pod"}]}"#, "argocd", "edge").unwrap(), None);
    }
}
