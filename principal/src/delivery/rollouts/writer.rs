//! Writes the steps of plans, as fast as the API server takes them without making others wait.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use http::StatusCode;
use kube::api::{ObjectMeta, PostParams};
use tiphys_core::process::clock;
use tiphys_kube::client::{api_message, is_conflict, retry_after};
use tiphys_kube::compare_and_swap;
use tiphys_model::{AgentName, Object};
use tiphys_rules::rollouts::plan::{Edit, Plan};
use tiphys_rules::rollouts::record::{Entries, Entry, State};
use tiphys_rules::rollouts::report::{Problem, Stage};
use tiphys_sync::concurrency_limit::{ConcurrencyLimit, WriteFeedback};
use tokio::time::Instant;

use super::Rollouts;
use super::holds::Stored;
use super::objects::{RolloutRecord, name_of_entries, name_of_state};

/// The number of agents' records that are written before the planner runs again. So after a rejection, a wave reaches
/// at most this many further clusters.
const BATCH: usize = 16;
/// After this time, a batch starts no further write, so that other rollouts and new commands get their turn.
const BATCH_TIME: Duration = Duration::from_secs(2);
/// The delay before an object whose write has failed is tried again. Other objects are written meanwhile.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Carries out plans: writes records and conditions, and sends requests to Argo CD.
pub(super) struct Writer<'a> {
    pub(super) rollouts: &'a Rollouts,
    /// Limits the writes of agents' records that run at a time.
    limit: ConcurrencyLimit,
    /// The last failed write of each record or rollout, by the object's name.
    failures: BTreeMap<String, WriteFailure>,
    /// When each recent request to Argo CD was made, by the Application and the start of its last operation.
    pub(super) requested: BTreeMap<String, Instant>,
    /// Whether the last planning round has restored entries from the clusters' copies, so that the next one must write its
    /// plans instead.
    has_recovered: bool,
}

struct WriteFailure {
    time: Instant,
    error: String,
}

impl<'a> Writer<'a> {
    pub(super) fn new(rollouts: &'a Rollouts) -> Self {
        Self {
            rollouts,
            limit: ConcurrencyLimit::default(),
            failures: BTreeMap::new(),
            requested: BTreeMap::new(),
            has_recovered: false,
        }
    }

    /// Adds a problem to the report of each plan that needs a record whose write has failed recently, so that its
    /// rollout shows as not ready. A report that has a problem already keeps that one.
    pub(super) fn add_problems(&mut self, plans: &mut [Plan]) {
        // While the API server has asked for a delay, its refusal is the reason for which nothing is written.
        if self.limit.delayed_until(Instant::now()).is_none() {
            self.failures.retain(|_, failure| failure.time.elapsed() < 2 * RETRY_DELAY);
        }
        if self.failures.is_empty() {
            return;
        }
        for plan in plans {
            if plan.report.problem.is_none() {
                plan.report.problem = self.write_problem(plan);
            }
        }
    }

    /// Returns the failure of the first record that the plan needs and that could not be written.
    fn write_problem(&self, plan: &Plan) -> Option<Problem> {
        let state_record = plan.state.is_some().then(|| name_of_state(&plan.report.name));
        let agent_records = plan.edits.iter().map(|edit| name_of_entries(&edit.agent));
        state_record.into_iter().chain(agent_records).find_map(|name| {
            let failure = self.failures.get(&name)?;
            let message = format!("cannot write RolloutRecord {name}: {}", failure.error);
            Some(Problem { reason: "WriteFailed".to_owned(), message })
        })
    }

    /// Carries out the plans that were made from `stored`, and waits until the watch has reported the written records.
    /// Returns true if it has written any.
    ///
    /// If a rollout's state has to be written, its edits to agents' records and its requests to Argo CD wait for a
    /// later pass. Records that were deleted from the API server while they hold something are written again.
    pub(super) async fn write(&mut self, stored: &Stored, plans: Vec<Plan>) -> bool {
        let mut written = Vec::new();
        let mut queues = Vec::new();
        for plan in &plans {
            match state_to_write(stored, plan) {
                Some(state) => written.extend(self.write_state(stored, &plan.report.name, state).await),
                None => queues.push(plan.edits.as_slice()),
            }
        }

        let is_lost = |agent: &&AgentName| !stored.metadata.contains_key(&name_of_entries(agent));
        let lost = stored.records.entries.keys().filter(is_lost);
        let is_rollback = |plan: &Plan| plan.edits.is_empty() || plan.report.state == Stage::RolledBack;
        // No vote can stop a rollback, so planning in between would only delay it.
        let size = if plans.iter().all(is_rollback) { usize::MAX } else { BATCH };
        let batch = self.batch(&queues, lost, size);
        written.extend(self.write_entries(stored, batch).await);

        for plan in &plans {
            self.write_conditions(&plan.report).await;
            if plan.state.is_none() {
                self.ask_argocd(&plan.requests).await;
            }
        }
        self.rollouts.until_seen(written.iter()).await;
        !written.is_empty()
    }

