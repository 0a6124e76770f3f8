//! The checker's own rules for AppProjects, written from the section "Mapping" of `docs/src/sync-rules.md`.
//!
//! They must not call the product, because they could then never disagree with it. They cover the projects that simulated
//! users write: destinations by name, with the wildcards `*` and `?` and with `!` to deny. `make rules` checks all other
//! forms against Argo CD itself.

use serde_json::{Value, json};
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;

use super::super::plan::AgentPlan;

/// The name by which Argo CD knows the cluster that it runs in.
pub(super) const LOCAL_NAME: &str = "in-cluster";
/// The URL by which Argo CD knows the cluster that it runs in.
pub(super) const LOCAL_SERVER: &str = "https://kubernetes.default.svc";
/// A destination with this name denies every cluster. Argo CD refuses the shorter `!*`.
const DENY_ALL: &str = "!?*";

/// The effect of a project's destination on one cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Effect {
    Allows,
    Denies,
    /// The destination is about other clusters.
    Unrelated,
}

/// True if a managed agent must receive this AppProject of the control plane.
pub(in super::super) fn is_for_agent(project: &Object, agent: &AgentPlan) -> bool {
    let is_original = project.source_uid().is_none();
    let names = names_at_control_plane(agent);
    let destinations = entries(&project.data["spec"], "destinations");

    let is_allowed = destinations.iter().any(|destination| effect(destination, &names) == Effect::Allows);
    let is_wholly_denied = destinations
        .iter()
        .any(|destination| effect(destination, &names) == Effect::Denies && destination["namespace"] == "*");
    let permits_namespace = entries(&project.data["spec"], "sourceNamespaces")
        .iter()
        .filter_map(Value::as_str)
        .any(|pattern| matches_glob(pattern, agent.name.as_str()));

    is_original && is_allowed && !is_wholly_denied && permits_namespace
}

/// Returns the spec that a managed agent's copy of a project must have.
pub(super) fn spec_on_cluster(original: &Value, agent: &AgentPlan) -> Value {
    let mut spec = original.clone();
    let local_cluster = json!({"name": LOCAL_NAME, "server": LOCAL_SERVER});
    rewrite_destinations(&mut spec, &names_at_control_plane(agent), &local_cluster);
    if let Some(fields) = spec.as_object_mut() {
        fields.remove("roles");
        fields.remove("sourceNamespaces");
    }
    spec
}

/// Returns the spec that the control plane's copy of an autonomous agent's project must have.
pub(super) fn spec_at_control_plane(original: &Object, agent: &AgentPlan) -> Value {
    let mut spec = original.data["spec"].clone();
    rewrite_destinations(&mut spec, &[LOCAL_NAME], &json!({"name": agent.cluster_name()}));
    spec["sourceNamespaces"] = json!([agent.name.as_str()]);

    // Projects that came as copies, because of a wrong mode, have no roles.
    if spec.get("roles").is_some() {
        let project = format!("{}-{}", agent.name, original.name());
        let policy =
            format!("p, proj:{project}:reader, applications, get, {project}/{}/*, allow", agent.name);
        spec["roles"] = json!([{"name": "reader", "policies": [policy]}]);
    }
    spec
}

/// True if a project allows no source, like the one that stands in for a deleted project.
pub(in super::super) fn denies_all_sources(project: &Object) -> bool {
    let sources = entries(&project.data["spec"], "sourceRepos");
    sources.iter().any(|source| source == "!**")
}

/// A project can name an agent's cluster as its cluster Secret does, or by the agent's name.
fn names_at_control_plane(agent: &AgentPlan) -> [&str; 2] {
    [agent.cluster_name(), agent.name.as_str()]
}

/// Keeps only the destinations about the cluster that has these `names`. Those that allow it are rewritten to `target`.
fn rewrite_destinations(spec: &mut Value, names: &[&str], target: &Value) {
    let Some(destinations) = spec.get_mut("destinations").and_then(Value::as_array_mut) else { return };
    for destination in std::mem::take(destinations) {
        let mut rewritten = match effect(&destination, names) {
            Effect::Allows => target.clone(),
            Effect::Denies => json!({"name": DENY_ALL}),
            Effect::Unrelated => continue,
        };
        rewritten["namespace"] = destination["namespace"].clone();
        destinations.push(rewritten);
    }
}

/// Returns the effect of a destination on the cluster that has these `names`.
fn effect(destination: &Value, names: &[&str]) -> Effect {
    let pattern = destination["name"].as_str().unwrap_or_default();
    let matches_cluster = |pattern: &str| names.iter().any(|name| matches_glob(pattern, name));
    match pattern.strip_prefix('!') {
        Some(denied) if matches_cluster(denied) => Effect::Denies,
        // In Argo CD, `!a` allows every cluster except `a`.
        Some(_) => Effect::Allows,
        None if matches_cluster(pattern) => Effect::Allows,
        None => Effect::Unrelated,
    }
}

/// Matches ASCII text with a pattern in which `*` stands for any text, and `?` for one character.
fn matches_glob(pattern: &str, text: &str) -> bool {
    let Some((first, rest)) = pattern.split_at_checked(1) else { return text.is_empty() };
    match first {
        "*" => (0..=text.len()).any(|skipped| matches_glob(rest, &text[skipped..])),
        "?" => !text.is_empty() && matches_glob(rest, &text[1..]),
        literal => text.strip_prefix(literal).is_some_and(|text| matches_glob(rest, text)),
    }
}

/// Returns the entries of a list in a spec, or none if the list is missing.
fn entries<'a>(spec: &'a Value, list: &str) -> &'a [Value] {
    spec[list].as_array().map(Vec::as_slice).unwrap_or_default()
}
