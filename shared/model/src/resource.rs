//! Synchronised kinds, and keys of their resources.

use std::fmt;
use std::hash::Hash;

use serde::{Deserialize, Serialize};
use strum::{EnumCount, VariantArray};

use super::agent::Mode;
use super::argocd::{SETTINGS, label};
use super::catalog;
use super::event::Target;
use super::object::{Object, ObjectExt as _};

/// The API group of Argo CD's own kinds.
pub const GROUP: &str = "argoproj.io";
/// The name of Argo CD's ConfigMap with GPG keys.
pub const GPG_KEYS: &str = "argocd-gpg-keys-cm";

/// The name of Argo CD's ConfigMap with SSH host keys.
pub const KNOWN_HOSTS: &str = "argocd-ssh-known-hosts-cm";
/// The name of Argo CD's ConfigMap with the CAs of repositories.
pub const TLS_CERTS: &str = "argocd-tls-certs-cm";

/// A kind of resource that an informer can watch and a backend can write.
pub trait Watched: Copy + Ord + Hash + fmt::Debug + fmt::Display + Send + Sync + 'static {
    fn api(self) -> ApiNames;

    /// Returns whether Kubernetes should also delete the objects that a deleted resource of this kind owns.
    fn dependents(self) -> Dependents;
}

/// Whether the objects that a resource owns through owner references are deleted with it, by Kubernetes' garbage collector,
/// or are orphaned. It does not concern the workload that Argo CD's finalizer deletes.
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

/// The kinds of resources that are synchronised. They are declared in the order in which an agent needs them, because
/// Applications refer to the kinds before them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, EnumCount, VariantArray)]
pub enum Kind {
    /// The ConfigMap with the GPG keys that are allowed to sign commits.
    GpgKey,
    AppProject,
    /// A Secret with a repository or with credentials for repositories.
    Repository,
    Application,
    /// A ConfigMap for the edge catalog, with fleet-wide key/value entries or with the services that one cluster exports.
    FleetKeys,
    /// The ConfigMap with the SSH host keys of Git servers.
    KnownHosts,
    /// The ConfigMap with the CAs of Git servers and Helm repositories.
    TlsCerts,
    /// The keys of `argocd-cm` that the application controller reads.
    Settings,
}

impl Kind {
    /// All kinds, in the order of their declaration.
    pub const ALL: [Self; Self::COUNT] = *Self::VARIANTS.first_chunk().unwrap();

    /// Returns Argo CD's core kinds, which are GPG keys, AppProjects, repositories and Applications. Every peer knows them,
    /// and a process waits for their first lists.
    pub fn of_argocd() -> impl DoubleEndedIterator<Item = Self> {
        Self::ALL.into_iter().filter(|kind| !kind.is_optional())
    }

