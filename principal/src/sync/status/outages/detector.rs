//! Tells for how long each cluster has been unreachable, without the time in which this principal could not know. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use tiphys_model::AgentName;
use tiphys_model::argocd::time_text;
use tiphys_model::timing::FLEET_RECONNECT_TIME;
use tokio::time::Instant;

/// If two checks of the agents are further apart than this, the principal was frozen or had lost its API server.
const MAX_GAP: Duration = Duration::from_secs(10);

/// Why no statuses come from a cluster: its agent is disconnected, reports a problem or a stall, or has stopped answering.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The agent is not connected. The time is the end of its last session, if this principal has seen one.
    Disconnected(Option<Timestamp>),
    /// The agent cannot use its API server or, on a machine without Kubernetes, its runner. The text is its own report.
    ApiServer(String),
    /// The cluster's application controller does not work. The text is the agent's report.
    Stalled(String),
    /// The agent does not answer, but its connection has not timed out yet.
    Silent,
}

impl Cause {
    /// Returns true if the agent is connected, and reports the outage itself.
    pub(super) fn is_from_agent(&self) -> bool {
        matches!(self, Self::ApiServer(_) | Self::Stalled(_))
    }
}

/// The present outage of one cluster: its cause, when this principal noticed it, and when its grace period begins.
#[derive(Clone, Debug)]
pub(super) struct Outage {
    pub(super) cause: Cause,
    noticed: Timestamp,
    /// When the grace period begins. This is in the future while agents still have time to connect to this principal.
    counts_from: Instant,
}

impl Outage {
    /// Returns an outage that begins at `now`, which is `time` on the wall clock.
    pub(super) fn beginning(cause: Cause, now: Instant, time: Timestamp) -> Self {
        Self { cause, noticed: time, counts_from: now }
    }

    pub(super) fn has_lasted(&self, time: Duration, now: Instant) -> bool {
        now.checked_duration_since(self.counts_from).is_some_and(|lasted| lasted >= time)
    }

    /// Returns the message for the condition of the agent's Applications.
    pub(super) fn describe(&self, agent: &AgentName) -> String {
        let noticed = time_text(self.noticed);
        match &self.cause {
            Cause::Disconnected(Some(ended)) => {
                format!("agent {agent} disconnected at {}", time_text(*ended))
            }
            Cause::Disconnected(None) => format!("agent {agent} disconnected before {noticed}"),
            Cause::ApiServer(problem) => format!("agent {agent} lost its API server at {noticed}: {problem}"),
            Cause::Stalled(why) => format!("the application controller of agent {agent} is stalled: {why}"),
            Cause::Silent => format!("agent {agent} stopped answering before {noticed}"),
        }
    }
}

/// The result of a check of some agents.
#[derive(Debug, Default)]
pub(super) struct Look {
    pub(super) outages: Vec<(AgentName, Outage)>,
    /// The agents whose outage has ended since their last check.
    pub(super) returned: Vec<AgentName>,
}

/// The outages of all unreachable clusters, as of the last check of each agent.
#[derive(Debug, Default)]
pub(super) struct Detector {
    outages: BTreeMap<AgentName, Outage>,
    last_look: Option<Instant>,
    /// The end of the agents' time to reconnect. An outage whose beginning this principal has missed counts from then.
    not_before: Option<Instant>,
}

impl Detector {
    /// Updates the outages of the checked agents. Each has the cause for which its cluster is unreachable, or `None`.
    ///
    /// Call it each second while this principal can tell which are unreachable. `time` is `now` on the wall clock.
    pub(super) fn look(
        &mut self,
        checks: impl IntoIterator<Item = (AgentName, Option<Cause>)>,
        now: Instant,
        time: Timestamp,
    ) -> Look {
        // After its own start or outage, the principal counts all outages anew.
        let was_blind = self.is_blind(now);
        if was_blind {
            self.not_before = Some(now + FLEET_RECONNECT_TIME);
            for outage in self.outages.values_mut() {
                outage.counts_from = now + FLEET_RECONNECT_TIME;
            }
        }
        self.last_look = Some(now);

        let mut look = Look::default();
        for (agent, cause) in checks {
            let former = self.outages.remove(&agent);
            let Some(cause) = cause else {
                if former.is_some() {
                    look.returned.push(agent);
                }
                continue;
            };
            let outage = match former {
                Some(known) if had_session_between(&known.cause, &cause) => {
                    Outage::beginning(cause, now, time)
                }
                Some(known) => Outage { cause, ..known },
                None => {
                    let has_missed_beginning = was_blind || cause == Cause::Disconnected(None);
                    let counts_from = match self.not_before {
                        Some(not_before) if has_missed_beginning => not_before.max(now),
                        _ => now,
                    };
                    Outage { cause, noticed: time, counts_from }
                }
            };
            self.outages.insert(agent.clone(), outage.clone());
            look.outages.push((agent, outage));
        }
        look
    }

