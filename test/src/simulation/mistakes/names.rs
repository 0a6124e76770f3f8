//! Resources at the control plane with the names of resources that the clusters have for themselves.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kube::api::PostParams;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode};
use tokio::time::sleep;

use super::super::world::{NAMESPACE, World};
use super::super::{belongings, sides};
use super::manifests;

/// Creates the resources for all managed agents, and deletes them after `lasts`.
pub(super) async fn take(world: &Arc<World>, lasts: Duration, rng: &mut Rng) {
    let mut wanted = namesakes(world);
    rng.shuffle(&mut wanted);
    for (kind, namespace) in &wanted {
        let mut object = belongings::resource(*kind, "control-plane");
        if rng.bool() {
            object.metadata.finalizers = None;
        }
        let api = world.control.api(*kind, namespace);
        let created = api.create(&PostParams::default(), &object).await;
        if let Ok(created) = &created {
            let mut ledger = world.ledger.lock();
            ledger.namesakes.insert(created.uid().to_owned());
            // The creation stands for a first copy that the observer cannot see. It does not watch GPG keys, and an agent
            // that refuses to adopt a repository writes no copy, but reports one in resyncs.
            if matches!(kind, Kind::GpgKey | Kind::Repository) {
                ledger.history.copied(created.uid());
            }
        }
        let answer = created.map(drop);
        world.journal.note(
            "people",
            format_args!("create {kind} {namespace}/{}: {answer:?}", belongings::name(*kind)),
        );
    }
    let first = lasts.mul_f64(rng.f64());
    sleep(first).await;
    match rng.usize(0..world.agents.len() + 2) {
        0 => sides::crash_principal(world, rng),
        number => sides::crash_agent(world, number - 1, rng),
    }
    sleep(lasts - first).await;
    rng.shuffle(&mut wanted);
    for (kind, namespace) in wanted {
        sleep(Duration::from_millis(rng.u64(0..3_000))).await;
        delete(world, kind, namespace).await;
    }
}

/// Deletes the resources again if a restore has brought them back. Those that were lost with a backup or a CRD count as deleted
/// too, so that the operator confirms their held deletions.
pub(super) async fn delete_remaining(world: &World) {
    for (kind, namespace) in namesakes(world) {
        delete(world, kind, namespace).await;
    }
    let ledger = &mut *world.ledger.lock();
    ledger.deleted_by_users.extend(ledger.namesakes.iter().cloned());
}

/// The kinds and namespaces of the resources at the control plane.
fn namesakes(world: &World) -> Vec<(Kind, &str)> {
    let managed = world.plan.agents.iter().filter(|agent| agent.mode == Mode::Managed);
    let applications = managed.map(|agent| (Kind::Application, agent.name.as_str()));
    let others = [Kind::AppProject, Kind::Repository, Kind::GpgKey].map(|kind| (kind, NAMESPACE));
    applications.chain(others).collect()
}

async fn delete(world: &World, kind: Kind, namespace: &str) {
    if let Ok(Some(object)) = world.control.api(kind, namespace).get_opt(belongings::name(kind)).await {
        manifests::delete(world, kind, &object).await;
    }
}
