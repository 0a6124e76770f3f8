//! The loop: takes a snapshot, plans, reports, and has the steps written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, Object};
use tiphys_core::process::clock;
use tiphys_rollouts::plan::{self, Agent, Application, Memory, Records, Snapshot, key_of};
use tiphys_rollouts::report::Stage;
use tiphys_rollouts::spec::Revisions;
use tiphys_sync::pause::in_force;
use tokio::time::{Instant, sleep, timeout};

use super::Rollouts;
use super::publishing::Published;
use super::writer::Writer;
use crate::agents::roster::AgentState;
use crate::pause::agent_pauses::state_of;

/// Shortest time between two passes, in which changes are gathered.
const MIN_GAP: Duration = Duration::from_millis(25);
/// In a large fleet, the gap is this many times as long as the planning.
const GAP_FACTOR: u32 = 4;
/// Soak times, sessions with other principals and pauses notify nobody.
const TICK: Duration = Duration::from_millis(500);
const IDLE_TICK: Duration = Duration::from_secs(5);
/// Longest wait of a question for a pass.
pub(super) const MAX_WAIT: Duration = Duration::from_millis(700);

type Applications = BTreeMap<String, (Option<AgentName>, Arc<Application>)>;

impl Rollouts {
    pub(super) async fn keep_planning(&self) {
        let (mut memory, mut applications, mut writer) =
            (Memory::default(), Applications::new(), Writer::new(self));
        let agents = &self.pauses.agents;
        let (mut tick, mut published) = (Duration::ZERO, Published::new());
        loop {
            match self.holds.is_in_use() {
                true => _ = timeout(tick, self.holds.changed.notified()).await,
                false => self.holds.changed.notified().await,
            }
            if !self.is_read() {
                tick = IDLE_TICK;
                continue;
            }
            let (began, now, stored) = (Instant::now(), clock::now(), self.holds.stored.read().clone());
            applications = self.applications_of(&stored.records, &applications);
            let mut plans = {
                let (records, doubt) = (&stored.records, self.doubt());
                let agent = &|name: &AgentName| self.agent(name, now);
                let confirm = &|scout: &AgentName, original: &Object, reported: &Revisions| match self
                    .applications
                    .mapping
                    .renders_for(scout)
                {
                    true => self.holds.confirm(scout, original.key(Kind::Application), reported),
                    false => Ok(()),
                };
                plan::plan(
                    &Snapshot { records, applications: &applications, agent, confirm, doubt, now },
                    &mut memory,
                )
            };
            writer.add_problems(&mut plans);
            let reports: Arc<[_]> = plans.iter().map(|plan| plan.report.clone()).collect();
            let is_busy = reports.iter().any(|it| it.state == Stage::Progressing || it.waiting_for.is_some());
            if agents.has_lowest_address() {
                self.publish_votes(&stored.records, &reports, &mut published);
            }
            self.reports.send_replace(reports);
            let gap = MIN_GAP.max(began.elapsed() * GAP_FACTOR);
            // Marks come to the principal that has the agent.
            let has_written =
                writer.recover().await || (agents.has_lowest_address() && writer.write(&stored, plans).await);
            tick = if is_busy || has_written { TICK } else { IDLE_TICK };
            sleep(gap.saturating_sub(began.elapsed())).await;
        }
    }

    fn doubt(&self) -> Option<&'static str> {
        let store = &self.applications.store;
        if store.is_listing() || !store.is_current() {
            return Some("the principal is reading the Applications again");
        }
        (!self.pauses.agents.sees_all_principals())
            .then_some("a principal cannot be reached: see `tiphys principals`")
    }

    /// Those that a rollout selects or holds. Statuses are parsed only if they have changed since `known`.
    fn applications_of(&self, records: &Records, known: &Applications) -> Applications {
        let with_entry: BTreeSet<&String> =
            records.entries.values().flat_map(|entries| entries.keys()).collect();
        let all = if records.rollouts.is_empty() && with_entry.is_empty() {
            Vec::new()
        } else {
            self.applications.store.all()
        };
        let mut applications = Applications::new();
        for object in all {
            let key = key_of(&object);
            if !with_entry.contains(&key) && records.selecting(&object, None).is_none() {
                continue;
            }
            let is_managed =
                |name: &AgentName| self.pauses.agents.get(name).is_none_or(|it| it.mode == Mode::Managed);
            let agent = self.applications.mapping.owner_of_original(&object).filter(is_managed);
            let same = known.get(&key).map(|(_, it)| it).filter(|it| Arc::ptr_eq(&it.object, &object));
            applications
                .insert(key, (agent, same.map_or_else(|| Arc::new(Application::new(object)), Arc::clone)));
        }
        applications
    }

    fn agent(&self, name: &AgentName, now: Timestamp) -> Agent {
        let connected = self.pauses.agents.get_connected(name);
        let is_paused = match &connected {
            Some(agent) => !matches!(state_of(agent), AgentState::Running | AgentState::OptedOut),
            None => !in_force(&self.pauses.pauses(name, now), now).is_empty(),
        };
        let is_connected = connected.is_some_and(|agent| agent.cluster_problem().is_none());
        Agent { labels: self.pauses.clusters.labels(name), is_connected, is_paused }
    }
}
