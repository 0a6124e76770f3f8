//! Follows the readiness of one Application over time, and says how far that proves a spec.
//!
//! A single status cannot tell a crash loop from an autoscaler: both are `Progressing` at one moment and `Healthy` at another.
//! They differ in how long each lasts. So unhealthy time is a debt, which healthy time pays back second for second. An
//! autoscaler's debt is soon paid, and does not restart the soak. A crash loop's debt grows until it is a no.
//!
//! A dependent waits until [`Evidence::readiness`] is ready and certain. A vote also waits for the soak, and for the debt to be paid.

use jiff::{SignedDuration, Timestamp};

use crate::pinning::Spec;
use crate::readiness::{AMBIGUOUS_FOR, Assessment, Readiness};

/// The default of `healthTimeout`, which is also the default progress deadline of a Deployment.
pub(crate) const DEFAULT_HEALTH_TIMEOUT: SignedDuration = SignedDuration::from_mins(10);
/// An Application that was seen unhealthy must stay healthy for this long before it counts as healthy, even without a soak time.
/// A container that crashes after its start is ready for a moment after each restart.
const SETTLING_TIME: SignedDuration = SignedDuration::from_secs(10);
/// `Degraded` is a no after the soak time, but after this time at the latest. An autoscaler is `Degraded` until new pods have
/// metrics.
const MAX_DEGRADED_FOR: SignedDuration = SignedDuration::from_mins(1);
/// A status from the second in which a sync has ended is refreshed after this time. Argo CD has usually replaced it by then, and the
/// refresh falls into a later second.
const REFRESH_DELAY: SignedDuration = SignedDuration::from_secs(2);
/// Manifests that cannot be rendered are a no after this time. A short outage of Git must not reject a change.
const UNRENDERED_FOR: SignedDuration = SignedDuration::from_mins(5);

/// How far an Application, or a cluster, proves a spec at this moment. The variants go from good to bad, and a cluster has the
/// worst standing of its Applications.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Standing {
    /// It is healthy, and its soak time is over. This is a yes.
    Proven,
    /// It is healthy, and its soak time is not over.
    Soaking,
    /// It has not deployed the spec, has drifted from it, or has not been healthy for long enough.
    Waiting,
    /// It is `Degraded`, but not for long enough to be a no.
    Failing,
    /// Its sync has failed, or it has been unhealthy for too long. This is a no.
    Failed,
}

#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    pub(crate) standing: Standing,
    /// The explanation for users, which is empty for a yes.
    pub(crate) reason: String,
}

impl Verdict {
    pub(crate) fn new(standing: Standing, reason: impl Into<String>) -> Self {
        Self { standing, reason: reason.into() }
    }

    pub(crate) fn is_healthy(&self) -> bool {
        self.standing <= Standing::Soaking
    }
}

/// The record of one Application at one spec. It lives in memory, so a restart begins the soak anew.
#[derive(Debug)]
pub(crate) struct Evidence {
    pub(crate) spec: Spec,
    /// The last assessment, which is pending while the cluster is offline.
    last: Assessment,
    /// When the last assessment was made.
    assessed: Timestamp,
    /// Since when the readiness has been the same.
    since: Timestamp,
    /// The last readiness other than pending. A scout's look for commits and a time offline are pending, and do not end it.
    known: Readiness,
    /// The time for which the Application has been seen with that readiness.
    known_for: SignedDuration,
    /// True if the Application has been Synced at the spec.
    pub(crate) was_synced: bool,
    /// True if the Application has been ready at the spec.
    pub(crate) was_ready: bool,
    /// True if the Application was healthy when its cluster was last online.
    pub(crate) was_left_healthy: bool,
    /// The time for which the Application has been seen running since it was first ready, or last `Degraded`.
    soaked: SignedDuration,
    /// The unhealthy time that healthy time has not paid back yet.
    debt: SignedDuration,
    /// The part of [`SETTLING_TIME`] that is left.
    settling: SignedDuration,
}

impl Evidence {
    pub(crate) fn new(spec: Spec, now: Timestamp) -> Self {
        Self {
            spec,
            last: Assessment::new(Readiness::Pending, ""),
            assessed: now,
            since: now,
            known: Readiness::Pending,
            known_for: SignedDuration::ZERO,
            was_synced: false,
            was_ready: false,
            was_left_healthy: false,
            soaked: SignedDuration::ZERO,
            debt: SignedDuration::ZERO,
            settling: SignedDuration::ZERO,
        }
    }

    pub(crate) fn readiness(&self) -> Readiness {
        self.last.readiness
    }

