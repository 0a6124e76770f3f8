//! Decides the next steps of all rollouts from a snapshot of the control plane.
//!
//! # States
//!
//! A rollout that holds its Applications has at most one newest change, whose [`Phase`] is the state:
//!
//! ```text
//!                 a difference in manifests            all waves pass, or a hotfix
//! (any end) ───────────────────────────▶ Capturing ─▶ Open ───────────────────────▶ Accepted
//!                                                      │ a no, or a newer commit       │ a user goes back
//!                                                      ▼                               ▼
//!                                                   Rejected ─────── rollback ────▶ RolledBack
//! ```
//!
//! # Rules
//!
//! 1. **Evidence must hold now.** A cluster gets a change only while every earlier wave has its quorum of clusters that are
//!    Synced and Healthy at that change. The modules `evidence` and `poll` have this rule.
//! 2. **Every cluster gets a change under the same limits.** The open change and the accepted one each have a poll, and one
//!    function admits clusters to both. Only a hotfix, going back and a release bypass it.
//! 3. **A change is a difference in manifests,** and a user's no holds until they differ. After going back, it holds until a
//!    user lets a commit in. The module `changes` has this rule.
//! 4. **A fix can always get in.** A scout looks for newer commits during a change, and they replace one that is stuck.
//! 5. **Only a rollback takes a cluster back.** One that has followed its branches past its pin keeps that commit. The module
//!    `followers` has this rule.
//!
//! # Writes
//!
//! Each step edits drafts of the records, and the plan is the difference between the drafts and the snapshot. Each write is meant
//! as a compare-and-swap against that snapshot. A principal with an old one can then only write late what was right before, so
//! two that plan at once do no harm.

mod changes;
mod entries;
mod followers;
mod latecomers;
mod members;
mod mistakes;
mod poll;
mod scouts;
mod show;
mod syncs;
#[cfg(test)]
mod tests;
mod waves;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::Timestamp;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Object, argocd};

use self::members::{Cluster, Held, Members, Orphan};
use crate::pinning::{DeploymentId, Revisions, Spec};
use crate::readiness::{Status, deployments};
use crate::rollout_pin::AgentHold;
use crate::rollouts::comparison::{Comparisons, Question};
use crate::rollouts::policy::{Labels, Policy, Rollout};
use crate::rollouts::record::{At, Entries, Entry, Mode, Phase, State};
use crate::rollouts::report::{Problem, Report};

/// An original at the control plane. Make it once for each version.
#[derive(Debug)]
pub struct Application {
    pub object: Arc<Object>,
    original: Spec,
    status: Status,
    agent_hold: AgentHold,
}

impl Application {
    pub fn new(object: Arc<Object>) -> Self {
        let original = Spec::of_application(&object);
        Self { original, status: Status::of(&object), agent_hold: AgentHold::of(&object), object }
    }

    /// Returns the deployment to which the cluster has followed the Application's branches, by its last status.
    fn followed(&self) -> Option<DeploymentId> {
        deployments::followed(&self.object, &self.original).map(|spec| spec.deployment_id())
    }

