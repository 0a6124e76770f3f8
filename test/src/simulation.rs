//! Deterministic simulation of the real control plane and real agents in virtual time, with random faults.
//!
//! ```text
//! users ─▶ API server ◀─ faults ─ ControlPlane ══ wire ══ Agent ─ faults ─▶ API server ◀─ users, Argo CD
//! ```
//!
//! One seed is one run: a single-threaded runtime with paused time, a seeded random generator and embedded API servers.
//! In the acting phase, users change resources on all sides while connections break, API calls fail and both sides
//! crash. Then the faults stop, and both sides must soon agree. Violations can be reproduced, because the same seed
//! gives the same run.

mod api;
mod argocd;
mod belongings;
pub(crate) mod comparisons;
mod contents;
pub(crate) mod deletion;
mod faults;
mod heard;
mod history;
mod journal;
mod losses;
mod mistakes;
mod observer;
mod operations;
pub(crate) mod operators;
mod outage;
mod plan;
mod promises;
mod reachability;
mod rollouts;
mod sides;
mod site;
mod users;
mod wire;
pub(crate) mod workloads;
mod world;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::sync::{Arc, Once};
use std::time::Duration;

use anyhow::Context as _;
use tiphys_apiserver::Definitions;
use tiphys_core::process::clock;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

pub use self::mistakes::{MistakeKind, Mistakes};
pub use self::outage::{Effect, Outage, OutageKind};
use self::plan::Plan;
pub use self::plan::Selection;
use self::world::{Principal, World};

/// Limit, in virtual time, for users and mistakes to finish. The slowest mistake repeats its repair for half an hour.
const ACTING_TIMEOUT: Duration = Duration::from_secs(3600);
/// Limit, in virtual time, for both sides to agree after the faults stop. Agents wait up to a minute before they
/// reconnect.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval at which agents of earlier releases are restarted while the two sides still differ.
const RESTART_INTERVAL: Duration = Duration::from_secs(150);
/// The operator begins to confirm held deletions this long after the faults stop, when automatic recovery has finished.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(240);
/// Interval at which the operator repairs by hand, from then on, while the two sides still differ.
const REPAIR_INTERVAL: Duration = Duration::from_secs(90);
/// Interval between two comparisons of both sides. It does not divide the resync interval, or every comparison could find a
/// resync's message in an outbox.
const CHECK_INTERVAL: Duration = Duration::from_millis(4_700);
/// Both sides must agree for this long: more than two resync intervals.
const REST: Duration = Duration::from_secs(30);

/// The CRDs have no schemas: resource contents do not matter here, and runs are faster.
const ARGOCD_CRDS: &str = include_str!("simulation/crds.yaml");

thread_local! {
    static PANICS: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone, Debug)]
pub struct Simulation {
    crds: Definitions,
    with_rollouts: Definitions,
    /// Number of tasks that a principal runs after a start without agents, users and faults.
    idle_tasks: usize,
}

#[derive(Clone, Debug)]
pub struct Outcome {
    pub seed: u64,
    /// The plan drawn from the seed, in one line.
    pub plan: String,
    /// Broken promises; empty if the run succeeded.
    pub violations: Vec<String>,
    /// True if a workload was removed that no user had deleted, or beyond the deletion limit. `violations` has the details.
    pub has_lost_workload: bool,
    /// Planned mistakes that were not made, because the run never reached the state that they need.
    pub skipped_mistakes: Vec<MistakeKind>,
    /// The consequences of outages that the run has had.
    pub effects: BTreeSet<Effect>,
    /// Journal of the run, in order.
    pub trace: Vec<String>,
    /// Hash of the trace, equal for all runs of the same seed.
    pub hash: u64,
    /// Virtual time from the end of the faults until both sides agreed.
    pub settled: Duration,
    /// Number of lines in the trace.
    pub events: usize,
}

impl Simulation {
    /// Parses the CRDs, installs a panic hook, and counts the tasks of an idle principal.
    pub fn new() -> anyhow::Result<Self> {
        watch_for_panics();
        let crds = Definitions::parse(ARGOCD_CRDS).context("the CRDs cannot be read")?;
        let with_rollouts = Definitions::parse(
            &[&[ARGOCD_CRDS][..], &tiphys_rules::rollouts::CRDS].concat().join("\n---\n"),
        )?;
        let idle_tasks = virtual_time()?.block_on(count_idle_tasks(crds.clone()))?;
        Ok(Self { crds, with_rollouts, idle_tasks })
    }

    /// Returns the mistakes that [`Self::run`] plans with these arguments. This is cheap, because nothing runs.
    pub fn planned_mistakes(seed: u64, selection: Selection, mistakes: Mistakes) -> Vec<MistakeKind> {
        Plan::draw(seed, selection, mistakes).mistakes.iter().map(|planned| planned.mistake.kind()).collect()
    }

    /// Like [`Self::planned_mistakes`], for the long outage.
    pub fn planned_outage(seed: u64, selection: Selection, mistakes: Mistakes) -> Option<Outage> {
        Plan::draw(seed, selection, mistakes).outage
    }

    /// Runs one seed on this thread.
    ///
    /// # Errors
    /// An error is a fault of the simulation itself; broken promises are in [`Outcome::violations`].
    pub fn run(&self, seed: u64, selection: Selection, mistakes: Mistakes) -> anyhow::Result<Outcome> {
        run(Plan::draw(seed, selection, mistakes), async |plan| {
            live(plan, self.crds.clone(), self.idle_tasks).await
        })
    }

