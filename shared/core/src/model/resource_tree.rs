//! Argo CD's cached tree of an Application's resources.

use std::io::{self, Read as _, Write as _};

use flate2::read::GzDecoder;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::argocd::is_application;

/// Larger trees stay as they are.
const MAX_BYTES: u64 = 64 << 20;
const GZIP: [u8; 2] = [0x1f, 0x8b];

/// Moves the child Applications in the namespace `from` to `to`. `None` if the tree has none.
pub fn move_children(entry: &[u8], from: &str, to: &str) -> io::Result<Option<Vec<u8>>> {
    let (is_packed, mut unpacked) = (entry.starts_with(&GZIP), Vec::new());
    if is_packed {
        GzDecoder::new(entry).take(MAX_BYTES).read_to_end(&mut unpacked)?;
    }
    let text = if is_packed { &unpacked } else { entry };
    // Most trees name no Application, and are not parsed.
    if !String::from_utf8_lossy(text).contains(r#""kind":"Application""#) {
        return Ok(None);
    }
    let mut tree: Value = serde_json::from_slice(text)?;
    let is_child = |it: &&mut Value| is_application(it) && it["namespace"] == from;
    for child in tree.get_mut("nodes").and_then(Value::as_array_mut).into_iter().flatten().filter(is_child) {
        child["namespace"] = json!(to);
        // The UI draws no line from an ApplicationSet into another namespace, but one from the root to a node without a parent.
        child.as_object_mut().map(|fields| fields.remove("parentRefs"));
    }
    let text = serde_json::to_vec(&tree)?;
    if !is_packed {
        return Ok(Some(text));
    }
    let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::default());
    packed.write_all(&text)?;
    packed.finish().map(Some)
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
