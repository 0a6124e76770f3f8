//! Synchronised kinds, and keys of their resources.

use std::fmt;
use std::hash::Hash;

use serde::{Deserialize, Serialize};
use strum::{EnumCount, VariantArray};

use super::argocd::label;
use super::event::Target;
use super::object::{Object, ObjectExt as _};

/// API group of Argo CD's own kinds.
pub const GROUP: &str = "argoproj.io";
/// Name of the ConfigMap with the GPG keys.
pub const GPG_KEYS: &str = "argocd-gpg-keys-cm";

/// Kind of the resources that an informer watches and a backend writes.
pub trait Watched: Copy + Ord + Hash + fmt::Debug + fmt::Display + Send + Sync + 'static {
    fn api(self) -> ApiNames;

    /// Whether Kubernetes deletes what belongs to a deleted resource.
    fn dependents(self) -> Dependents;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dependents {
    Delete,
    Keep,
}

impl Watched for Kind {
    fn api(self) -> ApiNames {
        self.info().api
    }

    fn dependents(self) -> Dependents {
        Dependents::Delete
    }
}

/// In the order in which an agent needs them: Applications refer to the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EnumCount, VariantArray)]
pub enum Kind {
    /// ConfigMap with the GPG keys that are allowed to sign commits.
    GpgKey,
    AppProject,
    /// Secret with a repository or with credentials for repositories.
    Repository,
    Application,
}

impl Kind {
    /// In the order of their declaration.
    pub const ALL: [Self; Self::COUNT] = *Self::VARIANTS.first_chunk().unwrap();

    /// One row per kind. A new one also needs a [`Target`], and rules in the principal's mapping.
    pub const fn info(self) -> KindInfo {
        match self {
            Self::Application => KindInfo {
                name: "Application",
                target: Target::Application,
                metric: Some("applications"),
                content_field: "spec",
                api: (GROUP, "v1alpha1", "Application", "applications"),
                selector: Selector::All,
                is_in_all_namespaces: true,
                finalizer: Finalizer::DeletesWorkload,
                is_held_by_pauses: true,
                published: Published::MayReplaceOriginals,
                is_adopted: true,
                removal: Removal::Delete,
                at_standby: Selector::All,
            },
            Self::AppProject => KindInfo {
                name: "AppProject",
                target: Target::AppProject,
                metric: Some("app_projects"),
                content_field: "spec",
                api: (GROUP, "v1alpha1", "AppProject", "appprojects"),
                selector: Selector::All,
                is_in_all_namespaces: false,
                finalizer: Finalizer::WaitsForApplications,
                // They have the sync windows that stop Argo CD.
                is_held_by_pauses: false,
                published: Published::KeepsOriginals,
                is_adopted: true,
                removal: Removal::KeepIfUsed,
                at_standby: Selector::All,
            },
            Self::Repository => KindInfo {
                name: "Repository",
                target: Target::Repository,
                metric: Some("repositories"),
                content_field: "data",
                api: ("", "v1", "Secret", "secrets"),
                selector: Selector::Label(label::SECRET_TYPE, &["repository", "repo-creds"]),
                is_in_all_namespaces: false,
                finalizer: Finalizer::None,
                is_held_by_pauses: true,
                published: Published::No,
                is_adopted: false,
                removal: Removal::Delete,
                // The Secrets of clusters have the same label.
                at_standby: Selector::HasLabel(label::SECRET_TYPE),
            },
            Self::GpgKey => KindInfo {
                name: "GPGKey",
                target: Target::GpgKey,
                metric: None,
                content_field: "data",
                api: ("", "v1", "ConfigMap", "configmaps"),
                selector: Selector::Name(GPG_KEYS),
                is_in_all_namespaces: false,
                finalizer: Finalizer::None,
                is_held_by_pauses: true,
                published: Published::No,
                is_adopted: true,
                removal: Removal::Empty,
                at_standby: Selector::Name(GPG_KEYS),
            },
        }
    }

