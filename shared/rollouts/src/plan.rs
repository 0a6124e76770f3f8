//! Decides the next steps of all rollouts from a snapshot of the control plane.
//!
//! Each write is meant as a compare-and-swap against that snapshot. A principal with an old one can then only write late what was
//! right before, so two that plan at once do no harm.

mod capture;
mod entries;
mod readiness;
mod scouts;
mod show;
#[cfg(test)]
mod tests;
mod waves;

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use tiphys_core::model::argocd;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Object};

use crate::policy::{Labels, Policy, Rollout};
use crate::record::{At, Change, Entries, Entry, Mode, Phase, State};
use crate::report::{Problem, Report};
use crate::spec::{Revisions, Spec};
use crate::status::Status;

/// An original at the control plane. Make it once for each version.
#[derive(Debug)]
pub struct Application {
    pub object: Arc<Object>,
    original: Spec,
    status: Status,
}

impl Application {
    pub fn new(object: Arc<Object>) -> Self {
        let original = Spec::of(argocd::Application::of(&object).spec().json());
        Self { original, status: Status::of(&object), object }
    }

    fn created(&self) -> Timestamp {
        self.object.metadata.creation_timestamp.as_ref().map(|time| time.0).unwrap_or_default()
    }
}

/// The key of an Application in [`Entries`].
pub fn key_of(application: &Object) -> String {
    format!("{}/{}", application.namespace(), application.name())
}

#[derive(Clone, Debug, Default)]
pub struct Agent {
    /// The labels of the agent's cluster Secret.
    pub labels: Labels,
    /// True if the agent has a session with any principal, and can use its API server.
    pub is_connected: bool,
    /// True if the agent reports that its application controller is stalled.
    pub is_stalled: bool,
    pub is_paused: bool,
}

/// Rollouts and their records. Clones share the content of each.
#[derive(Clone, Debug, Default)]
pub struct Records {
    pub rollouts: BTreeMap<String, Arc<Rollout>>,
    pub states: BTreeMap<String, Arc<State>>,
    pub entries: BTreeMap<AgentName, Arc<Entries>>,
}

impl Records {
    fn mode(&self, rollout: &str) -> Mode {
        self.states.get(rollout).map_or(Mode::Unstarted, |state| state.mode)
    }

    /// The entry of an Application. One that is made again has its old entry, unless that rollout does not select it.
    pub fn entry(&self, agent: &AgentName, application: &Object) -> Option<&Entry> {
        let entry = self.entries.get(agent)?.get(&key_of(application))?;
        let selector = self.rollouts.get(&entry.rollout).filter(|it| it.applications.is_some());
        (entry.gone.is_none() || selector.is_none_or(|it| it.selects(application))).then_some(entry)
    }

    /// The rollout that selects an Application: only its holder, if it has one, and otherwise the oldest. A rollout that has never
    /// been ready does not keep it from the others.
    pub fn selecting(&self, application: &Object, entry: Option<&Entry>) -> Option<&str> {
        let holder = entry.filter(|it| it.is_held()).map(|it| &it.rollout);
        let selecting = self.rollouts.iter().filter(|(_, rollout)| rollout.selects(application));
        selecting
            .filter(|(name, _)| self.mode(name) != Mode::Released && holder.is_none_or(|it| it == *name))
            .min_by_key(|(name, it)| (self.mode(name) != Mode::Holding, it.policy.is_err(), it.created))
            .map(|(name, _)| name.as_str())
    }

    /// The entry with nothing in its spec that rests on a cluster's word alone. `None` if that is not the spec that the cluster gets.
    pub fn without_hearsay(&self, entry: &Entry, original: &Object) -> Option<Entry> {
        if !entry.is_reported || entry.at != At::Pinned || entry.trial.is_some() {
            return Some(entry.clone());
        }
        let spec = Spec::of(argocd::Application::of(original).spec().json());
        let own = spec.pinned(&self.states.get(&entry.rollout)?.revisions)?;
        // This ignores empty fields, which can change manifests. So the reported spec is not used.
        let is_same = own.sources() == entry.accepted.sources()
            && own.targets() == entry.accepted.targets()
            && own.namespace() == entry.accepted.namespace();
        is_same.then(|| Entry { accepted: own, ..entry.clone() })
    }

