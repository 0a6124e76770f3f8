//! Finalizers of originals and copies.
//!
//! | finalizer | set by | on the copy | removed on the cluster by | removed at the control plane by |
//! |---|---|---|---|---|
//! | `resources-finalizer.argocd.argoproj.io`, `…/foreground`, `…/background` | users, Argo CD's API server | as on the original, also while it is being deleted; its removal by a user is not reverted | Argo CD, after the workload | the principal, once the copy is gone; of an AppProject, once no Application names it |
//! | `pre-delete-finalizer.argocd.argoproj.io`, `post-delete-finalizer.argocd.argoproj.io`, each also with `/cleanup` | the cluster's application controller; the principal shows them on the original | kept as set by the controller | Argo CD, after the hooks | the principal, together with the one above |
//! | all others | other operators | kept as set on the cluster | its operator | its operator |

use tiphys_model::resource::Finalizer;
use tiphys_model::{Kind, Object, argocd};

const CASCADE: [&str; 3] = [
    "resources-finalizer.argocd.argoproj.io",
    "resources-finalizer.argocd.argoproj.io/foreground",
    "resources-finalizer.argocd.argoproj.io/background",
];
const POST_DELETE: &str = "post-delete-finalizer.argocd.argoproj.io";
const HOOKS: [&str; 2] = ["pre-delete-finalizer.argocd.argoproj.io", POST_DELETE];

/// Returns true if Argo CD deletes the workload together with an Application that has this finalizer.
pub fn is_cascade(finalizer: &str) -> bool {
    CASCADE.contains(&finalizer)
}

/// Returns true for a finalizer that the cluster's application controller sets and removes in order to run delete hooks.
pub fn is_hook(finalizer: &str) -> bool {
    HOOKS
        .iter()
        .any(|hook| finalizer.strip_prefix(hook).is_some_and(|rest| rest.is_empty() || rest.starts_with('/')))
}

pub fn is_argocd_finalizer(finalizer: &str) -> bool {
    is_cascade(finalizer) || is_hook(finalizer)
}

/// Returns those finalizers of an object with which Argo CD deletes its workload.
pub fn cascade(object: &Object) -> Vec<String> {
    object.metadata.finalizers.iter().flatten().filter(|finalizer| is_cascade(finalizer)).cloned().collect()
}

/// Returns those finalizers of an object with which Argo CD runs its delete hooks.
pub fn hooks(object: &Object) -> Vec<&String> {
    object.metadata.finalizers.iter().flatten().filter(|finalizer| is_hook(finalizer)).collect()
}

/// Returns true if an object has a finalizer of post-delete hooks, which [`show_hooks`] also gives to a generated original.
pub fn has_post_delete(object: &Object) -> bool {
    hooks(object).iter().any(|hook| hook.starts_with(POST_DELETE))
}

pub fn retain(object: &mut Object, keep: impl Fn(&str) -> bool) {
    if let Some(finalizers) = &mut object.metadata.finalizers {
        finalizers.retain(|finalizer| keep(finalizer));
    }
    object.metadata.finalizers.take_if(|finalizers| finalizers.is_empty());
}

/// Gives an original the hook finalizers of its copy, so that a deleted original stays until the hooks have ended.
pub fn show_hooks(original: &mut Object, copy: &Object) {
    // Kubernetes refuses new finalizers on an object that is being deleted.
    if original.metadata.deletion_timestamp.is_some() {
        return;
    }
    // Up to Argo CD 3.2, the ApplicationSet controller keeps only the finalizers of post-delete hooks.
    let is_generated = argocd::is_generated(original);
    let is_shown = |name: &&String| is_hook(name) && (!is_generated || name.starts_with(POST_DELETE));
    let shown: Vec<String> = copy.metadata.finalizers.iter().flatten().filter(is_shown).cloned().collect();
    let present = original.metadata.finalizers.iter().flatten();
    if !present.filter(|name| is_hook(name)).eq(&shown) {
        retain(original, |finalizer| !is_hook(finalizer));
        original.metadata.finalizers.get_or_insert_default().extend(shown);
        original.metadata.finalizers.take_if(|finalizers| finalizers.is_empty());
    }
}

