//! Checksums compatible with argocd-agent: SHA-256 over Go's JSON of an object's content, or over the names of a set.

use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tiphys_model::event::Checksum;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, SourceUid, go_json};

/// Returns argocd-agent's checksum of an object: that of its spec without the destination, or of its data. Labels, annotations
/// and status are not covered.
pub fn content(kind: Kind, object: &Object) -> Checksum {
    let mut text = String::new();
    match object.field(kind.content_field()) {
        Some(Value::Object(fields)) => {
            let mut fields = fields.clone();
            // Each cluster has its own name for the same destination.
            fields.remove("destination");
            go_json::write(&Value::Object(fields), &mut text);
        }
        Some(other) => go_json::write(other, &mut text),
        None => text.push_str("{}"),
    }
    Checksum(Sha256::digest(text.as_bytes()).to_vec())
}

/// Returns the checksum of a set of resources. It covers kinds, names and UIDs but not contents, and is empty for an
/// empty set.
pub fn set<'a>(resources: impl IntoIterator<Item = (Kind, &'a str, &'a SourceUid)>) -> Checksum {
    let mut names: Vec<String> =
        resources.into_iter().map(|(kind, name, uid)| format!("{kind}/{name}/{uid}")).collect();
    if names.is_empty() {
        return Checksum::default();
    }
    names.sort_unstable();
    Checksum(Sha256::digest(names.concat().as_bytes()).to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_of_no_resources_is_empty() {
        assert_eq!(set([]), Checksum::default());
    }

    #[test]
    fn checksum_ignores_order() {
        let (a, b) = (SourceUid("1".into()), SourceUid("2".into()));
        assert_eq!(
            set([(Kind::Application, "x", &a), (Kind::AppProject, "y", &b)]),
            set([(Kind::AppProject, "y", &b), (Kind::Application, "x", &a)])
        );
    }
}
