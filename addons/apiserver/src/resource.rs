//! Descriptions of the served resources: one [`Resource`] per kind and API version.

use crate::schema::{Cause, Structural};
use serde_json::Value;
use std::borrow::Cow;
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NameRule {
    /// RFC 1123 subdomain.
    Subdomain,
    /// RFC 1123 label.
    Label,
    /// Anything that can be one segment of a path.
    PathSegment,
}

#[derive(Debug, Clone)]
pub(crate) struct Column {
    pub(crate) name: Cow<'static, str>,
    /// `string`, `integer`, `number`, `boolean` or `date`.
    pub(crate) kind: Cow<'static, str>,
    pub(crate) format: Cow<'static, str>,
    pub(crate) description: Cow<'static, str>,
    /// Columns above 0 are shown by `-o wide` only.
    pub(crate) priority: i64,
    pub(crate) cell: Cell,
}

#[derive(Debug, Clone)]
pub(crate) enum Cell {
    Path(crate::jsonpath::JsonPath),
    /// A function of the object and the current time in Unix seconds.
    Computed(fn(&Value, i64) -> Value),
}

/// Behaviour of a built-in kind beyond the general rules.
pub(crate) struct Rules {
    /// Converts the object to the kind's Rust type and back: fails on wrong types and drops unknown fields.
    pub(crate) decode: fn(&Value) -> Result<Value, serde_json::Error>,
    pub(crate) default: fn(&mut Value),
    /// Sets fields that only new objects get, such as the phase of a namespace.
    pub(crate) on_create: fn(&mut Value),
    /// Checks an object. The second argument is the old object, if this is an update.
    pub(crate) validate: fn(&Value, Option<&Value>) -> Vec<Cause>,
    /// Selectable fields besides name and namespace: (name, path in the stored object).
    pub(crate) fields: &'static [(&'static str, &'static str)],
    /// Converts a stored object to this version, if its fields differ from those of the stored version.
    pub(crate) from_stored: Option<fn(Value) -> Value>,
    pub(crate) to_stored: Option<fn(Value) -> Value>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verbs {
    All,
    /// Create only: the server computes an answer and stores nothing.
    Review,
}

pub(crate) enum Behaviour {
    Builtin(&'static Rules),
    Custom(Arc<CustomVersion>),
}

/// Behaviour of one version of a custom resource.
pub(crate) struct CustomVersion {
    pub(crate) schema: Option<Arc<Structural>>,
    /// Schema of the storage version, if that is another version.
    pub(crate) storage_schema: Option<Arc<Structural>>,
    /// Fields that are allowed in field selectors.
    pub(crate) selectable: Vec<String>,
    /// The definition is being deleted, and new objects are refused.
    pub(crate) terminating: bool,
    /// Sent as a warning with each response.
    pub(crate) deprecation: Option<String>,
}

/// Paths of the fields behind a kind's `scale` subresource.
#[derive(Debug, Clone)]
pub(crate) struct Scale {
    pub(crate) wanted: Vec<String>,
    pub(crate) present: Vec<String>,
    pub(crate) selector: Option<Vec<String>>,
}

impl Scale {
    /// Takes paths such as `.spec.replicas`.
    pub(crate) fn new(wanted: &str, present: &str, selector: Option<&str>) -> Self {
        let path =
            |text: &str| text.split('.').filter(|part| !part.is_empty()).map(ToOwned::to_owned).collect();
        Self { wanted: path(wanted), present: path(present), selector: selector.map(path) }
    }
}

pub(crate) struct Resource {
    pub(crate) group: Cow<'static, str>,
    pub(crate) version: Cow<'static, str>,
    pub(crate) plural: Cow<'static, str>,
    pub(crate) singular: Cow<'static, str>,
    pub(crate) kind: Cow<'static, str>,
    pub(crate) list_kind: Cow<'static, str>,
    pub(crate) short_names: Vec<Cow<'static, str>>,
    pub(crate) categories: Vec<Cow<'static, str>>,
    pub(crate) namespaced: bool,
    pub(crate) verbs: Verbs,
    pub(crate) status: bool,
    pub(crate) scale: Option<Scale>,
    /// The server maintains `metadata.generation`.
    pub(crate) generation: bool,
    /// PUT works without a resource version.
    pub(crate) unconditional_update: bool,
    /// PUT creates missing objects.
    pub(crate) create_on_update: bool,
    /// DELETE answers with the object instead of a `Status`.
    pub(crate) returns_deleted: bool,
    pub(crate) names: NameRule,
    pub(crate) columns: Vec<Column>,
    pub(crate) behaviour: Behaviour,
    /// Storage name of the objects, shared by all versions of a kind.
    pub(crate) storage: Arc<str>,
    prefix: String,
}

impl Resource {
    /// `v1` for the core group, else `group/version`.
    pub(crate) fn api_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    /// Start of each object's JSON: kind and API version.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    pub(crate) fn is_custom(&self) -> bool {
        matches!(self.behaviour, Behaviour::Custom(_))
    }