    /// Returns that deployment if it is not newer than the commits in the status, so that a pin of those may replace it.
    fn followed_before_comparison(&self) -> Option<DeploymentId> {
        deployments::followed_before_comparison(&self.object, &self.original).map(|spec| spec.deployment_id())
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
#[expect(clippy::struct_excessive_bools, reason = "the facts are independent of each other")]
pub struct Agent {
    /// The labels of the agent's cluster Secret.
    pub labels: Labels,
    /// True if the agent has a session with any principal, and can use its API server.
    pub is_connected: bool,
    /// True if the agent reports that its application controller is stalled.
    pub is_stalled: bool,
    pub is_paused: bool,
    /// True if the agent says when it has pinned an Application to the commits of its dependencies.
    pub reports_pins: bool,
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
        if entry.is_trial_reported && entry.at == At::Pinned {
            return None;
        }
        if !entry.is_reported || entry.at != At::Pinned || entry.trial.is_some() {
            return Some(entry.clone());
        }
        let spec = Spec::of_application(original);
        let own = spec.pinned(&self.states.get(&entry.rollout)?.revisions)?;
        // This ignores empty fields, which can change manifests. So the reported spec is not used.
        let is_same = own.sources() == entry.accepted.sources()
            && own.targets() == entry.accepted.targets()
            && own.namespace() == entry.accepted.namespace();
        is_same.then(|| Entry { accepted: own, ..entry.clone() })
    }

    /// Returns the rollout that selects an Application without an entry, if it has started, and the spec has revisions to pin.
    pub fn able_to_pin(&self, application: &Object) -> Option<&str> {
        let rollout = self.selecting(application, None)?;
        let is_hydrated = argocd::Application::of(application).spec().source_hydrator().is_some();
        (self.mode(rollout) == Mode::Holding && !is_hydrated).then_some(rollout)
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
    /// The answers to the [`Plan::questions`] of earlier plans.
    pub comparisons: &'a Comparisons,
    /// Why the agents or Applications may be outdated. No change is captured or given then, and no wave decided.
    pub doubt: Option<&'a str>,
    pub now: Timestamp,
}

/// Times that are not stored. A restart begins them anew, which only delays.
#[derive(Debug, Default)]
pub struct Memory(BTreeMap<String, RolloutMemory>);

#[derive(Debug, Default)]
struct RolloutMemory {
    scouts: scouts::Memory,
    changes: changes::Memory,
    observations: poll::Observations,
}

#[derive(Debug)]
pub struct Plan {
    /// The next state of the rollout's record. It goes first; the other steps wait for the plan after it.
    pub state: Option<State>,
    /// The most urgent first.
    pub edits: Vec<Edit>,
    pub requests: Vec<Request>,
    /// The comparisons of manifests that this plan depends on, with or without an answer. Other answers can be forgotten.
    pub questions: Vec<Question>,
    pub report: Report,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Edit {
    pub agent: AgentName,
    pub key: String,
    /// `None` removes it.
    pub entry: Option<Entry>,
}

/// A request to Argo CD. A sync or a termination is dropped unless the Application's last operation is still the one that started at `last_started`.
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
    /// Argo CD has to compare the Application after this time, as for a scout that looks for commits.
    Refresh(Timestamp),
}

/// Returns a plan for each rollout that exists or has left something behind, by name.
pub fn plan(snapshot: &Snapshot<'_>, memory: &mut Memory) -> Vec<Plan> {
    let unstarted = State::default();
    let all = members::by_rollout(snapshot);
    memory.0.retain(|name, _| all.contains_key(name.as_str()));
    let mut plans = Vec::new();
    for (name, members) in all {
        let state = snapshot.records.states.get(name).map_or(&unstarted, Arc::as_ref);
        let planner = Planner::new(name, state, members, snapshot);
        plans.push(planner.plan(memory.0.entry(name.to_owned()).or_default()));
    }
    plans
}

/// One rollout in one snapshot, with the drafts of its records.
struct Planner<'a> {
    name: &'a str,
    /// The rollout is `None` if it is deleted.
    rollout: Option<&'a Rollout>,
    /// The policy is `None` if the rollout is deleted or invalid.
    policy: Option<&'a Policy>,
    snapshot: &'a Snapshot<'a>,
    now: Timestamp,
    /// The stored state. All decisions read this one, because only a stored step may be acted on.
    state: &'a State,
    /// The draft of the next state.
    next: State,
    clusters: Vec<Cluster<'a>>,
    /// The Applications that the rollout holds, but no longer selects.
    unselected: Vec<Held<'a>>,
    /// The Applications that are being deleted. Their entries stay as they are until they are gone.
    deleting: Vec<Held<'a>>,
    orphans: Vec<Orphan<'a>>,
    /// The new entries, and the edits of orphans. Those of held Applications follow from their drafts.
    edits: Vec<Edit>,
    questions: Vec<Question>,
    /// Set if the next change needs commits that the scouts have found after this time.
    refresh_after: Option<Timestamp>,
    notes: Notes,
}

/// The explanations that the steps leave for the report.
#[derive(Default)]
struct Notes {
    /// Why the change does not go on, or the next one has not begun.
    waiting_for: Option<String>,
    /// The commit or edit that is newer than the change, and why it waits.
    newer: Option<String>,
    /// The revisions of that commit or edit, if a user's no blocks it.
    blocked: Vec<String>,
    /// True if that commit or edit may have other manifests than the rejected change.
    may_have_fix: bool,
    /// Why latecomers that are available do not get the accepted change.
    latecomers_wait_for: Option<String>,
    /// The wave whose clusters keep the open change from going on.
    blocking_wave: Option<usize>,
    /// The clusters that look for newer commits during the open change, also while they are pinned between two looks.
    scouts: BTreeSet<AgentName>,
}

impl<'a> Planner<'a> {
    fn new(name: &'a str, state: &'a State, members: Members<'a>, snapshot: &'a Snapshot<'a>) -> Self {
        let rollout = snapshot.records.rollouts.get(name).map(Arc::as_ref);
        let policy = rollout.and_then(|rollout| rollout.policy.as_ref().ok());
        let cluster = |(agent, members)| Cluster::new(agent, (snapshot.agent)(agent), members, name, policy);
        Self {
            name,
            rollout,
            policy,
            snapshot,
            now: snapshot.now,
            state,
            next: state.clone(),
            clusters: members.selected.into_iter().map(cluster).collect(),
            unselected: members.unselected,
            deleting: members.deleting,
            orphans: members.orphans,
            edits: Vec::new(),
            questions: Vec::new(),
            refresh_after: None,
            notes: Notes::default(),
        }
    }