    /// Returns how much longer the last readiness must last until it is certain.
    pub(crate) fn uncertain_for(&self) -> SignedDuration {
        let min_age = if self.last.is_synced { SignedDuration::ZERO } else { AMBIGUOUS_FOR };
        min_age.saturating_sub(self.assessed.duration_since(self.since))
    }

    /// Returns from when on the Application has to be refreshed, unless Argo CD compares it by itself until then.
    pub(crate) fn refresh_due_at(&self) -> Option<Timestamp> {
        self.last.needs_comparison.then(|| self.since + REFRESH_DELAY)
    }

    /// Adds the present assessment of an Application whose cluster is online.
    pub(crate) fn add(
        &mut self,
        mut assessment: Assessment,
        timeout: Option<SignedDuration>,
        now: Timestamp,
    ) {
        self.was_synced |= assessment.is_synced;
        if assessment.readiness == Readiness::Ready && self.was_synced && !assessment.is_synced {
            assessment = Assessment::new(
                Readiness::Drifted,
                "OutOfSync: it has drifted from the change, and needs a sync",
            );
        }
        self.advance(assessment, timeout, now);
        match self.last.readiness {
            // A slow first start is no debt.
            Readiness::Ready if !self.was_ready => {
                self.was_ready = true;
                self.debt = SignedDuration::ZERO;
            }
            Readiness::Unhealthy | Readiness::Degraded => self.restart_settling(),
            Readiness::Ready
            | Readiness::Pending
            | Readiness::Drifted
            | Readiness::NeedsSync
            | Readiness::SyncFailed
            | Readiness::Unrendered => {}
        }
        self.was_left_healthy = self.verdict(SignedDuration::ZERO, timeout).is_healthy();
    }

    pub(crate) fn restart_settling(&mut self) {
        self.settling = SETTLING_TIME;
    }

    /// Returns true if the Application has been unhealthy for longer than an autoscaler or a rolling update explains. That is a
    /// fifth of `healthTimeout`, or half of it during the first start, which replaces all pods.
    pub(crate) fn looks_broken(&self, timeout: Option<SignedDuration>) -> bool {
        let divisor: i32 = if self.was_ready { 5 } else { 2 };
        self.debt >= timeout.unwrap_or(DEFAULT_HEALTH_TIMEOUT) / divisor
    }

    /// Forgets the unhealthy time so far, because a user has asked for another try.
    pub(crate) fn forgive(&mut self) {
        self.debt = SignedDuration::ZERO;
        self.since = self.assessed;
        self.known_for = SignedDuration::ZERO;
    }

    /// Notes that the cluster is offline. That time counts neither for nor against the spec.
    pub(crate) fn add_gap(&mut self, timeout: Option<SignedDuration>, now: Timestamp) {
        self.advance(Assessment::new(Readiness::Pending, ""), timeout, now);
    }

    /// Books the time since the last assessment under that assessment's readiness, and then replaces it.
    fn advance(&mut self, next: Assessment, timeout: Option<SignedDuration>, now: Timestamp) {
        let elapsed = now.duration_since(self.assessed).max(SignedDuration::ZERO);
        let paid = |owed: SignedDuration| owed.saturating_sub(elapsed).max(SignedDuration::ZERO);
        let higher_debt = self.debt.saturating_add(elapsed).min(timeout.unwrap_or(DEFAULT_HEALTH_TIMEOUT));
        match self.last.readiness {
            Readiness::Ready => {
                self.soaked = self.soaked.saturating_add(elapsed);
                self.debt = paid(self.debt);
                self.settling = paid(self.settling);
            }
            Readiness::Unhealthy => {
                self.debt = higher_debt;
                if self.was_ready {
                    self.soaked = self.soaked.saturating_add(elapsed);
                }
            }
            Readiness::Degraded => {
                self.debt = higher_debt;
                self.soaked = SignedDuration::ZERO;
            }
            Readiness::Pending
            | Readiness::Drifted
            | Readiness::NeedsSync
            | Readiness::SyncFailed
            | Readiness::Unrendered => {}
        }
        if self.last.readiness == self.known {
            self.known_for = self.known_for.saturating_add(elapsed);
        }
        if !matches!(next.readiness, Readiness::Pending | Readiness::Drifted) && next.readiness != self.known
        {
            self.known = next.readiness;
            self.known_for = SignedDuration::ZERO;
        }
        if next.readiness != self.last.readiness || next.needs_comparison != self.last.needs_comparison {
            self.since = now;
        }
        self.last = next;
        self.assessed = now;
    }

