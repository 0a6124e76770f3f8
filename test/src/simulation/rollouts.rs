//! A gated rollout over three waves, with good and bad commits.
//!
//! A cluster may be given a commit only after that was healthy in each earlier wave that the rollout has not passed over. When the
//! faults have stopped, a good commit must reach all clusters.
//!
//! Two seeds of three have the faults of all runs, and [mistakes]. The third has only [clusters in trouble](trouble). Its principal
//! always has a current view of the control plane, so each of its decisions is also checked against the [limits].

mod limits;
mod mistakes;
mod trouble;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use kube::api::PostParams;
use parking_lot::Mutex;
use serde::Deserialize as _;
use serde_json::json;
use tiphys_apiserver::Definitions;
use tiphys_core::process::clock;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object};
use tiphys_rules::rollouts::record::State;
use tiphys_rules::sync::ownership::MismatchPolicy;
use tiphys_rules::sync::rollout_mark::RolloutMark;
use tiphys_sync::session::features::{Feature, Features};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::limits::{Limits, Sample};
use super::plan::{AgentPlan, Plan, random_delay};
use super::world::{self, NAMESPACE, Place, World};
use super::{AGREEMENT_TIMEOUT, Mistakes, Outcome, Selection, faults, sides};
use crate::rollouts::{self, NAME};

/// The agents with their waves.
const AGENTS: [(&str, usize); 5] =
    [("edge-0", 0), ("edge-1", 0), ("edge-2", 1), ("edge-3", 1), ("edge-4", 2)];
/// Interval at which each spec on a cluster is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Argo CD compares each Application this often by default, and writes the time of that into its status.
const POLL_INTERVAL: Duration = Duration::from_mins(3);

struct Scene {
    world: Arc<World>,
    rollout: Object,
    rolls_back: bool,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    head: u32,
    /// Commits whose workloads are Degraded, with the first wave in which they are.
    bad: BTreeMap<u32, usize>,
    /// Commits that have been Healthy in a wave.
    proven: BTreeSet<(usize, u32)>,
    /// Commits for which a wave was passed over, according to the rollout's record.
    passed_over: BTreeSet<(usize, u32)>,
    /// The commit that each cluster runs.
    runs: [Option<u32>; AGENTS.len()],
    /// True for each cluster whose workload crashes at the moment, whichever commit it runs.
    is_crashing: [bool; AGENTS.len()],
    /// Each state of the control plane, in a run that checks the limits.
    samples: Vec<Sample>,
}

fn checks_limits(seed: u64) -> bool {
    seed % 3 == 2
}

fn wave_name(wave: usize) -> String {
    format!("w{wave}")
}

pub(super) fn plan(seed: u64) -> anyhow::Result<Plan> {
    let mut plan = Plan::draw(seed, Selection::Managed, Mistakes::None);
    if checks_limits(seed) {
        plan.api = 0.0;
        plan.wire = None;
        plan.crashes = None;
    }
    let mut rng = plan.rng("rollout");
    let principals = if rng.u8(0..4) == 0 && !checks_limits(seed) { 2 } else { 1 };
    let offered = Features::offered(false);
    let offered = if principals == 1 { offered.without(Feature::Pings) } else { offered };
    let agents = AGENTS.map(|(name, _)| {
        Ok(AgentPlan {
            name: AgentName::new(name)?,
            mode: Mode::Managed,
            features: (principals > 1 || rng.u8(0..10) > 0).then(|| offered.clone()),
            mismatch: MismatchPolicy::Recreate,
            cluster: Some(name.to_owned()),
        })
    });
    let agents = agents.into_iter().collect::<anyhow::Result<_>>()?;
    Ok(Plan { agents, principals, acting: Duration::from_secs(rng.u64(120..400)), ..plan })
}

