//! Digests for comparisons, and the checksum annotation, which identifies unchanged copies after a restart.
//!
//! A copy differs from its original on purpose: names, destinations and namespaces are rewritten. So the digest of the
//! original cannot be computed from the copy. It is computed when the original is received, and stored in the
//! annotation `tiphys.io/seal` of the copy, together with the digest of the copy itself. While the latter is correct,
//! the former is the state of the original.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};
use tiphys_model::argocd::overlay::split;
use tiphys_model::argocd::{Application, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, go_json};

use crate::earlier_releases::{self, PROJECT_CHECKSUM_SALT};
use crate::sync::quiet::StatusForm;
use crate::sync::{annotations, finalizers};

/// Value of the checksum annotation on a copy that is deleted because its owner requested it.
const DELETED_BY_OWNER: &str = "ended";
/// Value of the checksum annotation, in the place of its digests, on a copy that is known to differ from its original.
const DIFFERENT: &str = "broken";

/// The part of a resource that one side owns and the other copies: the spec with its metadata, the status, or both.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scope {
    /// Declared state. In managed mode, the control plane owns it.
    Spec,
    /// Observed state. In managed mode, the cluster owns it.
    Status,
    /// Both declared and observed state. In autonomous mode, the cluster owns them.
    Whole,
}

/// The first 128 bits of a SHA-256; hexadecimal as text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Digest(pub u128);

