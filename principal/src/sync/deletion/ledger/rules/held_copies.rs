//! Copies that are not deleted although their owner has no original for them.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use tiphys_admin::held_deletion::{HeldDeletion, Listing, MAX_LISTED, Reason};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Mode, Object, ResourceKey, SourceUid};
use tiphys_rules::sync::resync::digest::{Digest, Scope};
use tiphys_rules::sync::resync::tree::Leaf;

use super::CopyId;

/// The most copies, questions or waiting deletions in memory. Without a bound, an agent could exhaust the memory with
/// invented names. Later comparisons report the dropped ones again.
pub(super) const MAX_COPIES: usize = 32 * 1024;

/// A copy that is kept until its original is back, or a person confirms its deletion.
#[derive(Clone, Debug)]
pub(crate) struct HeldCopy {
    pub(crate) uid: SourceUid,
    pub(crate) reason: Reason,
    since: Timestamp,
    /// The copy as its agent reported it. Resyncs count this state as correct, so that they do not report it each time.
    pub(crate) leaf: Option<Leaf>,
    /// The digest of the status that the agent reported. Comparisons of statuses count it as correct.
    status: Option<Digest>,
}

/// Which principal is responsible for an agent: the one that has, or last had, its session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// The agent has not connected to any principal since this process started.
    Unknown,
    /// This principal is responsible for the agent.
    Here { is_autonomous: bool },
    /// Another principal is responsible for the agent.
    Elsewhere,
}

impl Place {
    /// Returns true if the agent's cluster owns resources of this kind, so that their copies are at the control plane.
    pub(crate) fn has_original(self, kind: Kind) -> bool {
        self == (Self::Here { is_autonomous: true }) && !kind.info().goes_to_autonomous
    }
}

/// Number of held copies by agent and reason.
pub(crate) type Counts = BTreeMap<(AgentName, Reason), usize>;

/// The held copies of all agents, as this process knows them.
#[derive(Debug, Default)]
pub(crate) struct HeldCopies {
    copies: BTreeMap<CopyId, HeldCopy>,
    /// Whether the list in the ConfigMap is outdated.
    pub(crate) is_changed: bool,
    /// The agents about which the list in the ConfigMap has differed from `copies`, when it was last seen.
    listed_otherwise: BTreeSet<AgentName>,
    /// The copies that were added, or got another reason, since the worker last took these entries to log them.
    pub(crate) news: Vec<(CopyId, Reason)>,
}

impl HeldCopies {
    /// Holds a copy. If it is held already for the same original, it keeps its time and the state that its agent reported.
    /// A new one is dropped if `MAX_COPIES` are held.
    pub(crate) fn add(
        &mut self,
        copy: CopyId,
        uid: SourceUid,
        leaf: Option<Leaf>,
        reason: Reason,
        now: Timestamp,
    ) {
        let before = self.copies.get(&copy).filter(|held| held.uid == uid);
        if before.is_none() && self.copies.len() >= MAX_COPIES {
            return;
        }
        if before.is_none_or(|before| before.reason != reason) {
            self.news.push((copy.clone(), reason));
            self.is_changed = true;
        }
        let since = before.map_or(now, |before| before.since);
        let status = before.and_then(|before| before.status);
        let leaf = leaf.or_else(|| before?.leaf.clone());
        self.copies.insert(copy, HeldCopy { uid, reason, since, leaf, status });
    }

    pub(super) fn get(&self, copy: &CopyId) -> Option<&HeldCopy> {
        self.copies.get(copy)
    }

    pub(super) fn remove(&mut self, copy: &CopyId) -> Option<HeldCopy> {
        let removed = self.copies.remove(copy);
        self.is_changed |= removed.is_some();
        removed
    }

    /// Removes a held copy if it was made from the original with this UID.
    pub(super) fn remove_copy_of(&mut self, copy: &CopyId, uid: &SourceUid) {
        if self.copies.get(copy).is_some_and(|held| held.uid == *uid) {
            self.remove(copy);
        }
    }

    /// Removes the copies that were listed because an agent was refused. Call it when `agent` is accepted with `copies`.
    ///
    /// This removes the entries of that agent, of other agents with the same copies, and of disconnected agents. The
    /// latter are listed again when those connect.
    pub(super) fn remove_refusals(
        &mut self,
        agent: &AgentName,
        copies: &[SourceUid],
        is_connected: impl Fn(&AgentName) -> bool,
    ) {
        let before = self.copies.len();
        self.copies.retain(|(name, _), held| {
            let is_refusal = matches!(held.reason, Reason::OtherMode | Reason::OtherAgent);
            // An entry with a leaf comes from a comparison, not from a refused connection.
            let is_settled = held.leaf.is_none() && (name == agent || copies.contains(&held.uid));
            let is_obsolete = is_refusal && (is_settled || (name != agent && !is_connected(name)));
            !is_obsolete
        });
        self.is_changed |= self.copies.len() < before;
    }

    /// Forgets the holds of an agent for which the record has no decision. Its resyncs find those again that still apply. Decided
    /// deletions stay, unless they only assume that an autonomous agent has the copy.
    pub(crate) fn forget_undecided(&mut self, agent: &AgentName, mode: Mode) {
        let stays =
            |held: &HeldCopy| held.reason.is_decision() && (mode == Mode::Managed || held.leaf.is_some());
        self.copies.retain(|(name, _), held| name != agent || stays(held));
        self.is_changed = true;
    }

