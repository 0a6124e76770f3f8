//! The rules of `docs/src/sync-rules.md`, as decisions about one object.

use std::sync::Arc;

use serde_json::json;
use tiphys_model::SourceUid;

use super::*;
use crate::sync::resync::digest::Digest;

const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";
const BACKGROUND: &str = "resources-finalizer.argocd.argoproj.io/background";
const HOOK: &str = "pre-delete-finalizer.argocd.argoproj.io";
/// The finalizer of another operator.
const FOREIGN: &str = "dns.example.com/records";

const BEFORE: &str = "2026-01-01T11:59:59Z";
/// When the deletion of an object begins; see [`Edit::deleting`].
const BEGAN: &str = "2026-01-01T12:00:00Z";
const AFTER: &str = "2026-01-01T12:00:01Z";

/// The side that holds copies of one kind, with its settings.
#[derive(Clone, Copy, Debug)]
struct Holder {
    kind: Kind,
    scope: Scope,
    mismatch: MismatchPolicy,
    adoption: AdoptionPolicy,
    /// True if one of the holder's own Applications names the AppProject.
    is_used: bool,
}

/// The cluster of a managed agent with default flags.
const CLUSTER: Holder = Holder {
    kind: Kind::Application,
    scope: Scope::Spec,
    mismatch: MismatchPolicy::Recreate,
    adoption: AdoptionPolicy::Always,
    is_used: false,
};
/// The control plane, as the holder of an autonomous agent's copies.
const CONTROL_PLANE: Holder = Holder { scope: Scope::Whole, ..CLUSTER };

impl Holder {
    fn decide(self, existing: Option<&Object>, wanted: Option<&Desired>) -> Decision {
        let policy = Policy { mismatch: self.mismatch, adoption: self.adoption };
        decide(self.kind, self.scope, existing, wanted, policy, &|| self.is_used)
    }

    fn on_state(self, existing: &Object, wanted: &Object) -> Decision {
        self.decide(Some(existing), Some(&present(wanted)))
    }

    fn on_deletion(self, existing: &Object, deletion: Deletion) -> Decision {
        self.decide(Some(existing), Some(&Desired::Absent(deletion)))
    }
}

/// Derives the objects of a test from each other.
trait Edit {
    fn with_annotation(&self, key: &str, value: &str) -> Self;
    fn with_field(&self, name: &str, value: Value) -> Self;
    fn with_finalizers(&self, finalizers: &[&str]) -> Self;
    fn with_checksums(&self, holder: Holder, original: Digest) -> Self;
    /// Returns the copy as an earlier release wrote it, which copied the finalizers of all operators.
    fn of_earlier_release(&self) -> Self;
    /// Returns the copy with a backup of the cluster's `own` object, which it has replaced.
    fn adopting(&self, kind: Kind, own: &Self) -> Self;
    fn deleting(&self) -> Self;
}

impl Edit for Object {
    fn with_annotation(&self, key: &str, value: &str) -> Self {
        let mut next = self.clone();
        next.annotate(key, value);
        next
    }

    fn with_field(&self, name: &str, value: Value) -> Self {
        let mut next = self.clone();
        next.set_field(name, Some(value));
        next
    }

    fn with_finalizers(&self, finalizers: &[&str]) -> Self {
        let mut next = self.clone();
        next.metadata.finalizers = (!finalizers.is_empty()).then(|| strings(finalizers));
        next
    }

    fn with_checksums(&self, holder: Holder, original: Digest) -> Self {
        let mut next = self.clone();
        digest::write_checksums(holder.kind, holder.scope, &mut next, original);
        next
    }

    fn of_earlier_release(&self) -> Self {
        let own = digest::digest_with_all_finalizers(Kind::Application, self);
        self.with_annotation(annotation::CHECKSUMS, &format!("{}.{own}", Digest(7)))
    }

    fn adopting(&self, kind: Kind, own: &Self) -> Self {
        written(backup::add_backup(kind, replace(self), Some(own), BEFORE.parse().unwrap()))
    }

