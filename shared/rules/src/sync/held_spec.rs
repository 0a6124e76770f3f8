//! The form of a copy whose spec the agent holds back. No I/O.
//!
//! Such a copy has the wanted spec in an annotation, from which a restarted agent recovers it without the principal. Its checksums
//! stay those of the wanted state. So an agent that does not know the annotation takes the copy for edited, and has it sent again.

use std::borrow::Cow;

use serde_json::Value;
use tiphys_model::Object;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::object::ObjectExt as _;

/// The longest spec in bytes that is stored. Kubernetes allows 256 KiB of annotations, and the backup of an adopted object may take
/// half of that. A longer spec has to come from the principal again after a restart.
const MAX_SIZE: usize = 64 * 1024;

/// Returns the copy `wanted` with `spec` in the place of its own.
pub fn hold(wanted: &Object, spec: Value) -> Object {
    let text = Application::of(wanted).spec().json().to_string();
    let mut held = wanted.clone();
    held.annotate(annotation::WANTED_SPEC, if text.len() <= MAX_SIZE { text } else { String::new() });
    held.set_field("spec", Some(spec));
    held
}

pub fn is_held(copy: &Object) -> bool {
    copy.annotation(annotation::WANTED_SPEC).is_some()
}

/// Undoes [`hold`]. If the wanted spec was not stored, the copy keeps the held one, which does not match its checksums.
pub fn as_wanted(copy: &Object) -> Cow<'_, Object> {
    let Some(text) = copy.annotation(annotation::WANTED_SPEC) else { return Cow::Borrowed(copy) };
    let mut wanted = copy.clone();
    if let Ok(spec @ Value::Object(_)) = serde_json::from_str(text) {
        wanted.set_field("spec", Some(spec));
    }
    wanted.metadata.annotations.get_or_insert_default().remove(annotation::WANTED_SPEC);
    Cow::Owned(wanted)
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::Kind;

    use super::*;
    use crate::sync::resync::digest::{self, Digest, Scope};

    fn wanted(values: &str) -> Object {
        let source = json!({"targetRevision": "main", "helm": {"values": values}});
        let mut copy = Object { data: json!({"spec": {"source": source}}), ..Object::default() };
        digest::write_checksums(Kind::Application, Scope::Spec, &mut copy, Digest(7));
        copy
    }

    fn original_digest(copy: &Object) -> Option<Digest> {
        digest::original_digest(Kind::Application, Scope::Spec, copy)
    }

    #[test]
    fn held_copy_counts_as_edited_until_it_is_restored() {
        let wanted = wanted("a: 1");
        let held = hold(&wanted, json!({"source": {"targetRevision": "4f1c2aa"}}));
        assert!(is_held(&held) && !is_held(&wanted));
        assert_eq!(original_digest(&held), None);
        assert_eq!(*as_wanted(&held), wanted);
        assert_eq!(original_digest(&as_wanted(&held)), Some(Digest(7)));
    }

    #[test]
    fn spec_that_is_too_long_stays_held() {
        let pinned = json!({"source": {"targetRevision": "4f1c2aa"}});
        let held = hold(&wanted(&"a".repeat(MAX_SIZE)), pinned.clone());
        let restored = as_wanted(&held);
        assert_eq!(restored.field("spec"), Some(&pinned));
        assert_eq!(original_digest(&restored), None);
    }
}
