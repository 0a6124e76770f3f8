//! Decides whether the application controller is stalled, and when the agent probes it. No I/O.
//!
//! Silence alone is no stall, because a controller without work writes nothing. It is stalled if a request has waited for the
//! timeout, and it has written to no Application in that time. After a long silence, the agent makes a request of its own:
//! the *probe*, which is a refresh of one Application.

use std::time::Duration;

use jiff::Timestamp;
use tiphys_model::argocd::time_text;
use tokio::time::Instant;

use super::activity::Request;
use super::evidence::Evidence;
use crate::argocd_settings::Polling;

/// How long a request may wait if the controller runs or is starting. It writes nothing until it has listed all resources of
/// its cluster, nor while a repo-server waits for Git.
const LONG_TIMEOUT: Duration = Duration::from_mins(8);
/// The shortest time without a write after which the agent probes, although the controller's polling is not overdue.
const LONG_SILENCE: Duration = Duration::from_mins(5);
/// The delay before a probe is repeated if it has left no request, and between two reads of the heartbeat without a request.
const PROBE_RETRY: Duration = Duration::from_mins(1);
/// The time between two reads of the evidence while it postpones the alarm.
const EVIDENCE_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two reads of the evidence during a stall. Each new cause is reported to the principal.
const CAUSE_INTERVAL: Duration = Duration::from_mins(1);
/// If two observations are further apart than this, the agent was frozen or had lost its API server.
const MAX_GAP: Duration = Duration::from_secs(15);

/// The state of the cluster's Applications at a moment at which the controller has not written since the last observation.
#[derive(Debug)]
pub(super) struct Observation {
    pub(super) now: Instant,
    /// `now` on the wall clock.
    pub(super) time: Timestamp,
    pub(super) requests: Vec<Request>,
    /// True if the agent has an Application that it may refresh.
    pub(super) can_probe: bool,
    pub(super) polling: Polling,
}

/// The next step of the loop around the [`Detector`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Wait,
    Probe,
    /// The controller's silence may be in order, as when polling is off. Only its heartbeat can give a reason for a probe.
    ProbeIfHeartbeatStopped,
    /// A request is overdue. The evidence has to be read, and passed to [`Detector::judge`].
    ReadEvidence,
}

/// The request whose waiting time is measured.
#[derive(Debug)]
struct Waiting {
    request: Request,
    since: Instant,
    /// `since` on the wall clock.
    noticed: Timestamp,
    next_evidence: Instant,
}

/// The state of the controller since its last write, or since the agent's start if it has not written after that.
#[derive(Debug)]
pub(super) struct Detector {
    timeout: Duration,
    began: Instant,
    /// How long the controller had already been silent at `began`.
    earlier_silence: Duration,
    /// The time of the last observation or write, or `None` before the first of them.
    last_look: Option<Instant>,
    waiting: Option<Waiting>,
    has_probed: bool,
    next_probe: Instant,
    next_heartbeat: Instant,
    stall: Option<String>,
}

impl Detector {
    /// Creates the detector at the agent's start. `earlier_silence` is the age of the newest comparison.
    pub(super) fn new(timeout: Duration, now: Instant, earlier_silence: Duration) -> Self {
        Self {
            timeout,
            began: now,
            earlier_silence,
            last_look: None,
            waiting: None,
            has_probed: false,
            next_probe: now,
            next_heartbeat: now,
            stall: None,
        }
    }

    /// Continues the stall with this description, if the agent has reported one before its restart.
    pub(super) fn with_stall(self, stall: Option<String>) -> Self {
        Self { stall, ..self }
    }

    /// Returns the description of the present stall, or `None` if the controller is not stalled.
    pub(super) fn stall(&self) -> Option<&str> {
        self.stall.as_deref()
    }

    /// Records a write of the controller. It ends a stall, and requests that still wait get the whole timeout again.
    pub(super) fn on_write(&mut self, now: Instant) {
        *self = Self { last_look: Some(now), ..Self::new(self.timeout, now, Duration::ZERO) };
    }

