//! A user deletes all Applications of the managed agents by mistake.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kube::api::ListParams;
use serde_json::json;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey};
use tokio::time::sleep;

use super::super::deletion::CASCADE;
use super::super::world::{Declared, Place, UNKNOWN_CLUSTER, World};
use super::super::{belongings, sides};
use super::manifests;
use super::memories::{self, OF_DELETIONS};

/// Creates Applications, so that there are more than the deletion limit allows to delete.
pub(super) async fn prepare(world: &Arc<World>, rng: &mut Rng) {
    let managed = managed(world);
    for number in 0..rng.usize(4..=10) {
        let Some(namespace) = rng.choice(&managed) else { return };
        let key = ResourceKey::new(Kind::Application, namespace.as_str(), format!("service-{number}"));
        let content = json!({
            "project": "default",
            "source": {"repoURL": "https://git.example/services.git", "targetRevision": format!("v{number}")},
            "destination": {"name": UNKNOWN_CLUSTER, "namespace": "services"},
        });
        let finalizers = vec![CASCADE[0].to_owned()];
        let declared = Declared { uid: String::new(), labels: [].into(), finalizers, content };
        manifests::apply(world, Place::Control, &key, &declared).await;
    }
}

/// Deletes all Applications within seconds, while the principal is killed, perhaps several times. After `lasts`, people
/// create the Applications again as the manual says.
pub(super) async fn delete_all(world: &Arc<World>, lasts: Duration, rng: &mut Rng) {
    let mut deleted = Vec::new();
    for original in originals(world).await {
        let key = original.key(Kind::Application);
        manifests::delete(world, Kind::Application, &original).await;
        world.ledger.lock().declared.remove(&(Place::Control, key.clone()));
        deleted.push((key, Declared::of(Kind::Application, &original)));
        sleep(Duration::from_millis(rng.u64(0..400))).await;
        if rng.u8(0..6) == 0 {
            kill_principal(world, rng).await;
        }
    }
    let kills = rng.usize(0..=2);
    for _ in 0..kills {
        sleep(lasts / 3).await;
        kill_principal(world, rng).await;
    }
    sleep(lasts.mul_f64(1.0 - kills as f64 / 3.0)).await;

    for original in originals(world).await {
        let is_waiting = deleted.iter().any(|(key, _)| *key == original.key(Kind::Application));
        if is_waiting && original.is_deleting() {
            manifests::remove_finalizers(world, Kind::Application, &original).await;
        }
    }
    manifests::apply_all(world, Place::Control, deleted, Duration::from_millis(rng.u64(0..3_000))).await;
}

/// The principal may also lose one of its memories.
async fn kill_principal(world: &Arc<World>, rng: &mut Rng) {
    if rng.u8(0..3) == 0 {
        memories::lose(world, OF_DELETIONS[rng.usize(0..OF_DELETIONS.len())], true, rng).await;
    } else {
        sides::crash_principal(world, rng);
    }
}

fn managed(world: &World) -> Vec<String> {
    let managed = world.plan.agents.iter().filter(|agent| agent.mode == Mode::Managed);
    managed.map(|agent| agent.name.to_string()).collect()
}

/// The Applications of all managed agents, in order, except those that another mistake made.
async fn originals(world: &World) -> Vec<Object> {
    let managed = managed(world);
    let Ok(mut listed) = world.control.everywhere(Kind::Application).list(&ListParams::default()).await
    else {
        return Vec::new();
    };
    listed.items.retain(|object| {
        let is_users = object.source_uid().is_none() && object.name() != belongings::NAME;
        is_users && managed.iter().any(|name| name == object.namespace())
    });
    listed.items
}
