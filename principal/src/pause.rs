//! PauseController control: holds back changes for the agents while the fleet is paused.
//!
//! The log of commands decides. For each agent it gives the pauses in force, which hold its outbox and close the sync
//! windows in its AppProjects. Agents with the feature `control` also stop reverting local changes.

pub(crate) mod agent_pauses;
mod roster;
pub(crate) mod service;
pub(crate) mod topic;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use parking_lot::RwLock;
use tiphys_admin::pause_log;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Mode, ResourceKey, Target};
use tiphys_core::process::clock;
use tiphys_kube::reflector::{ReadStatus, Reflector, Select};
use tiphys_sync::pause::{self, Command, ListedPause, RELEASE_TIME, Record, Unlogged};
use tiphys_sync::protocol::outbox::{Held, Key};
use tiphys_sync::session::features::Feature;
use tiphys_sync::session::pump::Outgoing;
use tiphys_sync::session::topic::Topic;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::agent_pauses::{Pauses, details, state_of};
use self::topic::PauseTopic;
use crate::agents::roster::AgentState;
use crate::agents::{Agent, Agents, SessionHandle};
use crate::component::{Component, Components, WaitingFor};
use crate::metrics::Metrics;
use crate::registry::AgentRegistry;
use crate::routing::clusters::Clusters;

/// The log is applied at least this often.
const INTERVAL: Duration = Duration::from_secs(30);
/// Ramps are looked at this often.
const RAMP_INTERVAL: Duration = Duration::from_secs(1);
/// A new session has compared its resources within this time.
const COMPARISON_TIME: SignedDuration = SignedDuration::from_secs(3);
/// Acknowledgements are looked at this often before a shutdown and after a pause.
const SENDING_INTERVAL: Duration = Duration::from_millis(200);
/// Time for an agent to answer after it has connected.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Agents that get their AppProjects without a break. In a burst of changes, each break can take a millisecond.
const CHUNK: usize = 32;
/// Time for an agent to close the sync windows before it shuts down nevertheless.
const CLOSING_TIME: SignedDuration = SignedDuration::from_secs(30);

#[derive(Default)]
struct Log {
    records: BTreeMap<u64, Record>,
    /// The records on which the state depends.
    relevant: Vec<Record>,
}

pub(crate) struct PauseController {
    pub(crate) maps: Api<ConfigMap>,
    log: RwLock<Log>,
    pub(crate) status: ReadStatus,
    changed: watch::Sender<()>,
    /// Cancelled when this principal no longer serves.
    ended: CancellationToken,
    pub(crate) agents: Arc<Agents>,
    pub(crate) registry: Arc<AgentRegistry>,
    pub(crate) clusters: Clusters,
    metrics: Arc<Metrics>,
    /// Sends an agent its AppProjects again.
    send_projects: Box<dyn Fn(&AgentName) + Send + Sync>,
}

#[tonic::async_trait]
impl Component for PauseController {
    async fn watch(&self, _: &Components) {
        self.follow_log().await;
    }

    /// A restart must not resume a paused fleet.
    async fn ready(&self, waiting_for: WaitingFor<'_>) {
        self.status.ready(waiting_for).await;
    }

    async fn run(&self, cancel: CancellationToken) {
        self.apply_log(cancel).await;
    }

    /// Before the stream starts, so that a paused agent gets nothing.
    fn on_connect(&self, SessionHandle { agent, .. }: &SessionHandle, _: &ClusterClaims) {
        agent.state::<Pauses>().on_connect(agent.has(Feature::Control));
        self.update(agent);
    }

    fn topic(self: Arc<Self>, session: &SessionHandle) -> Option<Arc<dyn Topic>> {
        Some(Arc::new(PauseTopic { agent: Arc::clone(&session.agent), fleet: self }))
    }
}

impl PauseController {
    pub(crate) fn new(
        client: kube::Client,
        namespace: &str,
        registry: Arc<AgentRegistry>,
        metrics: Arc<Metrics>,
        send_projects: impl Fn(&AgentName) + Send + Sync + 'static,
    ) -> Self {
        let maps = Api::namespaced(client, namespace);
        Self {
            maps,
            log: RwLock::default(),
            status: ReadStatus::default(),
            changed: watch::Sender::default(),
            ended: CancellationToken::new(),
            agents: Arc::clone(&registry.agents),
            clusters: registry.clusters.clone(),
            registry,
            metrics,
            send_projects: Box::new(send_projects),
        }
    }