    /// Takes an observation, and returns the next step. Call it every few seconds while the Applications can be watched.
    pub(super) fn observe(&mut self, seen: &Observation) -> Action {
        self.follow_request(seen);
        let action = match &self.waiting {
            Some(waiting) => self.action_with_request(waiting, seen),
            None => self.action_without_request(seen),
        };
        match action {
            Action::Probe => {
                self.has_probed = true;
                self.next_probe = seen.now + PROBE_RETRY;
            }
            Action::ProbeIfHeartbeatStopped => self.next_heartbeat = seen.now + PROBE_RETRY,
            Action::Wait | Action::ReadEvidence => {}
        }
        // Without an Application to answer, the controller could never show that it is back.
        if self.waiting.is_none() && !seen.can_probe {
            self.stall = None;
        }
        action
    }

    /// Begins a stall because of the overdue request, unless `evidence` speaks for more patience. During a stall, it only
    /// updates the description: nothing but a write shows that the controller works.
    pub(super) fn judge(&mut self, evidence: &Evidence, now: Instant) {
        let Some(waiting) = &mut self.waiting else { return };
        if self.stall.is_none() && evidence.suggests_life() && now - waiting.since < LONG_TIMEOUT {
            waiting.next_evidence = now + EVIDENCE_INTERVAL;
            return;
        }
        waiting.next_evidence = now + CAUSE_INTERVAL;
        let since = time_text(waiting.noticed);
        let symptom = format!("{} has waited since {since}", waiting.request);
        self.stall = Some(match evidence.cause() {
            Some(cause) => format!("{symptom}; {cause}"),
            None => symptom,
        });
    }

    /// Keeps measuring the same request for as long as it waits, and then goes on to another one.
    fn follow_request(&mut self, seen: &Observation) {
        let last_look = self.last_look.replace(seen.now);
        let was_blind = last_look.is_some_and(|last| seen.now - last > MAX_GAP);
        let still_waits =
            self.waiting.as_ref().is_some_and(|waiting| seen.requests.contains(&waiting.request));
        if still_waits && !was_blind {
            return;
        }

        // A request from before the agent's start gets the whole timeout, too, because the whole cluster may have been off.
        self.waiting = seen.requests.first().map(|request| Waiting {
            request: request.clone(),
            since: seen.now,
            noticed: seen.time,
            next_evidence: seen.now + self.timeout,
        });
    }

    fn action_with_request(&self, waiting: &Waiting, seen: &Observation) -> Action {
        if seen.now >= waiting.next_evidence {
            return Action::ReadEvidence;
        }
        // A working controller can overlook one request. Before that becomes an alarm, it gets another Application to answer.
        let needs_second_request = self.stall.is_none() && seen.now - waiting.since >= LONG_SILENCE;
        if needs_second_request && seen.can_probe && !self.has_probed { Action::Probe } else { Action::Wait }
    }

    fn action_without_request(&self, seen: &Observation) -> Action {
        if !seen.can_probe || seen.now < self.next_probe {
            return Action::Wait;
        }
        // The request that began a stall may have been withdrawn. A controller that is back needs another one to answer.
        if self.stall.is_some() || self.has_missed_polling(seen) {
            return Action::Probe;
        }
        let is_due = self.silence(seen.now) >= LONG_SILENCE && seen.now >= self.next_heartbeat;
        if is_due { Action::ProbeIfHeartbeatStopped } else { Action::Wait }
    }

    fn has_missed_polling(&self, seen: &Observation) -> bool {
        seen.polling.longest_gap.is_some_and(|gap| self.silence(seen.now) > gap)
    }

    fn silence(&self, now: Instant) -> Duration {
        self.earlier_silence + (now - self.began)
    }
}

#[cfg(test)]
mod tests {
    use super::super::evidence::{Heartbeat, Pods};
    use super::*;

    const NO_POLLING: Polling = Polling { longest_gap: None };

    /// A cluster whose controller writes only when a test says so, with the loop that the agent runs around the detector.
    struct Cluster {
        detector: Detector,
        began: Instant,
        second: u64,
        requests: Vec<Request>,
        has_applications: bool,
        polling: Polling,
        evidence: Evidence,
        /// The seconds in which the agent has probed.
        probes: Vec<u64>,
    }

