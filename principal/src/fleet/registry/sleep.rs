//! Tells whether a disconnected cluster is *sleeping*: its Secret has a grace period of its own, and that is not over yet.
//!
//! The time at which a cluster has disconnected is stored in its entry, so a restart of the principal does not begin the grace
//! period anew.

use std::ops::Range;
use std::time::Duration;

use jiff::Timestamp;
use tiphys_model::AgentName;
use tiphys_model::argocd::label::DISCONNECT_GRACE_PERIOD;

use super::AgentRegistry;
use crate::fleet::sessions::AgentStatus;

impl AgentRegistry {
    /// Returns true if the agent's cluster Secret has a grace period of its own, so that disconnections are expected.
    pub(crate) fn may_sleep(&self, agent: &AgentName) -> bool {
        self.own_grace_period(agent).is_some()
    }

    /// Returns true if the agent may sleep, and its last session has ended less than its grace period ago. If that end is
    /// unknown, the time counts from this principal's start. The result means nothing while the agent is connected.
    pub(crate) fn is_within_grace_period(&self, agent: &AgentName, now: Timestamp) -> bool {
        let Some(grace_period) = self.own_grace_period(agent) else { return false };
        is_within(grace_period, self.disconnected_since(agent).unwrap_or(self.started), now)
    }

    /// Returns when the certificate of an agent should have been replaced. A cluster cannot do that while it sleeps.
    pub(crate) fn certificate_due(&self, status: &AgentStatus) -> Option<Timestamp> {
        let due = status.certificate_due?;
        let expiry = status.certificate_expiry?;
        Some(self.longest_sleep(status).map_or(due, |sleep| due_after_sleep(due, expiry, &sleep)))
    }

    /// Returns the time from an agent's disconnection to the end of its own grace period, which is empty if that is zero. Returns
    /// `None` if the agent is connected, or may not sleep.
    fn longest_sleep(&self, status: &AgentStatus) -> Option<Range<Timestamp>> {
        let since = status.disconnected_since?;
        let until = since.checked_add(self.own_grace_period(&status.name)?).ok()?;
        Some(since..until)
    }

    fn own_grace_period(&self, agent: &AgentName) -> Option<Duration> {
        self.clusters.duration_label(agent, DISCONNECT_GRACE_PERIOD)
    }
}

/// Returns true if a grace period that has begun at `since` still lasts. One of zero never ends.
fn is_within(grace_period: Duration, since: Timestamp, now: Timestamp) -> bool {
    let elapsed = Duration::try_from(now.duration_since(since)).unwrap_or_default();
    grace_period.is_zero() || elapsed < grace_period
}

/// Postpones the time at which a certificate is `due` to the end of a `sleep`, if it becomes due during that sleep and outlasts it.
fn due_after_sleep(due: Timestamp, expiry: Timestamp, sleep: &Range<Timestamp>) -> Timestamp {
    if sleep.contains(&due) && sleep.end < expiry { sleep.end } else { due }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_that_outlasts_the_sleep_is_due_after_it() {
        let at = |second| Timestamp::from_second(second).unwrap();
        for (case, due, expiry, expected) in [
            ("due in the sleep", 150, 300, 200),
            ("due before it", 50, 300, 50),
            ("due after it", 250, 300, 250),
            ("expires in it", 150, 190, 150),
        ] {
            assert_eq!(due_after_sleep(at(due), at(expiry), &(at(100)..at(200))), at(expected), "{case}");
        }
    }

    #[test]
    fn grace_period_ends_unless_it_is_zero() {
        let cases = [(60, 59, true), (60, 60, false), (60, -5, true), (0, 1_000_000, true)];
        for (grace_period, second, expected) in cases {
            let now = Timestamp::from_second(second).unwrap();
            let found = is_within(Duration::from_secs(grace_period), Timestamp::UNIX_EPOCH, now);
            assert_eq!(found, expected, "{grace_period} {second}");
        }
    }
}
