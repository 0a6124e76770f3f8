//! Clusters that go offline, and workloads that crash, each for a while. They make latecomers, and waves that lose their quorum.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use super::super::plan::random_delay;
use super::{AGENTS, Scene};

/// The mean time for which a cluster is well.
const WELL_FOR: Duration = Duration::from_secs(70);
/// The mean length of a cluster's trouble. Several changes can be accepted in this time.
const TROUBLED_FOR: Duration = Duration::from_secs(50);

/// Returns at the end of the acting phase, when all clusters are well.
pub(super) async fn make(scene: &Scene) -> anyhow::Result<()> {
    let end = Instant::now() + scene.world.plan.acting;
    let troubles = (0..AGENTS.len()).map(|index| timeout_at(end, trouble_cluster(scene, index)));
    join_all(troubles).await;
    for index in 0..AGENTS.len() {
        mend(scene, index);
    }
    Ok(())
}

/// Never returns.
async fn trouble_cluster(scene: &Scene, index: usize) {
    let world = &scene.world;
    let (agent, _) = AGENTS[index];
    let mut rng = world.plan.rng(&format!("trouble of {agent}"));
    loop {
        sleep(random_delay(&mut rng, WELL_FOR)).await;
        if rng.u8(0..3) == 0 {
            world.journal.note(agent, format_args!("has a workload that crashes"));
            scene.history.lock().is_crashing[index] = true;
        } else {
            world.journal.note(agent, format_args!("goes offline"));
            world.wires[index].cut();
        }
        sleep(random_delay(&mut rng, TROUBLED_FOR)).await;
        world.journal.note(agent, format_args!("is well again"));
        mend(scene, index);
    }
}

fn mend(scene: &Scene, index: usize) {
    scene.history.lock().is_crashing[index] = false;
    scene.world.wires[index].mend();
}
