//! Decides when an Application shows that its manifests are stale. This module does no I/O.
//!
//! An error would stop self-healing, so the agent answers polls with stored manifests while the control plane gives none. Argo CD
//! then reports `Synced`, although it sees no new commit. The agent therefore adds a condition to the status that it reports.

use std::mem::discriminant;

use jiff::Timestamp;
use serde_json::Value;
use tiphys_model::argocd::{self, STALE_WARNING};

use super::failure::Failure;

/// Whether the agent knows the newest commit of an Application's branches.
#[derive(Debug, Default)]
pub(super) enum Freshness {
    /// The last query has been answered. A failure leads to `Doubtful`.
    #[default]
    Fresh,
    /// One query has failed, or has only been slow. Another failure leads to `Stale`.
    Doubtful { since: Timestamp },
    /// Queries keep failing. An answer leads to `Fresh`.
    Stale { since: Timestamp, cause: Failure },
}

impl Freshness {
    /// Returns the state after a query that has ended with `failure`, or with an answer.
    ///
    /// The texts of errors vary, and each new condition is a write at the control plane. So the first cause stays until one of
    /// another kind follows, and a timeout replaces none.
    pub(super) fn after(self, failure: Option<&Failure>, now: Timestamp) -> Self {
        let Some(failure) = failure.filter(|failure| failure.hides_commits()) else { return Self::Fresh };
        match self {
            Self::Fresh => Self::Doubtful { since: now },
            Self::Doubtful { since } => Self::Stale { since, cause: failure.clone() },
            Self::Stale { since, cause } => {
                let is_news =
                    discriminant(&cause) != discriminant(failure) && !matches!(failure, Failure::Slow(_));
                Self::Stale { since, cause: if is_news { failure.clone() } else { cause } }
            }
        }
    }

    /// Returns the condition for the Application's status, or `None` unless its manifests are stale.
    pub(super) fn condition(&self) -> Option<Value> {
        let Self::Stale { since, cause } = self else { return None };
        let cause = match cause {
            // The failure's own text says that no manifests are stored.
            Failure::Disconnected(why) => format!("the agent cannot ask the principal: {why}"),
            other => other.to_string(),
        };
        let message = format!("the cluster uses stored manifests and gets no new commits: {cause}");
        Some(argocd::condition(STALE_WARNING, &message, *since))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tonic::Code;

    use super::*;

    /// Returns the condition after each of these queries, which are a second apart.
    fn conditions(outcomes: &[Option<Failure>]) -> Vec<Option<Value>> {
        let mut freshness = Freshness::default();
        let mut conditions = Vec::new();
        for (second, failure) in (0..).zip(outcomes) {
            freshness = freshness.after(failure.as_ref(), Timestamp::from_second(second).unwrap());
            conditions.push(freshness.condition());
        }
        conditions
    }

    fn down(text: &str) -> Option<Failure> {
        Some(Failure::Unavailable(text.to_owned()))
    }

    #[test]
    fn second_failure_in_a_row_sets_the_condition() {
        let shown = conditions(&[down("a"), None, down("a"), down("a"), None]);
        let is_shown: Vec<bool> = shown.iter().map(Option::is_some).collect();
        assert_eq!(is_shown, [false, false, false, true, false]);
    }

    #[test]
    fn condition_changes_only_with_the_kind_of_failure() {
        let slow = Some(Failure::Slow(Duration::from_secs(10)));
        let refused = Some(Failure::Refused("not permitted".to_owned()));
        let shown = conditions(&[down("port 1"), down("port 2"), down("port 3"), slow, refused]);
        assert_eq!([&shown[2], &shown[3]], [&shown[1], &shown[1]]);
        let last = shown[4].as_ref().unwrap();
        assert!(last["message"].as_str().unwrap().ends_with("not permitted"));
        assert_eq!(last["lastTransitionTime"], "1970-01-01T00:00:00Z");
    }

    #[test]
    fn error_of_git_or_another_spec_is_not_staleness() {
        for failure in [Failure::Failed(Code::Unknown, "no such path".to_owned()), Failure::Mismatch] {
            assert_eq!(conditions(&[down("a"), down("a"), Some(failure)])[2], None);
        }
    }
}
