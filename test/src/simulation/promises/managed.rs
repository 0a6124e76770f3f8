//! Managed mode: the cluster has the resources declared at the control plane, which shows their status.

use serde_json::{Value, json};
use tiphys_admin::held_deletion::{HeldDeletion, Reason};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};

use super::super::comparisons::promised_status;
use super::super::plan::AgentPlan;
use super::super::world::NAMESPACE;
use super::projects::{self, LOCAL_SERVER, is_for_agent};
use super::{View, finalizers, is_ignored, is_in_use, labels, notes, project_of_repository, same};

/// Compares a managed cluster with the control plane. `kept` are the holds that have a cause and that nobody confirms.
pub(super) fn differences(
    agent: &AgentPlan,
    control: &View,
    cluster: &View,
    kept: &[HeldDeletion],
    is_cluster_restored: bool,
    found: &mut Vec<String>,
) {
    for (key, original) in &control.objects {
        let concerns = match key.kind {
            Kind::Application => key.namespace == agent.name.as_str() && !is_ignored(original),
            Kind::AppProject => is_for_agent(original, agent),
            Kind::Repository => {
                project_of_repository(original, control).is_some_and(|project| is_for_agent(project, agent))
            }
            Kind::GpgKey | Kind::FleetKeys | Kind::KnownHosts | Kind::TlsCerts | Kind::Settings => false,
        };
        if !concerns {
            continue;
        }
        if original.is_deleting() && is_in_use(key, control) {
            continue;
        }
        if original.is_deleting() {
            found.push(format!("{key}: its deletion does not come to an end"));
            continue;
        }
        let Some(copy) = cluster.get(key.kind, NAMESPACE, &key.name) else {
            found.push(format!("{key} is not at agent {}", agent.name));
            continue;
        };
        if copy.is_deleting() && is_in_use(key, cluster) {
            continue;
        }
        same("the life", key, Some(original.uid().to_owned()), copy.source_uid().map(|uid| uid.0), found);
        same("the end", key, false, copy.is_deleting(), found);
        // argocd-agent's comparison misses changes of these fields made while the agent was disconnected.
        if agent.compares() {
            same("labels", key, labels(original), labels(copy), found);
            same("annotations", key, notes(original), notes(copy), found);
            // The agent does not revert the removal of an Application's finalizer, and cannot tell a restore from that.
            let may_have_lost_them = is_cluster_restored && key.kind == Kind::Application;
            if !(may_have_lost_them && finalizers(copy).is_empty()) {
                same("finalizers", key, finalizers(original), finalizers(copy), found);
            }
        }
        let field = key.kind.content_field();
        same("the content", key, Some(&expected(original, key.kind, agent)), copy.field(field), found);
        if key.kind == Kind::Application {
            same("the status", key, promised_status(copy), promised_status(original), found);
            requests(key, original, copy, found);
        }
    }
    for (key, copy) in &cluster.objects {
        let Some(source) = copy.source_uid() else { continue };
        // Argo CD on the cluster keeps a project as long as an Application there uses it.
        if copy.is_deleting() && is_in_use(key, cluster) {
            continue;
        }
        let original = control.objects.values().find(|original| original.uid() == source.0);
        // If an original is excluded from synchronisation, its copy is kept unchanged.
        let is_wanted = original.is_some_and(|original| match key.kind {
            Kind::Application => original.namespace() == agent.name.as_str(),
            Kind::AppProject => is_ignored(original) || is_for_agent(original, agent),
            Kind::Repository => project_of_repository(original, control)
                .is_none_or(|project| is_ignored(project) || is_for_agent(project, agent)),
            Kind::GpgKey | Kind::FleetKeys | Kind::KnownHosts | Kind::TlsCerts | Kind::Settings => true,
        });
        if is_wanted {
            continue;
        }
        // Argo CD can neither sync nor delete an Application without its project.
        let is_named = |(application, object): (&ResourceKey, &Object)| {
            application.namespace == agent.name.as_str()
                && object.at(&["spec", "project"]) == Some(&json!(key.name))
        };
        let hold = kept.iter().find(|held| held.agent == agent.name && held.uid == source);
        if key.kind == Kind::AppProject && control.of(Kind::Application).any(is_named) {
            // A copy that is held for a deleted CRD is closed only when an Application that is sent begins to use it.
            let mut sent = control.of(Kind::Application).filter(|(_, application)| !is_ignored(application));
            let is_left_as_held =
                hold.is_some_and(|held| held.reason == Reason::DefinitionDeleted) && !sent.any(is_named);
            if original.is_some() && !is_left_as_held {
                let destinations = copy.at(&["spec", "destinations"]);
                same("the destinations", key, Some(&json!([])), destinations, found);
            }
            continue;
        }
        if hold.is_some() {
            continue;
        }
        found.push(format!("{key} at agent {} is a copy of nothing that it should have", agent.name));
    }
}

fn requests(key: &ResourceKey, original: &Object, copy: &Object, found: &mut Vec<String>) {
    for (side, object) in [("control plane", original), ("cluster", copy)] {
        if object.field("operation").is_some() {
            found.push(format!("{key}: an operation is still shown at the {side}"));
        }
        if object.annotation("argocd.argoproj.io/refresh").is_some() {
            found.push(format!("{key}: a request to look again is still shown at the {side}"));
        }
    }
}

/// Expected content of the agent's copy.
fn expected(original: &Object, kind: Kind, agent: &AgentPlan) -> Value {
    let mut content = original.field(kind.content_field()).cloned().unwrap_or(Value::Null);
    match kind {
        Kind::Application => {
            if let Some(destination) = content["destination"].as_object_mut() {
                destination.insert("server".to_owned(), json!(LOCAL_SERVER));
                destination.remove("name");
            }
        }
        Kind::AppProject => return projects::spec_on_cluster(&content, agent),
        Kind::Repository
        | Kind::GpgKey
        | Kind::FleetKeys
        | Kind::KnownHosts
        | Kind::TlsCerts
        | Kind::Settings => {}
    }
    content
}
