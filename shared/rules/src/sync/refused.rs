//! The parts of an update that are written although the API server refuses the whole. No I/O.
//!
//! The former copy stays in force on the cluster, so changes that make Argo CD do less must not wait for the rest.

use serde_json::{Value, json};
use tiphys_model::argocd::annotation::SKIP_RECONCILE;
use tiphys_model::argocd::{Application, ProjectSpec, is_true};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::pattern::glob_matches;
use tiphys_model::{Kind, Object};

use super::closed_project::is_closed;
use super::ownership::Decision;
use super::stored_form::{EFFECTS, Effect, has_denial};

/// The fields of `syncPolicy.automated` that let Argo CD do more if they are true. They are turned off on a copy even if the API
/// server refuses the rest of the update that turns them off.
const SWITCHES: [&str; 3] = ["prune", "selfHeal", "allowEmpty"];

/// Changes a managed agent's copy so that it allows no more than `wanted`, the state that the API server has refused. An
/// Application loses automation, and an AppProject permissions.
///
/// Decides nothing for other kinds, for a copy of another original, and for one that is being deleted.
pub fn restrict(kind: Kind, existing: &Object, wanted: &Object) -> Decision {
    if existing.source_uid() != wanted.source_uid() || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
    match kind {
        Kind::Application => stop_automation(&mut next, wanted),
        Kind::AppProject => narrow_project(&mut next, wanted),
        Kind::Repository
        | Kind::GpgKey
        | Kind::FleetKeys
        | Kind::KnownHosts
        | Kind::TlsCerts
        | Kind::Settings => {}
    }
    Decision::replace(existing, next)
}

/// Returns the spec with which the copy of an Application is deleted if the API server refuses the original's `last` spec.
/// That is the copy's present spec with the sync options of `last`, because these can protect the workload. Returns `None` if the
/// copy has no spec.
pub fn last_spec(existing: &Object, last: &Value) -> Option<Value> {
    let mut spec = existing.field("spec").filter(|spec| spec.is_object())?.clone();
    // Unlike the view, this tells a field that is `null` from an absent one.
    let Some(options) = last.pointer("/syncPolicy/syncOptions") else { return Some(spec) };
    if let Some(Value::Object(policy)) = spec.get_mut("syncPolicy") {
        policy.insert("syncOptions".into(), options.clone());
    } else {
        spec["syncPolicy"] = json!({ "syncOptions": options });
    }
    Some(spec)
}

/// Turns off each automatic action of Argo CD that is off in `wanted`. Nothing is turned on, because Argo CD would then
/// deploy the former source.
pub fn stop_automation(next: &mut Object, wanted: &Object) {
    if let Some(skip) = wanted.annotation(SKIP_RECONCILE).filter(|value| is_true(value)) {
        next.annotate(SKIP_RECONCILE, skip);
    }
    let Some(Value::Object(policy)) = next.data.pointer_mut("/spec/syncPolicy") else { return };
    let Some(allowed) = Application::of(wanted).spec().sync_policy().automated() else {
        policy.remove("automated");
        return;
    };
    if let Some(Value::Object(automated)) = policy.get_mut("automated") {
        automated.retain(|field, _| !SWITCHES.contains(&field.as_str()) || allowed.json()[field] == true);
    }
}

