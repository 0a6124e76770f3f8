//! Moves a running fleet from argocd-agent to Tiphys and back, one process after the other, and compares all objects
//! before and after each step.

mod changes;
mod objects;
mod sides;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum;
use tokio::time::{Instant, sleep};

pub use self::changes::Changes;
use self::changes::Snapshot;
use self::sides::{Fleet, Software};

/// The fleet has settled when no object changes for this long.
const CALM: Duration = Duration::from_secs(8);
/// Longest wait for the fleet to settle.
const TIMEOUT: Duration = Duration::from_secs(180);

/// Order in which processes are replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Order {
    /// The principal, then one agent after the other
    PrincipalFirst,
    /// One agent after the other, then the principal
    AgentsFirst,
    /// All processes are stopped, and then all are started
    AtOnce,
}

/// Programs, clusters and order of a move.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Kubeconfig with the contexts cluster-0 to cluster-2.
    pub kubeconfig: PathBuf,
    pub argocd_agent: PathBuf,
    pub tiphys: PathBuf,
    /// Order in which processes are replaced.
    pub order: Order,
    /// Start principal and managed agent with `--destination-based-mapping`.
    pub by_destination: bool,
    /// Folder for kubeconfigs and logs.
    pub folder: PathBuf,
}

/// Moves the fleet to Tiphys and back.
///
/// # Errors
/// An original was written, an object was deleted or recreated, a restart wrote anything, or a change did not arrive.
pub async fn run(plan: &Plan) -> anyhow::Result<()> {
    let mut fleet = Fleet::prepare(plan).await?;
    objects::create(&fleet, plan.by_destination).await?;
    fleet.replace(&[0, 1, 2], Software::ArgocdAgent).await?;
    settled(&fleet, 0).await?;
    objects::write_status(&fleet).await?;
    let mut before = settled(&fleet, 1).await?;
    println!("{} objects", before.len());
    let there: &[&[usize]] = match plan.order {
        Order::PrincipalFirst => &[&[0], &[1], &[2]],
        Order::AgentsFirst => &[&[1], &[2], &[0]],
        Order::AtOnce => &[&[0, 1, 2]],
    };
    let steps = there.iter().map(|sides| (*sides, Software::Tiphys));
    let restart = [(&[0, 1, 2][..], Software::Tiphys)];
    let back = there.iter().rev().map(|sides| (*sides, Software::ArgocdAgent));
    let mut faults = Vec::new();
    for (number, (sides, software)) in steps.chain(restart).chain(back).enumerate() {
        let is_restart = sides.iter().all(|side| fleet.runs(*side) == Some(software));
        fleet.replace(sides, software).await?;
        let after = settled(&fleet, number + 2).await?;
        let changes = Changes::between(&before, &after);
        let names: Vec<&str> = sides.iter().map(|side| fleet.name(*side)).collect();
        println!("\n{} {software}: {changes}", names.join(", "));
        faults.extend(changes.faults());
        if is_restart && changes.written > 0 {
            faults.push(format!("{} objects were written after a restart", changes.written));
        }
        before = after;
    }
    fleet.stop().await?;
    ensure!(faults.is_empty(), "{}", faults.join("; "));
    Ok(())
}

/// Checks that changes still reach both clusters, and waits until no object changes any more.
async fn settled(fleet: &Fleet, step: usize) -> anyhow::Result<Snapshot> {
    objects::probe(fleet, step).await?;
    let deadline = Instant::now() + TIMEOUT;
    let mut last = fleet.snapshot().await?;
    loop {
        sleep(CALM).await;
        let now = fleet.snapshot().await?;
        if Changes::between(&last, &now).is_nothing() {
            return Ok(now);
        }
        ensure!(Instant::now() < deadline, "objects still change: {}", Changes::between(&last, &now));
        last = now;
    }
}