    /// Returns the properties of this kind. This is a table with one row per kind. A new kind also needs a [`Target`], and
    /// rules in the principal's mapping.
    pub const fn info(self) -> KindInfo {
        match self {
            Self::Application => KindInfo {
                name: "Application",
                target: Target::Application,
                metric: Some("applications"),
                content_field: "spec",
                more_content: &[],
                part: Part::ArgoCd,
                goes_to_autonomous: false,
                counted: Counted::Objects,
                api: (GROUP, "v1alpha1", "Application", "applications"),
                selector: Selector::All,
                is_in_all_namespaces: true,
                finalizer: Finalizer::DeletesWorkload,
                is_held_by_pauses: true,
                published: Published::MayReplaceOriginals,
                adoption: Adoption::ByPolicy,
                removal: Removal::Delete,
                at_standby: Some(Selector::All),
            },
            Self::AppProject => KindInfo {
                name: "AppProject",
                target: Target::AppProject,
                metric: Some("app_projects"),
                content_field: "spec",
                more_content: &[],
                part: Part::ArgoCd,
                goes_to_autonomous: false,
                counted: Counted::Objects,
                api: (GROUP, "v1alpha1", "AppProject", "appprojects"),
                selector: Selector::All,
                is_in_all_namespaces: false,
                finalizer: Finalizer::WaitsForApplications,
                // A pause stops Argo CD through the sync windows of AppProjects, so these must still be written.
                is_held_by_pauses: false,
                published: Published::KeepsOriginals,
                adoption: Adoption::ByPolicy,
                removal: Removal::KeepIfUsed,
                at_standby: Some(Selector::All),
            },
            Self::Repository => KindInfo {
                name: "Repository",
                target: Target::Repository,
                metric: Some("repositories"),
                content_field: "data",
                more_content: &[],
                part: Part::ArgoCd,
                goes_to_autonomous: false,
                counted: Counted::Objects,
                api: ("", "v1", "Secret", "secrets"),
                selector: Selector::Label(label::SECRET_TYPE, &["repository", "repo-creds"]),
                is_in_all_namespaces: false,
                finalizer: Finalizer::None,
                is_held_by_pauses: true,
                published: Published::No,
                adoption: Adoption::ByAnnotation,
                removal: Removal::Delete,
                // A standby also needs the cluster Secrets, which have the same label with another value.
                at_standby: Some(Selector::HasLabel(label::SECRET_TYPE)),
            },
            Self::GpgKey => KindInfo {
                name: "GPGKey",
                target: Target::GpgKey,
                metric: None,
                content_field: "data",
                more_content: &[],
                part: Part::ArgoCd,
                goes_to_autonomous: false,
                counted: Counted::Objects,
                api: ("", "v1", "ConfigMap", "configmaps"),
                selector: Selector::Name(GPG_KEYS),
                is_in_all_namespaces: false,
                finalizer: Finalizer::None,
                is_held_by_pauses: true,
                published: Published::No,
                adoption: Adoption::ByPolicy,
                removal: Removal::Empty,
                at_standby: Some(Selector::Name(GPG_KEYS)),
            },
            Self::FleetKeys => KindInfo {
                name: "FleetKeys",
                target: Target::FleetKeys,
                metric: None,
                content_field: "data",
                more_content: &["binaryData"],
                part: Part::Catalog,
                goes_to_autonomous: true,
                counted: Counted::Keys,
                api: ("", "v1", "ConfigMap", "configmaps"),
                selector: Selector::Label(catalog::FLEET_KEYS, &["true"]),
                is_in_all_namespaces: false,
                finalizer: Finalizer::None,
                is_held_by_pauses: true,
                published: Published::No,
                adoption: Adoption::Never,
                removal: Removal::Delete,
                at_standby: Some(Selector::Label(catalog::FLEET_KEYS, &["true"])),
            },
            Self::KnownHosts => merged("KnownHosts", Target::KnownHosts, KNOWN_HOSTS, Entries::Lines),
            Self::TlsCerts => merged("TlsCerts", Target::TlsCerts, TLS_CERTS, Entries::Certificates),
            Self::Settings => merged("Settings", Target::Settings, SETTINGS, Entries::Keys),
        }
    }

