//! Answers the request for the differences that a rollout's newest change makes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query};
use http::StatusCode;
use indexmap::IndexMap;
use serde::Deserialize;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::timing::ROLLOUT_DIFF_WAIT;
use tiphys_rules::rollouts::diff::{Comparison, Diff, Group, Resource, Step};
use tiphys_rules::rollouts::plan::Records;
use tiphys_rules::rollouts::record::{Phase, State};
use tokio::time::{Instant, sleep};

use super::Rollouts;
use super::comparisons::{Fingerprint, fingerprint};
use crate::endpoint::{Refused, Running};
use crate::routing::renderer::Job;

/// The most comparisons for one request. Applications that share one count once.
const MAX_COMPARISONS: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const NOT_CONFIGURED: &str = "the principal uses no repo-server: start it with --compare-rollout-manifests";
const TOO_MANY: &str =
    "the change has too many Applications: name one with `tiphys rollout diff --application`";

#[derive(Debug, Deserialize)]
pub(super) struct Parameters {
    change: Option<u64>,
    application: Option<String>,
}

/// Applications that share a comparison.
struct Case {
    applications: Vec<String>,
    job: Arc<Job>,
    fingerprint: Fingerprint,
    /// Why the job is not rendered.
    problem: Option<&'static str>,
    /// The number of earlier cases with the same two specs.
    repetition: usize,
}

/// The result of a comparison, or `None` while it is pending.
type Outcome = Option<Result<Arc<Comparison>, String>>;

pub(super) async fn serve(
    Running(rollouts): Running<Rollouts>,
    Path(name): Path<String>,
    Query(given): Query<Parameters>,
) -> Result<Json<Diff>, Refused> {
    // This fails with the reason if the rollout is missing, or cannot be read.
    rollouts.report(&name).await?;
    let records = rollouts.holds.stored.read().records.clone();
    let state = records.states.get(&name).cloned().unwrap_or_default();
    let Some(change) = &state.change else {
        return Err(Refused(StatusCode::CONFLICT, format!("rollout {name} has had no change yet")));
    };
    if let Some(named) = given.change.filter(|named| *named != change.number) {
        let message =
            format!("only the newest change can be shown, which is {} and not {named}", change.number);
        return Err(Refused(StatusCode::CONFLICT, message));
    }
    if change.phase == Phase::Capturing {
        let message =
            format!("change {} is being written into the records: try again in a moment", change.number);
        return Err(Refused(StatusCode::CONFLICT, message));
    }
    if change.lacks_former_specs() {
        let message = format!(
            "an earlier version of Tiphys has not kept the specs from before change {}: compare {} in Git",
            change.number, change.summary
        );
        return Err(Refused(StatusCode::CONFLICT, message));
    }

    let cases = rollouts.cases(&name, &records, &state, given.application.as_deref()).await;
    if let Some(application) = &given.application
        && cases.is_empty()
    {
        let message = format!("change {} concerns no Application {application}", change.number);
        return Err(Refused(StatusCode::NOT_FOUND, message));
    }
    let outcomes = rollouts.wait_for_outcomes(&cases).await;
    let mut diff =
        Diff { change: change.number, summary: change.summary.clone(), groups: Vec::new(), pending: 0 };
    add_groups(&mut diff, cases, outcomes);
    Ok(Json(diff))
}

impl Rollouts {
    /// Returns the Applications that the newest change concerns. Each pair of specs comes once before any comes twice, so
    /// that the limit on comparisons first leaves out those that differ only in their names.
    async fn cases(&self, rollout: &str, records: &Records, state: &State, only: Option<&str>) -> Vec<Case> {
        let mut cases = IndexMap::new();
        let mut repetitions = HashMap::new();
        for (agent, entries) in &records.entries {
            for (key, entry) in entries.iter() {
                let Some(original) = self.original(key) else { continue };
                let is_named = only.is_none_or(|only| only == key.as_str() || only == original.name());
                if entry.rollout != rollout || !entry.is_held() || entry.gone.is_some() || !is_named {
                    continue;
                }
                let Some(Step { old, new, problem }) = Step::of(state, entry, &original) else { continue };
                let job = Arc::new(self.job(agent, original, &old, &new));
                let fingerprint = fingerprint(&job);
                let case = cases.entry((fingerprint, problem)).or_insert_with(|| {
                    let earlier: &mut usize = repetitions.entry((old, new)).or_default();
                    let repetition = *earlier;
                    *earlier += 1;
                    Case { applications: Vec::new(), job, fingerprint, problem, repetition }
                });
                case.applications.push(key.clone());
            }
            // The statuses of a large fleet take long to read.
            tokio::task::yield_now().await;
        }
        let mut cases: Vec<Case> = cases.into_values().collect();
        cases.sort_by_key(|case| (case.problem.is_some(), case.repetition));
        cases
    }

    /// Returns the outcome of each case, once none is pending or [`ROLLOUT_DIFF_WAIT`] has passed.
    async fn wait_for_outcomes(&self, cases: &[Case]) -> Vec<Outcome> {
        let deadline = Instant::now() + ROLLOUT_DIFF_WAIT;
        loop {
            let outcomes: Vec<Outcome> =
                cases.iter().enumerate().map(|(index, case)| self.outcome(case, index)).collect();
            if outcomes.iter().all(Option::is_some) || Instant::now() >= deadline {
                return outcomes;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks for the comparison of the case with this index, unless it must not be rendered.
    fn outcome(&self, case: &Case, index: usize) -> Outcome {
        let problem = match (&self.comparer, case.problem) {
            (None, _) => NOT_CONFIGURED,
            (Some(_), Some(problem)) => problem,
            (Some(_), None) if index >= MAX_COMPARISONS => TOO_MANY,
            (Some(comparer), None) => return comparer.ask(case.fingerprint, &case.job).outcome,
        };
        Some(Err(problem.to_owned()))
    }
}

/// Merges the cases that show the same differences, and counts the Applications of the pending ones.
fn add_groups(diff: &mut Diff, cases: Vec<Case>, outcomes: Vec<Outcome>) {
    // The key is a group without its Applications.
    let mut groups = IndexMap::<Group, Vec<String>>::new();
    for (case, outcome) in cases.into_iter().zip(outcomes) {
        let Some(outcome) = outcome else {
            diff.pending += case.applications.len();
            continue;
        };
        let group = Group {
            applications: Vec::new(),
            spec: Resource::of_specs(&case.job.old, &case.job.new),
            resources: outcome.as_ref().map(|comparison| comparison.resources.clone()).unwrap_or_default(),
            problem: outcome.err(),
        };
        groups.entry(group).or_default().extend(case.applications);
    }
    diff.groups = groups.into_iter().map(|(group, applications)| Group { applications, ..group }).collect();
    diff.groups.sort_by_key(|group| group.resources.is_empty());
}
