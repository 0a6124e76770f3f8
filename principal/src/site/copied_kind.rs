//! The resources that a standby copies, and the form of the copies.

use std::fmt;

use kube::core::TypeMeta;
use tiphys_admin::{agent_registry, pause_log};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::resource::{ApiNames, Dependents, GROUP, Part, Selector, Watched};
use tiphys_core::model::{Kind, Object};
use tiphys_kube::informer::Scope;
use tiphys_kube::kinds;
use tiphys_sync::protocol::annotations::{self, AnnotationRole};

/// The synchronised kinds, and those that only control planes have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum CopiedKind {
    Synchronised(Kind),
    ApplicationSet,
    BlockedCertificates,
    PauseRecord,
    AgentRegistry,
    LegacyClusters,
    Rollout,
    RolloutRecord,
}

const CONFIG_MAPS: ApiNames = ("", "v1", "ConfigMap", "configmaps");

impl CopiedKind {
    /// `with_rollouts`: the other site has their CRDs.
    pub(super) fn all(with_rollouts: bool) -> impl Iterator<Item = Self> {
        let others = [
            Self::ApplicationSet,
            Self::BlockedCertificates,
            Self::PauseRecord,
            Self::AgentRegistry,
            Self::LegacyClusters,
        ];
        let rollouts = [Self::Rollout, Self::RolloutRecord].into_iter().filter(move |_| with_rollouts);
        let all = Kind::ALL.map(Self::Synchronised).into_iter().chain(others).chain(rollouts);
        all.filter(|kind| kind.selector().is_some())
    }

    pub(super) fn is_of_rollouts(self) -> bool {
        matches!(self, Self::Rollout | Self::RolloutRecord)
    }

    /// Its failures are logged, and do not keep a standby from being in sync: it has to take over the Applications all the same.
    pub(super) fn is_of_catalog(self) -> bool {
        matches!(self, Self::Synchronised(kind) if kind.info().part == Part::Catalog)
    }

    /// `None` if it is not copied.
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

    /// `namespace` is that of the principals.
    pub(super) fn scope(self, namespace: &str) -> Scope<Self> {
        let (labels, fields) = self.selector().as_ref().map(kinds::selector_texts).unwrap_or_default();
        let namespace =
            if let Self::Synchronised(kind) = self { kind.namespace(namespace) } else { namespace };
        let namespace = Some(namespace.to_owned()).filter(|_| !self.is_in_all_namespaces());
        Scope { kind: self, namespace, labels, fields }
    }

    /// The object as it is written at the standby.
    pub(super) fn copy(self, original: &Object) -> Object {
        let mut object = original.clone();
        match self {
            Self::Synchronised(kind) => {
                if kind.info().selector.selects(&object) {
                    object.remember_first_uid();
                }
                // The other site has passed on requests to its agents.
                object.set_field("operation", None);
            }
            // Its controller writes it, and other writes leave it out.
            Self::ApplicationSet | Self::Rollout => object.set_field("status", None),
            Self::BlockedCertificates | Self::AgentRegistry | Self::LegacyClusters | Self::RolloutRecord => {}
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
            Self::Rollout => tiphys_rollouts::ROLLOUTS,
            Self::RolloutRecord => tiphys_rollouts::RECORDS,
            Self::BlockedCertificates | Self::PauseRecord | Self::AgentRegistry | Self::LegacyClusters => {
                CONFIG_MAPS
            }
        }
    }

    fn dependents(self) -> Dependents {
        match self {
            Self::Synchronised(kind) => kind.dependents(),
            // The other site decides about the Applications of a set.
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
        f.write_str(self.api().2)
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