    /// True if an Application without an entry is about to get one, and must not be sent before.
    pub fn awaits_entry(&self, application: &Object) -> bool {
        self.selecting(application, None).is_some_and(|rollout| self.mode(rollout) == Mode::Holding)
            && !application.is_deleting()
            && argocd::Application::of(application).spec().source_hydrator().is_none()
    }
}

/// Checks the new revisions that a scout reports for the branches of an original. An error says why they must not be pinned yet.
pub type Confirm<'a> = dyn Fn(&AgentName, &Object, &Revisions) -> Result<(), String> + 'a;

pub struct Snapshot<'a> {
    pub records: &'a Records,
    /// The Applications by [`key_of`], each with its agent: at least those that a rollout selects, or that have an entry. The
    /// agent is `None` if the Application's destination leads to none at the moment.
    pub applications: &'a BTreeMap<String, (Option<AgentName>, Arc<Application>)>,
    pub agent: &'a dyn Fn(&AgentName) -> Agent,
    pub confirm: &'a Confirm<'a>,
    /// Why the agents or Applications may be outdated. No change is captured then, and no wave decided.
    pub doubt: Option<&'a str>,
    pub now: Timestamp,
}

/// Times that are not stored. A restart begins them anew, which only delays.
#[derive(Debug, Default)]
pub struct Memory(BTreeMap<String, RolloutMemory>);

#[derive(Debug, Default)]
struct RolloutMemory {
    scouts: scouts::Memory,
    capture: capture::Memory,
    waves: waves::Memory,
}

#[derive(Debug)]
pub struct Plan {
    /// The next state of the rollout's record. It goes first; the other steps wait for the plan after it.
    pub state: Option<State>,
    /// The most urgent first.
    pub edits: Vec<Edit>,
    pub requests: Vec<Request>,
    pub report: Report,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    pub agent: AgentName,
    pub key: String,
    /// `None` removes it.
    pub entry: Option<Entry>,
}

/// A request to Argo CD. It is dropped unless the Application's last operation is still the one that started at `last_started`.
#[derive(Clone, Debug)]
pub struct Request {
    pub application: Arc<Application>,
    pub last_started: String,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Sync(Spec),
    Terminate,
}

/// Returns a plan for each rollout that exists or has left something behind, by name.
pub fn plan(snapshot: &Snapshot<'_>, memory: &mut Memory) -> Vec<Plan> {
    let records = snapshot.records;
    let unstarted = State::default();
    let members = members(snapshot);
    memory.0.retain(|name, _| members.contains_key(name.as_str()));
    let plan = |(name, members): (&str, Members<'_>)| {
        let rollout = records.rollouts.get(name).map(Arc::as_ref);
        let policy = rollout.and_then(|rollout| rollout.policy.as_ref().ok());
        let cluster = |(name, members)| {
            let Agent { labels, is_connected, is_stalled, is_paused } = (snapshot.agent)(name);
            let wave = policy.and_then(|policy| policy.wave_of(name, &labels));
            Cluster { name, wave, is_connected, is_stalled, is_paused, members }
        };
        let step = Step {
            name,
            rollout,
            state: records.states.get(name).map_or(&unstarted, Arc::as_ref),
            clusters: members.selected.into_iter().map(cluster).collect(),
            unselected: members.unselected,
            orphans: members.orphans,
            snapshot,
            now: snapshot.now,
        };
        step.plan(memory.0.entry(name.to_owned()).or_default())
    };
    members.into_iter().map(plan).collect()
}

#[derive(Default)]
struct Members<'a> {
    selected: BTreeMap<&'a AgentName, Vec<Member<'a>>>,
    unselected: Vec<Member<'a>>,
    orphans: Vec<Orphan<'a>>,
}

