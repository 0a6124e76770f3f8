//! Sorts the Applications and entries of a snapshot by rollout and cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use tiphys_model::AgentName;
use tiphys_model::object::ObjectExt as _;

use super::{Agent, Application, Snapshot};
use crate::rollouts::policy::Policy;
use crate::rollouts::record::{At, Change, Entry, Mode};

/// Everything that belongs to one rollout.
#[derive(Default)]
pub(super) struct Members<'a> {
    pub(super) selected: BTreeMap<&'a AgentName, Vec<Member<'a>>>,
    pub(super) unselected: Vec<Held<'a>>,
    pub(super) deleting: Vec<Held<'a>>,
    pub(super) orphans: Vec<Orphan<'a>>,
}

/// An Application of a managed agent.
#[derive(Clone, Copy)]
pub(super) struct Member<'a> {
    pub(super) agent: &'a AgentName,
    pub(super) key: &'a str,
    pub(super) application: &'a Arc<Application>,
    /// The entry may be released, or belong to another rollout.
    entry: Option<&'a Entry>,
}

/// An Application that the rollout holds.
pub(super) struct Held<'a> {
    pub(super) agent: &'a AgentName,
    pub(super) key: &'a str,
    pub(super) application: &'a Arc<Application>,
    /// The entry in the snapshot, which decides the spec that the cluster has.
    pub(super) stored: &'a Entry,
    /// The draft of the next entry. It gets its version when the plan is complete.
    pub(super) entry: Entry,
}

/// An entry whose Application is deleted, or belongs to another agent.
pub(super) struct Orphan<'a> {
    pub(super) agent: &'a AgentName,
    pub(super) key: &'a str,
    pub(super) entry: &'a Entry,
    /// True if another Application has the name, and the entry's rollout does not select it.
    pub(super) is_replaced: bool,
}

/// A cluster with selected Applications.
pub(super) struct Cluster<'a> {
    pub(super) name: &'a AgentName,
    /// The index of the cluster's wave, or `None` if no wave selects it.
    pub(super) wave: Option<usize>,
    /// The word for the reason why the cluster's statuses are outdated, or `None` if they are current.
    pub(super) outage: Option<&'static str>,
    pub(super) is_paused: bool,
    pub(super) reports_pins: bool,
    pub(super) held: Vec<Held<'a>>,
    /// The selected Applications that the rollout does not hold yet.
    pub(super) new: Vec<Member<'a>>,
}

impl<'a> Held<'a> {
    fn new(member: Member<'a>, stored: &'a Entry) -> Self {
        let Member { agent, key, application, .. } = member;
        Self { agent, key, application, stored, entry: Entry { gone: None, ..stored.clone() } }
    }

    pub(super) fn is_edited(&self) -> bool {
        self.entry != *self.stored
    }
}

impl<'a> Cluster<'a> {
    pub(super) fn new(
        name: &'a AgentName,
        agent: Agent,
        members: Vec<Member<'a>>,
        rollout: &str,
        policy: Option<&Policy>,
    ) -> Self {
        let mut held = Vec::new();
        let mut new = Vec::new();
        for member in members {
            match member.entry.filter(|entry| entry.is_held() && entry.rollout == rollout) {
                Some(entry) => held.push(Held::new(member, entry)),
                None => new.push(member),
            }
        }
        let outage =
            if agent.is_connected { agent.is_stalled.then_some("stalled") } else { Some("disconnected") };
        let wave = policy.and_then(|policy| policy.wave_of(name, &agent.labels));
        Self { name, wave, outage, is_paused: agent.is_paused, reports_pins: agent.reports_pins, held, new }
    }

    /// Returns true if the cluster can be given a spec now.
    pub(super) fn is_available(&self) -> bool {
        self.outage.is_none() && !self.is_paused
    }

    /// Returns the word for the reason why the cluster is not available, which is empty if it is.
    pub(super) fn absence(&self) -> &'static str {
        if self.is_paused { "paused" } else { self.outage.unwrap_or_default() }
    }

    /// Returns true if the cluster has the original of an Application, with or without automated sync.
    pub(super) fn is_scout(&self) -> bool {
        self.held.iter().any(|held| held.stored.at != At::Pinned)
    }

    /// Returns false for a cluster whose entries are younger than the change. It gets the next one.
    pub(super) fn takes_part(&self, change: &Change) -> bool {
        self.held.iter().any(|held| held.entry.next_of(change).is_some())
    }

    /// Returns the selected Applications with their keys, whether they are held or not.
    pub(super) fn applications(&self) -> impl Iterator<Item = (&'a str, &'a Arc<Application>)> {
        let held = self.held.iter().map(|held| (held.key, held.application));
        held.chain(self.new.iter().map(|member| (member.key, member.application)))
    }

    /// Returns the branches that the selected Applications follow.
    pub(super) fn branches(&self) -> impl Iterator<Item = String> {
        self.applications().flat_map(|(_, application)| application.original.branches()).flatten()
    }
}

/// Returns the members of each rollout that exists, has a state, or has an entry.
pub(super) fn by_rollout<'a>(snapshot: &Snapshot<'a>) -> BTreeMap<&'a str, Members<'a>> {
    let Snapshot { records, applications, .. } = *snapshot;
    let started =
        records.states.iter().filter(|(_, state)| state.mode != Mode::Unstarted).map(|(name, _)| name);
    let mut all: BTreeMap<_, Members<'_>> =
        records.rollouts.keys().chain(started).map(|name| (name.as_str(), Members::default())).collect();
    for (key, (agent, application)) in applications {
        let Some(agent) = agent else { continue };
        let entry = records.entry(agent, &application.object);
        let member = Member { agent, key, application, entry };
        if application.object.is_deleting() {
            if let Some(entry) = entry
                && let Some(members) = all.get_mut(entry.rollout.as_str())
            {
                members.deleting.push(Held::new(member, entry));
            }
            continue;
        }
        let selecting = records.selecting(&application.object, entry);
        if let Some(name) = selecting {
            all.entry(name).or_default().selected.entry(agent).or_default().push(member);
        }
        if let Some(entry) = entry.filter(|entry| entry.is_held() && selecting != Some(&entry.rollout)) {
            all.entry(&entry.rollout).or_default().unselected.push(Held::new(member, entry));
        }
    }
    for (agent, entries) in &records.entries {
        for (key, entry) in entries.iter() {
            let is_replaced = match applications.get(key) {
                // The destination leads to no agent at the moment, and may lead to this one again.
                Some((None, application)) => {
                    let member = Member { agent, key, application, entry: Some(entry) };
                    if entry.is_held() {
                        all.entry(&entry.rollout).or_default().unselected.push(Held::new(member, entry));
                    }
                    continue;
                }
                Some((Some(owner), application)) if owner == agent => {
                    if records.entry(agent, &application.object).is_some() {
                        continue;
                    }
                    true
                }
                Some(_) | None => false,
            };
            all.entry(&entry.rollout).or_default().orphans.push(Orphan { agent, key, entry, is_replaced });
        }
    }
    all
}
