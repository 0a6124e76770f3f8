//! Writes the steps of plans, at a pace that leaves the API server to others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kube::api::{ObjectMeta, PostParams};
use tiphys_core::model::AgentName;
use tiphys_core::process::clock;
use tiphys_kube::client::api_message;
use tiphys_kube::compare_and_swap;
use tiphys_rollouts::plan::{Edit, Plan};
use tiphys_rollouts::record::{Entry, State};
use tiphys_rollouts::report::Problem;
use tokio::time::{Instant, sleep_until};

use super::Rollouts;
use super::objects::{RolloutRecord, name_of_entries, name_of_state};
use crate::routing::holds::Stored;

/// Fewer than 50 writes a second.
const PACE: Duration = Duration::from_millis(21);
/// Records of agents that are written between two plans. A rejection stops a wave after this many at the latest.
const BATCH: usize = 16;
/// Delay after a failed write of a record. The others go on.
const RETRY_DELAY: Duration = Duration::from_secs(3);

pub(super) struct Writer<'a> {
    pub(super) rollouts: &'a Rollouts,
    next: Instant,
    /// By the name of the record or rollout, with the time and the error of the last attempt.
    failures: BTreeMap<String, (Instant, String)>,
    /// When Argo CD was last asked for something, by Application.
    pub(super) requested: BTreeMap<String, Instant>,
    /// The last pass has recovered entries.
    has_recovered: bool,
}

impl<'a> Writer<'a> {
    pub(super) fn new(rollouts: &'a Rollouts) -> Self {
        Self {
            rollouts,
            next: Instant::now(),
            failures: BTreeMap::new(),
            requested: BTreeMap::new(),
            has_recovered: false,
        }
    }

    /// A rollout whose records cannot be written is not ready.
    pub(super) fn add_problems(&mut self, plans: &mut [Plan]) {
        self.failures.retain(|_, (at, _)| at.elapsed() < 2 * RETRY_DELAY);
        for plan in plans.iter_mut().filter(|plan| plan.report.problem.is_none() && !self.failures.is_empty())
        {
            let records = plan.edits.iter().map(|edit| name_of_entries(&edit.agent));
            let mut records = plan.state.iter().map(|_| name_of_state(&plan.report.name)).chain(records);
            plan.report.problem = records.find_map(|name| {
                let message = format!("cannot write RolloutRecord {name}: {}", self.failures.get(&name)?.1);
                Some(Problem { reason: "WriteFailed".to_owned(), message })
            });
        }
    }

    /// Returns true if it has written a record.
    pub(super) async fn write(&mut self, stored: &Stored, plans: Vec<Plan>) -> bool {
        let Stored { records, metadata } = stored;
        let known = |name: &str| metadata.get(name).map(|it| ObjectMeta::clone(it)).unwrap_or_default();
        let (mut written, mut queues) = (Vec::new(), Vec::new());
        for plan in &plans {
            let (rollout, name) = (&plan.report.name, name_of_state(&plan.report.name));
            let old = records.states.get(rollout).map(|it| &**it);
            let lost = old.filter(|_| !metadata.contains_key(&name));
            let Some(new) = plan.state.as_ref().or(lost) else {
                queues.push(plan.edits.as_slice());
                continue;
            };
            if let Some(done) = self.put(&name, RolloutRecord::of_state(known(&name), new)).await {
                let first = State::default();
                self.rollouts.announce(rollout, old.unwrap_or(&first), new);
                written.push(done);
            }
        }
        let lost = records.entries.keys().filter(|agent| !metadata.contains_key(&name_of_entries(agent)));
        for (agent, edits) in self.batch(&queues, lost) {
            let (name, mut entries) = (
                name_of_entries(agent),
                records.entries.get(agent).map(|it| (**it).clone()).unwrap_or_default(),
            );
            for Edit { key, entry, .. } in edits {
                entries.remove(key);
                entries.extend(entry.clone().map(|entry| (key.clone(), entry)));
            }
            written.extend(self.put(&name, RolloutRecord::of_entries(known(&name), &entries)).await);
        }
        for plan in &plans {
            self.write_conditions(&plan.report).await;
            if plan.state.is_none() {
                self.ask_argocd(&plan.requests).await;
            }
        }
        self.rollouts.until_seen(written.iter()).await;
        !written.is_empty()
    }