/// An entry whose Application is deleted, or belongs to another agent.
struct Orphan<'a> {
    agent: &'a AgentName,
    key: &'a str,
    entry: &'a Entry,
    /// An Application that is none of its rollout's has the name.
    is_replaced: bool,
}

fn members<'a>(snapshot: &Snapshot<'a>) -> BTreeMap<&'a str, Members<'a>> {
    let Snapshot { records, applications, .. } = *snapshot;
    let started =
        records.states.iter().filter(|(_, state)| state.mode != Mode::Unstarted).map(|(name, _)| name);
    let mut all: BTreeMap<_, Members<'_>> =
        records.rollouts.keys().chain(started).map(|name| (name.as_str(), Members::default())).collect();
    for (key, (agent, application)) in applications {
        let Some(agent) = agent else { continue };
        if application.object.is_deleting() {
            continue;
        }
        let entry = records.entry(agent, &application.object);
        let member = Member { agent, key, application, entry };
        let selecting = records.selecting(&application.object, entry);
        if let Some(name) = selecting {
            all.entry(name).or_default().selected.entry(agent).or_default().push(member);
        }
        if let Some(entry) = entry.filter(|entry| entry.is_held() && selecting != Some(&entry.rollout)) {
            all.entry(&entry.rollout).or_default().unselected.push(member);
        }
    }
    for (agent, entries) in &records.entries {
        for (key, entry) in entries.iter() {
            let is_replaced = match applications.get(key) {
                Some((None, application)) => {
                    let member = Member { agent, key, application, entry: Some(entry) };
                    if entry.is_held() {
                        all.entry(&entry.rollout).or_default().unselected.push(member);
                    }
                    continue;
                }
                Some((Some(owner), application)) if owner == agent => {
                    match records.entry(agent, &application.object) {
                        Some(_) => continue,
                        None => true,
                    }
                }
                Some(_) | None => false,
            };
            all.entry(&entry.rollout).or_default().orphans.push(Orphan { agent, key, entry, is_replaced });
        }
    }
    all
}

#[derive(Clone, Copy)]
struct Member<'a> {
    agent: &'a AgentName,
    key: &'a str,
    application: &'a Arc<Application>,
    /// May be released, or of another rollout.
    entry: Option<&'a Entry>,
}

impl Member<'_> {
    fn set(&self, entry: Entry) -> Edit {
        Edit { agent: self.agent.clone(), key: self.key.to_owned(), entry: Some(entry) }
    }

    fn request(&self, last_started: &str, action: Action) -> Request {
        Request { application: Arc::clone(self.application), last_started: last_started.to_owned(), action }
    }
}

/// A cluster with selected Applications.
struct Cluster<'a> {
    name: &'a AgentName,
    wave: Option<usize>,
    is_connected: bool,
    is_stalled: bool,
    is_paused: bool,
    members: Vec<Member<'a>>,
}

impl Cluster<'_> {
    /// Returns the word for the reason why the cluster's statuses are outdated, or `None` if they are current.
    fn outage(&self) -> Option<&'static str> {
        if !self.is_connected {
            return Some("disconnected");
        }
        self.is_stalled.then_some("stalled")
    }

    fn is_available(&self) -> bool {
        self.outage().is_none() && !self.is_paused
    }

    /// Why it is not available; else empty.
    fn absence(&self) -> &'static str {
        if self.is_paused { "paused" } else { self.outage().unwrap_or_default() }
    }
}

/// One rollout in one snapshot.
struct Step<'a> {
    name: &'a str,
    /// `None` if it is deleted.
    rollout: Option<&'a Rollout>,
    state: &'a State,
    clusters: Vec<Cluster<'a>>,
    unselected: Vec<Member<'a>>,
    orphans: Vec<Orphan<'a>>,
    snapshot: &'a Snapshot<'a>,
    now: Timestamp,
}