    /// Writes a rollout's state, and announces its steps. Returns the record's new metadata, or `None` if it was not
    /// written.
    async fn write_state(&mut self, stored: &Stored, rollout: &str, new: &State) -> Option<ObjectMeta> {
        let name = name_of_state(rollout);
        if !self.may_try(&name) {
            return None;
        }
        let outcome =
            put(self.rollouts, &name, RolloutRecord::of_state(stored_metadata(stored, &name), new)).await;
        let written = self.record_outcome(&name, outcome)?;
        match stored.records.states.get(rollout) {
            Some(old) => self.rollouts.announce(rollout, old, new),
            None => self.rollouts.announce(rollout, &State::default(), new),
        }
        Some(written)
    }

    /// Writes the record of each agent with its edits applied, and returns the new metadata of those that were written. If the time is
    /// up, or the API server asks for a delay, the rest is left to a later pass.
    async fn write_entries(
        &mut self,
        stored: &Stored,
        batch: Vec<(&AgentName, Vec<&Edit>)>,
    ) -> Vec<ObjectMeta> {
        let rollouts = self.rollouts;
        let began = Instant::now();
        let mut waiting = batch.into_iter();
        let mut running = FuturesUnordered::new();
        let mut written = Vec::new();
        loop {
            while began.elapsed() < BATCH_TIME
                && self.limit.has_room(Instant::now())
                && let Some((agent, edits)) = waiting.next()
            {
                let name = name_of_entries(agent);
                let record = RolloutRecord::of_entries(
                    stored_metadata(stored, &name),
                    &edited_entries(stored, agent, &edits),
                );
                let start = self.limit.start(Instant::now());
                running.push(async move {
                    let outcome = put(rollouts, &name, record).await;
                    (name, start, outcome)
                });
            }
            let Some((name, start, outcome)) = running.next().await else { return written };
            self.limit.release();
            if let Some(feedback) = feedback(&outcome) {
                self.limit.adapt(start, feedback, Instant::now());
            }
            written.extend(self.record_outcome(&name, outcome));
        }
    }

    /// Chooses up to `size` agents whose records are written next, and returns each with all its edits.
    ///
    /// The agents whose records are `lost` come first. `queues` has the edits of each rollout, and the rollouts take
    /// turns, so that a large one holds up no other. An agent whose record has just failed to be written is left out.
    fn batch<'p>(
        &self,
        queues: &[&'p [Edit]],
        lost: impl Iterator<Item = &'p AgentName>,
        size: usize,
    ) -> Vec<(&'p AgentName, Vec<&'p Edit>)> {
        // This yields the agent of each queue's first edit, then that of each queue's second edit, and so on.
        let longest = queues.iter().map(|queue| queue.len()).max().unwrap_or_default();
        let in_turns = (0..longest).flat_map(|index| queues.iter().filter_map(move |queue| queue.get(index)));
        let mut candidates: Vec<&AgentName> = lost.chain(in_turns.map(|edit| &edit.agent)).collect();
        // Records that fail slowly must not use up the time of all others.
        candidates.sort_by_cached_key(|agent| self.failures.contains_key(&name_of_entries(agent)));

        let mut unchosen: BTreeMap<&AgentName, Vec<&Edit>> =
            candidates.iter().copied().map(|agent| (agent, Vec::new())).collect();
        for edit in queues.iter().copied().flatten() {
            unchosen.entry(&edit.agent).or_default().push(edit);
        }
        let mut batch = Vec::new();
        for agent in candidates {
            if let Some(edits) = unchosen.remove(agent)
                && self.may_try(&name_of_entries(agent))
            {
                batch.push((agent, edits));
            }
            if batch.len() == size {
                break;
            }
        }
        batch
    }