pub(super) async fn live(plan: Plan, crds: Definitions) -> anyhow::Result<Outcome> {
    let (seed, mut rng) = (plan.seed, plan.rng("policy"));
    clock::simulate(world::began());
    let world = Arc::new(World::new(plan, crds).await?);
    let wave = |wave: usize| {
        let agents: Vec<_> = AGENTS.iter().filter(|it| it.1 == wave).map(|it| it.0).collect();
        rollouts::wave(&wave_name(wave), &agents)
    };
    let rolls_back = rng.bool();
    let limits = Limits { quorum: rng.usize(1..=100), max_parallel: rng.usize(1..=AGENTS.len()) };
    let spec = json!({
        "waves": [wave(0), wave(1), wave(2)], "quorum": limits.quorum, "soak": format!("{}s", rng.u8(0..8)),
        "maxParallel": limits.max_parallel, "onReject": if rolls_back { "rollback" } else { "keep" },
    });
    let rollout = rollouts::rollout(NAME, spec);
    let scene = Arc::new(Scene { world: Arc::clone(&world), rollout, rolls_back, history: Mutex::default() });
    let mut controllers = JoinSet::new();
    for index in 0..AGENTS.len() {
        controllers.spawn(Arc::clone(&scene).control(index));
    }
    controllers.spawn(Arc::clone(&scene).follow_record());
    sides::start(&world);
    scene.begin().await?;

    let mut acting = JoinSet::new();
    faults::start(&world, &mut acting);
    if checks_limits(seed) {
        controllers.spawn(limits::take_samples(Arc::clone(&scene)));
        tokio::try_join!(scene.develop(), trouble::make(&scene))?;
    } else {
        tokio::try_join!(scene.develop(), mistakes::make(&scene))?;
    }
    acting.join_all().await;
    faults::stop(&world);
    world.journal.note("world", format_args!("faults stop"));
    let calm = Instant::now();
    // The simulated principals do not tell each other when a session ends, so only one can count votes rightly.
    if world.plan.principals == 1 && !scene.spreads_a_good_commit().await {
        let status = scene.rollouts().get(NAME).await?.parse_status(&[]).unwrap_or_default();
        let runs = scene.history.lock().runs;
        world.ledger.lock().violation(format!("the last commit does not reach all of {runs:?}: {status}"));
    }
    if let Some(ended) = controllers.try_join_next() {
        ended??;
    }
    sides::stop(&world);
    let exceeded = limits.violations(&scene.history.lock().samples);
    for violation in exceeded {
        world.ledger.lock().violation(violation);
    }
    let (violations, (trace, hash)) = (world.ledger.lock().violations.clone(), world.journal.take());
    Ok(Outcome {
        seed,
        plan: String::new(),
        violations,
        has_lost_workload: false,
        skipped_mistakes: Vec::new(),
        effects: BTreeSet::new(),
        events: trace.len(),
        trace,
        hash,
        settled: calm.elapsed(),
    })
}

impl Scene {
    fn rollouts(&self) -> kube::Api<Object> {
        rollouts::rollouts(&self.world.control.client, NAMESPACE)
    }

    fn records(&self) -> kube::Api<Object> {
        rollouts::records(&self.world.control.client, NAMESPACE)
    }

