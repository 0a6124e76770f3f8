//! Finds the syncs and comparisons that Argo CD would not start or stop by itself.

use std::sync::Arc;

use jiff::Timestamp;

use super::members::Held;
use super::poll::Observations;
use super::{Action, Application, Planner, Request};
use crate::readiness::Readiness;
use crate::rollouts::record::{At, Mode, Phase};

impl<'a> Planner<'a> {
    pub(super) fn requests(&self, observations: &Observations) -> Vec<Request> {
        if self.state.mode != Mode::Holding {
            return Vec::new();
        }
        let available = self.clusters.iter().filter(|cluster| cluster.is_available());
        let all = available.flat_map(|cluster| &cluster.held).chain(&self.unselected);
        let request_for = |held| {
            self.termination(held)
                .or_else(|| self.new_sync(held, observations))
                .or_else(|| self.refresh(held, observations))
        };
        all.filter_map(request_for).collect()
    }

    /// Refreshes a scout that has to look for commits, and any Application whose vote needs another comparison.
    fn refresh(&self, held: &Held<'a>, observations: &Observations) -> Option<Request> {
        let after = match self.refresh_after {
            Some(after) if held.stored.at != At::Pinned => after,
            Some(_) | None => self.overdue_comparison(held, observations)?,
        };
        Some(request(held, "", Action::Refresh(after)))
    }

    /// Returns since when a vote has lacked a comparison, if anybody waits for it. A self-heal at rest needs no refresh.
    fn overdue_comparison(&self, held: &Held<'a>, observations: &Observations) -> Option<Timestamp> {
        let evidence = observations.of(held)?;
        let due_at = evidence.refresh_due_at().filter(|due_at| *due_at <= self.now)?;
        let is_awaited = !evidence.was_ready
            || self.phase() == Some(Phase::Open)
            || self.held().any(|held| held.entry.late.is_some());
        is_awaited.then_some(due_at)
    }

    /// Terminates a sync of another spec if the cluster must not wait for it. The sync of a rejected change may wait for health,
    /// or be retried, for ever.
    fn termination(&self, held: &Held<'a>) -> Option<Request> {
        let change = self.state.change.as_ref()?;
        let entry = held.stored;
        let Application { status, original, .. } = &**held.application;
        // A hotfix is accepted at once, so its scout gets it by the branch, and never as a pin.
        let follows_to_pin =
            entry.at == At::Scout && status.exact_spec(original).as_ref() == Some(entry.pinned());
        let spec = if follows_to_pin { original } else { entry.pinned() };
        let (started, is_retried) = status.outdated_sync(spec)?;
        let is_urgent = match change.phase {
            Phase::RolledBack => entry.trial.is_none(),
            Phase::Open => {
                entry.next_of(change).is_some_and(|it| it.is_given && (is_retried || it.supersedes))
            }
            Phase::Accepted => change.hotfix.is_some(),
            Phase::Capturing | Phase::Rejected => false,
        };
        let is_halted = self.state.halt.is_some() && entry.late.is_some() && entry.trial.is_none();
        let is_late = entry.is_catching_up() && is_retried;
        (is_urgent || is_halted || is_late).then(|| request(held, started, Action::Terminate))
    }

    /// Syncs an Application that is to vote, but whose last sync has failed.
    fn new_sync(&self, held: &Held<'a>, observations: &Observations) -> Option<Request> {
        let entry = held.stored;
        let open = self.state.change.as_ref().filter(|change| change.phase == Phase::Open);
        let has_open_change = open.and_then(|change| entry.next_of(change)).is_some_and(|next| next.is_given);
        let is_due = (has_open_change || entry.is_catching_up())
            && entry.at == At::Pinned
            && observations.of(held)?.readiness() == Readiness::NeedsSync
            && held.application.original.is_automated();
        let failed = held.application.status.failure()?;
        is_due.then(|| request(held, failed, Action::Sync(entry.pinned().clone())))
    }
}

fn request(held: &Held<'_>, last_started: &str, action: Action) -> Request {
    Request { application: Arc::clone(held.application), last_started: last_started.to_owned(), action }
}
