//! Notices an Application that deploys an AppProject or an Application which its agent also copies from the control plane. The agent
//! reverts each sync of that object, so the Application is `OutOfSync` for ever.

use tiphys_model::argocd::{Application, ResourceStatus, SyncStatus};
use tiphys_model::resource::GROUP;
use tiphys_model::{Kind, Mode, Object};

use crate::fleet::sessions::Agent;
use crate::sync::spec::inventory::Inventory;

/// Returns the warning for an agent's `copy` of an Application, or `None` if it has no such resource.
pub(super) fn warning(inventory: &Inventory, agent: &Agent, copy: &Object) -> Option<String> {
    let application = Application::of(copy);
    if agent.mode != Mode::Managed || application.sync_status() != Some(SyncStatus::OutOfSync) {
        return None;
    }
    let status = application.status();
    let mut differing = status.resources().filter(|it| it.sync_status() == Some(SyncStatus::OutOfSync));
    let shared = differing.find(|resource| is_copied(inventory, agent, *resource))?;
    Some(format!(
        "{} {} has two owners: this Application deploys it, and the agent reverts it to the one at the control plane. Remove it from \
         the manifests, and declare it at the control plane",
        shared.kind(),
        shared.name()
    ))
}

fn is_copied(inventory: &Inventory, agent: &Agent, resource: ResourceStatus<'_>) -> bool {
    let mut kinds = [Kind::AppProject, Kind::Application].into_iter();
    let Some(kind) = kinds.find(|kind| resource.group() == GROUP && resource.kind() == kind.as_str()) else {
        return false;
    };
    let mapping = inventory.mapping();
    let namespace = if agent.argocd_namespace().is_none_or(|own| own == resource.namespace()) {
        mapping.namespace.as_str()
    } else if kind == Kind::Application && mapping.by_destination {
        resource.namespace()
    } else {
        return false;
    };
    inventory.must_have_copy(agent, &inventory.key_of(agent, kind, namespace, resource.name()))
}