    async fn follow_log(&self) {
        let read = |map| pause_log::read(&map);
        let mut maps = Reflector::new(self.maps.clone(), Select::Labels(pause_log::LABEL), read)
            .warning("changes to the fleet's log are not seen")
            .reporting_to(&self.status);
        loop {
            if maps.changed().await.is_ok() {
                let records: BTreeMap<_, _> =
                    maps.objects().values().map(|it| (it.version, it.clone())).collect();
                let relevant = pause::relevant(records.values(), clock::now());
                *self.log.write() = Log { records, relevant };
                self.changed.send_replace(());
            }
        }
    }

    /// Applies the log to all agents whenever it or the labels of clusters change, or a pause ends.
    async fn apply_log(&self, cancel: CancellationToken) {
        let mut changes = self.changed.subscribe();
        loop {
            let now = clock::now();
            // All agents hold before the first sync window is closed, which takes longer.
            let mut changed = self.agents.all();
            changed.retain(|agent| self.apply(agent, now));
            for agents in changed.chunks(CHUNK) {
                // Lets the streams send what was added.
                tokio::task::yield_now().await;
                agents.iter().for_each(|agent| (self.send_projects)(&agent.name));
            }
            let is_sending = self.tell_shutdowns(now) | self.tell_releases(now);
            let wait = if is_sending { SENDING_INTERVAL } else { self.next_check(now) };
            let has_selector = self.log.read().relevant.iter().any(|record| !record.selector.is_empty());
            tokio::select! {
                biased;
                () = cancel.cancelled() => return self.ended.cancel(),
                // The sender belongs to `self`.
                _ = changes.changed() => {}
                () = self.clusters.changed(), if has_selector => {}
                () = tokio::time::sleep(wait) => {}
            }
        }
    }

    /// Time until the state of an agent may change without a new command.
    fn next_check(&self, now: Timestamp) -> Duration {
        let log = self.log.read();
        let ramp = log.relevant.iter().any(|record| !record.is_complete(now)).then_some(RAMP_INTERVAL);
        pause::next_change(&log.relevant, now).into_iter().chain(ramp).fold(INTERVAL, Duration::min)
    }

    /// The fleet's pauses for an agent, including those whose schedule has not begun.
    pub(crate) fn pauses(&self, agent: &AgentName, now: Timestamp) -> Vec<Record> {
        self.pauses_after(&self.log.read().relevant, agent, now)
    }

    /// The pauses in the log for an agent that follows `witnessed`, and those of the latter that count although the log lacks
    /// them.
    fn standing(
        &self,
        log: &Log,
        agent: &AgentName,
        witnessed: &[Record],
        now: Timestamp,
    ) -> [Vec<Record>; 2] {
        let labels = self.clusters.labels(agent);
        let unlogged = pause::unlogged(witnessed, &log.records, agent.as_str(), &labels, now);
        if witnessed.is_empty() || self.clusters.has(agent) {
            return [self.pauses_after(&log.relevant, agent, now), unlogged];
        }
        // Its labels are lost with its Secret, so the selectors that matched still do.
        let widened = |record: &Record| match witnessed.iter().any(|pause| pause.selector == record.selector)
        {
            true => Record { selector: String::new(), ..record.clone() },
            false => record.clone(),
        };
        let pauses = self.pauses_after(&log.relevant.iter().map(widened).collect::<Vec<_>>(), agent, now);
        [pauses.iter().filter_map(|pause| log.records.get(&pause.version)).cloned().collect(), unlogged]
    }

    /// The fleet's pauses for an agent by some log.
    fn pauses_after(&self, log: &[Record], agent: &AgentName, now: Timestamp) -> Vec<Record> {
        if self.clusters.is_read() {
            return pause::pauses(log, agent.as_str(), &self.clusters.labels(agent), now);
        }
        // Without labels every pause counts, and a resume only if it is for all agents.
        let is_certain = |record: &&Record| record.command != Command::Running || record.selector.is_empty();
        let for_all = |record: &Record| Record { selector: String::new(), ..record.clone() };
        let log: Vec<Record> = log.iter().filter(is_certain).map(for_all).collect();
        pause::pauses(&log, agent.as_str(), &BTreeMap::new(), now)
    }

    /// The Applications that pass during these pauses.
    fn exempt(log: &Log, pauses: &[Record], now: Timestamp) -> BTreeSet<ResourceKey> {
        let passes = log.relevant.iter().filter(|record| {
            record.command == Command::Pass
                && record.until.is_some_and(|until| until > now)
                && !pauses.iter().any(|pause| pause.ends_exemption(record))
        });
        let key = |record: &Record| {
            let (namespace, name) = record.application.split_once('/')?;
            Some(ResourceKey::new(Kind::Application, namespace, name))
        };
        passes.filter_map(key).collect()
    }