/// The steps that the parts of a plan have found so far.
#[derive(Default)]
struct Steps {
    state: Option<State>,
    edits: Vec<Edit>,
    requests: Vec<Request>,
    waiting_for: Option<String>,
}

impl<'a> Step<'a> {
    fn plan(&self, memory: &mut RolloutMemory) -> Plan {
        let mut steps = Steps::default();
        let ready = self.check();
        let votes = self.votes(&mut memory.waves);
        let is_over = self.rollout.is_none() && self.unselected.is_empty();
        match self.state.mode {
            _ if is_over && !self.orphans.is_empty() => {}
            Mode::Holding | Mode::Released if is_over => steps.state = Some(State::default()),
            Mode::Released => self.release(&mut steps),
            _ if self.state.releases_unselected => self.release_unselected(&mut steps),
            Mode::Unstarted => {
                steps.state = ready.is_ok().then(|| State { mode: Mode::Holding, ..State::default() });
            }
            Mode::Holding => {
                // Going back is safe whatever is wrong with the rollout.
                self.roll_back(&mut steps);
                self.hold_new(&mut steps);
                match ready {
                    Ok(policy) => self.advance(policy, &votes, memory, &mut steps),
                    Err(_) => self.recall_scouts(&mut steps),
                }
            }
        }
        self.keep_orphans(is_over, &mut steps);
        let Steps { state, edits, requests, waiting_for } = steps;
        let is_blind = self.is_blind(&mut memory.scouts);
        let problem = match (ready, &waiting_for) {
            (Err(problem), _) => Some(problem),
            (Ok(_), Some(why)) if is_blind => {
                Some(Problem { reason: "ScoutError".to_owned(), message: format!("{why}; push a fix") })
            }
            (Ok(_), _) => None,
        };
        Plan { state, edits, requests, report: self.report(problem, &votes, waiting_for) }
    }

    fn advance(&self, policy: &Policy, votes: &waves::Votes, memory: &mut RolloutMemory, steps: &mut Steps) {
        match &self.state.change {
            Some(change) if change.phase == Phase::Open => {
                self.run_waves(policy, change, votes, &memory.waves, steps);
            }
            Some(change) if change.phase == Phase::Capturing && memory.capture.has(change) => {
                self.capture(change, &memory.capture, steps);
            }
            // This includes a capture that another process has begun, whose content is lost with that process.
            _ => {
                self.rest(&mut memory.scouts, steps);
                self.notice(memory, steps);
            }
        }
    }

    /// The Applications of a cluster that this rollout selects and holds.
    fn held<'b>(&'b self, cluster: &'b Cluster<'a>) -> impl Iterator<Item = (&'b Member<'a>, &'a Entry)> {
        cluster
            .members
            .iter()
            .filter_map(|member| Some((member, member.entry.filter(|entry| self.holds(entry))?)))
    }

    fn all_held(&self) -> impl Iterator<Item = (&Member<'a>, &'a Entry)> {
        self.clusters.iter().flat_map(|cluster| self.held(cluster))
    }

    fn holds(&self, entry: &Entry) -> bool {
        entry.is_held() && entry.rollout == self.name
    }

    fn is_scout(&self, cluster: &Cluster<'a>) -> bool {
        self.held(cluster).any(|(_, entry)| entry.at != At::Pinned)
    }

    /// Adds an edit of the entry of an Application that exists, unless it changes nothing.
    fn edit(&self, (member, entry): (&Member<'a>, &Entry), steps: &mut Steps, edit: impl FnOnce(&mut Entry)) {
        let next = Entry { gone: None, ..entry.edited(self.now, edit) };
        if next != *entry {
            steps.edits.push(member.set(next));
        }
    }

    fn with_change(&self, change: Change) -> State {
        State { change: Some(change), ..self.state.clone() }
    }

    fn phase(&self) -> Option<Phase> {
        self.state.change.as_ref().map(|change| change.phase)
    }
}
