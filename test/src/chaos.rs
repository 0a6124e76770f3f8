//! Chaos test with real processes: users act on all sides while processes are killed and connections fail. In the end,
//! every owner's declaration must hold everywhere.
//!
//! The principal and the agents are processes of the built program. Their connections, to each other and to their API
//! servers, pass through a [`proxy`] that cuts, stalls, delays or hangs them. [`users`] write to the API servers
//! directly and record their actions in the [`ledger`]; a [`controller`] in each cluster acts as Argo CD. Then the
//! faults stop, and [`verdict`] compares the API servers with the ledger.

pub mod controller;
pub mod history;
pub mod ledger;
mod mistakes;
pub mod proxy;
pub mod stage;
pub mod users;
pub mod verdict;
mod weather;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::history::History;
use self::ledger::Ledger;
use self::stage::Stage;
use self::verdict::Verdict;
use crate::simulation::operators;

/// Time limit for all sides to agree after the faults stop. Longer than it takes to detect a half-open connection: 30 s
/// until the principal sends a ping, and 20 s until it gives up waiting for the answer.
const TIMEOUT: Duration = Duration::from_secs(150);
/// Agreement must last this long, to catch late effects of comparisons and retries. Longer than the resync interval.
const STEADY: Duration = Duration::from_secs(13);
/// Held deletions are confirmed this long after the faults stop, to give automatic recovery time to finish.
const CONFIRMS: Duration = Duration::from_secs(80);
/// Interval between two comparisons of all API servers.
const LOOK: Duration = Duration::from_millis(500);
/// Concurrent users of each realm. Every user has its own resources.
const USERS: usize = 2;

#[derive(Clone, Debug)]
pub struct Plan {
    /// Total duration of the faults in all rounds.
    pub duration: Duration,
    /// Duration of the faults before each comparison.
    pub round: Duration,
    /// Seed of the random choices. Runs still differ, because the timing of processes does.
    pub seed: u64,
    /// Number of principals of the control plane.
    pub principals: usize,
    /// Number of agents, alternately managed and autonomous.
    pub agents: usize,
    /// Use embedded API servers in this process instead of real ones.
    pub embedded: bool,
    /// Connections to API servers fail too.
    pub api_faults: bool,
    /// Processes are started with wrong options, which are corrected later.
    pub mistakes: bool,
    pub program: PathBuf,
    /// Folder for logs and kubeconfigs.
    pub folder: PathBuf,
}

#[derive(Clone, Debug, Default)]
pub struct Outcome {
    pub changes: u64,
    pub verdict: Verdict,
    /// Processes that ended without being killed, with their last error.
    pub ended: Vec<String>,
    pub panics: Vec<String>,
    pub interrupted: bool,
}

impl Outcome {
    /// True if the run was complete and no violation was found.
    pub fn all_well(&self) -> bool {
        self.verdict.is_clean() && self.panics.is_empty() && !self.interrupted && self.changes > 0
    }
}

impl std::fmt::Display for Outcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Verdict { lost, duplicated, orphaned, removed } = &self.verdict;
        write!(
            f,
            "{} changes made, {} lost, {} duplicated, {} orphaned, {} workloads removed",
            self.changes,
            lost.len(),
            duplicated.len(),
            orphaned.len(),
            removed.len()
        )
    }
}

/// Runs the plan. `interrupted` ends it early.
///
/// # Errors
/// If the test itself fails, for example because an API server or process does not start.
pub async fn run(plan: &Plan, interrupted: impl Future<Output = ()>) -> anyhow::Result<Outcome> {
    let stopped = CancellationToken::new();
    let mut outcome = Outcome::default();
    let work = async {
        let mut stage = Stage::start(plan).await?;
        let done = rounds(plan, &mut stage, &mut outcome).await;
        stage.stop().await;
        done
    };
    let ended = tokio::select! {
        ended = work => ended,
        () = interrupted => { stopped.cancel(); Ok(()) }
    };
    outcome.interrupted = stopped.is_cancelled();
    ended?;
    Ok(outcome)
}

