//! API servers that lose their current state: restored from an older backup, or replaced by an empty one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde_json::json;
use tiphys_admin::agent_registry::{self, Entry};
use tiphys_apiserver::{ApiServer, Backup, Options};
use tiphys_model::argocd::{PRINCIPAL_IDENTITY, annotation};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, ResourceKey};
use tokio::time::{Instant, sleep, sleep_until};

use super::super::operations::Excuse;
use super::super::workloads::Workload;
use super::super::world::{Declared, NAMESPACE, Place, World, furnish};
use super::super::{contents, sides};
use super::{Mistake, crds, manifests};

/// Increase of resource versions by `--bump-revision`.
const BUMP: u64 = 1_000_000;
/// For this long, a running process may not notice a restore without that increase; see `docs/src/backup.md`.
const UNNOTICED: Duration = Duration::from_secs(60);

/// Backup of one place: the objects of its API server and the deployed workloads.
pub(super) struct Copy {
    place: Place,
    taken: Instant,
    backup: Backup,
    workloads: BTreeMap<String, Workload>,
}

pub(super) fn take(world: &World, place: Place) -> Option<Copy> {
    let site = world.site(place)?;
    world.journal.note(&world.name_of(place), format_args!("is backed up"));
    let ledger = world.ledger.lock();
    let workloads = ledger.workloads.of_cluster(&world.name_of(place));
    Some(Copy { place, taken: Instant::now(), backup: site.slot.server().backup(), workloads })
}

/// Replaces the current state with a backup. Users apply some of the lost resources again.
pub(super) async fn restore(
    world: &Arc<World>,
    copy: Option<Copy>,
    restart: bool,
    bump: bool,
    rng: &mut Rng,
) {
    let Some(Copy { place, taken, backup, workloads }) = copy else { return };
    let Some(site) = world.site(place) else { return };
    let first_revision = if bump { site.slot.server().revision() + BUMP } else { 1 };
    let options = Options { start: Some(world.now()), first_revision, ..Options::default() };
    let server = ApiServer::restored(options, &backup);
    let lost = replace(world, place, server, workloads).await;
    let restored = Instant::now();
    world.excuse_operations_at(place, taken, Excuse::Restored);
    if place == Place::Control && world.plan.makes(|mistake| matches!(mistake, Mistake::Rebuild)) {
        // The backup may be from before the rebuild. To a running principal, its CRDs then look like replaced ones.
        world.ledger.lock().history.is_crd_deleted = true;
    }
    let downtime = Duration::from_millis(rng.u64(0..8_000));
    site.trouble.make_unreachable(downtime);
    if restart {
        restart_side(world, place, rng);
    }
    sleep(downtime + Duration::from_millis(rng.u64(0..20_000))).await;
    if place == Place::Control {
        // The backup may be from a time when a CRD was deleted.
        for kind in [Kind::AppProject, Kind::Application] {
            crds::install_again(world, kind, rng).await;
        }
    }
    for (key, declared) in lost {
        if rng.bool() {
            _ = manifests::apply(world, place, &key, &declared).await;
        }
    }
    if place != Place::Control && !restart && !bump {
        // Until then, an agent can report the status of a copy that its cluster has lost.
        sleep_until(restored + UNNOTICED).await;
        world.excuse_operations_at(place, restored, Excuse::RestoreUnnoticed);
    }
}

/// Replaces the control plane with an empty one. Users apply all lost resources again after `delay`. If agents are refused,
/// they give it the identity that the copies on clusters name.
pub(super) async fn rebuild(world: &Arc<World>, delay: Duration, rng: &mut Rng) {
    let server = ApiServer::new(world.options());
    if let Err(error) = furnish(&server.client(), &world.plan, Place::Control).await {
        world.ledger.lock().violation(format!("the simulation cannot make a control plane: {error}"));
        return;
    }
    let lost = replace(world, Place::Control, server, BTreeMap::new()).await;
    world.excuse_operations_at(Place::Control, Instant::now(), Excuse::ApplicationsLost);
    sides::crash_principal(world, rng);
    manifests::apply_all(world, Place::Control, lost, delay).await;
    end_refusals(world, rng).await;
}

