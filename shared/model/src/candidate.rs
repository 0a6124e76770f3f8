//! The messages between a principal and a *candidate*: the agent of a cluster that the control plane's own application controller
//! still manages.
//!
//! A candidate gets AppProjects, repositories and settings, but has no copies of Applications. On request it *previews* one: it
//! creates the Application without automated sync, waits until the cluster's Argo CD has compared it, and deletes it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Object;

/// The digests of rendered manifests, by the [names](resource_name) of their resources.
pub type ManifestDigests = BTreeMap<String, String>;

/// Tells an agent that it has become a candidate, or is one no longer. A session begins with an agent that is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Candidacy {
    pub is_candidate: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Request {
    /// Asks for the preview of this original.
    Preview(Box<Object>),
    /// Asks how many copies of Applications the cluster still has.
    CountCopies,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Answer {
    /// The status that the cluster's Argo CD has given a preview. `manifests` is empty if the Application is Synced, or if Argo
    /// CD's cache cannot be read.
    Compared {
        status: Value,
        manifests: ManifestDigests,
    },
    Copies(usize),
    /// The answer is not known yet, and the request should be repeated.
    Pending,
    /// The cluster cannot have this Application, for this reason.
    Refused(String),
}

/// Returns the name by which a resource is identified within its Application, and shown to people.
pub fn resource_name(group: &str, kind: &str, namespace: &str, name: &str) -> String {
    let kind = if group.is_empty() { kind.to_owned() } else { format!("{kind}.{group}") };
    if namespace.is_empty() { format!("{kind} {name}") } else { format!("{kind} {namespace}/{name}") }
}