    /// Returns true if the last check of the agents is too old to rely on.
    pub(super) fn is_blind(&self, now: Instant) -> bool {
        self.last_look.is_none_or(|last| now - last > MAX_GAP)
    }

    /// Returns the outage of a cluster that is unreachable for this `cause`, even if it has begun since the last check. Returns
    /// `None` if the last check is too old to tell, or if it is unknown when the agent was lost.
    pub(super) fn outage(
        &self,
        agent: &AgentName,
        cause: Cause,
        now: Instant,
        time: Timestamp,
    ) -> Option<Outage> {
        if self.is_blind(now) {
            return None;
        }
        match self.outages.get(agent) {
            Some(known) if !had_session_between(&known.cause, &cause) => Some(Outage { cause, ..*known }),
            None if cause == Cause::Disconnected(None) => None,
            Some(_) | None => Some(Outage::beginning(cause, now, time)),
        }
    }

    /// Returns the agents that have an outage.
    pub(super) fn agents(&self) -> impl Iterator<Item = &AgentName> {
        self.outages.keys()
    }
}

/// Returns true if an agent that is disconnected at two checks in a row was connected in between.
fn had_session_between(earlier: &Cause, later: &Cause) -> bool {
    matches!((earlier, later), (Cause::Disconnected(first), Cause::Disconnected(second)) if first != second)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    /// Looks in these seconds, and returns the first one in which the grace period is over.
    fn overdue(seconds: impl IntoIterator<Item = u64>, cause: impl Fn(u64) -> Option<Cause>) -> Option<u64> {
        let (mut detector, start, agent) =
            (Detector::default(), Instant::now(), AgentName::new("a").unwrap());
        seconds.into_iter().find(|second| {
            let now = start + Duration::from_secs(*second);
            detector.look([(agent.clone(), cause(*second))], now, Timestamp::UNIX_EPOCH);
            let outage =
                cause(*second).and_then(|it| detector.outage(&agent, it, now, Timestamp::UNIX_EPOCH));
            outage.is_some_and(|outage| outage.has_lasted(GRACE, now))
        })
    }

    fn ended(second: u64) -> Cause {
        Cause::Disconnected(Timestamp::from_second(second.cast_signed()).ok())
    }

    #[test]
    fn grace_period_begins_with_disconnect() {
        assert_eq!(overdue(0..200, |second| (second >= 5).then(|| ended(5))), Some(35));
    }

    #[test]
    fn restarted_principal_waits_for_backoff_of_agents() {
        assert_eq!(overdue(0..200, |_| Some(Cause::Disconnected(None))), Some(90));
    }

    #[test]
    fn disconnect_is_known_before_the_next_look() {
        let mut detector = Detector::default();
        let now = Instant::now();
        let agent = AgentName::new("a").unwrap();
        let outage = |detector: &Detector, cause| detector.outage(&agent, cause, now, Timestamp::UNIX_EPOCH);
        assert!(outage(&detector, ended(0)).is_none(), "it has never looked");
        detector.look([], now, Timestamp::UNIX_EPOCH);
        assert!(outage(&detector, ended(0)).unwrap().has_lasted(Duration::ZERO, now));
        assert!(outage(&detector, Cause::Disconnected(None)).is_none());
    }

    #[test]
    fn outage_lasts_while_its_agent_is_not_checked() {
        let mut detector = Detector::default();
        let agent = AgentName::new("a").unwrap();
        let mut look = |checks: Vec<_>| detector.look(checks, Instant::now(), Timestamp::UNIX_EPOCH);
        assert_eq!(look(vec![(agent.clone(), Some(ended(0)))]).outages.len(), 1);
        assert!(look(Vec::new()).returned.is_empty());
        assert_eq!(look(vec![(agent.clone(), None)]).returned, [agent]);
    }

    #[test]
    fn own_outage_does_not_count() {
        for from in [5, 20] {
            let cause = |second| (second >= from).then(|| ended(from));
            assert_eq!(overdue((0..10).chain(500..900), cause), Some(590));
        }
    }

    #[test]
    fn short_sessions_between_looks_end_outage() {
        assert_eq!(overdue(0..200, |second| (second >= 5).then(|| ended(second / 20))), None);
    }
}
