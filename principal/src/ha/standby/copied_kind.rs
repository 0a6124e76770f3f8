//! The resources that a standby copies, and the form of the copies.

use std::fmt;

use kube::core::TypeMeta;
use tiphys_admin::{agent_registry, pause_log};
use tiphys_kube::informer::Scope;
use tiphys_kube::kinds;
use tiphys_model::argocd::field;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::resource::{ApiNames, Dependents, GROUP, Part, Selector, Watched};
use tiphys_model::{Kind, Object};
use tiphys_rules::sync::annotations::{self, AnnotationRole};

/// A kind of resource that a standby copies: one that is also synced to agents, or one that only control planes have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum CopiedKind {
    Synchronised(Kind),
    ApplicationSet,
    /// The ConfigMap that lists revoked client certificates.
    BlockedCertificates,
    /// The ConfigMaps with operators' commands to pause or resume the fleet.
    PauseRecord,
    AgentRegistry,
    /// The ConfigMap in which earlier releases keep the UID of each agent's cluster.
    LegacyClusters,
    Rollout,
    RolloutRecord,
}

const CONFIG_MAPS: ApiNames = ("", "v1", "ConfigMap", "configmaps");

impl CopiedKind {
    pub(super) const OF_ROLLOUTS: [Self; 2] = [Self::Rollout, Self::RolloutRecord];

    /// Returns all kinds that a standby copies, except those of rollouts, whose CRDs the other site may lack.
    pub(super) fn all_but_rollouts() -> impl Iterator<Item = Self> {
        let only_at_control_planes = [
            Self::ApplicationSet,
            Self::BlockedCertificates,
            Self::PauseRecord,
            Self::AgentRegistry,
            Self::LegacyClusters,
        ];
        let all = Kind::ALL.map(Self::Synchronised).into_iter().chain(only_at_control_planes);
        all.filter(|kind| kind.selector().is_some())
    }

    pub(super) fn is_of_rollouts(self) -> bool {
        Self::OF_ROLLOUTS.contains(&self)
    }

    /// Returns the plural names of the CRDs with which Kubernetes would delete the objects of this kind. They are all in the
    /// kind's own group.
    pub(super) fn crds(self) -> Vec<&'static str> {
        let (group, _version, _kind, plural) = self.api();
        if group == GROUP {
            // Applications are also deleted with the set that owns them.
            return vec![plural, "applicationsets"];
        }
        if self.is_of_rollouts() { vec![plural] } else { Vec::new() }
    }

    /// Returns true for the kinds of the edge catalog. A failure to copy them is only logged, and does not keep a standby
    /// from being in sync, because it has to be able to take over the Applications all the same.
    pub(super) fn is_of_catalog(self) -> bool {
        matches!(self, Self::Synchronised(kind) if kind.info().part == Part::Catalog)
    }

    /// Returns the selector for the objects of this kind that a standby copies, or `None` if it copies none.
    fn selector(self) -> Option<Selector> {
        match self {
            Self::Synchronised(kind) => kind.info().at_standby,
            Self::ApplicationSet | Self::Rollout | Self::RolloutRecord => Some(Selector::All),
            Self::BlockedCertificates => Some(Selector::Name("argocd-agent-tls-blocklist")),
            Self::PauseRecord => Some(Selector::HasLabel(pause_log::LABEL)),
            Self::AgentRegistry => Some(Selector::HasLabel(agent_registry::LABEL)),
            Self::LegacyClusters => Some(Selector::Name(agent_registry::LEGACY_CLUSTERS)),
        }
    }

    pub(super) fn is_in_all_namespaces(self) -> bool {
        match self {
            Self::Synchronised(kind) => kind.info().is_in_all_namespaces,
            Self::ApplicationSet => true,
            Self::BlockedCertificates
            | Self::PauseRecord
            | Self::AgentRegistry
            | Self::LegacyClusters
            | Self::Rollout
            | Self::RolloutRecord => false,
        }
    }

    /// Returns the namespace and selectors with which the objects of this kind are listed and watched.
    pub(super) fn scope(self, principal_namespace: &str) -> Scope<Self> {
        let (labels, fields) = self.selector().as_ref().map(kinds::selector_texts).unwrap_or_default();
        let namespace = match self {
            _ if self.is_in_all_namespaces() => None,
            Self::Synchronised(kind) => Some(kind.namespace(principal_namespace).to_owned()),
            _ => Some(principal_namespace.to_owned()),
        };
        Scope { kind: self, namespace, labels, fields }
    }

    /// Returns the object that the standby writes for an original of the active site. It lacks the fields that an API server
    /// sets, users' pending requests, such as a sync or a refresh, and the status of an ApplicationSet or a rollout.
    /// Annotations keep the UID by which clusters know the original, and the time of a pause.
    pub(super) fn copy(self, original: &Object) -> Object {
        let mut object = original.clone();
        match self {
            Self::Synchronised(kind) => {
                // Clusters know the object by its UID at the active site, and the copy will get another one.
                if kind.info().selector.selects(&object) {
                    object.remember_first_uid();
                }
                // The active site has already passed the operation on to its agent.
                object.set_field(field::OPERATION, None);
            }
            // Only the controller can write this status, because the API server drops it from other writes.
            Self::ApplicationSet | Self::Rollout => object.set_field("status", None),
            Self::BlockedCertificates | Self::AgentRegistry | Self::LegacyClusters | Self::RolloutRecord => {}
            // The copy will get a new creation time, so the time of the command is kept in an annotation.
            Self::PauseRecord => {
                let map = serde_json::from_value(serde_json::json!(object)).ok();
                if let Some(record) = map.as_ref().and_then(pause_log::read) {
                    object.annotate(pause_log::CREATED, record.timestamp.to_string());
                }
            }
        }

        object.remove_server_fields();
        let resource = kinds::api_resource(self);
        object.types = Some(TypeMeta { api_version: resource.api_version, kind: resource.kind });
        if let Some(annotations) = &mut object.metadata.annotations {
            annotations.retain(|key, _| annotations::role(key) != AnnotationRole::Request);
        }
        object
    }
}

