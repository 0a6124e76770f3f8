use std::sync::Arc;

use tiphys_model::{ResourceKey, SourceUid};
use tiphys_rules::sync::mirror::{Deletion, Desired, Mirror};
use tiphys_rules::sync::ownership::{
    AdoptionPolicy, Decision, MismatchPolicy, Policy, decide, desired_from_copy,
};
use tiphys_rules::sync::tracking::Tracking;

use super::*;
use crate::argocd_settings::Polling;

/// Settings of Argo CD.
const DEFAULT: ArgoCdSettings =
    ArgoCdSettings { tracking: Tracking::Annotation, polling: Polling::DEFAULT, refuses_own_url: false };
const POLICY: Policy = Policy { mismatch: MismatchPolicy::Recreate, adoption: AdoptionPolicy::Always };

fn object(value: Value) -> Object {
    serde_json::from_value(value).unwrap()
}

fn original(uid: &str) -> Object {
    object(json!({
        "metadata": {"name": "a", "namespace": "agent", "uid": uid, "resourceVersion": "9", "generation": 3,
            "labels": {"team": "x"}, "ownerReferences": [{"apiVersion": "v1", "kind": "K", "name": "n", "uid": "z"}],
            "annotations": {"kubectl.kubernetes.io/last-applied-configuration": "{}", "note": "kept"}},
        "spec": {"project": "p", "destination": {"server": "https://proxy:9090?agentName=agent", "name": "agent", "namespace": "guests"}},
        "operation": {"sync": {}}, "status": {"health": {"status": "Healthy"}},
    }))
}

fn wanted(uid: &str) -> Desired {
    Desired::Present(Arc::new(to_local(
        Kind::Application,
        &original(uid),
        "argocd",
        (Some("principal"), Some("agent")),
        false,
        &DEFAULT,
    )))
}

/// The object after a write to the API server.
fn stored(decision: Decision) -> Object {
    match decision {
        Decision::Create(object) | Decision::Replace(object) => {
            let mut object = *object;
            object.metadata.uid = Some("local".to_owned());
            object.metadata.resource_version = Some("1".to_owned());
            object
        }
        other => panic!("nothing is written: {other:?}"),
    }
}

fn decide_here(existing: Option<&Object>, wanted: &Desired, policy: Policy) -> Decision {
    decide(Kind::Application, Scope::Spec, existing, Some(wanted), policy, &|| false)
}

#[test]
fn copy_has_local_destination_and_source_uid() {
    let local = to_local(
        Kind::Application,
        &original("u1"),
        "argocd",
        (Some("principal"), Some("agent")),
        false,
        &DEFAULT,
    );
    assert_eq!(
        local.at(&["spec", "destination"]),
        Some(&json!({"server": "https://kubernetes.default.svc", "namespace": "guests"}))
    );
    assert_eq!(local.namespace(), "argocd");
    assert_eq!(local.source_uid(), Some(SourceUid("u1".into())));
    assert_eq!(local.annotation("argocd.argoproj.io/principal-uid"), Some("principal"));
    assert_eq!(local.annotation("note"), Some("kept"));
    assert_eq!(local.annotation(annotation::LAST_APPLIED), None);
    assert_eq!(local.metadata.owner_references, None);
    assert_eq!(local.metadata.uid, None);
    assert_eq!(local.field("status"), None);
    assert_eq!(local.field("operation"), None);
}

#[test]
fn second_decision_after_write_is_nothing() {
    let wanted = wanted("u1");
    let existing = stored(decide_here(None, &wanted, POLICY));
    assert_eq!(decide_here(Some(&existing), &wanted, POLICY), Decision::Nothing);
}

#[test]
fn edited_spec_is_restored_but_status_stays() {
    let wanted = wanted("u1");
    let mut edited = stored(decide_here(None, &wanted, POLICY));
    edited.set_field("status", Some(json!({"sync": {"status": "Synced"}})));
    edited.set_field("operation", Some(json!({"sync": {}})));
    edited.annotate(annotation::REFRESH, "normal");
    assert_eq!(
        decide_here(Some(&edited), &wanted, POLICY),
        Decision::Nothing,
        "the cluster's own fields are its own"
    );
    edited.data["spec"]["project"] = json!("other");
    edited.metadata.labels = None;
    let mended = stored(decide_here(Some(&edited), &wanted, POLICY));
    assert_eq!(mended.at(&["spec", "project"]), Some(&json!("p")));
    assert_eq!(mended.label("team"), Some("x"));
    assert!(mended.field("status").is_some() && mended.field("operation").is_some());
    assert_eq!(mended.annotation(annotation::REFRESH), Some("normal"));
}

