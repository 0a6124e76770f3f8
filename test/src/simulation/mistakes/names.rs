//! Resources at the control plane with the names of resources that the clusters have for themselves.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kube::api::PostParams;
use tiphys_core::model::{Kind, Mode};
use tokio::time::sleep;

use super::super::world::{NAMESPACE, World};
use super::super::{belongings, sides};
use super::manifests;

/// Creates the resources for all managed agents, and deletes them after `lasts`.
pub(super) async fn take(world: &Arc<World>, lasts: Duration, rng: &mut Rng) {
    let managed = world.plan.agents.iter().filter(|agent| agent.mode == Mode::Managed);
    let mut wanted: Vec<(Kind, &str)> =
        managed.map(|agent| (Kind::Application, agent.name.as_str())).collect();
    wanted.extend([Kind::AppProject, Kind::Repository, Kind::GpgKey].map(|kind| (kind, NAMESPACE)));
    rng.shuffle(&mut wanted);
    for (kind, namespace) in &wanted {
        let mut object = belongings::resource(*kind, "control-plane");
        if rng.bool() {
            object.metadata.finalizers = None;
        }
        let api = world.control.api(*kind, namespace);
        let answer = api.create(&PostParams::default(), &object).await.map(drop);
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
        if let Ok(Some(object)) = world.control.api(kind, namespace).get_opt(belongings::name(kind)).await {
            manifests::delete(world, kind, &object).await;
        }
    }
}
