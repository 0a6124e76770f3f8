//! Delivers one run to the agents that are connected here, and records their answers, many in one write.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use http::StatusCode;
use jiff::Timestamp;
use tiphys_core::model::AgentName;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_runs::runner::{Intent, StartError, Verdict};
use tiphys_runs::{GRACE, Outcome, Report, Run, State, Wait};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::revocation::{self, Grant};
use super::runner::{Failure, Runner};
use super::store::{Error, Followed, Record};
use super::{RUN_URL, Runs};
use crate::agents::Agent;

/// Pauses before a runner is asked again.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(100), Duration::from_secs(2));
/// Time between two looks at a run that waits for something that wakes nobody.
const TICK: Duration = Duration::from_millis(500);
/// The same for other runs. Their deadlines are times of day, and the clock may be set.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);
/// Shortest time between two looks at the connections, because thousands of agents may connect at once.
const GATHER: Duration = Duration::from_millis(20);
/// A Secret that is missing for less time was replaced.
const REPLACEMENT: Duration = Duration::from_secs(5);

struct Delivery {
    runs: Arc<Runs>,
    record: Followed,
    /// Requests to runners. `None`: the agent was not reached.
    requests: JoinSet<(AgentName, Option<Report>)>,
    /// The agents of `requests`, with the start of each.
    asked: BTreeMap<AgentName, Instant>,
    /// Agents that are asked again later.
    postponed: BTreeMap<AgentName, (Instant, Backoff)>,
    /// The agents that were seen with a Secret, and since when it is missing.
    registered: BTreeMap<AgentName, Option<Instant>>,
    /// Not recorded yet.
    reports: Vec<(AgentName, Report)>,
}

/// Ends with the run.
pub(super) async fn deliver(runs: Arc<Runs>, record: Followed) {
    let (mut connections, mut rotations) = (runs.agents.routing_changes(), runs.store.issuer.rotations());
    let mut revoked = pin!(revocations(Arc::clone(&runs), record.clone()).fuse());
    let mut delivery = Delivery {
        runs,
        record,
        requests: JoinSet::new(),
        asked: BTreeMap::new(),
        postponed: BTreeMap::new(),
        registered: BTreeMap::new(),
        reports: Vec::new(),
    };
    let mut needs_signature = false;
    while delivery.record.has_changed().is_ok() {
        delivery.record.mark_unchanged();
        let settled = clock::now();
        let Some(record) = delivery.write(std::mem::take(&mut needs_signature)).await else { return };
        let pause = delivery.ask(&record).min(until_deadline(&record.run, settled));
        if !delivery.reports.is_empty() {
            continue;
        }
        let connected = async {
            sleep(GATHER).await;
            connections.changed().await
        };
        tokio::select! {
            biased;
            Some(Ok(answer)) = delivery.requests.join_next() => delivery.take(answer),
            Some(reports) = revoked.next() => delivery.reports.extend(reports),
            _ = delivery.record.changed() => {}
            Ok(()) = connected => {}
            Ok(()) = rotations.changed() => needs_signature = true,
            () = sleep(pause) => {}
        }
        while let Some(Ok(answer)) = delivery.requests.try_join_next() {
            delivery.take(answer);
        }
    }
}

/// Withholds the run from the waiting agents for which its author has lost the permission.
fn revocations(runs: Arc<Runs>, record: Followed) -> impl Stream<Item = Vec<(AgentName, Report)>> {
    stream::unfold(
        (runs, record, BTreeMap::<AgentName, Grant>::new()),
        async |(runs, followed, mut grants)| {
            if !grants.is_empty() {
                sleep(revocation::INTERVAL).await;
            }
            let record = Arc::clone(&followed.borrow());
            let Run { by, groups, plan, agents, .. } = &record.run;
            let may = async |agent: &str| {
                runs.reviews
                    .may(by, groups, "post", &format!("{RUN_URL}/{}/{agent}", plan.order.command))
                    .await
            };
            let waiting: Vec<_> =
                agents.iter().filter(|(_, it)| it.state == State::Waiting).map(|(agent, _)| agent).collect();
            if waiting.is_empty() {
                return None;
            }
            let (everywhere, mut reports) = (may("*").await, Vec::new());
            for agent in waiting {
                let is_allowed =
                    if everywhere == Some(false) { may(agent.as_str()).await } else { everywhere };
                if grants.entry(agent.clone()).or_default().record(is_allowed) {
                    tracing::info!(target: "audit", stage = "revoked", id = %record.run.id, user = by, %agent);
                    let outcome = Outcome::new(
                        State::Cancelled,
                        format!("{by} has lost the permission for this command"),
                    );
                    reports.push((agent.clone(), Report::Withheld(outcome)));
                }
            }
            Some((reports, (runs, followed, grants)))
        },
    )
}

