use serde_json::json;
use tiphys_model::Kind;
use tiphys_rules::sync::ownership::Decision;

use super::missing::is_copy;
use super::*;

const KIND: CopiedKind = CopiedKind::Synchronised(Kind::Application);

fn object(metadata: serde_json::Value) -> Object {
    serde_json::from_value(json!({"metadata": metadata, "spec": {}})).unwrap()
}

#[test]
fn objects_unknown_to_other_site_are_kept() {
    let own = object(json!({"creationTimestamp": "2026-01-11T10:00:00Z"})).metadata;
    let time = |text: &str| Some(text.parse().unwrap());
    assert!(!is_copy(&own, None));
    assert!(!is_copy(&own, time("2026-01-11T09:59:00Z")));
    assert!(is_copy(&own, time("2026-01-11T10:01:00Z")), "the other site had it, and has deleted it since");
    assert!(is_copy(
        &serde_json::from_value(json!({"managedFields": [{"manager": MANAGER}]})).unwrap(),
        None
    ));
}

#[test]
fn copy_of_a_missing_original_is_kept() {
    let copy = object(json!({"name": "a", "uid": "1", "finalizers": ["f"]}));
    assert_eq!(decide(KIND, &Wanted::Unknown, Some(&copy), Update::InPlace), Decision::Nothing);
    let Decision::ReplaceThenDelete(last) = decide(KIND, &Wanted::Deleted, Some(&copy), Update::InPlace)
    else {
        panic!("it was deleted at the other site")
    };
    assert_eq!(last.metadata.finalizers, None, "the other site has waited for them");
    assert_eq!(decide(KIND, &Wanted::Deleting, Some(&copy), Update::InPlace), Decision::Delete);
}

#[test]
fn changed_copy_is_restored_on_its_present_version() {
    let original = object(json!({"name": "a", "uid": "1", "resourceVersion": "5", "labels": {"team": "x"}}));
    let wanted = Wanted::Copy(Box::new(KIND.copy(&original)));
    let copy = object(json!({"name": "a", "uid": "2", "resourceVersion": "9"}));
    let Decision::Replace(next) = decide(KIND, &wanted, Some(&copy), Update::InPlace) else {
        panic!("it differs")
    };
    assert_eq!((next.uid(), next.resource_version(), next.label("team")), ("2", "9", Some("x")));
    assert_eq!(decide(KIND, &wanted, Some(&next), Update::InPlace), Decision::Nothing);
    assert_eq!(decide(KIND, &wanted, Some(&copy), Update::Recreate), Decision::Delete, "it is immutable");
}