    fn plan(mut self, memory: &mut RolloutMemory) -> Plan {
        let ready = self.check();
        self.observe(&mut memory.observations);
        let is_over = self.rollout.is_none() && self.unselected.is_empty();
        match self.state.mode {
            // The entries of a deleted rollout go before its state.
            _ if is_over && !self.orphans.is_empty() => {}
            Mode::Holding | Mode::Released if is_over => self.next = State::default(),
            Mode::Released => self.release(),
            _ if self.state.releases_unselected => self.release_unselected(),
            Mode::Unstarted if ready.is_ok() => self.next = State { mode: Mode::Holding, ..State::default() },
            Mode::Unstarted => {}
            Mode::Holding => {
                // Decisions that are stored already are carried out, whatever is wrong with the rollout.
                self.settle_entries();
                self.answer_followers(&memory.changes);
                self.hold_new();
                match ready {
                    Ok(policy) => self.step(policy, memory),
                    Err(_) => self.recall_scouts(),
                }
                // A new state would delay the edits, such as the pins of the scouts.
                if self.snapshot.doubt.is_none() && !self.has_edits() {
                    self.next.fault = ready.as_ref().err().map(|problem| problem.message.clone());
                }
            }
        }
        self.keep_orphans(is_over);

        let problem: Option<Problem> = ready.err().or_else(|| self.scout_problem(&mut memory.scouts));
        let report = self.report(problem, &memory.observations);
        let requests = self.requests(&memory.observations);
        let mut edits = self.edits_of_drafts();
        edits.append(&mut self.edits);
        let state = (self.next != *self.state).then_some(self.next);
        Plan { state, edits, requests, questions: self.questions, report }
    }

    /// Takes the next step of a rollout that is ready.
    fn step(&mut self, policy: &Policy, memory: &mut RolloutMemory) {
        self.expire_hotfix();
        match &self.state.change {
            Some(change) if change.phase == Phase::Open => self.run_waves(policy, change, memory),
            Some(change) if memory.changes.is_capturing(change) => {
                self.capture(change, &memory.changes);
            }
            // This includes a capture that another process has begun, whose content is lost with that process.
            Some(_) | None => {
                self.post_scouts(&mut memory.scouts);
                self.notice_change(memory);
            }
        }
        self.serve_latecomers(policy, &memory.observations);
    }

    /// Returns an edit for each entry whose draft differs from the stored one. Those that a cluster waits for come first.
    fn edits_of_drafts(&self) -> Vec<Edit> {
        let selected = self.clusters.iter().flat_map(|it| it.held.iter().map(move |held| (Some(it), held)));
        let mut edits = Vec::new();
        for (cluster, held) in selected.chain(self.unselected.iter().map(|held| (None, held))) {
            if !held.is_edited() {
                continue;
            }
            let entry = held.stored.followed_by(held.entry.clone(), self.now);
            let is_bookkeeping = entry.version == held.stored.version;
            let is_absent = !cluster.is_some_and(Cluster::is_available);
            let wave = cluster.and_then(|cluster| cluster.wave).unwrap_or(usize::MAX);
            let urgency = (is_bookkeeping, is_absent, wave, held.stored.at == At::Pinned);
            edits.push((
                urgency,
                Edit { agent: held.agent.clone(), key: held.key.to_owned(), entry: Some(entry) },
            ));
        }
        edits.sort_by_key(|(urgency, _)| *urgency);
        edits.into_iter().map(|(_, edit)| edit).collect()
    }

    /// Returns the Applications that this rollout selects and holds.
    fn held(&self) -> impl Iterator<Item = &Held<'a>> {
        self.clusters.iter().flat_map(|cluster| &cluster.held)
    }

    /// Returns true if an entry of a selected Application has to be written.
    fn has_edits(&self) -> bool {
        !self.edits.is_empty() || self.held().any(Held::is_edited)
    }

    fn phase(&self) -> Option<Phase> {
        self.state.change.as_ref().map(|change| change.phase)
    }
}
