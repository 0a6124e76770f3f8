//! Restores and deletions at the control plane, one after the other, each put right after a while.

use std::time::Duration;

use kube::api::{DeleteParams, ListParams, PostParams};
use tiphys_apiserver::{ApiServer, Options};
use tiphys_model::Kind;
use tiphys_model::object::ObjectExt as _;
use tokio::time::{Instant, sleep};

use super::super::plan::random_delay;
use super::super::sides;
use super::{AGENTS, Scene};
use crate::rollouts::NAME;

/// Longer than any outage of an API server, so that a principal sees the end of one mistake before the next.
const APART: Duration = Duration::from_secs(30);

pub(super) async fn make(scene: &Scene) -> anyhow::Result<()> {
    let (world, control, now) = (&scene.world, &scene.world.control, DeleteParams::background());
    let (mut rng, end) = (world.plan.rng("mistakes"), Instant::now() + world.plan.acting);
    let note = |what: &str| world.journal.note("operator", format_args!("{what}"));
    while Instant::now() < end {
        let (backup, lasts) =
            (control.slot.server().backup(), random_delay(&mut rng, Duration::from_secs(20)));
        match rng.u8(0..5) {
            0 => {
                note("makes a backup");
                sleep(3 * lasts).await;
                note("restores it");
                let first_revision =
                    if rng.bool() { control.slot.server().revision() + 1_000_000 } else { 1 };
                let options = Options { start: Some(world.now()), first_revision, ..Options::default() };
                control.slot.replace(ApiServer::restored(options, &backup));
            }
            1 => {
                note("deletes the rollout");
                scene.rollouts().delete(NAME, &now).await?;
                sleep(lasts).await;
                note("creates it again");
                scene.rollouts().create(&PostParams::default(), &scene.rollout).await?;
            }
            2 => {
                let records = scene.records();
                for record in records.list(&ListParams::default()).await?.iter().filter(|_| rng.bool()) {
                    note(&format!("deletes the record {}", record.name()));
                    records.delete(record.name(), &now).await?;
                }
            }
            3 => {
                let (agent, _) = AGENTS[rng.usize(0..AGENTS.len())];
                note(&format!("deletes the Application of {agent}"));
                control.api(Kind::Application, agent).delete(NAME, &now).await?;
                sleep(lasts).await;
                while control.api(Kind::Application, agent).get_opt(NAME).await?.is_some() {
                    sleep(Duration::from_secs(1)).await;
                }
                note("creates it again");
                scene.create_application(agent).await?;
            }
            _ => sleep(lasts).await,
        }
        if rng.bool() {
            sides::crash_principal(world, &mut rng);
        }
        sleep(APART).await;
    }
    Ok(())
}
