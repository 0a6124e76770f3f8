//! Delivers one run to the agents that are connected to this principal, and records their answers in batches.
//!
//! Each agent takes three steps, so that a lost or repeated request starts nothing twice:
//!
//! 1. The principal asks the runner whether it would start the command. The answer has the random ID of the runner's
//!    directory.
//! 2. It records `running` with that ID. The record refuses this after a cancellation or a deadline, and above
//!    `--max-parallel`.
//! 3. It repeats one request until the answer is final, and records that. The runner writes its first answer to disk
//!    before anything starts, and answers `unknown` for the ID of another directory.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt as _, stream};
use http::StatusCode;
use jiff::Timestamp;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_core::process::clock;
use tiphys_core::process::retry::{FOREVER, QUICK, retry_with};
use tiphys_model::AgentName;
use tiphys_runs::runner::{Intent, StartError, Verdict};
use tiphys_runs::{GRACE, Outcome, Report, Run, State, Wait};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::Runs;
use super::revocation::{self, Grant};
use super::runner::{Failure, Runner};
use super::store::{Error, Followed, RunRecord, WriteMode};
use crate::endpoint::access::RUN_URL;
use crate::fleet::sessions::Agent;

/// The delays before a runner that failed, or could not start the command, is asked again.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(100), Duration::from_secs(2));
/// How often a run is checked while it waits for something that sends no notification, such as the end of a pause.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Any other run is checked at least this often, because its deadlines are times of day, and the clock may be set.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);
/// A delivery reacts to new connections only after this delay, because thousands of agents may connect at once.
const CONNECTION_DEBOUNCE: Duration = Duration::from_millis(20);
/// An agent counts as deleted when its cluster Secret has been missing for this long. A Secret that is being replaced is
/// missing for a shorter time.
const DELETED_AFTER: Duration = Duration::from_secs(5);

/// The state of delivering one run.
struct Delivery {
    runs: Arc<Runs>,
    record: Followed,
    /// The requests to runners that are in progress. The report is `None` if the agent was not reached.
    requests: JoinSet<(AgentName, Option<Report>)>,
    /// When the request in `requests` began, for each agent that has one.
    asked: BTreeMap<AgentName, Instant>,
    /// The agents that are asked again after a delay.
    postponed: BTreeMap<AgentName, Postponement>,
    /// The agents whose cluster Secret this delivery has seen. If it has disappeared since, the value says when.
    registered: BTreeMap<AgentName, Option<Instant>>,
    /// The reports about agents that still have to be written to the run's record.
    reports: Vec<(AgentName, Report)>,
}

/// When an agent's runner is asked again, and the delays after that.
struct Postponement {
    until: Instant,
    backoff: Backoff,
}

/// The limits on asking runners during one iteration over the agents of a run, and whether the next iteration must follow soon.
struct Round {
    now: Instant,
    /// How many more agents may run the command, according to `--max-parallel`.
    room: usize,
    /// How many more agents may be asked for the first time whether they can start.
    first_checks_left: usize,
    /// The unfinished runs that a queued run may have to wait for.
    earlier_runs: Vec<Arc<RunRecord>>,
    /// True if an agent waits for something that sends no notification.
    must_poll: bool,
}

/// Delivers a run to the agents that are connected to this principal, until it has ended or is deleted, or until its record
/// cannot be written for a reason that retrying does not mend.
///
/// Each iteration writes the collected reports to the record, sends the requests that the record then calls for, and waits
/// for an answer, a change or a deadline.
pub(super) async fn deliver(runs: Arc<Runs>, record: Followed) {
    let mut connections = runs.agents.routing_changes();
    let mut key_rotations = runs.store.issuer.rotations();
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
    let mut write_mode = WriteMode::IfChanged;

    // `has_changed` fails when the store has closed the channel, because the run has ended or is deleted.
    while delivery.record.has_changed().is_ok() {
        delivery.record.mark_unchanged();
        let written_at = clock::now();
        let Some(record) = delivery.write(write_mode).await else { return };
        write_mode = WriteMode::IfChanged;

        let delay = delivery.send_requests(&record).min(until_deadline(&record.run, written_at));
        if !delivery.reports.is_empty() {
            continue;
        }

        let connected = async {
            sleep(CONNECTION_DEBOUNCE).await;
            connections.changed().await
        };
        tokio::select! {
            biased;
            Some(Ok((agent, report))) = delivery.requests.join_next() => delivery.on_answer(agent, report),
            Some(reports) = revoked.next() => delivery.reports.extend(reports),
            _ = delivery.record.changed() => {}
            Ok(()) = connected => {}
            // The record has to be signed with the new key.
            Ok(()) = key_rotations.changed() => write_mode = WriteMode::Always,
            () = sleep(delay) => {}
        }
        // All answers that are ready go into the same write.
        while let Some(Ok((agent, report))) = delivery.requests.try_join_next() {
            delivery.on_answer(agent, report);
        }
    }
}

