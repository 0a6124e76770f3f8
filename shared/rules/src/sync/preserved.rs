//! The annotations and labels that tools on a cluster may add to a managed agent's copies. No I/O.
//!
//! These *local* entries are hidden from decisions and checksums, and put back into each object that is written. An entry of the
//! original is never local, even if its key matches a pattern. The copy lists such keys in an annotation, so that they follow the
//! original, also when it loses them while the agent is down.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tiphys_model::Object;
use tiphys_model::argocd::{annotation, label};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::NamePattern;

use super::annotations::{self, AnnotationRole};
use super::ownership::Decision;

/// The prefixes of the keys by which Tiphys, argocd-agent and Argo CD decide about ownership, syncs and deletions.
const RESERVED_PREFIXES: [&str; 4] =
    ["tiphys.io/", "argocd.argoproj.io/", "argocd-agent.argoproj.io/", "argocd-agent.argoproj-labs.io/"];

/// The annotations or the labels of an object.
type Entries = Option<BTreeMap<String, String>>;

/// Patterns for the keys that a copy keeps although its original lacks them. They never cover a key that [`is_reserved`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PreservedKeys {
    pub annotations: Vec<NamePattern>,
    pub labels: Vec<NamePattern>,
}

/// Some keys of an object's annotations and labels. The annotation [`annotation::COPIED_KEYS`] has this form.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Keys {
    annotations: BTreeSet<String>,
    labels: BTreeSet<String>,
}

impl Keys {
    fn is_empty(&self) -> bool {
        self.annotations.is_empty() && self.labels.is_empty()
    }
}

/// Returns true if no pattern can preserve an annotation or label with this key, because Tiphys or Argo CD acts on it.
pub fn is_reserved(key: &str) -> bool {
    RESERVED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
        || key == label::INSTANCE
        || annotations::role(key) != AnnotationRole::Content
}

impl PreservedKeys {
    /// Lists the keys that match a pattern in an annotation of a `copy` that was just built from its original. That annotation
    /// is not part of the checksums.
    pub fn record_copied(&self, copy: &mut Object) {
        let copied = self.matching(copy);
        if !copied.is_empty() {
            copy.annotate(annotation::COPIED_KEYS, json!(copied).to_string());
        }
    }

    /// Returns an object without its local entries. A copy is then as the agent has written it, unless it has drifted.
    pub fn hide<'a>(&self, object: &'a Object) -> Cow<'a, Object> {
        let local = self.local(object);
        if local.is_empty() { Cow::Borrowed(object) } else { Cow::Owned(without(object, &local)) }
    }

    /// Calls `decide` with `existing` without its local entries, and adds those to the object that is to be written. If that
    /// object has one of their keys, its own value stays.
    pub fn decide(
        &self,
        existing: Option<&Object>,
        decide: impl FnOnce(Option<&Object>) -> Decision,
    ) -> Decision {
        let Some(existing) = existing else { return decide(None) };
        let local = self.local(existing);
        if local.is_empty() {
            return decide(Some(existing));
        }
        let visible = without(existing, &local);
        let with_local = |mut next: Object| {
            restore(&mut next.metadata.annotations, &existing.metadata.annotations, &local.annotations);
            restore(&mut next.metadata.labels, &existing.metadata.labels, &local.labels);
            next
        };
        match decide(Some(&visible)) {
            Decision::Replace(next) => Decision::replace(existing, with_local(*next)),
            Decision::ReplaceThenDelete(last) => Decision::ReplaceThenDelete(Box::new(with_local(*last))),
            decision @ (Decision::Nothing | Decision::Create(_) | Decision::Delete) => decision,
        }
    }

    fn matching(&self, object: &Object) -> Keys {
        Keys {
            annotations: matching_keys(&object.metadata.annotations, &self.annotations),
            labels: matching_keys(&object.metadata.labels, &self.labels),
        }
    }

    /// Returns the keys of an object's local entries: those that match a pattern, and have not come from an original.
    fn local(&self, object: &Object) -> Keys {
        let record = object.annotation(annotation::COPIED_KEYS);
        let copied: Keys = record.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let mut local = self.matching(object);
        local.annotations.retain(|key| !copied.annotations.contains(key));
        local.labels.retain(|key| !copied.labels.contains(key));
        local
    }
}

fn matching_keys(entries: &Entries, patterns: &[NamePattern]) -> BTreeSet<String> {
    let keys = entries.iter().flat_map(BTreeMap::keys);
    keys.filter(|key| patterns.iter().any(|pattern| pattern.matches(key)) && !is_reserved(key))
        .cloned()
        .collect()
}

fn without(object: &Object, keys: &Keys) -> Object {
    let mut rest = object.clone();
    remove(&mut rest.metadata.annotations, &keys.annotations);
    remove(&mut rest.metadata.labels, &keys.labels);
    rest
}