    pub fn as_str(self) -> &'static str {
        self.info().name
    }

    pub fn target(self) -> Target {
        self.info().target
    }

    /// Finds the kind with this name, as resync messages write it. Returns `None` for a kind that is not synchronised.
    pub fn parse(text: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == text)
    }

    pub fn from_target(target: &Target) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.target() == *target)
    }

    /// Returns the kind of an object that has this API group and plural name, or `None` if it is not synchronised.
    pub fn of(group: &str, plural: &str, object: &Object) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| {
            let info = kind.info();
            let (kind_group, _, _, kind_plural) = info.api;
            kind_group == group && kind_plural == plural && info.selector.selects(object)
        })
    }

    /// Returns true if the control plane shows copies of an autonomous agent's resources of this kind.
    pub fn is_published(self) -> bool {
        self.info().published != Published::No
    }

    pub fn content_field(self) -> &'static str {
        self.info().content_field
    }

    /// Returns the names of all top-level fields whose content the owner of a resource decides, such as `spec`.
    pub fn content_fields(self) -> impl Iterator<Item = &'static str> {
        [self.content_field()].into_iter().chain(self.info().more_content.iter().copied())
    }

    /// Returns true if the kind is only synchronised when principal and agent have negotiated the protocol feature for it.
    /// No process waits for its first list. While it is off or cannot be read, resyncs skip it: its store is then unknown
    /// rather than empty.
    pub fn is_optional(self) -> bool {
        match self.info().part {
            Part::ArgoCd => false,
            Part::Configuration | Part::Catalog => true,
        }
    }

    /// Returns the unit, such as lines, in which this kind is merged into the cluster's own ConfigMap. Returns `None` for
    /// kinds of which clusters get whole copies.
    pub fn merged_entries(self) -> Option<Entries> {
        match self.info().adoption {
            Adoption::Merge(entries) => Some(entries),
            Adoption::ByPolicy | Adoption::ByAnnotation | Adoption::Never => None,
        }
    }

    /// Returns the namespace of this kind's resources, given that of Argo CD. Applications may also be in other namespaces.
    pub fn namespace(self, argocd: &str) -> &str {
        match self.info().part {
            Part::ArgoCd | Part::Configuration => argocd,
            Part::Catalog => catalog::NAMESPACE,
        }
    }

    /// Returns the mode in which this kind is synchronised with an agent. That is the agent's own mode, except for kinds
    /// that the control plane always owns.
    pub fn mode_at(self, agent: Mode) -> Mode {
        if self.info().goes_to_autonomous { Mode::Managed } else { agent }
    }
}

/// Returns the properties of one of Argo CD's configuration ConfigMaps. Each cluster keeps its own such ConfigMap, into
/// which the entries of the control plane's are merged.
const fn merged(name: &'static str, target: Target, config_map: &'static str, entries: Entries) -> KindInfo {
    KindInfo {
        name,
        target,
        metric: None,
        content_field: "data",
        more_content: &[],
        part: Part::Configuration,
        goes_to_autonomous: false,
        counted: Counted::Objects,
        api: ("", "v1", "ConfigMap", "configmaps"),
        selector: Selector::Name(config_map),
        is_in_all_namespaces: false,
        finalizer: Finalizer::None,
        is_held_by_pauses: true,
        published: Published::No,
        adoption: Adoption::Merge(entries),
        removal: Removal::Keep,
        // A standby does not copy these ConfigMaps, because each site's installation of Argo CD has its own.
        at_standby: None,
    }
}

/// The names of a kind in the Kubernetes API: group, version, kind and plural name.
pub type ApiNames = (&'static str, &'static str, &'static str, &'static str);

/// The properties of a synchronised kind. Code that treats kinds differently asks these, so that a new kind must
/// provide an answer to each such question.
pub struct KindInfo {
    /// The name of the kind in resync messages.
    pub name: &'static str,
    pub target: Target,
    /// The word for this kind in the names of the principal's metrics that count changes, or `None` if it has no such metrics.
    pub metric: Option<&'static str>,
    /// The top-level field, such as `spec`, whose content the owner decides, and which is compared between both sides.
    pub content_field: &'static str,
    /// Further top-level fields that are treated like `content_field`, except that backups do not include them.
    pub more_content: &'static [&'static str],
    pub part: Part,
    /// True if the control plane owns this kind in every mode, and so also sends it to autonomous agents.
    pub goes_to_autonomous: bool,
    pub counted: Counted,
    pub api: ApiNames,
    pub selector: Selector,
    /// True if resources of this kind can be in any namespace of the control plane, not only in that of Argo CD.
    pub is_in_all_namespaces: bool,
    pub finalizer: Finalizer,
    /// True if the principal keeps changes to this kind in the outbox of a paused agent, until the pause ends. It is false
    /// only for AppProjects, whose sync windows carry the pause to Argo CD.
    pub is_held_by_pauses: bool,
    pub published: Published,
    pub adoption: Adoption,
    pub removal: Removal,
    /// Selects the objects of this kind's API resource that a standby site copies. `None` means that it copies none.
    pub at_standby: Option<Selector>,
}