    /// Returns the held copies that a change of this original may affect: its own copies, all repositories if it is an
    /// AppProject, and all copies that are held as in use if it is an Application.
    pub(crate) fn affected_by(&self, kind: Kind, original: &Object) -> Vec<(CopyId, HeldCopy)> {
        if self.copies.is_empty() {
            return Vec::new();
        }
        let key = original.key(kind);
        let uid = original.origin_uid();
        self.matching(|(_, about), held| {
            *about == key
                || held.uid == uid
                || (kind == Kind::AppProject && about.kind == Kind::Repository)
                || (kind == Kind::Application && held.reason == Reason::InUse)
        })
    }

    pub(crate) fn matching(&self, is_meant: impl Fn(&CopyId, &HeldCopy) -> bool) -> Vec<(CopyId, HeldCopy)> {
        let meant = self.copies.iter().filter(|(copy, held)| is_meant(copy, held));
        meant.map(|(copy, held)| (copy.clone(), held.clone())).collect()
    }

    /// Returns the held copies of one agent, without reading those of the others.
    pub(crate) fn of_agent(&self, agent: &AgentName) -> impl Iterator<Item = (&CopyId, &HeldCopy)> {
        let first = (agent.clone(), ResourceKey::new(Kind::ALL[0], "", ""));
        self.copies.range(first..).take_while(move |((name, _), _)| name == agent)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    pub(crate) fn set_status(&mut self, copy: &CopyId, status: Digest) {
        if let Some(held) = self.copies.get_mut(copy) {
            held.status = Some(status);
        }
    }

    /// Returns the held copies of an agent as it reported them, for this scope of a comparison.
    pub(crate) fn leaves(&self, agent: &AgentName, scope: Scope) -> Vec<Leaf> {
        let leaf = |held: &HeldCopy| match scope {
            Scope::Status => Some(Leaf { digest: held.status?, ..held.leaf.clone()? }),
            Scope::Spec | Scope::Whole => held.leaf.clone(),
        };
        self.of_agent(agent).filter_map(|(_, held)| leaf(held)).collect()
    }

    /// Returns the new list of held deletions, and the numbers of those for which this principal is responsible.
    ///
    /// All principals share the list, so entries of the `present` one stay unless this principal knows better. `is_open`
    /// tells whether such an entry still waits for a person.
    pub(crate) fn listing(
        &self,
        present: Listing,
        place: impl Fn(&AgentName) -> Place,
        is_open: impl Fn(&HeldDeletion) -> bool,
    ) -> (Listing, Counts) {
        let mut all = self.own_entries(&place);
        for held in present.held {
            let stays = match place(&held.agent) {
                Place::Here { .. } => false,
                Place::Elsewhere => true,
                Place::Unknown => {
                    // An agent that was refused may never connect, and is listed again if it does.
                    let is_refusal = matches!(held.reason, Reason::OtherAgent | Reason::OtherMode);
                    !is_refusal && !self.copies.contains_key(&id_of(&held)) && is_open(&held)
                }
            };
            if stays {
                all.push(held);
            }
        }

        let mut counts = Counts::new();
        for held in all.iter().filter(|held| place(&held.agent) != Place::Elsewhere) {
            *counts.entry((held.agent.clone(), held.reason)).or_default() += 1;
        }
        all.sort_by(|one, other| (&one.agent, one.kind).cmp(&(&other.agent, other.kind)));
        let total = all.len();
        all.truncate(MAX_LISTED);
        (Listing { total, held: all }, counts)
    }

    /// Notes the agents for which the `stored` list has other copies than this principal holds.
    pub(crate) fn compare_with(&mut self, stored: &Listing) {
        let listed: BTreeSet<CopyId> = stored.held.iter().map(id_of).collect();
        let is_whole = stored.held.len() == stored.total;

        let surplus = listed.iter().filter(|copy| !self.copies.contains_key(*copy));
        let missing = self.copies.keys().filter(|copy| is_whole && !listed.contains(*copy));
        self.listed_otherwise = surplus.chain(missing).map(|(agent, _)| agent.clone()).collect();
    }

    /// Has the list written again if it is wrong about an agent that this principal has just heard from.
    ///
    /// Another principal can write such a list before it learns that the agent has left. An open session is no proof of being
    /// right: both may have one, and would then correct each other without a break.
    pub(crate) fn correct_list_for(&mut self, agent: &AgentName) {
        self.is_changed |= self.listed_otherwise.remove(agent);
    }

    /// Returns the entries for the copies in memory, except those of agents that another principal serves.
    fn own_entries(&self, place: impl Fn(&AgentName) -> Place) -> Vec<HeldDeletion> {
        let own = self.copies.iter().filter(|((agent, _), _)| place(agent) != Place::Elsewhere);
        own.map(|((agent, key), held)| HeldDeletion {
            agent: agent.clone(),
            kind: key.kind,
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: held.uid.clone(),
            reason: held.reason,
            since: held.since,
            at_control_plane: place(agent).has_original(key.kind) || held.reason == Reason::OtherMode,
            decision: None,
        })
        .collect()
    }
}

/// Returns the copy that an entry of the list is about.
fn id_of(held: &HeldDeletion) -> CopyId {
    (held.agent.clone(), ResourceKey::new(held.kind, &*held.namespace, &*held.name))
}
