//! Repairs by hand after a run that combined mistakes, as the section "Refused agents" of `docs/src/sync-rules.md` says.
//!
//! Tiphys detects a wrong cluster or control plane by the control plane's memory, which a second mistake can take away. No
//! repair gives permission to remove a workload.

use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;
use tiphys_admin::agent_registry::{self, Entry};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};

use super::super::contents;
use super::super::world::{NAMESPACE, Place, World};
use super::{Mistake, names};

/// Makes all repairs that are needed now. A run with a single mistake has to recover without them.
pub(crate) async fn by_hand(world: &World) -> anyhow::Result<()> {
    if world.plan.mistakes.len() < 2 {
        return Ok(());
    }
    if world.plan.makes(|mistake| matches!(mistake, Mistake::Names)) {
        names::delete_remaining(world).await;
    }
    for index in 0..world.plan.agents.len() {
        approve_if_refused(world, index).await?;
        delete_stray_copies(world, index).await?;
    }
    Ok(())
}

/// Runs `tiphys agent approve` if the principal refuses the agent's cluster, or its move from another control plane.
async fn approve_if_refused(world: &World, index: usize) -> anyhow::Result<()> {
    let agent = &world.plan.agents[index].name;
    let maps = Api::namespaced(world.control.client.clone(), NAMESPACE);
    let entry = agent_registry::read(&maps, agent).await?;
    let Some(refusal) = entry.refusal(world.now()) else { return Ok(()) };
    let Some(refused) = &refusal.other else { return Ok(()) };
    if world.is_connected(index) {
        return Ok(());
    }

    world.journal.note("people", format_args!("approve agent {agent} ({:?})", refusal.reason));
    let approve = |entry: &mut Entry| {
        entry.approved.insert(refused.clone());
    };
    Ok(agent_registry::update(&maps, agent, approve).await?)
}

/// Deletes the copies that do not belong on a cluster, without their resources.
async fn delete_stray_copies(world: &World, index: usize) -> anyhow::Result<()> {
    let cluster = &world.clusters[index];
    for (key, object) in contents::objects(&cluster.client).await? {
        if !is_stray(world, index, key.kind, &object) {
            continue;
        }
        let api = cluster.api(key.kind, &key.namespace);
        let no_finalizers = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        let patched = api.patch(&key.name, &PatchParams::default(), &no_finalizers).await.map(drop);
        let deleted = api.delete(&key.name, &DeleteParams::default()).await.map(drop);
        let place = world.name_of(Place::Cluster(index));
        world
            .journal
            .note("people", format_args!("delete the stray {key} at {place}: {:?}", patched.and(deleted)));
    }
    Ok(())
}

/// True for a copy from another control plane, a copy outside Argo CD's namespace, and a copy of an Application on an
/// autonomous cluster.
fn is_stray(world: &World, index: usize, kind: Kind, object: &Object) -> bool {
    let Some(original) = object.source_uid() else { return false };
    let is_autonomous = world.plan.agents[index].mode == Mode::Autonomous;
    world.ledger.lock().foreign.contains(&original.0)
        || object.namespace() != NAMESPACE
        || (is_autonomous && kind == Kind::Application)
}