/// The part of the system that a kind belongs to, which decides about its namespace and the options that apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The kind is one of Argo CD's core kinds, which are always synchronised, and to which `--label-selector` applies.
    ArgoCd,
    /// The kind is one of Argo CD's configuration ConfigMaps, to which `--label-selector` does not apply.
    Configuration,
    /// The kind belongs to the edge catalog. It needs `--catalog`, and has a namespace of its own, where
    /// `--label-selector` and `--create-namespace` do not apply.
    Catalog,
}

/// The unit in which deletions of a kind count towards the deletion limit: whole objects, or the single entries of a
/// ConfigMap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    Objects,
    /// Each entry of a ConfigMap counts, whether the whole ConfigMap is deleted or an update removes the entry.
    Keys,
}

/// Whether an agent adopts an object that already exists on its cluster, that is, turns it into a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Adoption {
    /// The object is adopted if its own annotation `adoption-policy` allows it or, without one, the agent's
    /// `--adoption-policy` does.
    ByPolicy,
    /// The object is adopted only if its own annotation allows it. This is for Secrets, whose former content is lost by
    /// adoption: backups are kept in annotations, which are shown to people who may not read Secrets.
    ByAnnotation,
    Never,
    /// The object stays the cluster's own. The entries of the original are merged into it if the adoption policy allows it.
    Merge(Entries),
}

/// The unit in which the control plane's ConfigMap is merged into a cluster's own: the lines of a value, the certificates in
/// it, or whole values by their key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entries {
    Lines,
    /// The certificates (PEM blocks) within a value are merged one by one.
    Certificates,
    /// Whole values are merged by key: the control plane's value replaces the cluster's.
    Keys,
}

/// The effect of Argo CD's finalizer on a resource of some kind: it has none, it waits for the Applications of an AppProject,
/// or it deletes an Application's workload. It is the same for originals and copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finalizer {
    /// Argo CD sets no finalizer on this kind.
    None,
    /// The finalizer keeps an AppProject until no Application uses it.
    WaitsForApplications,
    /// The finalizer makes Argo CD delete the resources that an Application has deployed, before the Application goes.
    DeletesWorkload,
}

/// Whether the control plane gets copies of an autonomous agent's resources of some kind, and whether such a copy may
/// replace an object of the same name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Published {
    No,
    /// The control plane gets copies, but they never replace an original that users created there.
    KeepsOriginals,
    /// The control plane gets copies, and one replaces an original there if users allow that by an annotation.
    MayReplaceOriginals,
}

/// How a managed agent treats its copy when the original is gone. A copy that had replaced an object of the cluster is
/// never deleted: it becomes the cluster's own again, with the former content if that fitted into the backup.
#[derive(Clone, Copy, Debug)]
pub enum Removal {
    Delete,
    /// The copy is deleted, unless the cluster's own Applications use it, or it is the AppProject `default`.
    KeepIfUsed,
    /// The content is removed but the object stays, because Argo CD cannot start without it.
    Empty,
    /// The cluster's object stays as it is, and agents are not told of the deletion.
    Keep,
}

/// Selects which objects of an API resource belong to a kind: all, those with a label, such as the Secrets that are
/// repositories, or the one with a name. It is fixed in the code, and is not the user's `--label-selector`.
pub enum Selector {
    All,
    /// Selects the objects in which this label has one of these values.
    Label(&'static str, &'static [&'static str]),
    /// Selects the objects that have this label, with any value.
    HasLabel(&'static str),
    /// Selects the one object with this name.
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

impl schemars::JsonSchema for Kind {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Kind".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        schemars::json_schema!({ "type": "string", "enum": Self::VARIANTS })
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

impl<K: PartialEq> ResourceKey<K> {
    /// Returns true if this key has the kind and the namespace of `prefix`, and its name begins with that of `prefix`. In a
    /// sorted map, such keys are one range that begins at `prefix`.
    pub fn starts_with(&self, prefix: &Self) -> bool {
        self.kind == prefix.kind && self.namespace == prefix.namespace && self.name.starts_with(&prefix.name)
    }
}

impl<K: fmt::Display> fmt::Display for ResourceKey<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}/{}", self.kind, self.namespace, self.name)
    }
}