async fn rounds(plan: &Plan, stage: &mut Stage, outcome: &mut Outcome) -> anyhow::Result<()> {
    let ledger = Arc::new(Ledger::default());
    let mut rng = fastrand::Rng::with_seed(plan.seed);
    let cancel = CancellationToken::new();
    // Stops all tasks on every way out of this function.
    let _ends = cancel.clone().drop_guard();
    let mut controllers = JoinSet::new();
    let history = History::new(&plan.folder)?;
    let mut histories = JoinSet::new();
    for realm in &stage.realms {
        histories.spawn(history.clone().follow(Arc::clone(realm), cancel.clone()));
        controllers.spawn(controller::run(
            Arc::clone(realm),
            Arc::clone(&ledger),
            rng.fork(),
            cancel.clone(),
        ));
    }
    let mut left = plan.duration;
    let mut round = 0;
    while !left.is_zero() {
        round += 1;
        let time = left.min(plan.round);
        left -= time;
        storm(plan, stage, &ledger, &mut rng, time, round).await?;
        outcome.changes = ledger.changes();
        outcome.verdict = settle(stage, &ledger, round).await?;
        outcome.ended = stage.ended_by_themselves();
        outcome.panics = stage.panics();
        if !outcome.verdict.is_clean() {
            // Later rounds would hide the cause.
            break;
        }
    }
    cancel.cancel();
    while let Some(ended) = controllers.join_next().await {
        ended.context("a simulated controller failed")??;
    }
    Ok(())
}

/// One round: users act, processes are killed, connections fail. Then the faults stop.
async fn storm(
    plan: &Plan,
    stage: &mut Stage,
    ledger: &Arc<Ledger>,
    rng: &mut fastrand::Rng,
    time: Duration,
    round: u32,
) -> anyhow::Result<()> {
    let until = Instant::now() + time;
    let mut users = JoinSet::new();
    for realm in &stage.realms {
        for user in 0..USERS {
            let (realm, ledger, rng) = (Arc::clone(realm), Arc::clone(ledger), rng.fork());
            users.spawn(users::act(realm, ledger, rng, user, USERS, until));
        }
    }
    weather::storm(plan, stage, ledger, rng, until, round).await?;
    while let Some(ended) = users.join_next().await {
        ended.context("a simulated user failed")??;
    }
    stage.calm().await
}

async fn confirm_held(stage: &Stage, ledger: &Ledger) -> anyhow::Result<()> {
    let Some(realm) = stage.realms.first() else { return Ok(()) };
    let held = operators::held(&realm.control).await?;
    for held in &held {
        println!("confirmed: the deletion of {}/{} ({})", held.namespace, held.name, held.reason);
        ledger.confirm(&held.uid.0);
    }
    operators::confirm(&realm.control, &held).await
}

/// Waits until all API servers agree with the ledger for `STEADY`; returns the violations if they do not.
async fn settle(stage: &mut Stage, ledger: &Ledger, round: u32) -> anyhow::Result<Verdict> {
    let began = Instant::now();
    let mut agreed: Option<Instant> = None;
    loop {
        stage.revive().await?;
        if began.elapsed() >= CONFIRMS {
            confirm_held(stage, ledger).await?;
        }
        let verdict = verdict::look(&stage.realms, ledger).await?;
        if verdict.is_clean() {
            let since = *agreed.get_or_insert_with(Instant::now);
            if since.elapsed() >= STEADY {
                println!(
                    "round {round}: all agree after {:.1} s; {} changes so far, {} operations, {} resources",
                    (since - began).as_secs_f64(),
                    ledger.changes(),
                    ledger.operations(),
                    ledger.resources()
                );
                return Ok(verdict);
            }
        } else {
            agreed = None;
            // Repeated operations and removed workloads are permanent: waiting does not help.
            let is_final = !verdict.duplicated.is_empty() || !verdict.removed.is_empty();
            let hopeless = is_final && verdict.lost.is_empty() && verdict.orphaned.is_empty();
            if hopeless || began.elapsed() >= TIMEOUT {
                println!("round {round}: no agreement after {:.0} s", began.elapsed().as_secs_f64());
                return Ok(verdict);
            }
        }
        tokio::time::sleep(LOOK).await;
    }
}
