//! The form of a copy whose spec the agent holds back. No I/O.
//!
//! Such a copy has the wanted spec in an annotation, from which a restarted agent recovers it without the principal. Its checksums
//! stay those of the wanted state. So an agent that does not know the annotation takes the copy for edited, and has it sent again.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde_json::Value;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};

/// The longest spec in bytes that is stored. Kubernetes allows 256 KiB of annotations, and the backup of an adopted object may take
/// half of that. A longer spec has to come from the principal again after a restart.
const MAX_SIZE: usize = 64 * 1024;
/// The value of [`annotation::HELD_FOR`] on a copy that is ahead of its rollout.
const FOR_ROLLOUT: &str = "rollout";
/// Its value on a copy that may be so, and looks for commits before it is pinned. Any other lists dependencies as `NAMESPACE/NAME`.
const FOR_LOOK: &str = "look";

/// Returns the copy `wanted` with `spec` in the place of its own.
pub fn hold(wanted: &Object, spec: Value) -> Object {
    let text = Application::of(wanted).spec().json().to_string();
    let mut held = wanted.clone();
    held.annotate(annotation::WANTED_SPEC, if text.len() <= MAX_SIZE { text } else { String::new() });
    held.set_field("spec", Some(spec));
    held
}

/// Like [`hold`], for a copy that keeps its deployment until its rollout has heard of that.
pub(crate) fn hold_for_rollout(wanted: &Object, spec: Value) -> Object {
    let mut held = hold(wanted, spec);
    held.annotate(annotation::HELD_FOR, FOR_ROLLOUT);
    held
}

pub(crate) fn is_ahead_of_rollout(copy: &Object) -> bool {
    copy.annotation(annotation::HELD_FOR) == Some(FOR_ROLLOUT)
}

/// Notes on the copy `wanted`, which looks for commits, that it has followed its branches since its last pin.
pub(crate) fn note_followed_before_look(wanted: &Object) -> Object {
    let mut held = hold(wanted, Application::of(wanted).spec().json().clone());
    held.annotate(annotation::HELD_FOR, FOR_LOOK);
    held
}

pub(crate) fn has_followed_before_look(copy: &Object) -> bool {
    copy.annotation(annotation::HELD_FOR) == Some(FOR_LOOK)
}

/// Like [`hold`], for a copy that gets its commits from the dependencies in `commit_sources`.
pub(crate) fn hold_for_dependencies(
    wanted: &Object,
    spec: Value,
    commit_sources: &BTreeSet<ResourceKey>,
) -> Object {
    let mut held = hold(wanted, spec);
    if !commit_sources.is_empty() {
        let names: Vec<String> =
            commit_sources.iter().map(|key| format!("{}/{}", key.namespace, key.name)).collect();
        held.annotate(annotation::HELD_FOR, names.join(","));
    }
    held
}

/// Returns the dependencies from which a copy gets its commits.
pub(crate) fn commit_sources(copy: &Object) -> BTreeSet<ResourceKey> {
    let names = copy.annotation(annotation::HELD_FOR).unwrap_or_default().split(',');
    let parts = names.filter_map(|name| name.split_once('/'));
    parts.map(|(namespace, name)| ResourceKey::new(Kind::Application, namespace, name)).collect()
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
    let annotations = wanted.metadata.annotations.get_or_insert_default();
    annotations.remove(annotation::WANTED_SPEC);
    annotations.remove(annotation::HELD_FOR);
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
