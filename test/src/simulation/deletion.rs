//! Deletion of Applications in Argo CD: argocd-server sets finalizers that decide whether the workload is deleted too,
//! and the application controller acts on them.

use fastrand::Rng;
use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;

/// Source path whose manifests have a PreDelete and a PostDelete hook.
pub(crate) const HOOKS_PATH: &str = "with-hooks";
/// Sync option that requires a person to confirm the removal of a workload.
pub(crate) const CONFIRM: &str = "Delete=confirm";
/// Annotation that confirms the removal.
pub(crate) const APPROVED: &str = "argocd.argoproj.io/deletion-approved";

/// Finalizers that delete the workload together with its Application.
pub(crate) const CASCADE: [&str; 3] = [
    "resources-finalizer.argocd.argoproj.io",
    "resources-finalizer.argocd.argoproj.io/foreground",
    "resources-finalizer.argocd.argoproj.io/background",
];
/// Finalizer that runs hooks before the workload is removed.
pub(crate) const PRE_DELETE: &str = "pre-delete-finalizer.argocd.argoproj.io";
/// Finalizers for hooks, set and removed by the application controller.
pub(crate) const HOOKS: [&str; 4] = [
    PRE_DELETE,
    "post-delete-finalizer.argocd.argoproj.io",
    "pre-delete-finalizer.argocd.argoproj.io/cleanup",
    "post-delete-finalizer.argocd.argoproj.io/cleanup",
];

/// True if the object is deleted together with its workload.
pub(crate) fn cascades(object: &Object) -> bool {
    object.metadata.finalizers.iter().flatten().any(|finalizer| CASCADE.contains(&finalizer.as_str()))
}

/// A way to delete an Application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    /// `kubectl delete`: the finalizers are not changed.
    Kubectl,
    /// `argocd app delete`, with the finalizer for its propagation policy.
    Cascade(&'static str),
    /// `argocd app delete --cascade=false`.
    Orphan,
}

impl Way {
    pub(crate) fn draw(rng: &mut Rng) -> Self {
        match rng.u8(0..6) {
            0 | 1 => Self::Kubectl,
            2 => Self::Orphan,
            _ => rng.choice(CASCADE).map_or(Self::Kubectl, Self::Cascade),
        }
    }

    /// True if this deletion removes the workload too.
    pub(crate) fn cascades(self, object: &Object) -> bool {
        match self {
            Self::Kubectl => cascades(object),
            Self::Cascade(_) => true,
            Self::Orphan => false,
        }
    }

    /// True if this deletion asks in vain for the removal of the workload: the Application is already being deleted
    /// without Argo CD's finalizer, and Kubernetes refuses to add one.
    pub(crate) fn is_too_late(self, object: &Object) -> bool {
        matches!(self, Self::Cascade(_)) && object.is_deleting() && !cascades(object)
    }

    /// The finalizers that argocd-server writes before it deletes; `None` if it writes none.
    pub(crate) fn finalizers(self, object: &Object) -> Option<Vec<String>> {
        let mut finalizers = object.metadata.finalizers.clone().unwrap_or_default();
        let before = finalizers.len();
        match self {
            // Kubernetes refuses new finalizers on an object that is being deleted.
            Self::Cascade(wanted) if object.metadata.deletion_timestamp.is_none() => {
                if !finalizers.iter().any(|finalizer| finalizer == wanted) {
                    finalizers.push(wanted.to_owned());
                }
            }
            Self::Orphan => finalizers.retain(|finalizer| !CASCADE.contains(&finalizer.as_str())),
            Self::Kubectl | Self::Cascade(_) => {}
        }
        (finalizers.len() != before).then_some(finalizers)
    }
}

/// Next action of the application controller on an Application that is being deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// No action: a person has to confirm first, or no finalizer of Argo CD is left.
    Nothing,
    /// Runs a hook or its cleanup, then removes this finalizer.
    Hook(&'static str),
    /// Removes the workload, then the finalizers that ask for it.
    Workload,
}

