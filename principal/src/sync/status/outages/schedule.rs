//! Says which agents are checked for outages in each second, and when their Applications are. No I/O.
//!
//! An agent is *watched*, which means checked each second, only for a while after something has happened to it. So neither
//! connected clusters nor those that are off for the night cost time. A *round* over all agents catches what no event has told.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_model::AgentName;
use tokio::time::Instant;

/// How long an agent is watched after an event. It must be longer than an agent may be silent.
const WATCH_TIME: Duration = Duration::from_secs(10);
const ROUND_INTERVAL: Duration = Duration::from_secs(60);
/// An outage is *recent* for this long. During that time its agent is watched, and its Applications are checked at each round,
/// because a late status can replace a mark. A longer grace period thus ends at a round, up to a minute late.
pub(super) const RECENT: Duration = Duration::from_mins(10);
/// How often the Applications of an older outage are checked.
const OLD_SWEEP_INTERVAL: Duration = Duration::from_hours(1);

/// The agents that are to be checked in one second.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Due {
    All,
    Watched(Vec<AgentName>),
}

/// The last check of all Applications of an unreachable cluster.
#[derive(Debug)]
struct Sweep {
    /// The first round from this time on repeats the check.
    repeat_from: Instant,
    deadlines_passed: usize,
}

/// How far the outage of one cluster has come.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stage {
    /// The result of [`super::grace::Grace::deadlines_passed`].
    pub(super) deadlines_passed: usize,
    pub(super) is_recent: bool,
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Until when each agent is watched.
    watched: BTreeMap<AgentName, Instant>,
    swept: BTreeMap<AgentName, Sweep>,
    last_round: Option<Instant>,
}

impl Schedule {
    pub(super) fn watch(&mut self, agent: AgentName, now: Instant) {
        self.watched.insert(agent, now + WATCH_TIME);
    }

    /// Watches an agent whose session, health or cluster Secret has changed. If its outage goes on, its Applications are checked
    /// again: the cause may be another one, and a short session may have replaced their marks.
    pub(super) fn note_change(&mut self, agent: AgentName, now: Instant) {
        self.swept.remove(&agent);
        self.watch(agent, now);
    }

    /// Makes the next check a round that checks the Applications of all outages. Call it when this principal may have missed
    /// events, or has left requests unanswered.
    pub(super) fn start_over(&mut self) {
        self.last_round = None;
        self.swept.clear();
    }

    /// Returns the agents to check now. Call it once a second.
    pub(super) fn take_due(&mut self, now: Instant) -> Due {
        let watched = self.watched.keys().cloned().collect();
        self.watched.retain(|_, until| now < *until);
        if self.last_round.is_some_and(|last| now - last < ROUND_INTERVAL) {
            return Due::Watched(watched);
        }
        self.last_round = Some(now);
        self.swept.retain(|_, sweep| now < sweep.repeat_from);
        Due::All
    }

    /// Notes how far an agent's outage has come. Returns true if its Applications have to be checked.
    pub(super) fn advance(&mut self, agent: &AgentName, stage: Stage, now: Instant) -> bool {
        let Stage { deadlines_passed, is_recent } = stage;
        if is_recent {
            self.watch(agent.clone(), now);
        }
        let passed_before = self.swept.get(agent).map_or(0, |sweep| sweep.deadlines_passed);
        if deadlines_passed > passed_before {
            // A status from just before the last event may still replace a mark.
            let repeat_from = if self.watched.contains_key(agent) { now } else { now + OLD_SWEEP_INTERVAL };
            self.swept.insert(agent.clone(), Sweep { repeat_from, deadlines_passed });
            return true;
        }
        if let Some(sweep) = self.swept.get_mut(agent) {
            // The number falls if the outage counts anew, and its deadlines then have to be met again.
            sweep.deadlines_passed = deadlines_passed;
        }
        false
    }

    /// Notes that an agent's outage has ended.
    pub(super) fn end_outage(&mut self, agent: &AgentName) {
        self.swept.remove(agent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent() -> AgentName {
        AgentName::new("a").unwrap()
    }

    /// Plays three hours, and returns the seconds in which the agent was checked, and those in which its Applications were.
    fn play(event_at: u64, stage: impl Fn(u64) -> Option<Stage>) -> (Vec<u64>, Vec<u64>) {
        let mut schedule = Schedule::default();
        let start = Instant::now();
        let mut checks = Vec::new();
        let mut sweeps = Vec::new();
        for second in 0..3 * 3600 {
            let now = start + Duration::from_secs(second);
            if second == event_at {
                schedule.watch(agent(), now);
            }
            if schedule.take_due(now) == Due::Watched(Vec::new()) {
                continue;
            }
            checks.push(second);
            if stage(second).is_some_and(|stage| schedule.advance(&agent(), stage, now)) {
                sweeps.push(second);
            }
        }
        (checks, sweeps)
    }

    #[test]
    fn connected_agent_is_watched_only_after_an_event() {
        let (checks, sweeps) = play(5, |_| None);
        let between_rounds: Vec<u64> = checks.into_iter().filter(|second| second % 60 != 0).collect();
        assert_eq!(between_rounds, Vec::from_iter(5..=15));
        assert!(sweeps.is_empty());
    }

    #[test]
    fn long_outage_is_swept_on_time_and_then_rarely() {
        let stage = |second: u64| {
            let lasted = second.checked_sub(5)?;
            let deadlines_passed = [3, 30, 7000].iter().filter(|deadline| lasted >= **deadline).count();
            Some(Stage { deadlines_passed, is_recent: lasted < RECENT.as_secs() })
        };
        let (checks, sweeps) = play(5, stage);
        assert_eq!(sweeps, [8, 35, 60, 120, 180, 240, 300, 360, 420, 480, 540, 600, 660, 4260, 7020, 10620]);
        assert!(checks.iter().all(|second| *second < 620 || second % 60 == 0));
    }

    /// The stage of a stall that has lasted for hours. All its deadlines pass at its beginning, so their number never grows.
    const OLD_STALL: Stage = Stage { deadlines_passed: 3, is_recent: false };

    #[test]
    fn change_in_old_outage_is_swept_at_once_and_again() {
        let mut schedule = Schedule::default();
        let now = Instant::now();
        assert!(schedule.advance(&agent(), OLD_STALL, now));
        schedule.note_change(agent(), now);
        assert!(schedule.advance(&agent(), OLD_STALL, now));
        assert!(!schedule.advance(&agent(), OLD_STALL, now));

        let sweeps = [1, 2].map(|round| {
            let later = now + ROUND_INTERVAL * round;
            assert_eq!(schedule.take_due(later), Due::All);
            schedule.advance(&agent(), OLD_STALL, later)
        });
        assert_eq!(sweeps, [true, false]);
    }

    #[test]
    fn missed_events_cause_a_sweep_of_an_old_outage() {
        let mut schedule = Schedule::default();
        let now = Instant::now();
        assert!(schedule.advance(&agent(), OLD_STALL, now));
        schedule.start_over();
        assert!(schedule.advance(&agent(), OLD_STALL, now));
    }

    #[test]
    fn missed_events_cause_a_round_at_once() {
        let mut schedule = Schedule::default();
        let now = Instant::now();
        assert_eq!(schedule.take_due(now), Due::All);
        assert_eq!(schedule.take_due(now), Due::Watched(Vec::new()));
        schedule.start_over();
        assert_eq!(schedule.take_due(now), Due::All);
    }
}
