//! Stops automated syncs of a copy whose update the API server refuses. No I/O.
//!
//! The former copy stays on the cluster, and people must be able to stop it. Nothing is turned on in this way: Argo CD would
//! deploy the former source.

use serde_json::Value;

use super::ownership::Decision;
use crate::model::Object;
use crate::model::argocd::annotation::SKIP_RECONCILE;
use crate::model::object::ObjectExt as _;

/// Fields of `syncPolicy.automated` with which Argo CD does more.
const SWITCHES: [&str; 3] = ["prune", "selfHeal", "allowEmpty"];

/// Turns off in the copy of an Application what is off in `wanted`.
pub fn restrict(existing: &Object, wanted: &Object) -> Decision {
    if existing.source_uid() != wanted.source_uid() || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut next = existing.clone();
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
    Decision::replace(existing, next)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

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
            assert_eq!(restrict(&existing, &application("next", wanted)), expected, "{present} to {wanted}");
        }
    }

    #[test]
    fn skip_reconcile_reaches_only_the_own_copy() {
        let (existing, mut wanted) = (application("former", &json!({})), application("next", &json!({})));
        wanted.annotate(SKIP_RECONCILE, "true");
        let Decision::Replace(next) = restrict(&existing, &wanted) else { panic!("nothing is written") };
        assert_eq!(next.annotation(SKIP_RECONCILE), Some("true"));
        wanted.annotate(SOURCE_UID, "2");
        assert_eq!(restrict(&existing, &wanted), Decision::Nothing);
    }
}