/// Follows the order of Argo CD's `finalizeApplicationDeletion`.
pub(crate) fn next_step(application: &Object) -> Step {
    let finalizers = application.metadata.finalizers.clone().unwrap_or_default();
    let has = |name: &&str| finalizers.iter().any(|finalizer| finalizer == *name);
    if has(&PRE_DELETE) {
        Step::Hook(PRE_DELETE)
    } else if waits_for_a_person(application) {
        Step::Nothing
    } else if cascades(application) {
        Step::Workload
    } else {
        HOOKS.into_iter().find(has).map_or(Step::Nothing, Step::Hook)
    }
}

impl Step {
    /// Removes the finalizers of this step.
    pub(crate) fn apply(self, application: &mut Object) {
        let done = |finalizer: &String| match self {
            Self::Nothing => false,
            Self::Hook(hook) => finalizer == hook,
            Self::Workload => CASCADE.contains(&finalizer.as_str()),
        };
        if let Some(finalizers) = &mut application.metadata.finalizers {
            finalizers.retain(|finalizer| !done(finalizer));
        }
    }
}

/// True until a person confirms the removal of the workload, as in Argo CD's `IsDeletionConfirmed`.
pub(crate) fn waits_for_a_person(application: &Object) -> bool {
    let options = application.at(&["spec", "syncPolicy", "syncOptions"]).and_then(Value::as_array);
    let asks = options.is_some_and(|options| options.iter().any(|option| option == CONFIRM));
    let approved = application.annotation(APPROVED).and_then(|text| text.parse::<jiff::Timestamp>().ok());
    let deleted = application.metadata.deletion_timestamp.as_ref().map(|time| time.0);
    asks && cascades(application) && deleted.is_some() && approved < deleted
}

pub(crate) fn has_hooks(application: &Object) -> bool {
    application.at(&["spec", "source", "path"]) == Some(&json!(HOOKS_PATH))
}

/// Adds the hook finalizers if the manifests have hooks, and removes them otherwise.
pub(crate) fn set_hook_finalizers(application: &mut Object) {
    let finalizers = application.metadata.finalizers.clone().unwrap_or_default();
    let has = |name: &str| finalizers.iter().any(|finalizer| finalizer == name);
    let is_hook = |finalizer: &String| HOOKS.contains(&finalizer.as_str());
    let (wanted, all, any) =
        (has_hooks(application), HOOKS.into_iter().all(has), finalizers.iter().any(is_hook));
    if (wanted && all) || (!wanted && !any) {
        return;
    }
    let mut next: Vec<String> = finalizers.iter().filter(|finalizer| !is_hook(finalizer)).cloned().collect();
    if wanted {
        next.extend(HOOKS.map(str::to_owned));
    }
    application.metadata.finalizers = Some(next);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn application(finalizers: &[&str], spec: Value, approved: Option<&str>) -> Object {
        serde_json::from_value(json!({
            "metadata": {
                "name": "a",
                "deletionTimestamp": "2026-01-01T00:00:10Z",
                "finalizers": finalizers,
                "annotations": approved.map(|time| json!({APPROVED: time})),
            },
            "spec": spec,
        }))
        .unwrap()
    }

    #[test]
    fn hooks_run_before_and_after_workload_deletion() {
        let [before, after, before_cleanup, after_cleanup] = HOOKS;
        let mut object = application(&[CASCADE[1]], json!({"source": {"path": HOOKS_PATH}}), None);
        set_hook_finalizers(&mut object);
        let mut steps = Vec::new();
        while next_step(&object) != Step::Nothing {
            steps.push(next_step(&object));
            next_step(&object).apply(&mut object);
        }
        let expected = [Step::Hook(before), Step::Workload, Step::Hook(after)];
        let cleanups = [Step::Hook(before_cleanup), Step::Hook(after_cleanup)];
        assert_eq!(steps, [&expected[..], &cleanups].concat());
        assert_eq!(object.metadata.finalizers, Some(Vec::new()));
    }

    #[test]
    fn confirmation_must_not_precede_deletion() {
        let spec = json!({"syncPolicy": {"syncOptions": [CONFIRM]}});
        for (approved, step) in [
            (None, Step::Nothing),
            (Some("2026-01-01T00:00:09Z"), Step::Nothing),
            (Some("2026-01-01T00:00:10Z"), Step::Workload),
        ] {
            assert_eq!(next_step(&application(&CASCADE[..1], spec.clone(), approved)), step, "{approved:?}");
        }
    }
}