    impl Cluster {
        fn new(heartbeat: Heartbeat, pods: Pods) -> Self {
            Self::silent_for(Duration::ZERO, heartbeat, pods)
        }

        fn silent_for(silence: Duration, heartbeat: Heartbeat, pods: Pods) -> Self {
            let began = Instant::now();
            Self {
                detector: Detector::new(Duration::from_secs(45), began, silence),
                began,
                second: 0,
                requests: Vec::new(),
                has_applications: true,
                polling: Polling::DEFAULT,
                evidence: Evidence { heartbeat, pods },
                probes: Vec::new(),
            }
        }

        fn now(&self) -> Instant {
            self.began + Duration::from_secs(self.second)
        }

        fn refresh(&mut self, name: &str) {
            self.requests.push(Request::Refresh(name.to_owned()));
        }

        /// Lets the controller answer the newest request, if there is one.
        fn write(&mut self) {
            self.requests.pop();
            let now = self.now();
            self.detector.on_write(now);
        }

        /// Checks once a second for this long. Stops at the first check that ends in a stall, and returns its second.
        fn run(&mut self, seconds: u64) -> Option<u64> {
            for _ in 0..seconds {
                self.check();
                self.second += 1;
                if self.detector.stall().is_some() {
                    return Some(self.second - 1);
                }
            }
            None
        }

        fn check(&mut self) {
            let now = self.now();
            let seen = Observation {
                now,
                time: Timestamp::from_second(self.second.cast_signed()).unwrap(),
                requests: self.requests.clone(),
                can_probe: self.has_applications,
                polling: self.polling,
            };
            match self.detector.observe(&seen) {
                Action::Wait => {}
                Action::ProbeIfHeartbeatStopped if self.evidence.heartbeat != Heartbeat::Stopped => {}
                Action::Probe | Action::ProbeIfHeartbeatStopped => {
                    self.probes.push(self.second);
                    self.refresh("probed");
                }
                Action::ReadEvidence => self.detector.judge(&self.evidence, now),
            }
        }
    }

    #[test]
    fn unanswered_refresh_is_a_stall_until_a_write() {
        let mut cluster = Cluster::new(Heartbeat::Stopped, Pods::Failing("out of memory".to_owned()));
        cluster.refresh("shop");
        assert_eq!(cluster.run(600), Some(45));
        let expected = "a refresh of shop has waited since 1970-01-01T00:00:00Z; out of memory";
        assert_eq!(cluster.detector.stall(), Some(expected));

        cluster.evidence = Evidence { heartbeat: Heartbeat::Beating, pods: Pods::Starting };
        for _ in 0..600 {
            assert!(cluster.run(1).is_some());
        }
        assert!(cluster.detector.stall().unwrap().ends_with("its pod is starting"));
        assert!(cluster.probes.is_empty());
        cluster.write();
        assert_eq!(cluster.run(120), None);
    }

    #[test]
    fn silent_controller_is_probed_as_its_polling_allows() {
        let hourly = Polling { longest_gap: Some(Duration::from_hours(1)) };
        let cases = [
            (Polling::DEFAULT, Heartbeat::Unknown, vec![301], Some(347)),
            (hourly, Heartbeat::Unknown, vec![3601], Some(3647)),
            (hourly, Heartbeat::Stopped, vec![300], Some(346)),
            (NO_POLLING, Heartbeat::Stopped, vec![300], Some(346)),
            (NO_POLLING, Heartbeat::Beating, vec![], None),
            (NO_POLLING, Heartbeat::Unknown, vec![], None),
        ];
        for (polling, heartbeat, probes, stall) in cases {
            let mut cluster = Cluster::new(heartbeat, Pods::Unknown);
            cluster.polling = polling;
            assert_eq!(cluster.run(7200), stall, "{polling:?} {heartbeat:?}");
            assert_eq!(cluster.probes, probes, "{polling:?} {heartbeat:?}");
        }
    }