/// Removes the finalizers that are not sent to the other side. Only Argo CD's `resources-finalizer` and its variants remain,
/// and even those only for kinds whose copies have finalizers.
pub fn retain_sent(kind: Kind, object: &mut Object) {
    let is_sent = kind.info().finalizer != Finalizer::None;
    retain(object, |finalizer| is_sent && is_cascade(finalizer));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn original_shows_hook_finalizers_until_deleted() {
        const PRE_DELETE: &str = "pre-delete-finalizer.argocd.argoproj.io";
        let with = |finalizers: &[&str], metadata: serde_json::Value| -> Object {
            let mut object: Object =
                serde_json::from_value(serde_json::json!({"metadata": metadata})).unwrap();
            object.metadata.finalizers = Some(finalizers.iter().map(|it| (*it).to_owned()).collect());
            object
        };
        let shown = |mut original: Object, copy: &[&str]| {
            show_hooks(&mut original, &with(copy, serde_json::json!({})));
            original.metadata.finalizers.unwrap_or_default()
        };
        let plain = serde_json::json!({});
        let hooks = ["example.com/theirs", PRE_DELETE, POST_DELETE];
        assert_eq!(shown(with(&[CASCADE[0]], plain.clone()), &hooks), [CASCADE[0], PRE_DELETE, POST_DELETE]);
        assert_eq!(shown(with(&["a", POST_DELETE], plain), &[]), ["a"]);
        let owner =
            serde_json::json!({"apiVersion": "v1", "kind": "ApplicationSet", "name": "a", "uid": "a"});
        let generated = serde_json::json!({"ownerReferences": [owner]});
        assert_eq!(shown(with(&[], generated), &hooks), [POST_DELETE]);
        let deleting = serde_json::json!({"deletionTimestamp": "2026-01-01T00:00:00Z"});
        assert_eq!(shown(with(&["a"], deleting), &hooks), ["a"]);
    }

    fn with_finalizers(finalizers: &[&str]) -> Object {
        serde_json::from_value(serde_json::json!({"metadata": {"finalizers": finalizers}})).unwrap()
    }

    #[test]
    fn post_delete_hooks_are_told_from_other_finalizers() {
        assert!(has_post_delete(&with_finalizers(&[CASCADE[0], POST_DELETE])));
        assert!(!has_post_delete(&with_finalizers(&[CASCADE[0], HOOKS[0]])));
    }

    #[test]
    fn cascade_omits_hooks_and_other_operators() {
        let object = with_finalizers(&[POST_DELETE, CASCADE[2], "example.com/theirs"]);
        assert_eq!(cascade(&object), [CASCADE[2]]);
    }

    #[test]
    fn only_cascade_of_applications_and_projects_is_sent() {
        for (kind, expected) in [
            (Kind::Application, Some(vec![CASCADE[0].to_owned()])),
            (Kind::AppProject, Some(vec![CASCADE[0].to_owned()])),
            (Kind::Repository, None),
        ] {
            let mut object = with_finalizers(&[POST_DELETE, CASCADE[0], "example.com/theirs"]);
            retain_sent(kind, &mut object);
            assert_eq!(object.metadata.finalizers, expected, "{kind}");
        }
    }

    #[test]
    fn argo_cd_finalizers_are_known() {
        // From Argo CD's pkg/apis/application/v1alpha1/application_defaults.go, plus the stage that its controller
        // appends.
        for cascading in CASCADE {
            assert!(is_cascade(cascading) && !is_hook(cascading) && is_argocd_finalizer(cascading));
        }
        for hook in [
            "pre-delete-finalizer.argocd.argoproj.io",
            "pre-delete-finalizer.argocd.argoproj.io/cleanup",
            "post-delete-finalizer.argocd.argoproj.io",
            "post-delete-finalizer.argocd.argoproj.io/cleanup",
        ] {
            assert!(is_hook(hook) && !is_cascade(hook) && is_argocd_finalizer(hook));
        }
        for other in [
            "foregroundDeletion",
            "dns.example.com/records",
            "resources-finalizer.argocd.argoproj.io.example",
        ] {
            assert!(!is_argocd_finalizer(other));
        }
    }
}