#[test]
fn deleted_copy_is_recreated_after_its_deletion_ends() {
    let wanted = wanted("u1");
    assert!(matches!(decide_here(None, &wanted, POLICY), Decision::Create(_)));
    let mut going = serde_json::to_value(stored(decide_here(None, &wanted, POLICY))).unwrap();
    going["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    going["spec"]["project"] = json!("other");
    assert_eq!(decide_here(Some(&object(going)), &wanted, POLICY), Decision::Nothing);
}

#[test]
fn only_copy_with_matching_uid_is_deleted() {
    let existing = stored(decide_here(None, &wanted("u2"), POLICY));
    let gone = |uid: &str| Desired::Absent(Deletion::keeping_workload(SourceUid(uid.into())));
    assert_eq!(decide_here(Some(&existing), &gone("u2"), POLICY), Decision::Delete);
    assert_eq!(decide_here(Some(&existing), &gone("u1"), POLICY), Decision::Nothing);
    let mut strange = existing;
    strange.metadata.annotations = None;
    assert_eq!(decide_here(Some(&strange), &gone("u2"), POLICY), Decision::Nothing, "a stranger was deleted");
    assert_eq!(decide_here(None, &gone("u1"), POLICY), Decision::Nothing);
}

#[test]
fn copy_of_earlier_uid_follows_mismatch_policy() {
    let mut existing = stored(decide_here(None, &wanted("u1"), POLICY));
    let same = stored(decide_here(Some(&existing), &wanted("u2"), POLICY));
    assert_eq!(same.source_uid(), Some(SourceUid("u2".into())), "the same spec needs no new object");
    existing.data["spec"]["project"] = json!("other");
    assert_eq!(decide_here(Some(&existing), &wanted("u2"), POLICY), Decision::Delete);
    let upsert = Policy { mismatch: MismatchPolicy::Upsert, ..POLICY };
    let next = stored(decide_here(Some(&existing), &wanted("u2"), upsert));
    assert_eq!(next.source_uid(), Some(SourceUid("u2".into())));
    let mut annotated = original("u2");
    annotated.annotate(annotation::MISMATCH_POLICY, "upsert");
    let annotated = Desired::Present(Arc::new(to_local(
        Kind::Application,
        &annotated,
        "argocd",
        (Some("principal"), Some("agent")),
        false,
        &DEFAULT,
    )));
    assert!(matches!(decide_here(Some(&existing), &annotated, POLICY), Decision::Replace(_)));
    let other_principal = Desired::Present(Arc::new(to_local(
        Kind::Application,
        &original("u2"),
        "argocd",
        (Some("standby"), Some("agent")),
        false,
        &DEFAULT,
    )));
    assert!(matches!(decide_here(Some(&existing), &other_principal, POLICY), Decision::Replace(_)));
}

#[test]
fn existing_application_follows_adoption_policy() {
    let mut before = stored(decide_here(None, &wanted("u1"), POLICY));
    before.metadata.annotations = None;
    assert!(matches!(decide_here(Some(&before), &wanted("u1"), POLICY), Decision::Replace(_)));
    let never = Policy { adoption: AdoptionPolicy::Never, ..POLICY };
    assert_eq!(decide_here(Some(&before), &wanted("u1"), never), Decision::Nothing);
    before.annotate(annotation::ADOPTION_POLICY, "always");
    assert!(matches!(decide_here(Some(&before), &wanted("u1"), never), Decision::Replace(_)));
    before.annotate(annotation::ADOPTION_POLICY, "never");
    assert_eq!(decide_here(Some(&before), &wanted("u1"), POLICY), Decision::Nothing);
}

#[test]
fn state_assumed_at_start_changes_no_copy() {
    let existing = stored(decide_here(None, &wanted("u1"), POLICY));
    let assumed =
        Desired::Present(Arc::new(desired_from_copy(Kind::Application, Scope::Spec, &existing).unwrap()));
    assert_eq!(decide_here(Some(&existing), &assumed, POLICY), Decision::Nothing);
}

const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";
const PRE_DELETE: &str = "pre-delete-finalizer.argocd.argoproj.io";

fn with_finalizers(mut object: Object, finalizers: &[&str]) -> Object {
    object.metadata.finalizers =
        Some(finalizers.iter().map(|it| (*it).to_owned()).collect()).filter(|it: &Vec<_>| !it.is_empty());
    object
}

fn finalizers_of(object: &Object) -> Vec<&str> {
    object.metadata.finalizers.iter().flatten().map(String::as_str).collect()
}

fn deleting(object: &Object) -> Object {
    let mut value = serde_json::to_value(object).unwrap();
    value["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    serde_json::from_value(value).unwrap()
}

/// The copy just before it is deleted, with the finalizers that the original's deletion asks for.
fn before_deletion(copy: &Object, ending: &Deletion) -> Object {
    let wanted = Desired::Absent(ending.clone());
    match decide_here(Some(copy), &wanted, POLICY) {
        Decision::Delete => copy.clone(),
        Decision::ReplaceThenDelete(next) => {
            assert_eq!(decide_here(Some(&next), &wanted, POLICY), Decision::Delete, "it is written once");
            *next
        }
        other => panic!("the copy is not deleted: {other:?}"),
    }
}

#[test]
fn deleted_copy_gets_cascade_of_its_original() {
    let copy = stored(decide_here(None, &wanted("u1"), POLICY));
    let gone = Deletion::keeping_workload(SourceUid("u1".into()));
    let cascading = Deletion { cascade: vec![CASCADE.into()], ..gone.clone() };
    for before in [vec![], vec![CASCADE], vec!["resources-finalizer.argocd.argoproj.io/background"]] {
        let copy = with_finalizers(copy.clone(), &before);
        assert_eq!(finalizers_of(&before_deletion(&copy, &gone)), Vec::<&str>::new(), "{before:?}");
        assert_eq!(finalizers_of(&before_deletion(&copy, &cascading)), [CASCADE], "{before:?}");
    }
    // Hooks run in both cases, and finalizers of other operators are kept.
    let copy = with_finalizers(copy, &[PRE_DELETE, "dns.example.com/records", CASCADE]);
    assert_eq!(finalizers_of(&before_deletion(&copy, &gone)), [PRE_DELETE, "dns.example.com/records"]);
    let released = Deletion { released: true, ..gone };
    assert_eq!(finalizers_of(&before_deletion(&copy, &released)), ["dns.example.com/records"]);
}

#[test]
fn deleting_copy_follows_changes_of_its_original() {
    let copy = stored(decide_here(None, &wanted("u1"), POLICY));
    let copy = deleting(&with_finalizers(copy, &[CASCADE, PRE_DELETE]));
    let mut ending =
        Deletion { cascade: vec![CASCADE.into()], ..Deletion::keeping_workload(SourceUid("u1".into())) };
    let decide_end =
        |copy: &Object, ending: &Deletion| decide_here(Some(copy), &Desired::Absent(ending.clone()), POLICY);
    assert_eq!(decide_end(&copy, &ending), Decision::Nothing);
    ending.approved = true;
    let Decision::Replace(approved) = decide_end(&copy, &ending) else {
        panic!("the approval does not arrive")
    };
    assert_eq!(approved.annotation(annotation::DELETION_APPROVED), Some("2026-01-01T00:00:00Z"));
    // The hook has run. API servers accept no new finalizers on an object that is being deleted.
    let hooked = with_finalizers((*approved).clone(), &[]);
    assert_eq!(decide_end(&hooked, &ending), Decision::Nothing);
    // The original's spec was changed before its deletion, or the copy's since.
    ending.spec = Some(json!({"syncPolicy": {"syncOptions": ["Delete=confirm"]}}));
    let Decision::Replace(changed) = decide_end(&approved, &ending) else {
        panic!("the copy is deleted by another spec than the original's")
    };
    assert_eq!(changed.field("spec"), ending.spec.as_ref());
    assert_eq!(decide_end(&changed, &ending), Decision::Nothing);
    ending.spec = None;
    // A user removed the finalizer from the original to keep the workload.
    ending.cascade.clear();
    let Decision::Replace(kept) = decide_end(&approved, &ending) else { panic!("the resources are deleted") };
    assert_eq!(finalizers_of(&kept), [PRE_DELETE]);
}

#[test]
fn deletion_continues_under_another_control_plane() {
    let mut copy = with_finalizers(stored(decide_here(None, &wanted("u1"), POLICY)), &[CASCADE]);
    copy.annotate(annotation::PRINCIPAL_UID, "one");
    let began = deleting(&copy);
    let ending = Deletion {
        cascade: vec![CASCADE.into()],
        principal: Some("other".into()),
        ..Deletion::keeping_workload(SourceUid("u2".into()))
    };
    let mut mirror = Mirror::default();
    let key = ResourceKey::new(Kind::Application, "argocd", "guestbook");
    mirror.accept(key.clone(), Desired::Present(Arc::new(copy.clone())));
    mirror.accept(key.clone(), Desired::Absent(ending.clone()));
    let decide_now =
        |copy: &Object| decide_here(Some(copy), &mirror.desired_for(&key, Some(copy)).unwrap(), POLICY);
    let Decision::Replace(followed) = decide_now(&began) else {
        panic!("the copy keeps its earlier original")
    };
    assert_eq!(followed.source_uid(), Some(ending.uid.clone()));
    assert_eq!(finalizers_of(&followed), [CASCADE]);
    assert_eq!(decide_now(&followed), Decision::Nothing);
    assert!(!ending.is_about(&copy), "a copy whose deletion nobody has seen");
}

#[test]
fn foreign_finalizers_on_copy_are_kept() {
    let mut original = with_finalizers(original("u1"), &["dns.example.com/records", CASCADE]);
    let sent = |original: &Object| {
        let local = to_local(
            Kind::Application,
            original,
            "argocd",
            (Some("principal"), Some("agent")),
            false,
            &DEFAULT,
        );
        Desired::Present(Arc::new(local))
    };
    let copy = stored(decide_here(None, &sent(&original), POLICY));
    assert_eq!(finalizers_of(&copy), [CASCADE]);
    let copy = with_finalizers(copy, &[PRE_DELETE, CASCADE, "backup.example.com/volumes"]);
    assert_eq!(
        decide_here(Some(&copy), &sent(&original), POLICY),
        Decision::Nothing,
        "it is undone for ever"
    );
    original.metadata.finalizers = None;
    let next = stored(decide_here(Some(&copy), &sent(&original), POLICY));
    assert_eq!(finalizers_of(&next), [PRE_DELETE, "backup.example.com/volumes"]);
}

#[test]
fn replaced_copy_keeps_its_workload() {
    let mut copy = with_finalizers(stored(decide_here(None, &wanted("u1"), POLICY)), &[CASCADE, PRE_DELETE]);
    copy.data["spec"]["project"] = json!("other");
    let Decision::ReplaceThenDelete(next) = decide_here(Some(&copy), &wanted("u2"), POLICY) else {
        panic!("the old copy takes the workload along")
    };
    assert_eq!(finalizers_of(&next), Vec::<&str>::new());
    assert_eq!(decide_here(Some(&next), &wanted("u2"), POLICY), Decision::Delete);
}

#[test]
fn finalizers_copied_by_earlier_release_are_removed() {
    let mut copy = stored(decide_here(None, &wanted("u1"), POLICY));
    copy = with_finalizers(copy, &["dns.example.com/records"]);
    // Checksums of that release covered all finalizers except those of post-delete hooks.
    let as_whole = digest::digest(Kind::Application, Scope::Whole, &copy);
    let mut sealed = copy.clone();
    sealed.annotate(
        annotation::CHECKSUMS,
        format!("{as_whole}.{}", digest::digest_with_all_finalizers(Kind::Application, &copy)),
    );
    let next = stored(decide_here(Some(&sealed), &wanted("u1"), POLICY));
    assert_eq!(finalizers_of(&next), Vec::<&str>::new());
    assert!(
        before_deletion(&sealed, &Deletion::keeping_workload(SourceUid("u1".into())))
            .metadata
            .finalizers
            .is_none()
    );
}

/// A copy of an Application as earlier releases wrote it.
fn former_copy() -> Object {
    let mut copy = stored(decide_here(None, &wanted("u1"), POLICY));
    let owner = digest::original_digest(Kind::Application, Scope::Spec, &copy).unwrap();
    copy.data["spec"]["destination"] = json!({"name": "in-cluster", "namespace": "guests"});
    digest::write_checksums(Kind::Application, Scope::Spec, &mut copy, owner);
    copy
}

#[test]
fn former_copy_is_updated_like_its_original() {
    let next = update(Kind::Application, &former_copy(), &DEFAULT).unwrap();
    assert_eq!(decide_here(Some(&next), &wanted("u1"), POLICY), Decision::Nothing);
    assert_eq!(update(Kind::Application, &next, &DEFAULT), None);
    let mut edited = former_copy();
    edited.data["spec"]["project"] = json!("other");
    assert_eq!(
        update(Kind::Application, &edited, &DEFAULT),
        None,
        "the control plane has to send its original"
    );
}

#[test]
fn sync_window_gets_cluster_name_and_url() {
    let project = object(json!({
        "metadata": {"name": "p", "namespace": "argocd", "uid": "u"},
        "spec": {"syncWindows": [{"clusters": ["in-cluster"]}, {"clusters": ["*"]}, {"applications": ["a"]}]},
    }));
    let local = to_local(Kind::AppProject, &project, "argocd", (None, None), false, &DEFAULT);
    let both = json!(["in-cluster", "https://kubernetes.default.svc"]);
    let windows = json!([{"clusters": both}, {"clusters": ["*"]}, {"applications": ["a"]}]);
    assert_eq!(local.at(&["spec", "syncWindows"]), Some(&windows));
    assert_eq!(update(Kind::AppProject, &local, &DEFAULT), None);
    // The checksums do not belong to this content, as after an edit.
    let mut former = local;
    former.data["spec"]["syncWindows"][0]["clusters"] = json!(["in-cluster"]);
    let next = update(Kind::AppProject, &former, &DEFAULT).unwrap();
    assert_eq!(next.at(&["spec", "syncWindows"]), Some(&windows));
    assert!(!digest::has_original_digest(&next), "the control plane has to send its original");
}

#[test]
fn copy_lacks_labels_by_which_argocd_tracks() {
    let by_label = ArgoCdSettings { tracking: Tracking::Label("example.com/app".to_owned()), ..DEFAULT };
    for kind in Kind::ALL {
        let mut original = original("u1");
        for key in ["app.kubernetes.io/instance", "argocd.argoproj.io/instance", "example.com/app"] {
            original.metadata.labels.get_or_insert_default().insert(key.to_owned(), "root".to_owned());
        }
        let before = to_local(kind, &original, "argocd", (None, None), false, &DEFAULT);
        assert_eq!(before.metadata.labels.iter().flatten().count(), 2, "{kind}");
        let after = to_local(kind, &original, "argocd", (None, None), false, &by_label);
        assert_eq!(after.metadata.labels, Some([("team".to_owned(), "x".to_owned())].into()), "{kind}");
        assert_eq!(update(kind, &before, &by_label), Some(after), "{kind}");
    }
}

#[test]
fn project_without_destinations_replaces_no_other() {
    let project = |destinations: Value| {
        object(json!({
            "metadata": {"name": "p", "namespace": "argocd", "uid": "u"}, "spec": {"destinations": destinations},
        }))
    };
    let own = project(json!([{"name": "*"}]));
    let decide_about = |destinations: Value| {
        let local =
            to_local(Kind::AppProject, &project(destinations), "argocd", (None, None), false, &DEFAULT);
        let wanted = Desired::Present(Arc::new(local));
        decide(Kind::AppProject, Scope::Spec, Some(&own), Some(&wanted), POLICY, &|| false)
    };
    assert_eq!(decide_about(json!([])), Decision::Nothing);
    assert!(matches!(decide_about(json!([{"name": "in-cluster"}])), Decision::Replace(_)));
}

/// A cluster Secret of this name may then lead to the cluster.
#[test]
fn copy_names_cluster_if_argocd_refuses_its_url() {
    let named = ArgoCdSettings { refuses_own_url: true, ..DEFAULT };
    let by_url = to_local(Kind::Application, &original("u1"), "argocd", (None, None), false, &DEFAULT);
    let by_name = to_local(Kind::Application, &original("u1"), "argocd", (None, None), false, &named);
    let destination = json!({"name": "in-cluster", "namespace": "guests"});
    assert_eq!(by_name.at(&["spec", "destination"]), Some(&destination));
    assert_eq!(update(Kind::Application, &by_url, &named), Some(by_name.clone()));
    assert_eq!(update(Kind::Application, &by_name, &DEFAULT), Some(by_url));
}

#[test]
fn disabled_automation_is_left_out() {
    for (enabled, is_kept) in [(json!(false), false), (json!(true), true), (Value::Null, true)] {
        let mut incoming = original("u1");
        incoming.data["spec"]["syncPolicy"] = json!({"automated": {"enabled": enabled, "prune": true}});
        let copy = to_local(Kind::Application, &incoming, "argocd", (None, None), false, &DEFAULT);
        assert_eq!(copy.at(&["spec", "syncPolicy", "automated"]).is_some(), is_kept, "{enabled}");
    }
}