    #[test]
    fn cluster_without_applications_is_never_stalled() {
        let mut cluster = Cluster::new(Heartbeat::Stopped, Pods::Missing);
        cluster.has_applications = false;
        assert_eq!(cluster.run(7200), None);
        assert!(cluster.probes.is_empty());
    }

    #[test]
    fn slow_controller_that_writes_is_not_stalled() {
        let mut cluster = Cluster::new(Heartbeat::Unknown, Pods::Unknown);
        for number in 0..50 {
            cluster.requests.push(Request::FirstComparison(format!("app-{number}")));
        }
        while !cluster.requests.is_empty() {
            assert_eq!(cluster.run(40), None);
            cluster.write();
        }
    }

    #[test]
    fn running_or_starting_controller_gets_eight_minutes() {
        let cases = [
            (Heartbeat::Beating, Pods::Unknown),
            (Heartbeat::Stopped, Pods::Starting),
            // The controller lists all resources of its cluster.
            (Heartbeat::Stopped, Pods::Ready),
        ];
        for (heartbeat, pods) in cases {
            let mut cluster = Cluster::new(heartbeat, pods);
            cluster.refresh("shop");
            assert_eq!(cluster.run(600), Some(485));
            assert_eq!(cluster.probes, [300]);
        }
    }

    #[test]
    fn patience_ends_with_the_last_sign_of_life() {
        let mut cluster = Cluster::new(Heartbeat::Beating, Pods::Unknown);
        cluster.refresh("shop");
        assert_eq!(cluster.run(100), None);
        cluster.evidence.heartbeat = Heartbeat::Stopped;
        assert_eq!(cluster.run(100), Some(105));
    }

    #[test]
    fn overlooked_request_is_no_stall_without_polling() {
        let mut cluster = Cluster::new(Heartbeat::Beating, Pods::Ready);
        cluster.polling = NO_POLLING;
        cluster.refresh("overlooked");
        for round in 1..=10 {
            assert_eq!(cluster.run(310), None);
            assert_eq!(cluster.probes.len(), round);
            cluster.write();
        }
    }

    #[test]
    fn request_from_before_the_start_gets_the_timeout() {
        for (pods, expected) in [(Pods::Missing, Some(45)), (Pods::Starting, None)] {
            let mut cluster = Cluster::silent_for(Duration::from_hours(8), Heartbeat::Unknown, pods);
            cluster.refresh("shop");
            assert_eq!(cluster.run(120), expected);
        }
    }

    #[test]
    fn stall_from_before_a_restart_lasts_until_a_write() {
        let mut cluster = Cluster::new(Heartbeat::Unknown, Pods::Starting);
        cluster.polling = NO_POLLING;
        cluster.detector = cluster.detector.with_stall(Some("dead".to_owned()));
        for second in 0..120 {
            assert_eq!(cluster.run(1), Some(second));
        }
        assert_eq!(cluster.probes, [0]);
        cluster.write();
        assert_eq!(cluster.run(120), None);
    }

    #[test]
    fn old_comparisons_at_the_start_cause_a_probe() {
        let mut cluster = Cluster::silent_for(Duration::from_hours(8), Heartbeat::Unknown, Pods::Unknown);
        assert_eq!(cluster.run(120), Some(46));
        assert_eq!(cluster.probes, [0]);
    }

    #[test]
    fn time_without_the_api_server_does_not_count() {
        let mut cluster = Cluster::new(Heartbeat::Unknown, Pods::Unknown);
        cluster.refresh("shop");
        assert_eq!(cluster.run(10), None);
        cluster.second = 100;
        assert_eq!(cluster.run(120), Some(145));
    }

    #[test]
    fn stall_outlasts_its_request_but_not_the_applications() {
        let mut cluster = Cluster::new(Heartbeat::Unknown, Pods::Missing);
        cluster.polling = NO_POLLING;
        cluster.requests.push(Request::Sync("shop".to_owned()));
        assert_eq!(cluster.run(120), Some(45));

        cluster.requests.clear();
        assert_eq!(cluster.run(1), Some(46));
        assert_eq!(cluster.probes, [46]);

        cluster.requests.clear();
        cluster.has_applications = false;
        assert_eq!(cluster.run(1), None);
    }
}
