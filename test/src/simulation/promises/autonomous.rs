//! Autonomous mode: the control plane mirrors exactly the resources of the cluster.

use serde_json::{Value, json};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};

use super::super::comparisons::promised_status;
use super::super::plan::AgentPlan;
use super::super::world::NAMESPACE;
use super::projects::{self, LOCAL_NAME, LOCAL_SERVER};
use super::{View, is_ignored, is_in_use, labels, notes, same};

pub(super) fn differences(agent: &AgentPlan, control: &View, cluster: &View, found: &mut Vec<String>) {
    let name = agent.name.as_str();
    for (key, original) in &cluster.objects {
        if matches!(key.kind, Kind::Repository | Kind::GpgKey) || is_ignored(original) {
            continue;
        }
        if original.is_deleting() && is_in_use(key, cluster) {
            continue;
        }
        if original.is_deleting() {
            found.push(format!("{key} at {name}: its deletion does not come to an end"));
            continue;
        }
        let shown = match key.kind {
            Kind::Application => control.get(key.kind, name, &key.name),
            _ => control.get(key.kind, NAMESPACE, &format!("{name}-{}", key.name)),
        };
        let Some(shown) = shown else {
            found.push(format!("{key} of agent {name} is not shown"));
            continue;
        };
        same("the life", key, Some(original.uid().to_owned()), shown.source_uid().map(|uid| uid.0), found);
        same("the end", key, false, shown.is_deleting(), found);
        same("labels", key, labels(original), labels(shown), found);
        same("annotations", key, notes(original), notes(shown), found);
        if shown.metadata.finalizers.as_ref().is_some_and(|finalizers| !finalizers.is_empty()) {
            found.push(format!("{key} of agent {name} is shown with finalizers"));
        }
        same("the spec", key, Some(&spec(original, key.kind, agent)), shown.field("spec"), found);
        if key.kind == Kind::Application {
            same("the status", key, status(original, agent), promised_status(shown), found);
            for (side, object) in [("control plane", shown), ("cluster", original)] {
                if object.field("operation").is_some() {
                    found.push(format!("{key}: an operation is still shown at the {side}"));
                }
                // With argocd-agent, some Applications cannot be refreshed.
                if agent.features.is_some() && object.annotation("argocd.argoproj.io/refresh").is_some() {
                    found.push(format!("{key}: a request to look again is still shown at the {side}"));
                }
            }
        }
    }
    for (key, shown) in &control.objects {
        let is_the_agents = match key.kind {
            Kind::Application => key.namespace == name,
            Kind::AppProject => shown.at(&["spec", "sourceNamespaces"]) == Some(&json!([name])),
            _ => false,
        };
        let Some(source) = shown.source_uid().filter(|_| is_the_agents) else { continue };
        let original = cluster.objects.values().find(|original| original.uid() == source.0);
        // If an original is excluded from synchronisation, its mirror is kept unchanged.
        if original.is_none() {
            found.push(format!("{key} shows nothing that agent {name} has"));
        }
    }
}

/// Expected spec of the mirrored resource.
fn spec(original: &Object, kind: Kind, agent: &AgentPlan) -> Value {
    if kind == Kind::AppProject {
        return projects::spec_at_control_plane(original, agent);
    }
    let mut spec = original.field("spec").cloned().unwrap_or(Value::Null);
    let name = agent.name.as_str();
    spec["project"] = json!(format!("{name}-{}", spec["project"].as_str().unwrap_or_default()));
    if let Some(destination) = spec["destination"].as_object_mut() {
        // Users deploy to clusters that this one does not know, and copies of a wrong mode to the own one.
        let server = destination.remove("server");
        let theirs = destination.get("name").or(server.as_ref()).and_then(Value::as_str).unwrap_or_default();
        let shown = match theirs {
            LOCAL_NAME | LOCAL_SERVER => agent.cluster_name().to_owned(),
            other => format!("{name}/{other}"),
        };
        destination.insert("name".to_owned(), json!(shown));
    }
    spec
}

fn status(original: &Object, agent: &AgentPlan) -> Option<Value> {
    let mut status = promised_status(original)?;
    for child in status["resources"].as_array_mut().into_iter().flatten() {
        child["namespace"] = json!(agent.name.as_str());
    }
    Some(status)
}