fn until_deadline(run: &Run, settled: Timestamp) -> Duration {
    let left = |deadline: Timestamp| deadline.duration_since(clock::now()).try_into().unwrap_or_default();
    run.next_deadline(settled).map_or(Duration::MAX, left)
}

impl Delivery {
    /// Records the reports and the deadlines that have passed. Returns `None` if the run has ended.
    async fn write(&mut self, needs_signature: bool) -> Option<Arc<Record>> {
        let (id, reports) = (self.record.borrow().run.id.clone(), std::mem::take(&mut self.reports));
        let update = || {
            self.runs.store.update(&id, |run| {
                run.apply(&reports, clock::now());
                Ok(needs_signature)
            })
        };
        let is_transient = |error: &Error| matches!(error, Error::Unavailable(_) | Error::Forbidden { .. });
        let warn = |error: &Error, _| tracing::warn!(%id, %error, "cannot record a run; retrying");
        let written = retry_with(QUICK, FOREVER, is_transient, warn, update).await;
        let written =
            written.inspect_err(|error| tracing::warn!(%id, %error, "a run is not delivered any more"));
        written.ok().filter(|record| !record.run.is_final())
    }

    fn take(&mut self, (agent, report): (AgentName, Option<Report>)) {
        self.asked.remove(&agent);
        if !matches!(report, Some(Report::Ended(_) | Report::Checked(Verdict { obstacle: None, .. }))) {
            let fresh = || (Instant::now(), Backoff::random(BACKOFF));
            let (until, backoff) = self.postponed.entry(agent.clone()).or_insert_with(fresh);
            *until = Instant::now() + backoff.next_delay(Duration::ZERO);
        }
        self.reports.extend(report.map(|report| (agent, report)));
    }

    /// Starts the requests that the record calls for. Returns the time until the next call, if nothing changes.
    fn ask(&mut self, record: &Arc<Record>) -> Duration {
        let (run, now) = (&record.run, Instant::now());
        let has_turn = |name: &AgentName| run.agents.get(name).is_some_and(|it| *it == Outcome::default());
        let checks = || self.asked.iter().filter(|(name, _)| has_turn(name));
        // A runner that hangs must not keep the others from their turn.
        let slow = checks().filter(|(_, began)| now.duration_since(**began) > TICK).count();
        let room = run.room();
        let mut turns = if room == 0 { 0 } else { (room + 2 * slow).saturating_sub(checks().count()) };
        let mut must_tick = false;
        let earlier = if run.plan.queue_seconds > 0 { self.runs.store.open_before(run) } else { Vec::new() };
        for (name, outcome) in run.agents.iter().filter(|(_, outcome)| !outcome.state.is_final()) {
            if self.runs.registry.clusters.has(name) {
                self.registered.insert(name.clone(), None);
            } else if let Some(missing) = self.registered.get_mut(name) {
                // Another cluster may get its name.
                let is_deleted = now.duration_since(*missing.get_or_insert(now)) > REPLACEMENT;
                must_tick |= !is_deleted;
                let ended = |state| Outcome::new(state, "the agent was deleted");
                if outcome.state == State::Waiting {
                    self.reports.extend(
                        is_deleted.then(|| (name.clone(), Report::Withheld(ended(State::Cancelled)))),
                    );
                    continue;
                }
                if is_deleted && self.runs.agents.get_connected(name).is_none() {
                    self.reports.push((name.clone(), Report::Ended(ended(State::Unknown))));
                }
            }
            let Some(agent) = self.runs.agents.get(name).filter(|agent| agent.connected_since().is_some())
            else {
                self.postponed.remove(name);
                continue;
            };
            let is_postponed = self.postponed.get(name).is_some_and(|(until, _)| *until > now);
            must_tick |= is_postponed || outcome.waits_for == Some(Wait::Pause);
            if is_postponed || self.asked.contains_key(name) {
                continue;
            }
            let name = name.clone();
            if outcome.state == State::Running {
                self.asked.insert(name.clone(), now);
                let record = self.record.clone();
                self.requests.spawn(async move { (name, attend(agent, record).await.map(Report::Ended)) });
                continue;
            }
            let runner = Runner::of(agent);
            match outcome.waits_for {
                None if turns > 0 => turns -= 1,
                Some(Wait::Runner)
                    if runner.pause().is_none() && earlier.iter().any(|it| it.run.precedes(run, &name)) =>
                {
                    must_tick = true;
                    continue;
                }
                Some(Wait::Runner) if room > 0 => {}
                Some(Wait::Pause) if runner.pause().is_none() => {}
                Some(Wait::Away) => {
                    self.reports.push((name, Report::Back));
                    continue;
                }
                None | Some(Wait::Runner | Wait::Pause | Wait::Approval) => continue,
            }
            self.asked.insert(name.clone(), now);
            let (record, runs) = (Arc::clone(record), Arc::clone(&self.runs));
            self.requests.spawn(async move {
                let report = check(&runs, &runner, &record.run, &name).await;
                (name, report)
            });
        }
        // A check may turn out to be slow.
        if must_tick || self.asked.keys().any(has_turn) { TICK } else { LONGEST_SLEEP }
    }
}