/// Narrows the allow lists of an AppProject to the items that both `next` and `wanted` allow, joins their deny lists, and
/// copies the sync windows of `wanted`. If `wanted` denies all sources, `sourceRepos` is emptied, and the present windows stay.
/// Other fields stay as they are, because the API server may drop the fields that would replace them.
fn narrow_project(next: &mut Object, wanted: &Object) {
    let was_closed = is_closed(next);
    let Some(Value::Object(spec)) = next.data.get_mut("spec") else { return };
    let items = |list: Option<&Value>| list.and_then(Value::as_array).cloned().unwrap_or_default();
    for (field, effect) in EFFECTS.into_iter().chain([("syncWindows", Effect::Denies)]) {
        let present = items(spec.get(field));
        let asked = items(ProjectSpec::of(wanted).json().get(field));
        let list = match (field, effect) {
            (_, Effect::Informs) => continue,
            ("sourceRepos", _) if was_closed => continue,
            // An admission policy that lists the allowed repositories refuses the pattern that denies all, so the list is
            // emptied instead. Argo CD still allows repositories that name the project, so existing sync windows stay.
            ("sourceRepos", _) if is_closed(wanted) => Vec::new(),
            ("syncWindows", _) if !is_closed(wanted) => asked,
            (_, Effect::Denies) => union(present.clone(), asked),
            (_, Effect::Allows) => {
                let both = allowed_by_both(&present, &asked);
                // Argo CD takes an empty list of namespaced kinds for one that allows all.
                if both.is_empty() && field == "namespaceResourceWhitelist" { asked } else { both }
            }
        };
        if list != present {
            spec.insert(field.to_owned(), list.into());
        }
    }
}

/// Returns the items of each list that the other list allows, too, followed by the denials (`!…`) in `asked`.
fn allowed_by_both(present: &[Value], asked: &[Value]) -> Vec<Value> {
    let covered = |list: &[Value], limits: &[Value]| -> Vec<Value> {
        list.iter().filter(|item| limits.iter().any(|limit| covers(limit, item))).cloned().collect()
    };
    let allowed = union(covered(present, asked), covered(asked, present));
    let denials = asked.iter().filter(|item| has_denial(item)).cloned().collect();
    union(allowed, denials)
}

fn union(mut list: Vec<Value>, mut more: Vec<Value>) -> Vec<Value> {
    more.retain(|item| !list.contains(item));
    list.append(&mut more);
    list
}

/// Returns true if the patterns in the list item `wide` allow everything that the item `narrow` allows.
fn covers(wide: &Value, narrow: &Value) -> bool {
    match (wide, narrow) {
        (Value::String(pattern), Value::String(text)) => pattern == text || glob_matches(pattern, text),
        (Value::Object(fields), _) => fields.iter().all(|(name, pattern)| covers(pattern, &narrow[name])),
        _ => wide == narrow,
    }
}

#[cfg(test)]
mod tests {
    use tiphys_model::argocd::annotation::SOURCE_UID;

    use super::*;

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
        let (freeze, pods) = (json!([{"kind": "deny"}]), json!([{"kind": "Pod"}]));
        let to = |namespace: &str| json!({"destinations": [{"name": "in-cluster", "namespace": namespace}]});
        for (present, wanted, next) in [
            (
                json!({"sourceRepos": ["a", "b"]}),
                json!({"sourceRepos": ["a", "c", "!d"], "syncWindows": freeze}),
                json!({"sourceRepos": ["a", "!d"], "syncWindows": freeze}),
            ),
            (json!({"syncWindows": freeze}), json!({}), json!({"syncWindows": []})),
            (
                json!({"sourceRepos": ["a"], "syncWindows": freeze}),
                json!({"sourceRepos": ["!**"]}),
                json!({"sourceRepos": [], "syncWindows": freeze}),
            ),
            (json!({"sourceRepos": ["!**"]}), json!({"sourceRepos": ["a"]}), json!({"sourceRepos": ["!**"]})),
            (to("shop"), to("shop*"), to("shop")),
            (to("*"), to("shop"), to("shop")),
            (to("shop"), to("cart"), json!({"destinations": []})),
            (json!({"signatureKeys": [{}]}), json!({"sourceIntegrity": {}}), json!({"signatureKeys": [{}]})),
            (
                json!({}),
                json!({"namespaceResourceWhitelist": pods}),
                json!({"namespaceResourceWhitelist": pods}),
            ),
            (json!({}), json!({"clusterResourceBlacklist": pods}), json!({"clusterResourceBlacklist": pods})),
        ] {
            let existing = project(&present);
            let expected = Decision::replace(&existing, project(&next));
            assert_eq!(
                restrict(Kind::AppProject, &existing, &project(&wanted)),
                expected,
                "{present} to {wanted}"
            );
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