    /// Applies the log to an agent that has connected or answered.
    pub(crate) fn update(&self, agent: &Agent) {
        if self.apply(agent, clock::now()) {
            (self.send_projects)(&agent.name);
        }
    }

    /// Applies the log to an agent. Returns true if its AppProjects have to be sent again.
    fn apply(&self, agent: &Agent, now: Timestamp) -> bool {
        let pauses = agent.state::<Pauses>();
        let was_heard = pauses.is_heard();
        // Held until the pauses are set, so that those of a newer log are not overwritten.
        let log = self.log.read();
        let standing = |witnessed: &[Record]| match agent.has(Feature::NoControl) {
            true => Default::default(),
            false => self.standing(&log, &agent.name, witnessed, now),
        };
        let is_new = pauses.set(standing, now);
        let exempt = Self::exempt(&log, &pauses.get(), now);
        drop(log);
        if agent.outbox.read(|outbox| *outbox.exemptions() != exempt) {
            agent.outbox.fill(|outbox| outbox.exempt(exempt));
        }
        Self::hold(agent);
        if is_new {
            if pauses.awaits_shutdown() {
                self.changed.send_replace(());
            }
            let is_paused = !pauses.get().is_empty();
            tracing::info!(agent = %agent.name, is_paused, "pauses of an agent have changed");
            for Unlogged { version, name } in details(agent).unlogged_pauses {
                let problem = format!(
                    "the agent keeps the pause {name} (version {version}), which the fleet's log lacks: pause again to reach \
                     all agents, or resume"
                );
                tracing::warn!(agent = %agent.name, "{problem}");
                self.agents.recent_errors.record(Some(&agent.name), &problem);
            }
        }
        if is_new || (agent.has(Feature::PauseWitness) && !was_heard) {
            Self::tell(agent);
        }
        // An AppProject that was missing may be there now.
        let is_here = agent.mode == Mode::Managed && agent.connected_since().is_some();
        (is_new && !agent.has(Feature::OwnWindows))
            || (is_here && !agent.has(Feature::PauseWitness) && pauses.may_have_unsent())
    }

    /// False until a witness has said which pauses it follows: it would give up those that the log has lost.
    fn may_tell(agent: &Agent) -> bool {
        agent.has(Feature::Control)
            && (!agent.has(Feature::PauseWitness) || agent.state::<Pauses>().is_heard())
    }

    /// Sends an agent its pauses.
    fn tell(agent: &Agent) {
        if Self::may_tell(agent) {
            agent.outbox.fill(|outbox| outbox.set_state(Target::FleetControl, "pauses", Outgoing::State));
        }
    }

    /// Keeps back changes for an agent, or sends them. An agent that has just connected may have a pause of its own, so
    /// it gets none before it has answered.
    fn hold(agent: &Agent) {
        let pauses = agent.state::<Pauses>();
        let is_new = agent.connected_since().is_some_and(|since| {
            Duration::try_from(clock::now().duration_since(since)).unwrap_or_default() < ANSWER_TIMEOUT
        });
        let answers = agent.has(Feature::Control) && !agent.has(Feature::NoControl);
        let is_held = !pauses.get().is_empty() || (is_new && answers && !pauses.is_heard());
        if agent.outbox.read(|outbox| outbox.holds(&Target::ApplicationSet)) == is_held {
            return;
        }
        let kinds = Kind::ALL.into_iter().filter(|kind| kind.info().is_held_by_pauses).map(Kind::target);
        agent.outbox.fill(|outbox| {
            for target in kinds.chain([Target::ApplicationSet]) {
                if is_held { outbox.hold(target) } else { outbox.release(&target) }
            }
        });
    }

    /// Tells agents to shut down when their clusters have the closed sync windows. Returns true if others still wait.
    fn tell_shutdowns(&self, now: Timestamp) -> bool {
        let mut others_wait = false;
        for agent in self.agents.all() {
            let pauses = agent.state::<Pauses>();
            let Some(connected) = agent.connected_since().filter(|_| pauses.awaits_shutdown()) else {
                continue;
            };
            let began = pauses.get().iter().map(|pause| pause.timestamp).fold(connected, Timestamp::max);
            let is_closing = agent.has(Feature::PauseWitness)
                && !pauses.is_finished()
                && now.duration_since(began) < CLOSING_TIME;
            let is_project = |key: &Key| key.target() == Some(Target::AppProject);
            if is_closing || agent.outbox.read(|outbox| outbox.pending().any(|(key, _)| is_project(key))) {
                others_wait = true;
                continue;
            }
            pauses.allow_shutdown();
            Self::tell(&agent);
        }
        others_wait
    }