/// Reviews the permission of a run's author periodically, and yields reports that cancel the run for the waiting agents
/// where it is lost. The stream ends when no agent waits any more.
fn revocations(runs: Arc<Runs>, record: Followed) -> impl Stream<Item = Vec<(AgentName, Report)>> {
    let grants = BTreeMap::<AgentName, Grant>::new();
    stream::unfold((runs, record, grants), async |(runs, followed, mut grants)| {
        let is_first_review = grants.is_empty();
        if !is_first_review {
            sleep(revocation::INTERVAL).await;
        }
        let record = Arc::clone(&followed.borrow());
        if !record.run.agents.values().any(|outcome| outcome.state == State::Waiting) {
            return None;
        }
        let reports = review_permissions(&runs, &record.run, &mut grants).await;
        Some((reports, (runs, followed, grants)))
    })
}

/// Asks the API server whether the author of a run may still start it on each waiting agent, and adds the answers to
/// `grants`. Returns a cancellation for each agent where the permission is lost.
async fn review_permissions(
    runs: &Runs,
    run: &Run,
    grants: &mut BTreeMap<AgentName, Grant>,
) -> Vec<(AgentName, Report)> {
    let author = &run.by;
    let may_start_on = async |agent: &str| {
        let url = format!("{RUN_URL}/{}/{agent}", run.plan.order.command);
        runs.reviews.may(author, &run.groups, "post", &url).await
    };

    // Single agents are reviewed only if the permission for all of them is denied.
    let everywhere = may_start_on("*").await;
    let mut reports = Vec::new();
    for (agent, outcome) in &run.agents {
        if outcome.state != State::Waiting {
            continue;
        }
        let is_allowed =
            if everywhere == Some(false) { may_start_on(agent.as_str()).await } else { everywhere };
        let is_lost = grants.entry(agent.clone()).or_default().record(is_allowed);
        if is_lost {
            tracing::info!(target: "audit", stage = "revoked", id = %run.id, user = author, %agent);
            let why = format!("{author} has lost the permission for this command");
            reports.push((agent.clone(), Report::Withheld(Outcome::new(State::Cancelled, why))));
        }
    }
    reports
}

/// Returns the time that is left until the first deadline of a run after `written_at`, which is zero if that has passed.
fn until_deadline(run: &Run, written_at: Timestamp) -> Duration {
    match run.next_deadline(written_at) {
        Some(deadline) => deadline.duration_since(clock::now()).try_into().unwrap_or_default(),
        None => Duration::MAX,
    }
}

/// Returns true if an agent waits for no recorded reason, because its runner has not been asked yet.
fn awaits_first_check(run: &Run, agent: &AgentName) -> bool {
    run.agents.get(agent).is_some_and(|outcome| *outcome == Outcome::default())
}

impl Delivery {
    /// Applies the collected reports, and the deadlines that have passed, to the run's record. Retries while the API server
    /// is unavailable or forbids the write. Returns the new record, or `None` if the run has ended or cannot be written.
    async fn write(&mut self, mode: WriteMode) -> Option<Arc<RunRecord>> {
        let id = self.record.borrow().run.id.clone();
        let reports = std::mem::take(&mut self.reports);
        let update = || {
            self.runs.store.update(&id, |run| {
                run.apply(&reports, clock::now());
                Ok(mode)
            })
        };
        let is_transient = |error: &Error| matches!(error, Error::Unavailable(_) | Error::Forbidden { .. });
        let warn = |error: &Error, _| tracing::warn!(%id, %error, "cannot record a run; retrying");
        match retry_with(QUICK, FOREVER, is_transient, warn, update).await {
            Ok(record) if record.run.is_final() => None,
            Ok(record) => Some(record),
            Err(error) => {
                tracing::warn!(%id, %error, "a run is not delivered any more");
                None
            }
        }
    }

    /// Keeps a runner's answer for the next write. Unless the command has ended or can start, the next request to that
    /// runner is delayed.
    fn on_answer(&mut self, agent: AgentName, report: Option<Report>) {
        self.asked.remove(&agent);
        let is_progress =
            matches!(report, Some(Report::Ended(_) | Report::Checked(Verdict { obstacle: None, .. })));
        if !is_progress {
            let first = || Postponement { until: Instant::now(), backoff: Backoff::random(BACKOFF) };
            let postponement = self.postponed.entry(agent.clone()).or_insert_with(first);
            postponement.until = Instant::now() + postponement.backoff.next_delay(Duration::ZERO);
        }
        if let Some(report) = report {
            self.reports.push((agent, report));
        }
    }