    /// Returns the Application's standing at the last assessment, in a wave with this soak time and `healthTimeout`.
    pub(crate) fn verdict(&self, soak: SignedDuration, timeout: Option<SignedDuration>) -> Verdict {
        let reason = &self.last.reason;
        let is_timed_out = timeout.is_some_and(|timeout| self.debt >= timeout);
        let counts_in =
            |state: &str, left: SignedDuration| format!("{state}; counts in {}s", left.as_secs() + 1);
        match self.last.readiness {
            Readiness::Ready => {
                let unsettled = self.debt.max(self.settling).max(self.uncertain_for());
                let left = soak.saturating_sub(self.soaked).max(unsettled);
                if unsettled.is_positive() {
                    Verdict::new(Standing::Waiting, counts_in("healthy", left))
                } else if left.is_positive() {
                    Verdict::new(Standing::Soaking, counts_in("healthy", left))
                } else {
                    Verdict::new(Standing::Proven, "")
                }
            }
            Readiness::Unhealthy if is_timed_out => Verdict::new(
                Standing::Failed,
                format!("{reason} for {:#}, which is healthTimeout", self.debt),
            ),
            Readiness::Degraded => {
                let tolerated = soak.min(MAX_DEGRADED_FOR).saturating_sub(self.known_for);
                let left = tolerated.max(self.uncertain_for());
                if left.is_positive() && !is_timed_out {
                    Verdict::new(Standing::Failing, counts_in(reason, left))
                } else {
                    Verdict::new(Standing::Failed, reason)
                }
            }
            Readiness::SyncFailed => Verdict::new(Standing::Failed, reason),
            Readiness::Unrendered if self.known_for >= UNRENDERED_FOR => {
                Verdict::new(Standing::Failed, reason)
            }
            Readiness::Unhealthy
            | Readiness::Unrendered
            | Readiness::Pending
            | Readiness::Drifted
            | Readiness::NeedsSync => Verdict::new(Standing::Waiting, reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn time_until_a_no_survives_looks_but_not_health() {
        use Readiness::{Degraded, Pending, Ready, Unrendered};

        for (readiness, interruption, rounds, is_no) in [
            (Degraded, Pending, 3, false),
            (Degraded, Pending, 4, true),
            (Degraded, Ready, 4, false),
            (Unrendered, Pending, 19, false),
            (Unrendered, Pending, 20, true),
        ] {
            let mut now = Timestamp::UNIX_EPOCH;
            let spec = Spec::of(&json!({"source": {"repoURL": "https://git.example.com/shop.git"}}));
            let mut evidence = Evidence::new(spec, now);
            let round = [(readiness, 15), (interruption, 2)];
            let steps = std::iter::repeat_n(round, rounds).flatten().chain([(readiness, 0)]);
            for (seen, seconds) in steps {
                evidence.add(Assessment { is_synced: true, ..Assessment::new(seen, "") }, None, now);
                now += SignedDuration::from_secs(seconds);
            }
            let standing = evidence.verdict(SignedDuration::from_hours(24), None).standing;
            assert_eq!(standing == Standing::Failed, is_no, "{readiness:?}, {interruption:?}, {rounds}");
        }
    }

    /// Returns evidence that has begun with this readiness in second 0.
    fn beginning_with(readiness: Readiness) -> Evidence {
        let mut evidence = Evidence::new(Spec::of(&json!({})), Timestamp::UNIX_EPOCH);
        see(&mut evidence, readiness, 0);
        evidence
    }

    fn see(evidence: &mut Evidence, readiness: Readiness, second: i64) {
        let assessment = Assessment { is_synced: true, ..Assessment::new(readiness, "") };
        evidence.add(assessment, None, Timestamp::from_second(second).unwrap());
    }

    #[test]
    fn outage_does_not_count_for_the_soak() {
        let mut evidence = beginning_with(Readiness::Ready);
        evidence.add_gap(None, Timestamp::from_second(1).unwrap());
        see(&mut evidence, Readiness::Ready, 600);
        assert_eq!(evidence.verdict(SignedDuration::from_mins(1), None).standing, Standing::Soaking);
    }

    #[test]
    fn refresh_is_due_from_when_a_comparison_is_needed() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let mut evidence = beginning_with(Readiness::Pending);
        assert_eq!(evidence.refresh_due_at(), None);
        for second in [10, 11] {
            let uncompared = Assessment { needs_comparison: true, ..Assessment::new(Readiness::Pending, "") };
            evidence.add(uncompared, None, at(second));
            assert_eq!(evidence.refresh_due_at(), Some(at(10) + REFRESH_DELAY));
        }
    }

    #[test]
    fn another_try_begins_without_debt() {
        let mut evidence = beginning_with(Readiness::Unhealthy);
        see(&mut evidence, Readiness::Unhealthy, 600);
        assert!(evidence.looks_broken(None));
        evidence.forgive();
        assert!(!evidence.looks_broken(None));
    }
}