/// Asks whether the run can start. Returns `None` if that is not known.
async fn check(runs: &Runs, runner: &Runner, run: &Run, agent: &AgentName) -> Option<Report> {
    let report = run.doubt(runner.check(run).await.ok()?, runs.store.started, clock::now());
    let (Report::Checked(Verdict { obstacle: None, read_only, .. }), 1..) = (&report, run.plan.queue_seconds)
    else {
        return Some(report);
    };
    runs.store.until_listed().await.ok()?;
    // A pause does not stop a look at the cluster.
    let overtakes = |earlier: &Run| {
        *read_only && runner.pause().is_some() && earlier.agents[agent].waits_for == Some(Wait::Pause)
    };
    let earlier = runs.store.open_before(run);
    let before = earlier.iter().map(|it| &it.run).filter(|it| it.precedes(run, agent) && !overtakes(it));
    Some(before.max_by_key(|it| it.created).map_or(report, |before| {
        let message = format!("the earlier run {} has not ended there", before.id);
        Report::Hindered(StartError { waits_for: Some(Wait::Runner), message })
    }))
}

/// Repeats the request of a running command until it has a final state. Returns `None` if the agent leaves first.
async fn attend(agent: Arc<Agent>, mut record: Followed) -> Option<Outcome> {
    let runner = Runner::of(Arc::clone(&agent));
    let mut backoff = Backoff::random(BACKOFF);
    let mut failing_since = None;
    loop {
        agent.connected_since()?;
        let present = Arc::clone(&record.borrow());
        let start = present.run.start(&agent.name, clock::now())?;
        let is_cancelled = |run: &Run| run.cancelled_by.is_some() && start.intent != Intent::Cancel;
        let cancelled = async { record.wait_for(|record| is_cancelled(&record.run)).await.is_ok() };
        let began = Instant::now();
        let failure = tokio::select! {
            biased;
            ended = runner.start(&present.run, &start, || failing_since = None) => match ended {
                Ok(outcome) => return Some(outcome),
                Err(failure) => failure,
            },
            is_open = cancelled => if is_open { continue } else { return None },
        };
        tracing::debug!(agent = %agent.name, id = %present.run.id, %failure, "no outcome from the runner");
        let is_runners =
            !matches!(failure, Failure::Link(_) | Failure::Answer(StatusCode::TOO_MANY_REQUESTS, _));
        if is_runners && failing_since.get_or_insert(began).elapsed() > GRACE {
            return Some(Outcome::new(State::Unknown, failure.to_string()));
        }
        sleep(backoff.next_delay(began.elapsed())).await;
    }
}
