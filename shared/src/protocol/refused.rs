//! The parts of an update that are written although the API server refuses the whole. No I/O.
//!
//! The former copy stays in force on the cluster, so changes that make Argo CD do less must not wait for the rest.

use serde_json::{Value, json};

use super::closed_project::is_closed;
use super::ownership::Decision;
use super::stored_form::{allowing_lists, has_denial};
use crate::model::argocd::annotation::SKIP_RECONCILE;
use crate::model::object::ObjectExt as _;
use crate::model::{Kind, Object};

/// Fields of `syncPolicy.automated` with which Argo CD does more.
const SWITCHES: [&str; 3] = ["prune", "selfHeal", "allowEmpty"];

/// Changes a managed agent's copy so that it allows no more than `wanted`.
pub fn restrict(kind: Kind, existing: &Object, wanted: &Object) -> Decision {
    if existing.source_uid() != wanted.source_uid() || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    match kind {
        Kind::Application => stop_automation(&mut next, wanted),
        Kind::AppProject => next.set_field("spec", without_new_permissions(existing, wanted)),
        Kind::Repository | Kind::GpgKey => {}
    }
    Decision::replace(existing, next)
}

/// The spec with which the copy of an Application is deleted if its last one is refused: the former one, with the last options.
/// These can protect the workload.
pub fn last_spec(existing: &Object, last: &Value) -> Option<Value> {
    let mut spec = existing.field("spec").filter(|spec| spec.is_object())?.clone();
    match (last.pointer("/syncPolicy/syncOptions"), spec.get_mut("syncPolicy")) {
        (Some(options), Some(Value::Object(policy))) => {
            _ = policy.insert("syncOptions".into(), options.clone())
        }
        (Some(options), _) => spec["syncPolicy"] = json!({ "syncOptions": options }),
        (None, _) => {}
    }
    Some(spec)
}

/// Turns off what is off in `wanted`. Nothing is turned on: Argo CD would deploy the former source.
fn stop_automation(next: &mut Object, wanted: &Object) {
    // The spellings of Go's `strconv.ParseBool`.
    if let Some(skip @ ("1" | "t" | "T" | "true" | "TRUE" | "True")) = wanted.annotation(SKIP_RECONCILE) {
        next.annotate(SKIP_RECONCILE, skip);
    }
    if let Some(Value::Object(policy)) = next.data.pointer_mut("/spec/syncPolicy") {
        let allowed = wanted.at(&["spec", "syncPolicy", "automated"]);
        match (allowed.filter(|it| it.is_object() && it["enabled"] != false), policy.get_mut("automated")) {
            (None, _) => _ = policy.remove("automated"),
            (Some(allowed), Some(Value::Object(automated))) => {
                automated.retain(|field, _| !SWITCHES.contains(&field.as_str()) || allowed[field] == true);
            }
            (Some(_), _) => {}
        }
    }
}

/// The wanted spec of an AppProject without the items that allow something new, because a policy probably refuses one of them.
fn without_new_permissions(existing: &Object, wanted: &Object) -> Option<Value> {
    let mut spec = wanted.field("spec")?.clone();
    for field in allowing_lists() {
        let Some(Value::Array(items)) = spec.get_mut(field) else { continue };
        let present = existing.at(&["spec", field]).and_then(Value::as_array);
        let is_kept =
            |item: &Value| has_denial(item) || present.is_some_and(|present| present.contains(item));
        // Argo CD takes an empty list of namespaced kinds for one that allows all.
        if field != "namespaceResourceWhitelist" || items.iter().any(is_kept) {
            items.retain(is_kept);
        }
    }
    // A policy that lists the allowed repositories refuses the pattern that denies all.
    if is_closed(wanted) {
        spec["sourceRepos"] = Value::Array(Vec::new());
    }
    Some(spec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::argocd::annotation::SOURCE_UID;

    fn application(path: &str, policy: &Value) -> Object {
        let metadata = json!({"name": "a", "annotations": {SOURCE_UID: "1"}});
        let spec = json!({"source": {"path": path}, "syncPolicy": policy});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    #[test]
    fn automation_is_turned_off_but_never_on() {
        let all = json!({"automated": {"prune": true, "selfHeal": true}});
        let healing = json!({"automated": {"selfHeal": true}});
        for (present, wanted, next) in [
            (&all, &json!(null), &json!({})),
            (&all, &json!({"automated": null}), &json!({})),
            (&all, &json!({"automated": {"enabled": false, "prune": true}}), &json!({})),
            (&all, &json!({"automated": {"prune": false, "selfHeal": true}}), &healing),
            (&all, &all, &all),
            (&healing, &all, &healing),
            (&json!({}), &all, &json!({})),
        ] {
            let existing = application("former", present);
            let expected = Decision::replace(&existing, application("former", next));
            assert_eq!(
                restrict(Kind::Application, &existing, &application("next", wanted)),
                expected,
                "{present} to {wanted}"
            );
        }
    }

    #[test]
    fn project_gets_restrictions_but_no_new_permissions() {
        let project = |spec: &Value| -> Object {
            let metadata = json!({"name": "a", "annotations": {SOURCE_UID: "1"}});
            serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
        };
        let existing = project(&json!({"sourceRepos": ["a", "b"], "destinations": [{"name": "*"}]}));
        let (freeze, pods) = (json!([{"kind": "deny"}]), json!([{"kind": "Pod"}]));
        for (wanted, next) in [
            (
                json!({"sourceRepos": ["a", "c", "!d"], "syncWindows": freeze}),
                json!({"sourceRepos": ["a", "!d"], "syncWindows": freeze}),
            ),
            (
                json!({"sourceRepos": ["!**"], "destinations": []}),
                json!({"sourceRepos": [], "destinations": []}),
            ),
            (json!({"namespaceResourceWhitelist": pods}), json!({"namespaceResourceWhitelist": pods})),
        ] {
            let expected = Decision::Replace(Box::new(project(&next)));
            assert_eq!(restrict(Kind::AppProject, &existing, &project(&wanted)), expected, "{wanted}");
        }
    }

    #[test]
    fn skip_reconcile_reaches_only_the_own_copy() {
        let (existing, mut wanted) = (application("former", &json!({})), application("next", &json!({})));
        wanted.annotate(SKIP_RECONCILE, "true");
        let Decision::Replace(next) = restrict(Kind::Application, &existing, &wanted) else {
            panic!("nothing is written")
        };
        assert_eq!(next.annotation(SKIP_RECONCILE), Some("true"));
        wanted.annotate(SOURCE_UID, "2");
        assert_eq!(restrict(Kind::Application, &existing, &wanted), Decision::Nothing);
    }
}