impl Digest {
    pub(crate) fn of(parts: &[&[u8]]) -> Self {
        let mut hash = Sha256::new();
        for part in parts {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
        let bytes = hash.finalize();
        Self(bytes.iter().take(16).fold(0, |number, byte| number << 8 | u128::from(*byte)))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a digest is 32 hexadecimal digits")]
pub struct InvalidDigest;

impl FromStr for Digest {
    type Err = InvalidDigest;

    fn from_str(text: &str) -> Result<Self, InvalidDigest> {
        if text.len() != 32 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(InvalidDigest);
        }
        u128::from_str_radix(text, 16).map(Self).map_err(|_| InvalidDigest)
    }
}

impl Serialize for Digest {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Returns the digest of those parts of an object that `scope` compares. All objects that are being deleted have the same
/// digest, except in [`Scope::Status`].
pub fn digest(kind: Kind, scope: Scope, object: &Object) -> Digest {
    digest_in(StatusForm::Exact, kind, scope, object)
}

/// Like [`digest`], but with the status in the `form` that both peers have agreed on.
pub fn digest_in(form: StatusForm, kind: Kind, scope: Scope, object: &Object) -> Digest {
    let compared =
        if scope == Scope::Spec { ComparedFinalizers::Cascade } else { ComparedFinalizers::AllButHooks };
    digest_with(form, kind, scope, object, compared)
}

/// Which finalizers a digest covers: only Argo CD's cascade finalizers, or all except those of its deletion hooks.
#[derive(Clone, Copy)]
enum ComparedFinalizers {
    /// The digest covers only the finalizers with which Argo CD deletes the workload.
    Cascade,
    /// The digest also covers the finalizers of other operators.
    AllButHooks,
}

/// Writes the compared parts of an object into one text, and hashes that. Peers and stored annotations depend on the exact
/// text.
fn digest_with(
    form: StatusForm,
    kind: Kind,
    scope: Scope,
    object: &Object,
    compared: ComparedFinalizers,
) -> Digest {
    if object.is_deleting() && scope != Scope::Status {
        return Digest::of(&[b"deleting"]);
    }
    let mut text = String::new();
    if scope != Scope::Status {
        write_entries(object.metadata.labels.iter().flatten(), &mut text);
        let annotations = object.metadata.annotations.iter().flatten();
        write_entries(annotations.filter(|(key, _)| annotations::role(key).is_compared()), &mut text);
        let is_compared = |finalizer: &&String| match compared {
            ComparedFinalizers::AllButHooks => !finalizers::is_hook(finalizer),
            ComparedFinalizers::Cascade => finalizers::is_cascade(finalizer),
        };
        for finalizer in object.metadata.finalizers.iter().flatten().filter(is_compared) {
            write_text(finalizer, &mut text);
        }
        for field in kind.content_fields().chain(["type"]) {
            write_field(field, object, &mut text);
        }
    }
    if scope != Scope::Spec {
        write_text("status", &mut text);
        text.push_str(&status_text(form, scope, object));
    }
    if scope == Scope::Status {
        // Requests count, because one side may still show a request that the other has completed.
        let has_operation = Application::of(object).has_operation();
        let has_requests = !annotations::requests(object).is_empty();
        write_text(&format!("({has_operation}, {has_requests})"), &mut text);
        // In the quiet form, no periodic status restores a finalizer that the original has lost. Those of pre-delete hooks cannot
        // count, because a generated original lacks them, and a copy does not tell whether its original is generated.
        if form == StatusForm::Quiet && finalizers::has_post_delete(object) {
            write_text("post-delete", &mut text);
        }
    }
    Digest::of(&[text.as_bytes()])
}

/// Returns the compared text of a status. In [`Scope::Status`], that is the cluster's report, unless the principal's overlay
/// covers a part of it. A resync then finds a difference, and brings the report that can end the overlay.
fn status_text(form: StatusForm, scope: Scope, object: &Object) -> String {
    if scope != Scope::Status {
        return form.text(object);
    }
    let (reported, overlay) = split(object);
    if overlay.is_empty() || overlay.covers_report() {
        form.text(object)
    } else {
        form.text(&reported.on(object))
    }
}

/// Writes the checksum annotation: `owner`, which is the digest of the original, and the digest of the copy as it is now.
pub fn write_checksums(kind: Kind, scope: Scope, copy: &mut Object, owner: Digest) {
    let own = own_digest(kind, scope, copy);
    copy.annotate(annotation::CHECKSUMS, format!("{owner}.{own}"));
}

/// Returns the digest of a copy itself, as its checksum annotation records it. The status counts in its exact form, by which
/// principals of every release tell whether the copy was edited.
fn own_digest(kind: Kind, scope: Scope, copy: &Object) -> Digest {
    let own = digest(kind, scope, copy);
    match (kind, scope) {
        (Kind::AppProject, Scope::Spec) => Digest::of(&[PROJECT_CHECKSUM_SALT, &own.0.to_be_bytes()]),
        _ => own,
    }
}

/// Returns the digest of the original as the copy's annotation records it, even if the copy was changed since.
pub fn recorded_original_digest(copy: &Object) -> Option<Digest> {
    let (owner, _) = copy.annotation(annotation::CHECKSUMS)?.split_once('.')?;
    owner.parse().ok()
}

/// Returns the digest that the copy itself had when it was written, as its annotation records it.
fn recorded_own_digest(copy: &Object) -> Option<Digest> {
    let (_, own) = copy.annotation(annotation::CHECKSUMS)?.split_once('.')?;
    own.parse().ok()
}

/// Returns true if the copy's annotation says that the API server, by its CRD or a policy, stored another content than the
/// owner's. This is not about edits by users. Such a copy records the digest zero for its original, which no resource has, so
/// that the owner sends the resource again after a restart.
pub fn is_altered(copy: &Object) -> bool {
    recorded_original_digest(copy) == Some(Digest::default())
}

/// Returns the digest of a copy's original, or `None` if the copy was changed since it was written, or its annotation has no
/// digests.
pub fn original_digest(kind: Kind, scope: Scope, copy: &Object) -> Option<Digest> {
    let is_unchanged = recorded_own_digest(copy)? == own_digest(kind, scope, copy);
    if is_unchanged { recorded_original_digest(copy) } else { None }
}

/// Returns the digest as earlier releases computed it, which copied the finalizers of all operators.
pub fn digest_with_all_finalizers(kind: Kind, copy: &Object) -> Digest {
    digest_with(StatusForm::Exact, kind, Scope::Spec, copy, ComparedFinalizers::AllButHooks)
}

/// Returns true if the copy was written by an earlier release that copied the finalizers of all operators, and has not
/// been changed since.
pub fn was_written_with_all_finalizers(kind: Kind, copy: &Object) -> bool {
    // This runs at each change of a copy, so avoid hashing. Without a finalizer of another operator, both digests are equal.
    let mut present = copy.metadata.finalizers.iter().flatten();
    if present.all(|name| finalizers::is_argocd_finalizer(name)) {
        return false;
    }
    let with_all = digest_with_all_finalizers(kind, copy);
    let of_this_release = || digest(kind, Scope::Spec, copy);
    earlier_releases::has_copied_all_finalizers(recorded_own_digest(copy), with_all, of_this_release)
}

/// Notes in the checksum annotation that the copy's owner requested the deletion. Other principals would otherwise restore the
/// copy.
pub fn mark_deleted_by_owner(copy: &mut Object) {
    copy.annotate(annotation::CHECKSUMS, DELETED_BY_OWNER);
}

/// Replaces the digests in a copy's checksum annotation by a value which says that it differs from its original. It can still be
/// recognised as a copy. An object without that annotation stays as it is.
pub fn mark_different(copy: &mut Object) {
    if copy.annotation(annotation::CHECKSUMS).is_some() {
        copy.annotate(annotation::CHECKSUMS, DIFFERENT);
    }
}

/// Returns true if the copy has the checksum annotation, and its value is neither `DIFFERENT` nor `DELETED_BY_OWNER`. This does
/// not check that the copy is unchanged.
pub fn has_original_digest(copy: &Object) -> bool {
    copy.annotation(annotation::CHECKSUMS).is_some_and(|seal| seal != DIFFERENT && seal != DELETED_BY_OWNER)
}

/// True if the copy is deleted because its owner requested it.
pub fn is_deleted_by_owner(copy: &Object) -> bool {
    copy.annotation(annotation::CHECKSUMS) == Some(DELETED_BY_OWNER)
}

/// Returns true if both versions of a copy are marked as altered by the API server (`is_altered`), and are equal apart from their
/// checksum annotations, so that writing `next` is useless.
pub fn is_altered_as_before(existing: &Object, next: &Object) -> bool {
    let without_checksums = |copy: &Object| {
        let mut copy = copy.clone();
        copy.metadata.annotations.get_or_insert_default().remove(annotation::CHECKSUMS);
        copy
    };
    is_altered(existing) && is_altered(next) && without_checksums(existing) == without_checksums(next)
}

fn write_entries<'a>(entries: impl Iterator<Item = (&'a String, &'a String)>, text: &mut String) {
    for (name, value) in entries {
        write_text(name, text);
        write_text(value, text);
    }
    write_text("", text);
}

fn write_field(name: &str, object: &Object, text: &mut String) {
    write_text(name, text);
    go_json::write(object.field(name).unwrap_or(&Value::Null), text);
}

fn write_text(part: &str, text: &mut String) {
    text.push_str(&part.len().to_string());
    text.push(':');
    text.push_str(part);
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object() -> Object {
        serde_json::from_value(json!({
            "metadata": {"name": "a", "namespace": "n", "labels": {"x": "y"}, "annotations": {"note": "1"}},
            "spec": {"project": "p", "n": 1}, "status": {"health": "good"},
        }))
        .unwrap()
    }

    #[test]
    fn checksum_is_valid_until_copy_changes() {
        let owner = Digest::of(&[b"owner"]);
        let mut copy = object();
        write_checksums(Kind::Application, Scope::Spec, &mut copy, owner);
        assert_eq!(original_digest(Kind::Application, Scope::Spec, &copy), Some(owner));
        assert!(!is_deleted_by_owner(&copy));
        let mut ended = copy.clone();
        mark_deleted_by_owner(&mut ended);
        assert!(
            is_deleted_by_owner(&ended) && original_digest(Kind::Application, Scope::Spec, &ended).is_none()
        );

        let mut looked_at = copy.clone();
        looked_at.annotate(annotation::REFRESH, "hard");
        looked_at.set_field("status", None);
        looked_at.metadata.resource_version = Some("9".into());
        assert_eq!(
            original_digest(Kind::Application, Scope::Spec, &looked_at),
            Some(owner),
            "nothing declared changed"
        );

        let mut edited = copy.clone();
        edited.set_field("spec", Some(json!({"project": "q", "n": 1})));
        assert_eq!(original_digest(Kind::Application, Scope::Spec, &edited), None);
        let mut relabelled = copy;
        relabelled.metadata.labels = None;
        assert_eq!(original_digest(Kind::Application, Scope::Spec, &relabelled), None);
    }

    #[test]
    fn label_moved_to_annotation_changes_digest() {
        let labelled: Object = serde_json::from_value(json!({"metadata": {"labels": {"a": "b"}}})).unwrap();
        let annotated: Object =
            serde_json::from_value(json!({"metadata": {"annotations": {"a": "b"}}})).unwrap();
        assert_ne!(
            digest(Kind::Application, Scope::Spec, &labelled),
            digest(Kind::Application, Scope::Spec, &annotated)
        );
    }

    #[test]
    fn empty_and_absent_fields_have_same_digest() {
        let empty: Object =
            serde_json::from_value(json!({"metadata": {"labels": {}, "annotations": {}, "finalizers": []}}))
                .unwrap();
        let absent: Object = serde_json::from_value(json!({"metadata": {}})).unwrap();
        assert_eq!(
            digest(Kind::Application, Scope::Whole, &empty),
            digest(Kind::Application, Scope::Whole, &absent)
        );
    }

    #[test]
    fn invalid_digest_is_refused() {
        for bad in ["", "0", "+0000000000000000000000000000000", "zz", &"0".repeat(33)] {
            assert_eq!(bad.parse::<Digest>(), Err(InvalidDigest), "{bad:?}");
        }
        let digest = Digest(7);
        assert_eq!(digest.to_string().parse(), Ok(digest));
    }
}
