//! Structural schemas of custom resources: pruning, defaults and validation.
//!
//! Each schema is parsed once, when its CRD is created, into a tree of [`node::Node`]. Error messages are identical to
//! those of kube-apiserver, because people search for them and tools compare them.

mod cause;
mod crd;
mod default;
mod format;
mod listtype;
mod node;
mod pattern;
mod prune;
mod structural;
mod validate;

use serde_json::Value;

pub(crate) use cause::Cause;
pub(crate) use crd::validate_crd;

use cause::Path;
pub(crate) use node::{Kind, ListType, Node};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Error {
    /// A keyword has a value of the wrong JSON type.
    #[error("{at} must be {expected}")]
    Keyword {
        /// Dotted path in the schema.
        at: String,
        expected: &'static str,
    },
    /// The `type` does not exist in OpenAPI.
    #[error("{at}: unknown type {name}")]
    Type {
        /// Dotted path in the schema.
        at: String,
        name: String,
    },
    /// A regular expression is invalid.
    #[error("{at} must be a valid regular expression, but isn't: {reason}")]
    Pattern {
        /// Dotted path in the schema.
        at: String,
        reason: String,
    },
}

#[derive(Debug, Clone)]
pub(crate) struct Structural {
    root: Node,
    unsupported: Vec<String>,
}

impl Structural {
    /// Parses `spec.versions[].schema.openAPIV3Schema`. Descriptions, titles and examples are skipped.
    pub(crate) fn parse(openapi_v3_schema: &Value) -> Result<Self, Error> {
        let mut unsupported = Vec::new();
        let mut root = Node::parse(openapi_v3_schema, &Path::Root, &mut unsupported)?;
        root.embedded = true;
        unsupported.sort();
        Ok(Self { root, unsupported })
    }

    pub(crate) fn root(&self) -> &Node {
        &self.root
    }

    /// The schema features that are not enforced, each as `path: feature`.
    pub(crate) fn unsupported(&self) -> Vec<String> {
        self.unsupported.clone()
    }

    /// Removes unknown fields and returns their paths, sorted. Keeps `apiVersion`, `kind` and `metadata` at the root
    /// and in embedded resources.
    pub(crate) fn prune(&self, object: &mut Value) -> Vec<String> {
        prune::prune(&self.root, object)
    }

    /// Removes null values of fields that are not nullable and have no default.
    pub(crate) fn drop_nulls(&self, object: &mut Value) {
        default::drop_nulls(&self.root, object);
    }

    pub(crate) fn default(&self, object: &mut Value) {
        default::fill(&self.root, object);
    }

    /// Returns all errors; empty if the object is valid.
    pub(crate) fn validate(&self, object: &Value) -> Vec<Cause> {
        let mut causes = validate::validate(&self.root, object);
        listtype::validate(&self.root, object, &Path::Root, &mut causes);
        causes
    }
}

#[cfg(test)]
mod tests;