    /// Lets agents open their sync windows when they have the changes that a pause has held. Returns true if others still wait.
    fn tell_releases(&self, now: Timestamp) -> bool {
        let mut others_wait = false;
        for agent in self.agents.all() {
            let pauses = agent.state::<Pauses>();
            let Some((began, connected)) = pauses.releasing().zip(agent.connected_since()) else { continue };
            let is_application = |key: &Key| key.target() == Some(Target::Application);
            let is_sending = now.duration_since(connected) < COMPARISON_TIME
                || agent.outbox.read(|outbox| outbox.pending().any(|(key, _)| is_application(key)));
            if is_sending && now.duration_since(began.max(connected)).unsigned_abs() < RELEASE_TIME {
                others_wait = true;
                continue;
            }
            pauses.end_release();
            Self::tell(&agent);
        }
        others_wait
    }

    pub(crate) fn update_metrics(&self, now: Timestamp) {
        let metrics = &self.metrics;
        let command = self.command(now);
        for known in [Command::Running, Command::Pause, Command::Shutdown] {
            metrics.cluster_state.with_label_values(&[known.as_str()]).set(i64::from(known == command));
        }
        let version = self.newest().map_or(0, |record| record.version);
        metrics.cluster_version.set(i64::try_from(version).unwrap_or(i64::MAX));
        let states: Vec<AgentState> = self.states().into_values().collect();
        for (state, name) in AgentState::ALL {
            let number = states.iter().filter(|known| **known == state).count();
            let gauge = metrics.fleet_agents.with_label_values(&[name]);
            gauge.set(i64::try_from(number).unwrap_or(i64::MAX));
        }
    }

    /// The state of each agent, including those that have not connected since the start.
    pub(crate) fn states(&self) -> BTreeMap<AgentName, AgentState> {
        let listed = self.registry.listed().into_iter();
        let mut states: BTreeMap<AgentName, AgentState> =
            listed.map(|(name, agent)| (name, agent.as_deref().map_or(AgentState::Away, state_of))).collect();
        states.extend(self.agents.all_dormant().into_keys().map(|name| (name, AgentState::Dormant)));
        states
    }

    /// The states of the agents that a command is for.
    pub(crate) fn selected(&self, command: &Record) -> BTreeMap<AgentName, AgentState> {
        let mut states = self.states();
        states.retain(|agent, _| command.is_for(&self.clusters.labels(agent)));
        states
    }

    /// The messages that this resume would send, by agent.
    pub(crate) fn held(&self, resume: &Record, now: Timestamp) -> BTreeMap<AgentName, Held> {
        let is_deletion =
            |value: &Outgoing| matches!(value, Outgoing::Object(object) if object.is_deleting());
        let mut log = self.log.read().relevant.clone();
        log.push(Record { ramp: None, ..resume.clone() });
        let resumes =
            |agent: &Arc<Agent>| pause::in_force(&self.pauses_after(&log, &agent.name, now), now).is_empty();
        let agents = self.agents.all();
        let resumed = agents.iter().filter(|agent| resumes(agent));
        let held =
            resumed.map(|agent| (agent.name.clone(), agent.outbox.read(|outbox| outbox.held(is_deletion))));
        held.filter(|(_, held)| *held != Held::default()).collect()
    }

    pub(crate) fn log(&self) -> Vec<Record> {
        self.log.read().records.values().cloned().collect()
    }

    pub(crate) fn newest(&self) -> Option<Record> {
        self.log.read().records.values().next_back().cloned()
    }

    /// The pauses that select any agents.
    pub(crate) fn in_force(&self, now: Timestamp) -> Vec<Record> {
        pause::in_force(&pause::relevant(&self.log.read().relevant, now), now)
    }

    /// [`Self::in_force`], and the pauses that only agents know.
    pub(crate) fn all_pauses(&self, now: Timestamp) -> Vec<ListedPause> {
        let agents = self.registry.listed().into_values().flatten();
        let agents: Vec<_> = agents.map(|agent| (details(&agent), agent)).collect();
        ListedPause::all(
            self.in_force(now),
            agents.iter().map(|(details, agent)| (agent.name.as_str(), details)),
        )
    }

    /// The strictest command to the fleet that is in force, also if the log has lost it. Agents' own pauses do not count.
    pub(crate) fn command(&self, now: Timestamp) -> Command {
        let mut pauses = self.all_pauses(now);
        pauses.retain(|listed| listed.pause.version > 0);
        if pauses.iter().any(|listed| listed.pause.command == Command::Shutdown) {
            return Command::Shutdown;
        }
        if pauses.is_empty() { Command::Running } else { Command::Pause }
    }
}