    fn deleting(&self) -> Self {
        let mut next = self.clone();
        next.metadata.deletion_timestamp = serde_json::from_value(json!(BEGAN)).unwrap();
        next
    }
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

/// Returns an object that is not a copy.
fn own() -> Object {
    serde_json::from_value(json!({"metadata": {"name": "shop", "namespace": "argocd"}})).unwrap()
}

/// Returns a copy of the original with this UID.
fn copy_of(uid: &str) -> Object {
    own().with_annotation(annotation::SOURCE_UID, uid)
}

fn spec(path: &str) -> Value {
    json!({"source": {"path": path}})
}

fn present(wanted: &Object) -> Desired {
    Desired::Present(Arc::new(wanted.clone()))
}

/// Returns the deletion of the original with this UID, which had these cascade finalizers.
fn deletion_of(uid: &str, cascade: &[&str]) -> Deletion {
    Deletion { cascade: strings(cascade), ..Deletion::keeping_workload(SourceUid(uid.to_owned())) }
}

fn replace(next: &Object) -> Decision {
    Decision::Replace(Box::new(next.clone()))
}

fn replace_then_delete(last: &Object) -> Decision {
    Decision::ReplaceThenDelete(Box::new(last.clone()))
}

/// Returns the object that an update writes.
#[track_caller]
fn written(decision: Decision) -> Object {
    let Decision::Replace(next) = decision else { panic!("this is no update: {decision:?}") };
    *next
}

#[test]
fn copy_is_written_only_if_it_differs_from_a_reported_state() {
    let copy = copy_of("a").with_field("spec", spec("new"));
    let outdated = copy.with_field("spec", spec("old"));
    for (case, existing, wanted, expected) in [
        ("missing", None, Some(present(&copy)), Decision::Create(Box::new(copy.clone()))),
        ("outdated", Some(&outdated), Some(present(&copy)), replace(&copy)),
        ("up to date", Some(&copy), Some(present(&copy)), Decision::Nothing),
        ("not reported", Some(&copy), None, Decision::Nothing),
        ("already gone", None, Some(Desired::Absent(deletion_of("a", &[]))), Decision::Nothing),
    ] {
        for holder in [CLUSTER, CONTROL_PLANE] {
            assert_eq!(holder.decide(existing, wanted.as_ref()), expected, "{case} in {:?}", holder.scope);
        }
    }
}

#[test]
fn adoption_follows_annotation_then_policy() {
    use AdoptionPolicy::{Always, Never};
    let annotated = |policy| own().with_annotation(annotation::ADOPTION_POLICY, policy);
    let wanted = copy_of("a").with_annotation("note", "new");
    for (kind, existing, adoption, expected) in [
        (Kind::Application, own(), Always, replace(&wanted)),
        (Kind::Application, own(), Never, Decision::Nothing),
        (Kind::Application, annotated("always"), Never, replace(&wanted)),
        (Kind::Application, annotated("never"), Always, Decision::Nothing),
        (Kind::Application, annotated("Never"), Always, Decision::Nothing),
        (Kind::Application, annotated("mistyped"), Never, Decision::Nothing),
        // A copy needs no adoption.
        (Kind::Application, copy_of("a"), Never, replace(&wanted)),
        // This kind is never adopted.
        (Kind::FleetKeys, annotated("always"), Always, Decision::Nothing),
    ] {
        let holder = Holder { kind, adoption, ..CLUSTER };
        assert_eq!(holder.on_state(&existing, &wanted), expected, "{holder:?} {existing:?}");
    }
}

#[test]
fn argo_cd_configmap_is_merged_but_never_created_or_deleted() {
    let holder = Holder { kind: Kind::KnownHosts, ..CLUSTER };
    let existing = own().with_field("data", json!({"ssh_known_hosts": "ours\n"}));
    let wanted = copy_of("a").with_field("data", json!({"ssh_known_hosts": "theirs\n"}));
    let merged = written(holder.on_state(&existing, &wanted));
    assert_eq!(merged.field("data"), Some(&json!({"ssh_known_hosts": "ours\ntheirs\n"})));

    let refusing = Holder { adoption: AdoptionPolicy::Never, ..holder };
    assert_eq!(refusing.on_state(&existing, &wanted), Decision::Nothing);
    assert_eq!(holder.decide(None, Some(&present(&wanted))), Decision::Nothing);
    assert_eq!(holder.on_deletion(&merged, deletion_of("a", &[])), Decision::Nothing);
}

#[test]
fn mismatch_follows_annotation_then_policy() {
    use MismatchPolicy::{Recreate, Upsert};
    let existing = copy_of("old").with_field("spec", spec("old"));
    let plain = copy_of("new").with_field("spec", spec("new"));
    let upsert = plain.with_annotation(annotation::MISMATCH_POLICY, "upsert");
    let recreate = plain.with_annotation(annotation::MISMATCH_POLICY, "recreate");
    let capitalised = plain.with_annotation(annotation::MISMATCH_POLICY, "Upsert");
    for (mismatch, wanted, expected) in [
        (Recreate, &plain, Decision::Delete),
        (Upsert, &plain, replace(&plain)),
        (Recreate, &upsert, replace(&upsert)),
        (Recreate, &capitalised, replace(&capitalised)),
        (Upsert, &recreate, Decision::Delete),
    ] {
        let holder = Holder { mismatch, ..CLUSTER };
        assert_eq!(holder.on_state(&existing, wanted), expected, "{mismatch:?} {wanted:?}");
    }
}

#[test]
fn copy_is_recreated_only_for_new_original_with_other_spec() {
    let from = |copy: &Object, principal| copy.with_annotation(annotation::PRINCIPAL_UID, principal);
    let old = copy_of("old").with_field("spec", spec("old"));
    let new = copy_of("new").with_field("spec", spec("new"));
    for (case, existing, wanted, is_recreated) in [
        ("same control plane", from(&old, "x"), from(&new, "x"), true),
        ("the control plane names no identity", from(&old, "x"), new.clone(), true),
        ("another control plane", from(&old, "x"), from(&new, "y"), false),
        ("the copy is from before identities", old.clone(), from(&new, "x"), false),
        ("same original", old.clone(), old.with_field("spec", spec("new")), false),
        ("same spec", old, new.with_field("spec", spec("old")), false),
    ] {
        let expected = if is_recreated { Decision::Delete } else { replace(&wanted) };
        assert_eq!(CLUSTER.on_state(&existing, &wanted), expected, "{case}");
    }
}

#[test]
fn fleet_keys_of_new_original_are_updated_in_place() {
    let existing = copy_of("old").with_field("data", json!({"kept": "1"}));
    let wanted = copy_of("new").with_field("data", json!({"kept": "1", "added": "2"}));
    assert_eq!(Holder { kind: Kind::FleetKeys, ..CLUSTER }.on_state(&existing, &wanted), replace(&wanted));
}

#[test]
fn recreation_keeps_the_workload() {
    let existing = copy_of("old").with_field("spec", spec("old")).with_finalizers(&[CASCADE, HOOK, FOREIGN]);
    let wanted = copy_of("new").with_field("spec", spec("new"));
    let last = existing.with_finalizers(&[FOREIGN]);
    assert_eq!(CLUSTER.on_state(&existing, &wanted), replace_then_delete(&last));
    assert_eq!(CLUSTER.on_state(&last, &wanted), Decision::Delete);
}

#[test]
fn project_that_cluster_would_keep_is_not_recreated() {
    let existing = copy_of("old").with_field("spec", json!({"description": "old"}));
    let wanted = copy_of("new").with_field("spec", json!({"description": "new"}));
    let noted = existing.with_annotation(annotation::CHECKSUMS, "ended");
    for (side, is_used, expected) in [
        (CLUSTER, false, Decision::Delete),
        (CLUSTER, true, replace(&wanted)),
        // The control plane never keeps a copy as its own.
        (CONTROL_PLANE, true, replace_then_delete(&noted)),
    ] {
        let holder = Holder { kind: Kind::AppProject, is_used, ..side };
        assert_eq!(holder.on_state(&existing, &wanted), expected, "{holder:?}");
    }
}

#[test]
fn own_project_takes_precedence_over_one_that_owner_closed() {
    let holder = Holder { kind: Kind::AppProject, ..CLUSTER };
    let project = |spec| copy_of("a").with_field("spec", spec).with_checksums(holder, Digest(7));
    let open = project(json!({"destinations": [{"name": "in-cluster"}]}));
    let excluding = project(json!({"destinations": []}));
    let deleted = project(closed_project::deleted());
    let local = own().with_field("spec", json!({"sourceRepos": ["*"]}));
    let adopted = open.adopting(Kind::AppProject, &local);
    for (case, wanted, is_kept) in [
        ("it excludes the cluster", &excluding, true),
        ("it was deleted", &deleted, true),
        ("it allows the cluster", &open, false),
        ("it has no list of destinations", &project(json!({})), false),
        ("the API server dropped a restriction", &deleted.with_checksums(holder, Digest::default()), false),
        ("it was edited on the cluster", &deleted.with_annotation(annotation::CHECKSUMS, "broken"), false),
    ] {
        assert_eq!(keeps_own_project(Some(&local), wanted), is_kept, "{case}");
        assert_eq!(keeps_own_project(Some(&adopted), wanted), is_kept, "{case}, after an adoption");
        assert!(!keeps_own_project(Some(&open), wanted), "{case}, without an own project");
        assert!(!keeps_own_project(None, wanted), "{case}, without any project");
    }
}

#[test]
fn own_project_that_takes_precedence_is_left_or_restored() {
    let holder = Holder { kind: Kind::AppProject, is_used: true, ..CLUSTER };
    let local = own().with_field("spec", json!({"sourceRepos": ["*"]}));
    let adopted = copy_of("a").with_field("spec", json!({})).adopting(Kind::AppProject, &local);
    let excluding = copy_of("a").with_field("spec", json!({"destinations": []}));
    let excluding = excluding.with_checksums(holder, Digest(7));
    assert_eq!(holder.on_state(&local, &excluding), Decision::Nothing);
    assert_eq!(holder.on_state(&adopted, &excluding), replace(&local));
}

#[test]
fn update_keeps_only_requests_and_controller_state_of_copy() {
    let kept = |copy: &Object| {
        copy.with_annotation(annotation::REFRESH, "hard").with_annotation(annotation::NOTIFIED, "sent")
    };
    let mut existing = kept(&copy_of("a")).with_annotation("note", "edited").with_annotation("added", "here");
    existing.metadata.labels = Some([("added".to_owned(), "here".to_owned())].into());
    let mut wanted = copy_of("a").with_annotation("note", "declared");
    wanted.metadata.labels = Some([("team".to_owned(), "shop".to_owned())].into());
    assert_eq!(CLUSTER.on_state(&existing, &wanted), replace(&kept(&wanted)));
}

#[test]
fn update_takes_status_from_the_cluster() {
    let existing = copy_of("a").with_field("status", json!({"sourceType": "Helm"}));
    let wanted = copy_of("a").with_field("status", json!({"sourceType": "Kustomize"}));
    assert_eq!(CLUSTER.on_state(&existing, &wanted), Decision::Nothing);
    assert_eq!(CONTROL_PLANE.on_state(&existing, &wanted), replace(&wanted));
}

#[test]
fn update_on_cluster_detaches_copy_from_applicationset() {
    let wanted = copy_of("a");
    let mut existing = wanted.clone();
    let owner =
        json!({"apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet", "name": "s", "uid": "s"});
    existing.metadata.owner_references = serde_json::from_value(json!([owner])).unwrap();
    assert_eq!(CLUSTER.on_state(&existing, &wanted), replace(&wanted));
    assert_eq!(CONTROL_PLANE.on_state(&existing, &wanted), Decision::Nothing);
}

#[test]
fn update_keeps_later_approval_only_at_control_plane() {
    let approved = |time| copy_of("a").with_annotation(annotation::DELETION_APPROVED, time);
    for (holder, of_copy, of_owner, expected) in [
        (CONTROL_PLANE, AFTER, BEFORE, Decision::Nothing),
        (CONTROL_PLANE, BEFORE, AFTER, replace(&approved(AFTER))),
        (CLUSTER, AFTER, BEFORE, replace(&approved(BEFORE))),
    ] {
        assert_eq!(
            holder.on_state(&approved(of_copy), &approved(of_owner)),
            expected,
            "{holder:?} {of_copy}"
        );
    }
}

#[test]
fn approval_does_not_pass_to_a_new_original() {
    let approved = copy_of("a").with_annotation(annotation::DELETION_APPROVED, AFTER);
    assert_eq!(CONTROL_PLANE.on_state(&approved, &copy_of("b")), replace(&copy_of("b")));
}

#[test]
fn update_takes_cascade_from_owner_and_keeps_local_ones() {
    let with = |finalizers: &[&str]| copy_of("a").with_finalizers(finalizers);
    for (holder, existing, wanted, expected) in [
        (CLUSTER, with(&[]), with(&[CASCADE, FOREIGN]), replace(&with(&[CASCADE]))),
        (CLUSTER, with(&[CASCADE]), with(&[]), replace(&with(&[]))),
        (CLUSTER, with(&[CASCADE]), with(&[BACKGROUND]), replace(&with(&[BACKGROUND]))),
        (CLUSTER, with(&[HOOK, FOREIGN]), with(&[CASCADE]), replace(&with(&[CASCADE, HOOK, FOREIGN]))),
        // Another order is no reason to write.
        (CLUSTER, with(&[FOREIGN, CASCADE]), with(&[CASCADE]), Decision::Nothing),
        // Nothing would remove the finalizers of other operators from these copies.
        (CONTROL_PLANE, with(&[HOOK, FOREIGN]), with(&[]), replace(&with(&[HOOK]))),
        (CLUSTER, with(&[HOOK, FOREIGN]).of_earlier_release(), with(&[]), replace(&with(&[HOOK]))),
    ] {
        assert_eq!(holder.on_state(&existing, &wanted), expected, "{:?} {existing:?}", holder.scope);
    }
}

/// Returns a copy as a managed agent writes it.
fn as_written(uid: &str, path: &str, finalizers: &[&str]) -> Object {
    copy_of(uid).with_field("spec", spec(path)).with_finalizers(finalizers).with_checksums(CLUSTER, Digest(7))
}

#[test]
fn cascade_that_user_removed_from_copy_is_not_restored() {
    let wanted = as_written("a", "first", &[CASCADE]);
    let existing = wanted.with_finalizers(&[HOOK]);
    assert_eq!(CLUSTER.on_state(&existing, &wanted), Decision::Nothing);

    let edited = existing.with_field("spec", spec("local"));
    assert_eq!(CLUSTER.on_state(&edited, &wanted), replace(&existing));

    let changed = as_written("a", "second", &[CASCADE]);
    let updated = changed.with_finalizers(&[HOOK]);
    assert_eq!(CLUSTER.on_state(&existing, &changed), replace(&updated));
    assert_eq!(CLUSTER.on_state(&updated, &changed), Decision::Nothing);
}

#[test]
fn copy_gets_cascade_that_no_user_removed() {
    let wanted = as_written("a", "first", &[CASCADE]);
    let without = as_written("a", "first", &[]);
    let held = held_spec::hold(&without, spec("earlier"));
    let of_earlier_original = as_written("old", "first", &[CASCADE]).with_finalizers(&[]);
    let with_other_policy = wanted.with_finalizers(&[BACKGROUND]);
    for existing in [without, held, of_earlier_original, with_other_policy] {
        assert_eq!(CLUSTER.on_state(&existing, &wanted), replace(&wanted), "{existing:?}");
    }

    // The finalizer of an AppProject deletes no workload.
    let projects = Holder { kind: Kind::AppProject, ..CLUSTER };
    let wanted = copy_of("a").with_finalizers(&[CASCADE]).with_checksums(projects, Digest(7));
    assert_eq!(projects.on_state(&wanted.with_finalizers(&[]), &wanted), replace(&wanted));
}

#[test]
fn copy_being_deleted_is_awaited_before_the_next() {
    let existing = copy_of("old").with_finalizers(&[CASCADE]).deleting();
    let wanted = copy_of("new").with_field("spec", spec("new"));
    assert_eq!(CLUSTER.on_state(&existing, &wanted), Decision::Nothing);
    // A copy at the control plane has no workload that its finalizers would have to delete.
    let unblocked = replace(&existing.with_finalizers(&[]));
    assert_eq!(CONTROL_PLANE.on_state(&existing, &wanted), unblocked);
    assert_eq!(CONTROL_PLANE.on_deletion(&existing, deletion_of("old", &[])), unblocked);
}

#[test]
fn deletion_spares_objects_that_are_not_its_copy() {
    for existing in [own(), copy_of("newer")] {
        for holder in [CLUSTER, CONTROL_PLANE] {
            let decision = holder.on_deletion(&existing, deletion_of("a", &[CASCADE]));
            assert_eq!(decision, Decision::Nothing, "{:?} {existing:?}", holder.scope);
        }
    }
}

#[test]
fn deletion_gives_copy_the_cascade_of_its_original() {
    let with = |finalizers: &[&str]| copy_of("a").with_finalizers(finalizers);
    for (existing, cascade, expected) in [
        (with(&[CASCADE]), &[CASCADE][..], Decision::Delete),
        (with(&[]), &[], Decision::Delete),
        (with(&[]), &[CASCADE], replace_then_delete(&with(&[CASCADE]))),
        (with(&[CASCADE]), &[], replace_then_delete(&with(&[]))),
        (with(&[CASCADE]), &[BACKGROUND], replace_then_delete(&with(&[BACKGROUND]))),
        (with(&[HOOK, CASCADE, FOREIGN]), &[CASCADE], Decision::Delete),
        (with(&[HOOK, CASCADE, FOREIGN]), &[], replace_then_delete(&with(&[HOOK, FOREIGN]))),
    ] {
        let decision = CLUSTER.on_deletion(&existing, deletion_of("a", cascade));
        assert_eq!(decision, expected, "{:?} {cascade:?}", existing.metadata.finalizers);
    }
}

#[test]
fn running_deletion_can_lose_its_cascade_but_gain_none() {
    let with = |finalizers: &[&str]| copy_of("a").with_finalizers(finalizers).deleting();
    for (existing, cascade, expected) in [
        (with(&[CASCADE, HOOK]), &[CASCADE][..], Decision::Nothing),
        (with(&[CASCADE, HOOK]), &[BACKGROUND], Decision::Nothing),
        (with(&[HOOK]), &[CASCADE], Decision::Nothing),
        (with(&[CASCADE, HOOK]), &[], replace(&with(&[HOOK]))),
    ] {
        let decision = CLUSTER.on_deletion(&existing, deletion_of("a", cascade));
        assert_eq!(decision, expected, "{:?} {cascade:?}", existing.metadata.finalizers);
    }
}

#[test]
fn released_copy_is_deleted_without_workload_and_hooks() {
    let existing = copy_of("a").with_finalizers(&[CASCADE, HOOK, FOREIGN]);
    let released = Deletion { released: true, ..deletion_of("a", &[CASCADE]) };
    let last = existing.with_finalizers(&[FOREIGN]);
    assert_eq!(CLUSTER.on_deletion(&existing, released), replace_then_delete(&last));
}

#[test]
fn abandoned_deletion_loses_its_hooks_once_it_runs() {
    let with = |finalizers: &[&str]| copy_of("a").with_finalizers(finalizers);
    let abandoned = Deletion { is_abandoned: true, ..deletion_of("a", &[]) };
    let existing = with(&[CASCADE, HOOK, FOREIGN]);
    assert_eq!(
        CLUSTER.on_deletion(&existing, abandoned.clone()),
        replace_then_delete(&with(&[HOOK, FOREIGN]))
    );
    assert_eq!(CLUSTER.on_deletion(&existing.deleting(), abandoned), replace(&with(&[FOREIGN]).deleting()));
}

#[test]
fn deletion_removes_finalizers_that_earlier_release_copied() {
    let existing = copy_of("a").with_finalizers(&[CASCADE, FOREIGN]).of_earlier_release();
    let last = existing.with_finalizers(&[CASCADE]);
    assert_eq!(CLUSTER.on_deletion(&existing, deletion_of("a", &[CASCADE])), replace_then_delete(&last));
}

#[test]
fn deleted_project_keeps_its_finalizer() {
    let holder = Holder { kind: Kind::AppProject, ..CLUSTER };
    let existing = copy_of("a").with_finalizers(&[CASCADE]);
    assert_eq!(holder.on_deletion(&existing, deletion_of("a", &[])), Decision::Delete);
}

#[test]
fn deletion_restores_the_object_that_copy_replaced() {
    let local = own().with_field("spec", spec("ours"));
    let adopted = copy_of("a").with_field("spec", spec("theirs")).adopting(Kind::Application, &local);
    assert_eq!(CLUSTER.on_deletion(&adopted, deletion_of("a", &[CASCADE])), replace(&local));
}

#[test]
fn deletion_at_control_plane_is_noted_in_copy_first() {
    let existing = copy_of("a");
    let noted = existing.with_annotation(annotation::CHECKSUMS, "ended");
    let deletion = deletion_of("a", &[CASCADE]);
    assert_eq!(CONTROL_PLANE.on_deletion(&existing, deletion.clone()), replace_then_delete(&noted));
    assert_eq!(CONTROL_PLANE.on_deletion(&noted, deletion), Decision::Delete);
}

#[test]
fn running_deletion_passes_to_another_control_plane() {
    let copy = |uid, principal| copy_of(uid).with_annotation(annotation::PRINCIPAL_UID, principal).deleting();
    let deletion = Deletion { principal: Some("standby".to_owned()), ..deletion_of("b", &[]) };
    assert_eq!(CLUSTER.on_deletion(&copy("a", "primary"), deletion), replace(&copy("b", "standby")));
}

#[test]
fn running_deletion_follows_last_spec_and_skip_reconcile() {
    let old = copy_of("a").with_field("spec", spec("old")).deleting();
    let last = old.with_field("spec", spec("last"));
    let halted = last.with_annotation(annotation::SKIP_RECONCILE, "true");
    let going_on = Deletion { spec: Some(spec("last")), ..deletion_of("a", &[]) };
    let halting = Deletion { skip_reconcile: Some("true".to_owned()), ..going_on.clone() };
    assert_eq!(CLUSTER.on_deletion(&old, halting), replace(&halted));
    assert_eq!(CLUSTER.on_deletion(&halted, going_on), replace(&last));
}

#[test]
fn approval_reaches_copy_once_its_deletion_began() {
    let approved = Deletion { approved: true, ..deletion_of("a", &[]) };
    let deleting = copy_of("a").deleting();
    assert_eq!(CLUSTER.on_deletion(&copy_of("a"), approved.clone()), Decision::Delete);
    assert!(is_deletion_approved(&written(CLUSTER.on_deletion(&deleting, approved))));
    assert_eq!(CLUSTER.on_deletion(&deleting, deletion_of("a", &[])), Decision::Nothing);
}

#[test]
fn approval_counts_only_from_the_start_of_the_deletion() {
    let approved = |time| own().with_annotation(annotation::DELETION_APPROVED, time);
    for (application, expected) in [
        (approved(AFTER).deleting(), true),
        (approved(BEGAN).deleting(), true),
        (approved(BEFORE).deleting(), false),
        (approved("yes").deleting(), false),
        (approved(AFTER), false),
        (own().deleting(), false),
    ] {
        assert_eq!(is_deletion_approved(&application), expected, "{application:?}");
    }
}

#[test]
fn desired_state_is_known_only_from_a_copy_that_stays() {
    for (scope, existing, is_known) in [
        (Scope::Spec, copy_of("a"), true),
        (Scope::Spec, own(), false),
        (Scope::Spec, copy_of("a").deleting(), false),
        (Scope::Whole, own(), false),
        // A user has deleted this copy, and it comes back.
        (Scope::Whole, copy_of("a").deleting(), true),
    ] {
        let desired = desired_from_copy(Kind::Application, scope, &existing);
        assert_eq!(desired.is_some(), is_known, "{scope:?} {existing:?}");
    }
}

#[test]
fn desired_state_has_only_the_owners_part_of_a_copy() {
    let mut declared = copy_of("a").with_annotation("note", "declared").with_field("spec", spec("shop"));
    declared.metadata.labels = Some([("team".to_owned(), "shop".to_owned())].into());
    let status = json!({"sourceType": "Helm"});
    let mut existing = declared
        .with_finalizers(&[CASCADE])
        .with_field("status", status.clone())
        .with_field("operation", json!({"sync": {}}))
        .with_annotation(annotation::REFRESH, "hard");
    existing.metadata.resource_version = Some("7".to_owned());
    let desired = |scope| desired_from_copy(Kind::Application, scope, &existing);
    assert_eq!(desired(Scope::Spec), Some(declared.with_finalizers(&[CASCADE])));
    assert_eq!(desired(Scope::Whole), Some(declared.with_field("status", status)));
}

#[test]
fn desired_state_from_edited_copy_is_marked_as_different() {
    let unchanged = copy_of("a").with_field("spec", spec("shop")).with_checksums(CLUSTER, Digest(7));
    let edited = unchanged.with_field("spec", spec("edited"));
    let recorded = |existing: &Object| {
        let desired = desired_from_copy(Kind::Application, Scope::Spec, existing).unwrap();
        digest::recorded_original_digest(&desired)
    };
    assert_eq!(recorded(&unchanged), Some(Digest(7)));
    assert_eq!(recorded(&edited), None);
}
