//! A running fleet is upgraded from the binary of the previous release to today's, and downgraded again.
//!
//! Each [`Transition`] begins with holds that one release has made, and ends when the other release has lifted them.
//!
//! Both releases run with today's CRDs and without RBAC, the test writes their certificates and cluster Secrets, and the CLI
//! always has the principal's version. Except during the pause, a sync with a hook is running when a side is stopped.

mod deletion;
mod fleet;
mod ledger;
mod situations;
mod syncs;

use std::fmt;

use anyhow::Context as _;
use tokio::time::{Instant, sleep};

use self::deletion::HeldDeletion;
use self::fleet::Fleet;
use self::situations::Situation;
use super::CALM;
use crate::journey::Journey;

#[derive(Clone, Copy)]
enum Direction {
    Upgrade,
    Downgrade,
}

#[derive(Clone, Copy)]
enum Order {
    PrincipalFirst,
    AgentsFirst,
}

/// The replacement of the principal and all agents by those of the other release.
#[derive(Clone, Copy)]
struct Transition {
    /// The first transition has the number 1. The number makes names and manifests unique.
    number: usize,
    direction: Direction,
    order: Order,
    situation: Situation,
}

impl Transition {
    /// Returns all combinations. Upgrades and downgrades take turns.
    fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for situation in Situation::ALL {
            for order in [Order::PrincipalFirst, Order::AgentsFirst] {
                for direction in [Direction::Upgrade, Direction::Downgrade] {
                    all.push(Self { number: all.len() + 1, direction, order, situation });
                }
            }
        }
        all
    }
}

impl fmt::Display for Transition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let direction = match self.direction {
            Direction::Upgrade => "upgrade",
            Direction::Downgrade => "downgrade",
        };
        let order = match self.order {
            Order::PrincipalFirst => "principal first",
            Order::AgentsFirst => "agents first",
        };
        write!(f, "{direction} during {}, {order}", self.situation.name())
    }
}

/// No object is recreated, no sync is repeated, and no hold is lost.
pub(super) async fn upgraded(on: &Journey<'_>) -> anyhow::Result<()> {
    let releases = on.only_place()?.replaceable()?;
    for (name, release) in [("previous", &releases.previous), ("current", &releases.current)] {
        println!("  {name} release: {}, {}", release.version, release.binary.display());
    }

    let transitions = Transition::all();
    let fleet = Fleet::deploy(on, &transitions).await.context("before the first upgrade")?;
    for transition in transitions {
        let began = Instant::now();
        Box::pin(walk(&fleet, transition)).await.context(transition)?;
        println!("  {transition}: ok ({:.0?})", began.elapsed());
    }
    sleep(CALM).await;
    fleet.ledger.check().await.context("after the last downgrade")
}

async fn walk(fleet: &Fleet<'_>, transition: Transition) -> anyhow::Result<()> {
    let deletion = HeldDeletion::of(transition);
    deletion.cause(fleet).await.context("while a deletion is made to be held")?;
    situations::replace_during(fleet, transition).await?;
    deletion.confirm(fleet).await.context("when the held deletion is confirmed")
}