    /// The next agents with all their edits. Rollouts take turns, so that a large one holds up no other.
    fn batch<'p>(
        &self,
        queues: &[&'p [Edit]],
        lost: impl Iterator<Item = &'p AgentName>,
    ) -> Vec<(&'p AgentName, Vec<&'p Edit>)> {
        let longest = queues.iter().map(|queue| queue.len()).max().unwrap_or_default();
        let in_turns =
            (0..longest).flat_map(|at| queues.iter().filter_map(move |queue| Some(&queue.get(at)?.agent)));
        let mut seen = BTreeSet::new();
        let agents =
            lost.chain(in_turns).filter(|agent| seen.insert(*agent) && self.may_try(&name_of_entries(agent)));
        let edits_of = |agent: &AgentName| {
            queues.iter().copied().flatten().filter(|edit| edit.agent == *agent).collect()
        };
        agents.take(BATCH).map(|agent| (agent, edits_of(agent))).collect()
    }

    pub(super) fn may_try(&self, name: &str) -> bool {
        self.failures.get(name).is_none_or(|(at, _)| at.elapsed() >= RETRY_DELAY)
    }

    async fn take_turn(&mut self) {
        sleep_until(self.next).await;
        self.next = Instant::now() + PACE;
        self.rollouts.metrics.rollout_writes.inc();
    }

    /// A compare-and-swap against the snapshot, without a second try: after a conflict, the plan is outdated.
    async fn put(&mut self, name: &str, mut record: RolloutRecord) -> Option<ObjectMeta> {
        if !self.may_try(name) {
            return None;
        }
        self.take_turn().await;
        let (api, params) = (&self.rollouts.records, PostParams::default());
        let written = match record.metadata.name.replace(name.to_owned()) {
            Some(_) => api.replace(name, &params, &record).await,
            None => api.create(&params, &record).await,
        };
        self.note(name, written).map(|record| record.metadata)
    }

    pub(super) fn note<T>(&mut self, name: &str, outcome: Result<T, kube::Error>) -> Option<T> {
        match &outcome {
            Ok(_) => _ = self.failures.remove(name),
            // The watch is about to report the other write.
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            Err(error) => {
                let error = api_message(error);
                if self.failures.insert(name.to_owned(), (Instant::now(), error.clone())).is_none() {
                    tracing::warn!(name, error, "cannot write a rollout or its record; retrying");
                }
            }
        }
        outcome.ok()
    }

    /// Brings entries up to the marks that their clusters report. Returns true if it has written a record.
    ///
    /// It takes every second pass at most, so that no agent can keep the plans from being written.
    pub(super) async fn recover(&mut self) -> bool {
        let holds = &self.rollouts.holds;
        if std::mem::take(&mut self.has_recovered) {
            holds.changed.notify_one();
            return false;
        }
        let ahead: Vec<_> = holds
            .ahead
            .lock()
            .extract_if(.., |it, _| self.may_try(&name_of_entries(it)))
            .take(BATCH)
            .collect();
        let mut written = Vec::new();
        for (agent, copies) in ahead {
            let mut recovered = Vec::new();
            // The record at the API server decides: this principal may only be behind.
            let change = |record: Option<RolloutRecord>| {
                let known = || {
                    holds
                        .stored
                        .read()
                        .records
                        .entries
                        .get(&agent)
                        .map(|it| (**it).clone())
                        .unwrap_or_default()
                };
                let mut entries = record.as_ref().map_or_else(known, RolloutRecord::entries);
                let recover = |(key, copy): (&String, _)| {
                    Some((key.clone(), Entry::recovered(entries.get(key), copy, clock::now())?))
                };
                let newer: Vec<_> = copies.iter().filter_map(recover).collect();
                recovered = newer.iter().map(|(key, _)| key.clone()).collect();
                entries.extend(newer);
                let metadata = record.map(|record| record.metadata).unwrap_or_default();
                (!recovered.is_empty()).then(|| RolloutRecord::of_entries(metadata, &entries))
            };
            let name = name_of_entries(&agent);
            self.take_turn().await;
            let outcome = compare_and_swap::update(&self.rollouts.records, &name, change).await;
            match self.note(&name, outcome) {
                None => _ = holds.ahead.lock().entry(agent).or_insert(copies),
                Some(_) if recovered.is_empty() => {}
                Some(record) => {
                    let applications = recovered.join(", ");
                    tracing::warn!(%agent, applications, "a cluster has newer specs than its RolloutRecord, and keeps them");
                    written.extend(record.map(|record| record.metadata));
                }
            }
        }
        self.rollouts.until_seen(written.iter()).await;
        self.has_recovered = !written.is_empty();
        self.has_recovered
    }
}
