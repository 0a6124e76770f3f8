//! Tells from the simulated world when the principal may give up on a cluster, by `docs/src/offline-clusters.md`.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// The principal's `--disconnect-grace-period`.
pub(crate) const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The agents' `--controller-timeout`, in runs with a stalled controller.
pub(crate) const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(45);
/// The time between two calls of [`Reachability::sample`].
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// The samples can miss this much of an outage: one interval at each end, and the rounding of timers.
const SAMPLE_ERROR: Duration = Duration::from_millis(1_500);
/// A principal that has just started gives agents this time to connect.
const RECONNECT_TIME: Duration = Duration::from_secs(60);
/// An agent that leaves a message unanswered for this long counts as unreachable, although its connection is open.
const SILENCE: Duration = Duration::from_secs(5);
/// A sync may still fail this long after an outage, because the agent's report of its end and the principal's write are slow.
const OUTAGE_ECHO: Duration = Duration::from_secs(15);
/// A stall may still be reported this long after the controller is back. It has to write, and the report has to get through.
const STALL_ECHO: Duration = Duration::from_secs(120);

/// The facts about one cluster that decide whether its syncs may fail.
#[derive(Debug)]
pub(crate) struct Reachability {
    /// When the last principal crashed, or else when the run began.
    principal_lost: Instant,
    /// When the agent first connected after that.
    first_session: Option<Instant>,
    /// When the principal sent the oldest message after which nothing has come from the agent.
    unanswered_since: Option<Instant>,
    /// The first sample of the present outage.
    down_since: Option<Instant>,
    /// The last sample at which an outage had outlasted the grace period.
    last_overdue: Option<Instant>,
    /// When the application controller last compared an Application.
    last_comparison: Instant,
    /// The time in which the controller may be reported as stalled.
    stall: Option<Range<Instant>>,
}

impl Reachability {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        Self {
            principal_lost: now,
            first_session: None,
            unanswered_since: None,
            down_since: None,
            last_overdue: None,
            last_comparison: now,
            stall: None,
        }
    }

    /// Forgets the present outage, because the next principal has not seen it. Its echo stays: the last writes of the crashed
    /// principal may still be on their way.
    pub(crate) fn principal_crashed(&mut self) {
        let Self { last_comparison, last_overdue, .. } = *self;
        *self = Self { last_comparison, last_overdue, stall: self.stall.take(), ..Self::new() };
    }

    pub(crate) fn connected(&mut self) {
        self.first_session.get_or_insert_with(Instant::now);
        self.unanswered_since = None;
    }

    /// Records that the agent has got a message that needs an answer, and that the principal has `sent` at this time.
    pub(crate) fn asked(&mut self, sent: Instant) {
        self.unanswered_since.get_or_insert(sent);
    }

    /// Records that the principal has got any message from the agent.
    pub(crate) fn answered(&mut self) {
        self.unanswered_since = None;
    }

    pub(crate) fn controller_compared(&mut self) {
        self.last_comparison = Instant::now();
    }

    pub(crate) fn controller_stops_until(&mut self, end: Instant) {
        self.stall = Some(self.last_comparison + CONTROLLER_TIMEOUT..end + STALL_ECHO);
    }

    /// Records whether the agent has a working connection and a working API server at this moment.
    pub(crate) fn sample(&mut self, is_working: bool) {
        let is_silent = self.unanswered_since.is_some_and(|since| since.elapsed() >= SILENCE);
        let may_still_connect =
            self.first_session.is_none() && self.principal_lost.elapsed() < RECONNECT_TIME;
        if may_still_connect || (is_working && !is_silent) {
            self.down_since = None;
            return;
        }
        let since = *self.down_since.get_or_insert_with(Instant::now);
        if since.elapsed() + SAMPLE_ERROR >= GRACE_PERIOD {
            self.last_overdue = Some(Instant::now());
        }
    }

    pub(crate) fn may_be_stalled(&self) -> bool {
        self.stall.as_ref().is_some_and(|stall| stall.contains(&Instant::now()))
    }

    /// True if the cluster has just been unreachable for the grace period, or is stalled.
    pub(crate) fn is_overdue(&self) -> bool {
        self.may_be_stalled() || self.last_overdue.is_some_and(|at| at.elapsed() <= OUTAGE_ECHO)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    async fn pass(cluster: &mut Reachability, seconds: u32, is_working: bool) {
        for _ in 0..2 * seconds {
            advance(SAMPLE_INTERVAL).await;
            cluster.sample(is_working);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn break_is_overdue_only_if_long_and_recent() {
        let mut cluster = Reachability::new();
        cluster.connected();
        pass(&mut cluster, 3, false).await;
        pass(&mut cluster, 1, true).await;
        pass(&mut cluster, 3, false).await;
        assert!(!cluster.is_overdue());
        pass(&mut cluster, 2, false).await;
        assert!(cluster.is_overdue());
        pass(&mut cluster, 16, true).await;
        assert!(!cluster.is_overdue());
    }

    #[tokio::test(start_paused = true)]
    async fn restarted_principal_has_to_wait_for_the_agent() {
        let mut cluster = Reachability::new();
        cluster.connected();
        pass(&mut cluster, 10, false).await;
        cluster.principal_crashed();
        assert!(cluster.is_overdue());
        pass(&mut cluster, 60, false).await;
        assert!(!cluster.is_overdue());
        pass(&mut cluster, 5, false).await;
        assert!(cluster.is_overdue());
    }
}