    /// Reads the rollout's record after each write, because a restore or a deletion can take its content away. Returns only after
    /// an error.
    async fn follow_record(self: Arc<Self>) -> anyhow::Result<()> {
        let mut seen = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let state = self.world.control.slot.state();
            if seen.replace(state) != Some(state) {
                self.note_passed_over().await?;
            }
        }
    }

    async fn note_passed_over(&self) -> anyhow::Result<()> {
        let Some(record) = self.records().get_opt(&format!("rollout.{NAME}")).await? else { return Ok(()) };
        let state = State::deserialize(&record.data["spec"])?;
        let mut history = self.history.lock();
        for change in state.changes() {
            let Some(commit) = change.all_revisions().find_map(|it| rollouts::number_of(it)) else {
                continue;
            };
            for proposal in change.proposals.iter().filter(|proposal| proposal.is_passed_over) {
                // The first wave must never be passed over.
                let wave =
                    AGENTS.iter().map(|it| it.1).find(|wave| *wave > 0 && wave_name(*wave) == proposal.wave);
                history.passed_over.extend(wave.map(|wave| (wave, commit)));
            }
        }
        Ok(())
    }

    async fn create_application(&self, agent: &str) -> anyhow::Result<()> {
        let api = self.world.control.api(Kind::Application, agent);
        api.create(&PostParams::default(), &rollouts::application(agent)?).await?;
        Ok(())
    }

    /// Returns when the rollout holds the Application on each cluster.
    async fn begin(&self) -> anyhow::Result<()> {
        for (agent, _) in AGENTS {
            self.create_application(agent).await?;
        }
        self.rollouts().create(&PostParams::default(), &self.rollout).await?;
        if self.holds_all_in_time().await? {
            return Ok(());
        }
        // A start needs several good answers in a row, so nothing is promised while the API servers fail.
        self.world.journal.note("world", format_args!("faults of API servers stop early"));
        for (_, site) in self.world.places() {
            site.trouble.end();
        }
        ensure!(self.holds_all_in_time().await?, "the rollout never holds all clusters");
        Ok(())
    }

    /// Waits until each cluster's Application has the rollout's mark. Returns false after [`AGREEMENT_TIMEOUT`].
    async fn holds_all_in_time(&self) -> anyhow::Result<bool> {
        let deadline = Instant::now() + AGREEMENT_TIMEOUT;
        for cluster in &self.world.clusters {
            let api = cluster.api(Kind::Application, NAMESPACE);
            while api.get_opt(NAME).await?.as_ref().and_then(RolloutMark::of).is_none() {
                if Instant::now() >= deadline {
                    return Ok(false);
                }
                sleep(Duration::from_secs(1)).await;
            }
        }
        Ok(true)
    }

    fn push(&self, bad_from_wave: Option<usize>) -> u32 {
        let history = &mut *self.history.lock();
        history.head += 1;
        history.bad.extend(bad_from_wave.map(|wave| (history.head, wave)));
        self.world
            .journal
            .note("git", format_args!("commit {}, bad from wave {bad_from_wave:?}", history.head));
        history.head
    }

    async fn develop(&self) -> anyhow::Result<()> {
        let (mut rng, end) = (self.world.plan.rng("git"), Instant::now() + self.world.plan.acting);
        while Instant::now() < end {
            self.push(rng.bool().then(|| rng.usize(0..2)));
            sleep(random_delay(&mut rng, Duration::from_secs(25))).await;
        }
        Ok(())
    }

    async fn spreads_a_good_commit(&self) -> bool {
        let (head, deadline) = (self.push(None), Instant::now() + AGREEMENT_TIMEOUT);
        while self.history.lock().runs != [Some(head); AGENTS.len()] {
            if Instant::now() >= deadline {
                return false;
            }
            sleep(Duration::from_secs(1)).await;
        }
        true
    }

    /// Argo CD on one cluster. It checks each spec at once, and reports and answers refreshes late.
    async fn control(self: Arc<Self>, index: usize) -> anyhow::Result<()> {
        let (world, site) = (&self.world, &self.world.clusters[index]);
        let (api, mut rng) =
            (site.api(Kind::Application, NAMESPACE), world.plan.rng(&format!("controller {index}")));
        let (mut seen, mut due) = (None, None);
        let mut reported_at = Instant::now();
        loop {
            sleep(CHECK_INTERVAL).await;
            // Only a new status makes up for one that a restore has lost, if the agent has no resync. The others must do without.
            let is_polling = !world.plan.agents[index].compares() && reported_at.elapsed() >= POLL_INTERVAL;
            let state = Some((site.slot.state(), self.causes_of_status(index)));
            let is_due = due.take_if(|due| *due <= Instant::now()).is_some();
            if std::mem::replace(&mut seen, state) == state && !is_due && !is_polling {
                continue;
            }
            let Some(mut copy) = api.get_opt(NAME).await? else { continue };
            // The copy may be newer than the last reading of the record.
            if AGENTS[index].1 > 1 {
                self.note_passed_over().await?;
            }
            self.check(index, &copy);
            if !is_due {
                due.get_or_insert_with(|| Instant::now() + random_delay(&mut rng, Duration::from_secs(1)));
                continue;
            }
            let status = self.sync(index, &copy);
            let parts = |it: &serde_json::Value| [it["sync"].clone(), it["health"].clone()];
            let annotations = copy.metadata.annotations.as_mut();
            let is_refresh = annotations.and_then(|all| all.remove(annotation::REFRESH)).is_some();
            let is_changed = copy.parse_status(&[]).is_none_or(|old| parts(&old) != parts(&status));
            if is_refresh || is_polling || is_changed {
                reported_at = Instant::now();
                copy.set_field("status", Some(status));
                match api.replace(NAME, &PostParams::default(), &copy).await {
                    // The change that came between makes it look again.
                    Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                    written => _ = written?,
                }
            }
        }
    }

    /// Returns the head of the branch, and whether a cluster's workload crashes. Each changes its status without a write.
    fn causes_of_status(&self, index: usize) -> (u32, bool) {
        let history = self.history.lock();
        (history.head, history.is_crashing[index])
    }

    fn check(&self, index: usize, copy: &Object) {
        let (history, (agent, wave), spec) = (self.history.lock(), AGENTS[index], &copy.data["spec"]);
        // Before the first commit, the Applications may arrive earlier than their rollout.
        let Some(due) = rollouts::due(spec, history.head).filter(|_| wave > 0 && history.head > 0) else {
            return;
        };
        let has_passed = |wave: &usize| {
            due == 0 || history.proven.contains(&(*wave, due)) || history.passed_over.contains(&(*wave, due))
        };
        // A newer commit replaces a good one whose canary crashes, and a latecomer then returns to the accepted one.
        let may_go_back = self.rolls_back || checks_limits(self.world.plan.seed);
        let mut ledger = self.world.ledger.lock();
        if rollouts::pin(spec).is_none() {
            ledger.violation(format!("{agent} follows the branch"));
        } else if let Some(earlier) = (0..wave).find(|earlier| !has_passed(earlier)) {
            ledger.violation(format!("{agent} is given commit {due}, which wave {earlier} has not proven"));
        } else if let Some(runs) = history.runs[index].filter(|runs| *runs > due && !may_go_back)
            && !history.bad.contains_key(&runs)
            && copy.field("status").is_some()
        {
            ledger.violation(format!("{agent} goes back from commit {runs} to {due}"));
        }
    }

    /// Returns the status after the sync.
    fn sync(&self, index: usize, copy: &Object) -> serde_json::Value {
        let (history, wave, spec) = (&mut *self.history.lock(), AGENTS[index].1, &copy.data["spec"]);
        let runs = rollouts::due(spec, history.head).or(history.runs[index]);
        if std::mem::replace(&mut history.runs[index], runs) != runs {
            let (name, mark) =
                (self.world.name_of(Place::Cluster(index)), RolloutMark::of(copy).map(|it| it.version));
            self.world.journal.note(&name, format_args!("deploys {runs:?} with mark {mark:?}"));
        }
        let is_bad = runs.and_then(|runs| history.bad.get(&runs)).is_some_and(|first| *first <= wave);
        let health = if is_bad {
            "Degraded"
        } else if history.is_crashing[index] {
            "Progressing"
        } else {
            history.proven.extend(runs.map(|runs| (wave, runs)));
            "Healthy"
        };
        rollouts::status(spec, history.head, runs, health)
    }
}
