//! The planner's loop. Each round, called a *pass*, takes a snapshot, plans all rollouts, publishes their reports, and has
//! the steps written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tiphys_core::process::clock;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object};
use tiphys_rules::pinning::Revisions;
use tiphys_rules::rollouts::comparison::Comparisons;
use tiphys_rules::rollouts::plan::{self, Agent, Application, Memory, Plan, Records, Snapshot, key_of};
use tiphys_rules::rollouts::report::Stage;
use tiphys_sync::session::features::Feature;
use tokio::time::{Instant, sleep, timeout};

use super::Rollouts;
use super::publishing::Published;
use super::writer::Writer;

/// The shortest time from the start of one pass to the start of the next. Changes that arrive meanwhile share a pass.
const MIN_GAP: Duration = Duration::from_millis(25);
/// Passes begin at least this many times as far apart as the planning takes, which bounds its CPU time in a large
/// fleet.
const GAP_FACTOR: u32 = 4;
/// How often the planner runs without being woken while a rollout is busy. It has to poll, because nothing wakes it
/// when a soak time or a pause ends, or an agent connects to another principal.
const TICK: Duration = Duration::from_millis(500);
/// How often the planner runs without being woken while the rollouts are neither busy nor at rest.
const IDLE_TICK: Duration = Duration::from_secs(5);
/// The rollouts are *at rest* once they have had nothing to do for this long, which outlasts the time limit of a rollback.
const REST_AFTER: Duration = Duration::from_mins(6);
/// At rest, the planner waits one [`IDLE_TICK`] for each this many Applications, because a pass reads all of them.
const APPLICATIONS_PER_TICK: usize = 1000;
/// The longest time between two passes while rollouts are in use.
const MAX_TICK: Duration = Duration::from_mins(1);
/// How long a request to the API waits for one pass of the planner.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(700);

/// The Applications that the planner looks at, by `NAMESPACE/NAME`, each with the managed agent that it belongs to.
type Applications = BTreeMap<String, (Option<AgentName>, Arc<Application>)>;

impl Rollouts {
    /// Plans all rollouts whenever something changes, and at an interval while any exist. Only the principal with the lowest
    /// address writes the plans. Never returns.
    pub(super) async fn keep_planning(&self) {
        let agents = &self.agents;
        let mut memory = Memory::default();
        let mut applications = Applications::new();
        let mut asked = self.nothing_asked();
        let mut writer = Writer::new(self);
        let mut published = Published::new();
        let mut tick = Duration::ZERO;
        let mut last_work = Instant::now();
        loop {
            self.wait_for_next_pass(tick).await;
            if !self.is_read() {
                tick = IDLE_TICK;
                continue;
            }

            let began = Instant::now();
            let now = clock::now();
            let stored = self.holds.stored.read().clone();
            applications = self.applications_of(&stored.records, &applications);
            let mut plans = self.plan(&stored.records, &applications, &asked.answers, &mut memory, now);
            self.ask_repo_server(&plans, &mut asked);
            writer.add_problems(&mut plans);

            let reports: Arc<[_]> = plans.iter().map(|plan| plan.report.clone()).collect();
            let is_busy = reports.iter().any(|report| {
                report.state == Stage::Progressing
                    || report.waiting_for.is_some()
                    || report.accepted.waiting_for.is_some()
            });
            if is_busy || plans.iter().any(has_steps) {
                last_work = began;
            }
            if agents.has_lowest_address() {
                self.publish_votes(&stored.records, &reports, &mut published);
            }
            self.holds.reports.send_replace(reports);
            let planning_time = began.elapsed();
            let has_next_state = plans.iter().any(|plan| plan.state.is_some());

            // Every principal recovers entries, because only the one with an agent's session hears which specs its
            // cluster has. A recovery outdates the plans, so they are not written in the same pass.
            let mut has_written = writer.recover().await;
            if !has_written && agents.has_lowest_address() {
                has_written = writer.write(&stored, plans).await;
            }
            tick = if is_busy || has_written {
                TICK
            } else if writer.has_failures() {
                IDLE_TICK
            } else {
                idle_tick(last_work.elapsed(), self.applications.store.len())
            };
            let gap = gap(planning_time, has_next_state && has_written);
            sleep(gap.saturating_sub(began.elapsed())).await;
        }
    }

    /// Waits until the planner is woken. While rollouts are in use, it waits for at most `tick`.
    async fn wait_for_next_pass(&self, tick: Duration) {
        if self.holds.is_in_use() {
            // Both a notification and the timeout start a pass.
            let _ = timeout(tick, self.holds.changed.notified()).await;
        } else {
            self.holds.changed.notified().await;
        }
    }