/// Agents are refused while copies on their clusters name another control plane.
pub(super) async fn end_refusals(world: &Arc<World>, rng: &mut Rng) {
    // An agent may restore a deleted copy with the old identity a little later.
    for _ in 0..3 {
        if restore_identity(world).await {
            sides::crash_principal(world, rng);
        }
        sleep(Duration::from_secs(20)).await;
    }
    approve_moves(world).await;
}

/// If the clusters name different control planes, no identity suits all. People then run `tiphys agent approve`.
async fn approve_moves(world: &World) {
    let (maps, present) = (Api::namespaced(world.control.client.clone(), NAMESPACE), identity(world).await);
    for (agent, cluster) in world.plan.agents.iter().zip(&world.clusters) {
        let named = named_control_planes(&cluster.client).await;
        if named.iter().any(|uid| Some(uid) != present.as_ref()) {
            world.journal.note("people", format_args!("approve agent {}", agent.name));
            let approve = |entry: &mut Entry| entry.approved.extend(named.iter().cloned());
            if let Err(error) = agent_registry::update(&maps, &agent.name, approve).await {
                world.ledger.lock().violation(format!("agent {} cannot be approved: {error}", agent.name));
            }
        }
    }
}

async fn identity(world: &World) -> Option<String> {
    let maps: Api<ConfigMap> = Api::namespaced(world.control.client.clone(), NAMESPACE);
    maps.get_opt(PRINCIPAL_IDENTITY).await.ok()??.data?.remove("principal-uid")
}

/// The control planes of the copies on a cluster.
async fn named_control_planes(cluster: &kube::Client) -> Vec<String> {
    let copies = contents::objects(cluster).await.unwrap_or_default().into_values();
    copies.filter_map(|copy| copy.annotation(annotation::PRINCIPAL_UID).map(str::to_owned)).collect()
}

/// Returns false if the copies on all clusters name this control plane.
async fn restore_identity(world: &World) -> bool {
    let maps: Api<ConfigMap> = Api::namespaced(world.control.client.clone(), NAMESPACE);
    let (present, mut named) = (identity(world).await, Vec::new());
    for cluster in &world.clusters {
        named.extend(named_control_planes(&cluster.client).await);
    }
    let Some(identity) = named.into_iter().find(|uid| Some(uid) != present.as_ref()) else { return false };
    let map = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": PRINCIPAL_IDENTITY},
        "data": {"principal-uid": identity},
    });
    let params = PatchParams::apply("people").force();
    if let Err(error) = maps.patch(PRINCIPAL_IDENTITY, &params, &Patch::Apply(map)).await {
        world
            .ledger
            .lock()
            .violation(format!("the identity of the control plane cannot be restored: {error}"));
    }
    true
}

fn restart_side(world: &Arc<World>, place: Place, rng: &mut Rng) {
    match place {
        Place::Control => sides::crash_principal(world, rng),
        Place::Cluster(index) => sides::crash_agent(world, index, rng),
    }
}

/// Replaces an API server and adapts the ledger. Returns declarations of users that the new server lacks.
async fn replace(
    world: &World,
    place: Place,
    server: ApiServer,
    workloads: BTreeMap<String, Workload>,
) -> Vec<(ResourceKey, Declared)> {
    let Some(site) = world.site(place) else { return Vec::new() };
    let objects = match contents::objects(&server.client()).await {
        Ok(objects) => objects,
        Err(error) => {
            world.ledger.lock().violation(format!("the simulation cannot read a backup: {error}"));
            return Vec::new();
        }
    };
    let mut ledger = world.ledger.lock();
    site.slot.replace(server);
    world.journal.note(&world.name_of(place), format_args!("is another one, with {} objects", objects.len()));
    ledger.restore(place, &world.name_of(place), &objects, workloads)
}