/// Removes the entries with these keys. If none are left, the map is absent, as an API server would store it.
fn remove(entries: &mut Entries, keys: &BTreeSet<String>) {
    let Some(all) = entries.as_mut() else { return };
    all.retain(|key, _| !keys.contains(key));
    if all.is_empty() {
        *entries = None;
    }
}

/// Adds those of the `former` entries that have one of these keys, unless the key has a value already.
fn restore(entries: &mut Entries, former: &Entries, keys: &BTreeSet<String>) {
    for (key, value) in former.iter().flatten().filter(|(key, _)| keys.contains(*key)) {
        entries.get_or_insert_default().entry(key.clone()).or_insert_with(|| value.clone());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::Value;
    use tiphys_model::Kind;

    use super::*;
    use crate::sync::mirror::Desired;
    use crate::sync::ownership::{self, AdoptionPolicy, MismatchPolicy, Policy};
    use crate::sync::resync::digest::{self, Digest, Scope};

    fn preserving(pattern: &str) -> PreservedKeys {
        let patterns = vec![NamePattern::for_keys(pattern).unwrap()];
        PreservedKeys { annotations: patterns.clone(), labels: patterns }
    }

    /// Returns the copy of an original that has these entries both as annotations and as labels.
    fn copy_with(preserved: &PreservedKeys, entries: &Value) -> Object {
        let metadata = json!({"name": "shop", "annotations": entries, "labels": entries});
        let mut copy: Object = serde_json::from_value(json!({"metadata": metadata, "spec": {}})).unwrap();
        copy.annotate(annotation::SOURCE_UID, "original");
        digest::write_checksums(Kind::Application, Scope::Spec, &mut copy, Digest(7));
        preserved.record_copied(&mut copy);
        copy
    }

    /// Returns the copy after a tool has set an annotation and a label with this key to `local`.
    fn edited(mut copy: Object, key: &str) -> Object {
        copy.annotate(key, "local");
        copy.metadata.labels.get_or_insert_default().insert(key.to_owned(), "local".to_owned());
        copy
    }

    fn decision(preserved: &PreservedKeys, existing: &Object, wanted: &Object) -> Decision {
        let wanted = Desired::Present(Arc::new(wanted.clone()));
        let policy = Policy { mismatch: MismatchPolicy::Recreate, adoption: AdoptionPolicy::Always };
        preserved.decide(Some(existing), |visible| {
            ownership::decide(Kind::Application, Scope::Spec, visible, Some(&wanted), policy, &|| false)
        })
    }

    #[test]
    fn matching_key_stays_unless_original_has_it() {
        const KEY: &str = "example.com/owner";
        let preserved = preserving("example.com/*");
        let without = Value::Null;
        let other = json!({"note": "1"});
        let with = json!({KEY: "original"});
        for (before, after, added, expected) in [
            (&without, &without, KEY, Some("local")),
            (&without, &other, KEY, Some("local")),
            (&other, &without, KEY, Some("local")),
            (&without, &with, KEY, Some("original")),
            (&with, &with, KEY, Some("original")),
            (&with, &without, KEY, None),
            (&without, &without, "example.org/owner", None),
        ] {
            let existing = edited(copy_with(&preserved, before), added);
            let wanted = copy_with(&preserved, after);
            let next = match decision(&preserved, &existing, &wanted) {
                Decision::Replace(next) => *next,
                Decision::Nothing => existing,
                unexpected => panic!("{unexpected:?}"),
            };
            assert_eq!(next.annotation(added), expected, "{before} to {after}");
            assert_eq!(next.label(added), expected, "{before} to {after}");
            assert_eq!(decision(&preserved, &next, &wanted), Decision::Nothing, "a second write");
        }
    }

    #[test]
    fn copy_with_local_entries_is_unchanged_after_restart() {
        let preserved = preserving("*");
        let existing = edited(copy_with(&preserved, &json!({"team": "blue"})), "example.com/owner");
        let visible = preserved.hide(&existing);
        let assumed = ownership::desired_from_copy(Kind::Application, Scope::Spec, &visible).unwrap();
        assert_eq!(digest::original_digest(Kind::Application, Scope::Spec, &assumed), Some(Digest(7)));
        assert_eq!(decision(&preserved, &existing, &assumed), Decision::Nothing);
    }

    #[test]
    fn reserved_key_is_reverted_despite_wildcard() {
        let preserved = preserving("*");
        let wanted = copy_with(&preserved, &Value::Null);
        for key in [
            annotation::SKIP_RECONCILE,
            annotation::DELETION_APPROVED,
            annotation::TRACKING_ID,
            annotation::ROLLOUT,
            annotation::LAST_APPLIED,
            label::INSTANCE,
            label::SECRET_TYPE,
            label::IGNORE_SYNC,
        ] {
            let existing = edited(wanted.clone(), key);
            let reverted = Decision::Replace(Box::new(wanted.clone()));
            assert_eq!(decision(&preserved, &existing, &wanted), reverted, "{key}");
        }
    }
}