    /// Returns a plan for each rollout, from these records and Applications and the present state of the agents.
    fn plan(
        &self,
        records: &Records,
        applications: &Applications,
        comparisons: &Comparisons,
        memory: &mut Memory,
        now: Timestamp,
    ) -> Vec<Plan> {
        let doubt = self.doubt();
        let agent = &|name: &AgentName| self.agent(name, now);
        // If this principal renders a scout's manifests, the revisions that the scout reports must be those that it has
        // resolved.
        let confirm = &|scout: &AgentName, original: &Object, reported: &Revisions| {
            if !self.applications.mapping.renders_for(scout) {
                return Ok(());
            }
            self.holds.confirm(scout, original.key(Kind::Application), reported)
        };
        plan::plan(&Snapshot { records, applications, agent, confirm, comparisons, doubt, now }, memory)
    }

    /// Returns a reason why this principal's view of the fleet may be incomplete, or `None` if there is none. While there
    /// is one, the planner pins no new change, and neither passes nor rejects a wave.
    fn doubt(&self) -> Option<&'static str> {
        let store = &self.applications.store;
        if store.is_listing() || !store.is_current() {
            return Some("the principal is reading the Applications again");
        }
        if !self.agents.sees_all_principals() {
            return Some("a principal cannot be reached: see `tiphys principals`");
        }
        None
    }

    /// Returns the Applications that a rollout selects, or that have an entry in a record. `known` is the result of the
    /// last pass; an Application that has not changed since then is reused, so that its status is not parsed again.
    fn applications_of(&self, records: &Records, known: &Applications) -> Applications {
        let with_entry: BTreeSet<&String> =
            records.entries.values().flat_map(|entries| entries.keys()).collect();
        let mut applications = Applications::new();
        if records.rollouts.is_empty() && with_entry.is_empty() {
            return applications;
        }

        let is_managed =
            |name: &AgentName| self.agents.get(name).is_none_or(|agent| agent.mode == Mode::Managed);
        for object in self.applications.store.all() {
            let key = key_of(&object);
            if !with_entry.contains(&key) && records.selecting(&object, None).is_none() {
                continue;
            }
            let agent = self.applications.mapping.owner_of_original(&object).filter(is_managed);
            let application = match known.get(&key) {
                Some((_, parsed)) if Arc::ptr_eq(&parsed.object, &object) => Arc::clone(parsed),
                _ => Arc::new(Application::new(object)),
            };
            applications.insert(key, (agent, application));
        }
        applications
    }

    /// Describes an agent for the planner. An agent that cannot use its cluster's API server counts as disconnected.
    fn agent(&self, name: &AgentName, now: Timestamp) -> Agent {
        let connected = self.agents.get_connected(name);
        let is_paused = self.pauses.is_paused(name, connected.as_deref(), now);
        let is_stalled = connected.as_ref().is_some_and(|agent| agent.stall().is_some());
        let reports_pins = connected.as_ref().is_some_and(|agent| agent.has(Feature::ReportedPins));
        let is_connected = connected.is_some_and(|agent| agent.cluster_problem().is_none());
        Agent {
            labels: self.applications.mapping.clusters.labels(name),
            is_connected,
            is_stalled,
            is_paused,
            reports_pins,
        }
    }
}

fn has_steps(plan: &Plan) -> bool {
    plan.state.is_some() || !plan.edits.is_empty() || !plan.requests.is_empty()
}

/// Returns the shortest time from the start of a pass to that of the next. The way from one wave to the next takes several passes,
/// each of which writes the rollout's state. Such passes are rare, so the next one follows without regard to the CPU time.
fn gap(planning_time: Duration, has_written_state: bool) -> Duration {
    if has_written_state { MIN_GAP } else { MIN_GAP.max(planning_time * GAP_FACTOR) }
}

/// Returns how long the planner waits to be woken, if the rollouts have had nothing to do for `idle_for`, and the control plane has
/// this many Applications.
fn idle_tick(idle_for: Duration, applications: usize) -> Duration {
    if idle_for < REST_AFTER {
        return IDLE_TICK;
    }
    let ticks = u32::try_from(applications / APPLICATIONS_PER_TICK).unwrap_or(u32::MAX);
    IDLE_TICK.saturating_mul(ticks).clamp(IDLE_TICK, MAX_TICK)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_planning_delays_no_pass_after_a_new_state() {
        let planning_time = Duration::from_millis(100);
        assert_eq!(gap(planning_time, false), planning_time * GAP_FACTOR);
        assert_eq!(gap(planning_time, true), MIN_GAP);
        assert_eq!(gap(Duration::ZERO, false), MIN_GAP);
    }

    #[test]
    fn large_fleet_at_rest_is_planned_less_often() {
        for (idle_for, applications, expected) in [
            (REST_AFTER / 2, 20_000, IDLE_TICK),
            (REST_AFTER, 10, IDLE_TICK),
            (REST_AFTER, 4000, IDLE_TICK * 4),
            (REST_AFTER, 20_000, MAX_TICK),
        ] {
            assert_eq!(idle_tick(idle_for, applications), expected, "{applications} after {idle_for:?}");
        }
    }
}