    /// The CustomResourceDefinition is being deleted.
    pub(crate) fn is_terminating(&self) -> bool {
        matches!(&self.behaviour, Behaviour::Custom(version) if version.terminating)
    }

    pub(crate) fn subresources(&self) -> Vec<&'static str> {
        let mut all = Vec::new();
        if self.scale.is_some() {
            all.push("scale");
        }
        if self.status {
            // In the order of discovery.
            all.insert(if self.is_custom() { 0 } else { all.len() }, "status");
        }
        if self.group.is_empty() && self.plural == "namespaces" {
            all.push("finalize");
        }
        all
    }

    /// A resource with defaults for everything that is not a parameter.
    #[allow(clippy::too_many_arguments)]
    pub(crate) fn base(
        group: Cow<'static, str>,
        version: Cow<'static, str>,
        plural: Cow<'static, str>,
        singular: Cow<'static, str>,
        kind: Cow<'static, str>,
        namespaced: bool,
        storage: Arc<str>,
        behaviour: Behaviour,
    ) -> Self {
        let prefix = type_prefix(&api_version(&group, &version), &kind);
        Self {
            list_kind: format!("{kind}List").into(),
            group,
            version,
            plural,
            singular,
            kind,
            short_names: Vec::new(),
            categories: Vec::new(),
            namespaced,
            verbs: Verbs::All,
            status: false,
            scale: None,
            generation: false,
            unconditional_update: true,
            create_on_update: false,
            returns_deleted: false,
            names: NameRule::Subdomain,
            columns: Vec::new(),
            behaviour,
            storage,
            prefix,
        }
    }
}

pub(crate) fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() { version.to_owned() } else { format!("{group}/{version}") }
}

pub(crate) fn storage_name(group: &str, plural: &str) -> Arc<str> {
    format!("{group}/{plural}").into()
}

/// Start of an object's JSON in one version of a kind: `{"kind":…,"apiVersion":…,`.
pub(crate) fn type_prefix(api_version: &str, kind: &str) -> String {
    format!("{{\"kind\":{},\"apiVersion\":{},", Value::from(kind), Value::from(api_version))
}

/// Sort key; the highest version is preferred. Stable versions precede beta and alpha, newer precede older, and other
/// names come last.
pub(crate) fn version_rank(version: &str) -> (u8, u64, u64, std::cmp::Reverse<String>) {
    let parsed = || {
        let rest = version.strip_prefix('v')?;
        let digits = rest.find(|c: char| !c.is_ascii_digit()).unwrap_or(rest.len());
        let major = rest[..digits].parse().ok()?;
        let rest = &rest[digits..];
        if rest.is_empty() {
            return Some((3, major, 0));
        }
        let (stage, minor) = match rest.strip_prefix("beta") {
            Some(minor) => (2, minor),
            None => (1, rest.strip_prefix("alpha")?),
        };
        Some((stage, major, minor.parse().ok()?))
    };
    let (stage, major, minor) = parsed().unwrap_or((0, 0, 0));
    let name = if stage == 0 { version.to_owned() } else { String::new() };
    (stage, major, minor, std::cmp::Reverse(name))
}