    /// Like [`Self::run`], with a gated rollout in the place of users.
    pub fn run_rollout(&self, seed: u64) -> anyhow::Result<Outcome> {
        run(rollouts::plan(seed)?, async |plan| rollouts::live(plan, self.with_rollouts.clone()).await)
    }
}

/// Returns a single-threaded runtime whose clock jumps ahead whenever all tasks wait.
fn virtual_time() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()
}

/// Starts a principal alone, and counts its tasks once it is idle. No run may end with more, apart from sessions.
async fn count_idle_tasks(crds: Definitions) -> anyhow::Result<usize> {
    let plan = Plan { agents: Vec::new(), api: 0.0, ..Plan::draw(0, Selection::Any, Mistakes::None) };
    clock::simulate(world::began());
    let world = Arc::new(World::new(plan, crds).await?);
    sides::start(&world);
    sleep(REST).await;
    let tasks = world.principals.first().and_then(Principal::running_tasks);
    sides::stop(&world);
    tasks.context("the principal does not start")
}

fn run(plan: Plan, live: impl AsyncFnOnce(Plan) -> anyhow::Result<Outcome>) -> anyhow::Result<Outcome> {
    fastrand::seed(plan.seed);
    PANICS.with_borrow_mut(Vec::clear);
    let runtime = virtual_time()?;
    let description = plan.to_string();
    let mut outcome = runtime.block_on(live(plan))?;
    drop(runtime);
    outcome.plan = description;
    let panics = PANICS.with_borrow_mut(std::mem::take);
    outcome.violations.extend(panics.into_iter().map(|panic| format!("panic: {panic}")));
    Ok(outcome)
}

async fn live(plan: Plan, crds: Definitions, idle_tasks: usize) -> anyhow::Result<Outcome> {
    let seed = plan.seed;
    clock::simulate(world::began());
    let world = Arc::new(World::new(plan, crds).await?);
    let mut always = JoinSet::new();
    let mut acting = JoinSet::new();
    observer::start(&world, &mut always);
    belongings::create(&world).await?;
    sides::start(&world);
    argocd::start(&world, &mut always);
    operators::start(&world, &mut always);
    always.spawn(promises::keep_watch(Arc::clone(&world)));
    users::start(&world, &mut acting);
    faults::start(&world, &mut acting);
    mistakes::start(&world, &mut acting);
    outage::start(&world, &mut acting);
    let finished = async { while acting.join_next().await.is_some() {} };
    if timeout(ACTING_TIMEOUT, finished).await.is_err() {
        acting.abort_all();
        world.ledger.lock().violation("a user or a mistake never finishes".to_owned());
    }

    faults::stop(&world);
    world.journal.note("world", format_args!("faults stop"));
    let (mut violations, settled) = match await_agreement(&world).await {
        Ok(Agreement::After(time)) => (Vec::new(), time),
        Ok(Agreement::Never(differences)) => (differences, Duration::ZERO),
        // The trace and the violations so far are still of use.
        Err(error) => (vec![format!("the checker cannot go on: {error:#}")], Duration::ZERO),
    };
    violations.extend(promises::of_the_whole_run(&world, idle_tasks));
    always.abort_all();
    sides::stop(&world);
    let (trace, hash) = world.journal.take();
    let events = trace.len();
    let ledger = world.ledger.lock();
    Ok(Outcome {
        seed,
        plan: String::new(),
        violations,
        has_lost_workload: ledger.has_lost_workload,
        skipped_mistakes: ledger.skipped_mistakes.clone(),
        effects: ledger.effects.clone(),
        trace,
        hash,
        settled,
        events,
    })
}

/// Whether both sides came to agree after the faults had stopped.
enum Agreement {
    /// They have agreed since this much virtual time had passed.
    After(Duration),
    /// These differences were left at [`AGREEMENT_TIMEOUT`].
    Never(Vec<String>),
}

/// Compares both sides until they have agreed for [`REST`]. If that takes long, the operator helps as the manual says.
async fn await_agreement(world: &Arc<World>) -> anyhow::Result<Agreement> {
    let calm = Instant::now();
    let mut agreed: Option<Instant> = None;
    let mut restart = calm + RESTART_INTERVAL;
    let mut repair = calm + CONFIRMATION_DELAY;
    loop {
        sleep(CHECK_INTERVAL).await;
        // Agents of earlier releases compare only when they start.
        // The last comparison must not find one of them stopped, or its report would name that as a violation.
        if Instant::now() >= restart && restart < calm + AGREEMENT_TIMEOUT && agreed.is_none() {
            restart += RESTART_INTERVAL;
            sides::restart_agents_that_do_not_compare(world);
        }
        if calm.elapsed() >= CONFIRMATION_DELAY {
            operators::confirm_wanted(world).await?;
        }
        if Instant::now() >= repair && agreed.is_none() {
            repair += REPAIR_INTERVAL;
            mistakes::repair::by_hand(world).await?;
        }

        let mut differences = promises::differences(world).await?;
        if differences.is_empty() {
            let since = *agreed.get_or_insert_with(Instant::now);
            if since.elapsed() >= REST {
                return Ok(Agreement::After(since - calm));
            }
        } else if agreed.take().is_some() {
            world.journal.note("world", format_args!("agreement lost: {}", differences.join("; ")));
        }
        if calm.elapsed() > AGREEMENT_TIMEOUT {
            if differences.is_empty() {
                differences.push("both sides agree for a moment only, again and again".to_owned());
            }
            return Ok(Agreement::Never(differences));
        }
    }
}

/// Records panics as violations: tasks that panic would otherwise end silently.
fn watch_for_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            PANICS.with_borrow_mut(|panics| panics.push(info.to_string()));
            before(info);
        }));
    });
}