    /// Returns true if a write has failed recently, and has not succeeded since.
    pub(super) fn has_failures(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Returns true unless a write of the object with this name has failed within the last [`RETRY_DELAY`].
    pub(super) fn may_try(&self, name: &str) -> bool {
        self.failures.get(name).is_none_or(|failure| failure.time.elapsed() >= RETRY_DELAY)
    }

    /// Remembers whether a write of the object `name` has failed, warns of the first failure in a row, and returns the
    /// result of a successful write. A conflict does not count as a failure.
    pub(super) fn record_outcome<T>(&mut self, name: &str, outcome: Result<T, kube::Error>) -> Option<T> {
        match &outcome {
            Ok(_) => {
                self.failures.remove(name);
            }
            // Somebody else has written the object. The watch is about to report that, which starts another pass.
            Err(error) if is_conflict(error) => {}
            Err(error) => {
                let error = api_message(error);
                let failure = WriteFailure { time: Instant::now(), error: error.clone() };
                let earlier = self.failures.insert(name.to_owned(), failure);
                if earlier.is_none() {
                    tracing::warn!(name, error, "cannot write a rollout or its record; retrying");
                }
            }
        }
        outcome.ok()
    }

    /// Updates the records of agents whose clusters run newer specs than the records say, as after a restore of the
    /// control plane. Returns true if it has written a record.
    ///
    /// After a pass in which it has written, it skips the next one, so that no agent can keep the plans from being
    /// written.
    pub(super) async fn recover(&mut self) -> bool {
        let holds = &self.rollouts.holds;
        if self.has_recovered {
            self.has_recovered = false;
            holds.changed.notify_one();
            return false;
        }

        let may_write = |agent: &AgentName, _: &mut _| self.may_try(&name_of_entries(agent));
        let ahead: Vec<_> = holds.ahead.lock().extract_if(.., may_write).take(BATCH).collect();
        let mut written = Vec::new();
        for (agent, copies) in ahead {
            written.extend(self.recover_agent(agent, copies).await);
        }
        self.rollouts.until_seen(written.iter()).await;
        self.has_recovered = !written.is_empty();
        self.has_recovered
    }

    /// Writes an entry into the agent's record for each of its `copies` of Applications that is newer than the present
    /// entry. Returns the record's new metadata if it was written. After a failure, the copies are kept for another
    /// try.
    async fn recover_agent(
        &mut self,
        agent: AgentName,
        copies: BTreeMap<String, Object>,
    ) -> Option<ObjectMeta> {
        let holds = &self.rollouts.holds;
        let mut recovered_keys = Vec::new();
        // The copies are compared with the record at the API server, because this principal's watch may merely be
        // behind.
        let change = |record: Option<RolloutRecord>| {
            let mut entries = match &record {
                Some(record) => record.entries(),
                None => stored_entries(&holds.stored.read(), &agent),
            };
            recovered_keys.clear();
            for (key, copy) in &copies {
                if let Some(entry) = Entry::recovered(entries.get(key), copy, clock::now()) {
                    entries.insert(key.clone(), entry);
                    recovered_keys.push(key.clone());
                }
            }
            if recovered_keys.is_empty() {
                return None;
            }
            let metadata = record.map(|record| record.metadata).unwrap_or_default();
            Some(RolloutRecord::of_entries(metadata, &entries))
        };

        let name = name_of_entries(&agent);
        self.rollouts.metrics.rollout_writes.inc();
        let outcome = compare_and_swap::update(&self.rollouts.records, &name, change).await;
        let Some(record) = self.record_outcome(&name, outcome) else {
            holds.ahead.lock().entry(agent).or_insert(copies);
            return None;
        };
        if recovered_keys.is_empty() {
            return None;
        }
        let applications = recovered_keys.join(", ");
        tracing::warn!(%agent, applications, "a cluster has newer specs than its RolloutRecord, and keeps them");
        record.map(|record| record.metadata)
    }
}

/// Creates or replaces a record, and returns its new metadata.
///
/// The write is conditional on the resource version in the planner's snapshot. It is not repeated after a conflict,
/// because the plan is outdated then.
async fn put(rollouts: &Rollouts, name: &str, mut record: RolloutRecord) -> kube::Result<ObjectMeta> {
    rollouts.metrics.rollout_writes.inc();
    // Only a record that the API server has comes with metadata.
    let exists = record.metadata.name.is_some();
    record.metadata.name = Some(name.to_owned());
    let api = &rollouts.records;
    let params = PostParams::default();
    let written = if exists {
        api.replace(name, &params, &record).await?
    } else {
        api.create(&params, &record).await?
    };
    Ok(written.metadata)
}

/// Returns what a write tells of the API server's load. Other errors than 429 may be about one record, which must not delay the rest.
fn feedback(outcome: &kube::Result<ObjectMeta>) -> Option<WriteFeedback> {
    match outcome {
        Ok(_) => Some(WriteFeedback::Stored),
        Err(kube::Error::Api(status)) if status.code == StatusCode::TOO_MANY_REQUESTS => {
            Some(WriteFeedback::Unavailable { retry_after: retry_after(status) })
        }
        Err(_) => None,
    }
}

fn edited_entries(stored: &Stored, agent: &AgentName, edits: &[&Edit]) -> Entries {
    let mut entries = stored_entries(stored, agent);
    for Edit { key, entry, .. } in edits {
        match entry {
            Some(entry) => entries.insert(key.clone(), entry.clone()),
            None => entries.remove(key),
        };
    }
    entries
}

/// Returns the state that has to be written for a plan's rollout: the plan's new one, or else the known one if the API
/// server has lost the record. Returns `None` if the stored record is up to date.
fn state_to_write<'a>(stored: &'a Stored, plan: &'a Plan) -> Option<&'a State> {
    if let Some(new) = &plan.state {
        return Some(new);
    }
    let rollout = &plan.report.name;
    if stored.metadata.contains_key(&name_of_state(rollout)) {
        return None;
    }
    stored.records.states.get(rollout).map(|state| &**state)
}

/// Returns the metadata of the record with this name, which is empty if the API server does not have the record.
fn stored_metadata(stored: &Stored, name: &str) -> ObjectMeta {
    stored.metadata.get(name).map(|metadata| ObjectMeta::clone(metadata)).unwrap_or_default()
}

fn stored_entries(stored: &Stored, agent: &AgentName) -> Entries {
    stored.records.entries.get(agent).map(|entries| Entries::clone(entries)).unwrap_or_default()
}