    /// Sends the requests that the record calls for to the runners of all unfinished agents. Returns how long the delivery
    /// may sleep if nothing happens.
    fn send_requests(&mut self, record: &Arc<RunRecord>) -> Duration {
        let run = &record.run;
        let mut round = self.begin_round(run);
        for (name, outcome) in run.agents.iter().filter(|(_, outcome)| !outcome.state.is_final()) {
            let lacks_secret = self.check_cluster_secret(name, outcome, &mut round);
            // Nothing starts while the Secret is missing, because another cluster may get the agent's name.
            if lacks_secret && outcome.state == State::Waiting {
                continue;
            }
            self.advance_agent(record, name, outcome, &mut round);
        }

        // A pending first check may turn out to be slow, and then other agents get their turn.
        let has_first_check = self.asked.keys().any(|name| awaits_first_check(run, name));
        if round.must_poll || has_first_check { POLL_INTERVAL } else { LONGEST_SLEEP }
    }

    /// Works out how many agents may be asked in this round. Only as many are checked at a time as may start. For each
    /// check that is slow, two more are allowed, so that runners which hang do not keep the others from their turn.
    fn begin_round(&self, run: &Run) -> Round {
        let now = Instant::now();
        let mut pending_checks = 0;
        let mut slow_checks = 0;
        for (name, began) in &self.asked {
            if awaits_first_check(run, name) {
                pending_checks += 1;
                if now.duration_since(*began) > POLL_INTERVAL {
                    slow_checks += 1;
                }
            }
        }

        let room = run.room();
        let first_checks_left =
            if room == 0 { 0 } else { (room + 2 * slow_checks).saturating_sub(pending_checks) };
        let is_queued = run.plan.queue_seconds > 0;
        let earlier_runs = if is_queued { self.runs.store.open_before(run) } else { Vec::new() };
        Round { now, room, first_checks_left, earlier_runs, must_poll: false }
    }

    /// Returns true if the agent's cluster Secret has disappeared during this delivery.
    ///
    /// Once it has been gone for [`DELETED_AFTER`], this also ends the run for the agent: a waiting one is cancelled, and
    /// the outcome of a running one becomes unknown if it is disconnected.
    fn check_cluster_secret(&mut self, name: &AgentName, outcome: &Outcome, round: &mut Round) -> bool {
        if self.runs.registry.clusters().has(name) {
            self.registered.insert(name.clone(), None);
            return false;
        }
        let Some(missing_since) = self.registered.get_mut(name) else {
            return false;
        };
        let missing_since = *missing_since.get_or_insert(round.now);

        let ended_as = |state| Outcome::new(state, "the agent was deleted");
        if round.now.duration_since(missing_since) <= DELETED_AFTER {
            round.must_poll = true;
        } else if outcome.state == State::Waiting {
            self.reports.push((name.clone(), Report::Withheld(ended_as(State::Cancelled))));
        } else if self.runs.agents.get_connected(name).is_none() {
            self.reports.push((name.clone(), Report::Ended(ended_as(State::Unknown))));
        }
        true
    }

    /// Sends the next request to an agent's runner, if the agent is connected to this principal and has no pending or
    /// postponed request. A running agent is asked for its outcome, and a waiting one whether it can start, as far as `round`
    /// admits that. An agent that the record has as disconnected is first only reported as back.
    fn advance_agent(
        &mut self,
        record: &Arc<RunRecord>,
        name: &AgentName,
        outcome: &Outcome,
        round: &mut Round,
    ) {
        let Some(agent) = self.runs.agents.get(name).filter(|agent| agent.connected_since().is_some()) else {
            self.postponed.remove(name);
            return;
        };
        let is_postponed =
            self.postponed.get(name).is_some_and(|postponement| postponement.until > round.now);
        if is_postponed || outcome.waits_for == Some(Wait::Pause) {
            round.must_poll = true;
        }
        if is_postponed || self.asked.contains_key(name) {
            return;
        }

        let name = name.clone();
        if outcome.state == State::Running {
            self.asked.insert(name.clone(), round.now);
            let runner = Runner::of(Arc::clone(&agent), &self.runs.pauses);
            let record = self.record.clone();
            self.requests.spawn(async move {
                let outcome = wait_for_outcome(&runner, &agent, record).await;
                (name, outcome.map(Report::Ended))
            });
            return;
        }
        if outcome.waits_for == Some(Wait::Away) {
            self.reports.push((name, Report::Back));
            return;
        }

        let runner = Runner::of(agent, &self.runs.pauses);
        if round.admit_check(&record.run, &name, outcome.waits_for, &runner) {
            self.asked.insert(name.clone(), round.now);
            let record = Arc::clone(record);
            let runs = Arc::clone(&self.runs);
            self.requests.spawn(async move {
                let report = check(&runs, &runner, &record.run, &name).await;
                (name, report)
            });
        }
    }
}

