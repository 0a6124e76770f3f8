//! Recent errors, for the web page and, if they need a person, for `tiphys status`.

use std::collections::VecDeque;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::Serialize;
use tiphys_core::process::clock;
use tiphys_model::AgentName;

/// The number of different errors that are kept. Beyond that, the one that occurred longest ago is dropped.
const MAX_ERRORS: usize = 100;
/// An error's text is cut off after this many characters, because parts of it may come from a peer.
const MAX_TEXT_LENGTH: usize = 800;

/// An error, and how often it has occurred.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub(crate) struct RecentError {
    /// When the error last occurred.
    pub(crate) last: Timestamp,
    pub(crate) times: u64,
    /// The agent that the error is about. It is null if no agent was authenticated.
    pub(crate) agent: Option<AgentName>,
    pub(crate) what: String,
    /// True if a person has to act, although the agent's state may look fine. `tiphys status` shows only such errors.
    pub(crate) needs_action: bool,
}

impl RecentError {
    /// Returns an error that has occurred once, just now.
    pub(crate) fn new(agent: Option<&AgentName>, what: &str) -> Self {
        let what = what.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_TEXT_LENGTH).collect();
        Self { last: clock::now(), times: 1, agent: agent.cloned(), what, needs_action: false }
    }
}

#[derive(Debug, Default)]
pub(crate) struct RecentErrors {
    errors: Mutex<VecDeque<RecentError>>,
}

impl RecentErrors {
    /// Adds an error. If the same agent already has an error with this text, that one is counted again and becomes the
    /// newest.
    pub(crate) fn record(&self, agent: Option<&AgentName>, what: &str) {
        self.add(RecentError::new(agent, what));
    }

    /// Like [`Self::record`], for an error that [needs a person](RecentError::needs_action).
    pub(crate) fn record_for_action(&self, agent: &AgentName, what: &str) {
        self.add(RecentError { needs_action: true, ..RecentError::new(Some(agent), what) });
    }

    fn add(&self, mut error: RecentError) {
        let mut kept = self.errors.lock();
        let same = kept.iter().position(|known| known.agent == error.agent && known.what == error.what);
        if let Some(known) = same.and_then(|index| kept.remove(index)) {
            error.times = known.times.saturating_add(1);
        }
        if kept.len() >= MAX_ERRORS {
            kept.pop_front();
        }
        kept.push_back(error);
    }

    /// Returns the errors, the newest first.
    pub(crate) fn recent(&self) -> Vec<RecentError> {
        self.errors.lock().iter().rev().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_error_is_counted_and_newest() {
        let problems = RecentErrors::default();
        let agent = AgentName::new("edge").unwrap();
        problems.record(Some(&agent), "refused");
        problems.record(None, "refused");
        problems.record(Some(&agent), "refused");
        let recent = problems.recent();
        assert_eq!(recent.len(), 2);
        assert_eq!((recent[0].agent.as_ref(), recent[0].times), (Some(&agent), 2));
    }

    #[test]
    fn number_and_length_are_bounded() {
        let problems = RecentErrors::default();
        for n in 0..MAX_ERRORS * 2 {
            problems.record(None, &format!("{n}\n{}", "x".repeat(2 * MAX_TEXT_LENGTH)));
        }
        let recent = problems.recent();
        assert_eq!(recent.len(), MAX_ERRORS);
        assert!(
            recent.iter().all(
                |problem| problem.what.chars().count() == MAX_TEXT_LENGTH && !problem.what.contains('\n')
            )
        );
        assert!(recent[0].what.starts_with(&format!("{} ", MAX_ERRORS * 2 - 1)));
    }
}
