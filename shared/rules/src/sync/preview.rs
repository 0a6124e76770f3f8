//! The rules for the Applications on the cluster of a [candidate](tiphys_model::candidate): what a preview is, how its result
//! differs from today's, and how previews and copies are removed. No I/O.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tiphys_model::Object;
use tiphys_model::argocd::{Application, COMPARISON_ERROR, INVALID_SPEC, Status, SyncStatus, field};
use tiphys_model::candidate::{ManifestDigests, resource_name};
use tiphys_model::object::ObjectExt as _;

use super::backup::COPY_ANNOTATIONS;
use super::finalizers;
use super::ownership::{self, Decision};

/// Marks a preview. Its value is the UID of the original.
const PREVIEW: &str = "tiphys.io/preview-of";
/// The types of the conditions that take the place of a comparison.
const ERRORS: [&str; 3] = [COMPARISON_ERROR, INVALID_SPEC, "UnknownError"];
/// Stands in the error of a controller that cannot reach its repo-server.
const NO_REPO_SERVER: &str = "code = Unavailable desc = connection error";

/// Turns the copy that an Application would get into its preview, which can neither deploy nor delete anything. It keeps the
/// copy's name, because Argo CD recognises its resources by that.
pub fn of_copy(mut copy: Object) -> Object {
    let original = copy.origin_uid();
    if let Some(annotations) = &mut copy.metadata.annotations {
        annotations.retain(|key, _| !COPY_ANNOTATIONS.contains(&key.as_str()));
    }
    copy.annotate(PREVIEW, original.0);
    copy.metadata.finalizers = None;
    copy.status = None;
    copy.set_field(field::OPERATION, None);
    if let Some(Value::Object(policy)) = copy.data.pointer_mut("/spec/syncPolicy") {
        policy.remove("automated");
    }
    copy
}

pub fn is_preview(application: &Object) -> bool {
    application.annotation(PREVIEW).is_some() && application.source_uid().is_none()
}

/// Decides the next step in deleting a preview or a copy without its workload, and without running hooks. While a sync or a
/// deletion is under way, nothing is done: the controller would go on with its current step even without the Application.
pub fn remove(existing: &Object) -> Decision {
    if Application::of(existing).has_operation() || existing.is_deleting() {
        return Decision::Nothing;
    }
    let mut last = existing.clone();
    finalizers::retain(&mut last, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
    ownership::delete_copy(existing, last)
}

/// What a sync would do to a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Keep,
    Apply,
    Prune,
    /// Argo CD has not compared the resource, as for one that the AppProject forbids.
    Unknown,
}

/// The result of one Argo CD's comparison of an Application with the cluster.
#[derive(Clone, Debug)]
pub struct Comparison {
    error: Option<String>,
    has_plugin: bool,
    effects: BTreeMap<String, Effect>,
    /// The manifests that would be applied. They are needed only for resources that are OutOfSync.
    pub manifests: ManifestDigests,
}

impl Comparison {
    /// Returns `None` if Argo CD has not looked at the Application yet.
    pub fn of(status: &Status<'_>) -> Option<Self> {
        let failure = status.conditions().find(|condition| ERRORS.contains(&condition.kind()));
        let error = match (failure, status.sync().status()?) {
            (_, SyncStatus::Other(word)) if word.is_empty() => return None,
            (Some(condition), _) => Some(condition.message().to_owned()),
            (None, SyncStatus::Synced | SyncStatus::OutOfSync) => None,
            (None, other) => Some(format!("its sync status is {other}")),
        };
        let mut effects = BTreeMap::new();
        for resource in status.resources().filter(|resource| !resource.is_hook()) {
            let effect = match resource.sync_status() {
                _ if resource.requires_pruning() => Effect::Prune,
                Some(SyncStatus::Synced) => Effect::Keep,
                Some(SyncStatus::OutOfSync) => Effect::Apply,
                Some(_) | None => Effect::Unknown,
            };
            let name =
                resource_name(resource.group(), resource.kind(), resource.namespace(), resource.name());
            effects.insert(name, effect);
        }
        Some(Self { error, has_plugin: status.has_plugin(), effects, manifests: ManifestDigests::new() })
    }

    /// Returns true if the controller could not reach its repo-server, which is usual just after an installation.
    pub fn lacks_repo_server(&self) -> bool {
        self.error.as_ref().is_some_and(|error| error.contains(NO_REPO_SERVER))
    }

    /// Returns true if a sync would create or change a resource.
    pub fn applies_any(&self) -> bool {
        self.effects.values().any(|effect| *effect == Effect::Apply)
    }

    /// Returns true if the control plane's Argo CD renders with a plugin, and the cluster's has silently done without.
    pub fn lacks_plugin_of(&self, today: &Self) -> bool {
        today.has_plugin && !self.has_plugin && self.error.is_none()
    }

    /// Says what the cluster's Argo CD, which has made this comparison, would do otherwise than today's. The worst comes first.
    /// An error on either side counts as a difference, because then nothing is known.
    pub fn differences_from(&self, today: &Self) -> Vec<String> {
        if let Some(error) = &today.error {
            return vec![format!("fails at the control plane: {error}")];
        }
        if let Some(error) = &self.error {
            return vec![format!("fails on the cluster: {error}")];
        }
        let names: BTreeSet<&String> = self.effects.keys().chain(today.effects.keys()).collect();
        let mut differences = Vec::new();
        for name in names {
            if let Some(difference) = self.difference_in(name, today) {
                let is_harmless = self.effects.get(name) != Some(&Effect::Prune);
                differences.push((is_harmless, difference));
            }
        }
        differences.sort();
        differences.into_iter().map(|(_, difference)| difference).collect()
    }

    fn difference_in(&self, name: &str, today: &Self) -> Option<String> {
        use Effect::{Apply, Keep, Prune, Unknown};
        let verb = match (today.effects.get(name), self.effects.get(name)) {
            (Some(Apply), Some(Apply)) => match (today.manifests.get(name), self.manifests.get(name)) {
                (Some(one), Some(other)) if one == other => return None,
                (Some(_), Some(_)) => "would apply another manifest to",
                (None, _) | (_, None) => {
                    "is OutOfSync on both sides, and Redis does not have both manifests of"
                }
            },
            (Some(Keep), Some(Keep))
            | (Some(Prune), Some(Prune))
            | (Some(Unknown), Some(Unknown))
            | (None, None) => return None,
            (_, Some(Prune)) => "would prune",
            (None, Some(Apply)) => "would create",
            (Some(_), Some(Apply)) => "would change",
            (None, Some(Keep | Unknown)) => "would begin to manage",
            (Some(Apply | Prune | Unknown), Some(Keep)) => "would leave alone",
            (Some(_), Some(Unknown)) => "cannot compare",
            (Some(_), None) => "would no longer manage",
        };
        Some(format!("{verb} {name}"))
    }
}