impl Round {
    /// Decides whether the runner of a waiting agent is asked in this round if it can start. A first check counts against
    /// the limit of the round. Later ones are sent when the reason for waiting may have ended.
    fn admit_check(
        &mut self,
        run: &Run,
        agent: &AgentName,
        waits_for: Option<Wait>,
        runner: &Runner,
    ) -> bool {
        match waits_for {
            None if self.first_checks_left > 0 => {
                self.first_checks_left -= 1;
                true
            }
            Some(Wait::Runner) => {
                // During a pause, `check` decides whether this run may overtake the earlier one.
                let is_behind_earlier_run = runner.pause().is_none()
                    && self.earlier_runs.iter().any(|earlier| earlier.run.precedes(run, agent));
                if is_behind_earlier_run {
                    self.must_poll = true;
                    return false;
                }
                self.room > 0
            }
            Some(Wait::Pause) => runner.pause().is_none(),
            None | Some(Wait::Away | Wait::Approval) => false,
        }
    }
}

/// Asks an agent's runner whether the run can start there. Even if it can, a queued run has to wait for earlier queued runs
/// on that agent, and the outcome becomes unknown if the command may have started before a restore of the control plane.
/// Returns `None` if the agent is not reached, or the list of runs is not available.
async fn check(runs: &Runs, runner: &Runner, run: &Run, agent: &AgentName) -> Option<Report> {
    let answer = runner.check(run).await.ok()?;
    // After a restore from a backup, this withholds a start that could be the second one.
    let report = run.doubt(answer, runs.store.started, clock::now());
    let Report::Checked(Verdict { obstacle: None, read_only, .. }) = report else {
        return Some(report);
    };
    if run.plan.queue_seconds == 0 {
        return Some(report);
    }

    runs.store.until_listed().await.ok()?;
    // A pause does not stop read-only commands, so they overtake the runs that the pause holds back.
    let overtakes = |earlier: &Run| {
        read_only && runner.pause().is_some() && earlier.agents[agent].waits_for == Some(Wait::Pause)
    };
    let earlier_runs = runs.store.open_before(run);
    let blocking_run = earlier_runs
        .iter()
        .map(|record| &record.run)
        .filter(|earlier| earlier.precedes(run, agent) && !overtakes(earlier))
        .max_by_key(|earlier| earlier.created);
    let Some(blocking_run) = blocking_run else {
        return Some(report);
    };
    let message = format!("the earlier run {} has not ended there", blocking_run.id);
    Some(Report::Hindered(StartError { waits_for: Some(Wait::Runner), message }))
}

/// Sends the start request to an agent's runner, and repeats it until the runner reports a final outcome. Repeating is
/// safe, because a runner starts each run only once.
///
/// Returns the outcome, which is unknown if the runner keeps failing for [`GRACE`]. Returns `None` if the agent disconnects
/// first, or if the record no longer has it as running.
async fn wait_for_outcome(runner: &Runner, agent: &Agent, mut followed: Followed) -> Option<Outcome> {
    let mut backoff = Backoff::random(BACKOFF);
    let mut failing_since = None;
    while agent.connected_since().is_some() {
        let record = Arc::clone(&followed.borrow());
        let start = record.run.start(&agent.name, clock::now())?;
        let is_newly_cancelled = |run: &Run| run.cancelled_by.is_some() && start.intent != Intent::Cancel;
        let cancellation =
            async { followed.wait_for(|record| is_newly_cancelled(&record.run)).await.is_ok() };
        let began = Instant::now();
        let failure = tokio::select! {
            biased;
            ended = runner.start(&record.run, &start, || failing_since = None) => match ended {
                Ok(outcome) => return Some(outcome),
                Err(failure) => failure,
            },
            is_cancelled = cancellation => {
                if is_cancelled {
                    // The next request tells the runner to cancel the command.
                    continue;
                }
                // The run has ended or is deleted.
                return None;
            }
        };

        tracing::debug!(agent = %agent.name, id = %record.run.id, %failure, "no outcome from the runner");
        // A broken or full tunnel says nothing about the runner, and does not count towards giving up.
        let is_runners_fault =
            !matches!(failure, Failure::Link(_) | Failure::Answer(StatusCode::TOO_MANY_REQUESTS, _));
        if is_runners_fault && failing_since.get_or_insert(began).elapsed() > GRACE {
            return Some(Outcome::new(State::Unknown, failure.to_string()));
        }
        sleep(backoff.next_delay(began.elapsed())).await;
    }
    None
}