impl Watched for CopiedKind {
    fn api(self) -> ApiNames {
        match self {
            Self::Synchronised(kind) => kind.api(),
            Self::ApplicationSet => (GROUP, "v1alpha1", "ApplicationSet", "applicationsets"),
            Self::Rollout => tiphys_rules::rollouts::ROLLOUTS,
            Self::RolloutRecord => tiphys_rules::rollouts::RECORDS,
            Self::BlockedCertificates | Self::PauseRecord | Self::AgentRegistry | Self::LegacyClusters => {
                CONFIG_MAPS
            }
        }
    }

    fn dependents(self) -> Dependents {
        match self {
            Self::Synchronised(kind) => kind.dependents(),
            // The standby deletes the Applications of an ApplicationSet only when the active site does.
            Self::ApplicationSet => Dependents::Keep,
            Self::BlockedCertificates
            | Self::PauseRecord
            | Self::AgentRegistry
            | Self::LegacyClusters
            | Self::Rollout
            | Self::RolloutRecord => Dependents::Delete,
        }
    }
}

impl fmt::Display for CopiedKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_group, _version, kind, _plural) = self.api();
        f.write_str(kind)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn copy_keeps_spec_and_first_uid_without_operation() {
        let original: Object = serde_json::from_value(json!({
            "metadata": {
                "name": "a", "namespace": "edge-1", "uid": "u", "resourceVersion": "7", "labels": {"team": "x"},
                "annotations": {"argocd.argoproj.io/refresh": "normal", "note": "kept"},
                "finalizers": ["resources-finalizer.argocd.argoproj.io"],
                "ownerReferences": [{"apiVersion": "v1", "kind": "ApplicationSet", "name": "s", "uid": "o"}],
            },
            "spec": {"project": "default"}, "status": {"health": {}}, "operation": {"sync": {}},
        }))
        .unwrap();
        assert_eq!(
            serde_json::to_value(CopiedKind::Synchronised(Kind::Application).copy(&original)).unwrap(),
            json!({
                "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
                "metadata": {
                    "name": "a", "namespace": "edge-1", "labels": {"team": "x"},
                    "annotations": {"note": "kept", "tiphys.io/first-uid": "edge-1/a/u"},
                    "finalizers": ["resources-finalizer.argocd.argoproj.io"],
                },
                "spec": {"project": "default"}, "status": {"health": {}},
            })
        );
    }
}