    pub fn as_str(self) -> &'static str {
        self.info().name
    }

    pub fn target(self) -> Target {
        self.info().target
    }

    /// Reads a name from a resync message. Returns `None` for a kind that is not synchronised.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text)
    }

    pub fn from_target(target: &Target) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.target() == *target)
    }

    /// The kind of an object of this API group and plural name. `None` if it is not synchronised.
    pub fn of(group: &str, plural: &str, object: &Object) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| {
            let info = kind.info();
            (info.api.0, info.api.3) == (group, plural) && info.selector.selects(object)
        })
    }

    /// True if the control plane shows an autonomous agent's resources of this kind.
    pub fn is_published(self) -> bool {
        self.info().published != Published::No
    }

    pub fn content_field(self) -> &'static str {
        self.info().content_field
    }
}

/// Group, version, kind and plural name.
pub type ApiNames = (&'static str, &'static str, &'static str, &'static str);

/// Properties of a synchronised kind: an answer to each question that a kind raises.
pub struct KindInfo {
    /// Name in resync messages.
    pub name: &'static str,
    pub target: Target,
    /// Its part in the names of the principal's counters of changes, if it has any.
    pub metric: Option<&'static str>,
    /// Top-level field that the owner declares and that is compared.
    pub content_field: &'static str,
    pub api: ApiNames,
    pub selector: Selector,
    /// At a control plane, also outside the namespace of its Argo CD.
    pub is_in_all_namespaces: bool,
    pub finalizer: Finalizer,
    /// Changes wait while the fleet is paused.
    pub is_held_by_pauses: bool,
    pub published: Published,
    /// Managed agents turn existing objects into copies, if their adoption policy allows it. Otherwise, the object's
    /// annotation has to allow it: the former credentials could not be given back, because annotations, which keep the
    /// former content, are shown to people who may not read Secrets.
    pub is_adopted: bool,
    pub removal: Removal,
    /// The objects of its API resource that a standby copies.
    pub at_standby: Selector,
}

/// Effect of Argo CD's finalizer. Originals and copies have the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finalizer {
    /// Argo CD sets none.
    None,
    WaitsForApplications,
    DeletesWorkload,
}

/// Copies at the control plane of an autonomous agent's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Published {
    No,
    /// An original that users created at the control plane is not replaced.
    KeepsOriginals,
    /// Unless users allow it by an annotation.
    MayReplaceOriginals,
}

/// Effect on a managed agent's copy that its original is gone. If the copy replaced an object of the cluster, it becomes
/// that object again.
#[derive(Clone, Copy, Debug)]
pub enum Removal {
    Delete,
    /// Delete the copy, unless Applications of the cluster itself use it, or Argo CD needs it.
    KeepIfUsed,
    /// Argo CD cannot start without the object.
    Empty,
}

/// Some objects of an API resource.
pub enum Selector {
    All,
    /// Those whose label has one of these values.
    Label(&'static str, &'static [&'static str]),
    /// Those with this label.
    HasLabel(&'static str),
    /// One object with this name.
    Name(&'static str),
}

impl Selector {
    pub fn selects(&self, object: &Object) -> bool {
        match self {
            Self::All => true,
            Self::Label(label, values) => object.label(label).is_some_and(|value| values.contains(&value)),
            Self::HasLabel(label) => object.label(label).is_some(),
            Self::Name(name) => object.name() == *name,
        }
    }
}

impl Serialize for Kind {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Kind {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom("not a kind that is synchronised"))
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Identifies a resource on one cluster. A resource that is deleted and created again keeps its key, but not its UID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceKey<K = Kind> {
    pub kind: K,
    pub namespace: String,
    pub name: String,
}

impl<K> ResourceKey<K> {
    pub fn new(kind: K, namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self { kind, namespace: namespace.into(), name: name.into() }
    }
}

impl<K: fmt::Display> fmt::Display for ResourceKey<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}
