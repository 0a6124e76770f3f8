//! Copies that are not deleted although their owner has no original for them.

use std::collections::BTreeMap;

use jiff::Timestamp;
use tiphys_admin::held_deletion::{HeldDeletion, Listing, MAX_LISTED, Reason};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey, SourceUid};
use tiphys_sync::protocol::resync::digest::{Digest, Scope};
use tiphys_sync::protocol::resync::tree::Leaf;

use super::CopyId;

/// Most copies that are kept in memory, because an agent can invent names to use it up. Later comparisons report the
/// others again.
pub(super) const MAX_COPIES: usize = 32 * 1024;

#[derive(Clone, Debug)]
pub(crate) struct HeldCopy {
    pub(crate) uid: SourceUid,
    pub(crate) reason: Reason,
    since: Timestamp,
    /// The copy as its agent reported it. Comparisons count it as correct; otherwise they would report it each time.
    pub(crate) leaf: Option<Leaf>,
    /// Digest of the status that the agent reported, for the same purpose.
    status: Option<Digest>,
}

/// Where an agent is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// It has not connected to any principal since this process started.
    Unknown,
    Here {
        is_autonomous: bool,
    },
    /// Another principal is responsible for it.
    Elsewhere,
}

impl Place {
    /// True if the agent's cluster owns resources of this kind, so that their copies are at the control plane.
    pub(crate) fn has_original(self, kind: Kind) -> bool {
        self == (Self::Here { is_autonomous: true }) && !kind.info().goes_to_autonomous
    }
}

/// Number of held copies by agent and reason.
pub(crate) type Counts = BTreeMap<(AgentName, Reason), usize>;

#[derive(Debug, Default)]
pub(crate) struct HeldCopies {
    copies: BTreeMap<CopyId, HeldCopy>,
    /// The published list is outdated.
    pub(crate) is_changed: bool,
    /// Copies that are held since this was last emptied, or for another reason.
    pub(crate) news: Vec<(CopyId, Reason)>,
}

impl HeldCopies {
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

    pub(super) fn remove(&mut self, copy: &CopyId) -> Option<HeldCopy> {
        let removed = self.copies.remove(copy);
        self.is_changed |= removed.is_some();
        removed
    }

    /// A copy of another original with this name stays.
    pub(super) fn remove_copy_of(&mut self, copy: &CopyId, uid: &SourceUid) {
        if self.copies.get(copy).is_some_and(|held| held.uid == *uid) {
            self.remove(copy);
        }
    }

    /// Removes copies that were listed because their agent was refused: this agent, or another one with the same
    /// copies. Comparisons list the copies of other agents again when these connect.
    pub(super) fn remove_refusals(
        &mut self,
        agent: &AgentName,
        copies: &[SourceUid],
        is_connected: impl Fn(&AgentName) -> bool,
    ) {
        let before = self.copies.len();
        self.copies.retain(|(name, _), held| {
            let is_refusal = matches!(held.reason, Reason::OtherMode | Reason::OtherAgent);
            let is_refused = held.leaf.is_none() && (name == agent || copies.contains(&held.uid));
            !is_refusal || !(is_refused || (name != agent && !is_connected(name)))
        });
        self.is_changed |= self.copies.len() < before;
    }

    /// Forgets copies that the agent has not reported. Its comparisons find those again that exist.
    pub(crate) fn forget_unreported(&mut self, agent: &AgentName) {
        self.copies
            .retain(|(name, _), held| name != agent || held.leaf.is_some() || !held.reason.is_decision());
        self.is_changed = true;
    }

    /// The held copies that this change of an original may affect. A repository depends on its project, and a project
    /// is held while Applications use it.
    pub(crate) fn affected_by(&self, kind: Kind, original: &Object) -> Vec<(CopyId, HeldCopy)> {
        if self.copies.is_empty() {
            return Vec::new();
        }
        let (key, uid) = (original.key(kind), original.origin_uid());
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

    pub(crate) fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    pub(crate) fn set_status(&mut self, copy: &CopyId, status: Digest) {
        if let Some(held) = self.copies.get_mut(copy) {
            held.status = Some(status);
        }
    }

    /// The copies of an agent as it reported them, for this scope of a comparison.
    pub(crate) fn leaves(&self, agent: &AgentName, scope: Scope) -> Vec<Leaf> {
        let first = (agent.clone(), ResourceKey::new(Kind::ALL[0], "", ""));
        let of_agent = self.copies.range(first..).take_while(|((name, _), _)| name == agent);
        let leaf = |held: &HeldCopy| match scope {
            Scope::Status => Some(Leaf { digest: held.status?, ..held.leaf.clone()? }),
            Scope::Spec | Scope::Whole => held.leaf.clone(),
        };
        of_agent.filter_map(|(_, held)| leaf(held)).collect()
    }

    /// The list for people, and the number of copies for which this principal is responsible. `present` is the last list:
    /// it has the copies of other principals' agents, and of those that have not connected since this process started.
    /// Agents that were refused may never connect, and are listed again if they do.
    pub(crate) fn listing(
        &self,
        present: Listing,
        place: impl Fn(&AgentName) -> Place,
        is_open: impl Fn(&HeldDeletion) -> bool,
    ) -> (Listing, Counts) {
        let own = self.copies.iter().filter(|((agent, _), _)| place(agent) != Place::Elsewhere);
        let own = own.map(|((agent, key), held)| HeldDeletion {
            agent: agent.clone(),
            kind: key.kind,
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            uid: held.uid.clone(),
            reason: held.reason,
            since: held.since,
            at_control_plane: place(agent).has_original(key.kind) || held.reason == Reason::OtherMode,
            decision: None,
        });
        let others = present.held.into_iter().filter(|held| match place(&held.agent) {
            Place::Unknown => {
                let key = ResourceKey::new(held.kind, &*held.namespace, &*held.name);
                !matches!(held.reason, Reason::OtherAgent | Reason::OtherMode)
                    && !self.copies.contains_key(&(held.agent.clone(), key))
                    && is_open(held)
            }
            Place::Here { .. } => false,
            Place::Elsewhere => true,
        });
        let mut all: Vec<HeldDeletion> = own.chain(others).collect();
        let mut counts = Counts::new();
        for held in all.iter().filter(|held| place(&held.agent) != Place::Elsewhere) {
            *counts.entry((held.agent.clone(), held.reason)).or_default() += 1;
        }
        all.sort_by(|one, other| (&one.agent, one.kind).cmp(&(&other.agent, other.kind)));
        let total = all.len();
        all.truncate(MAX_LISTED);
        (Listing { total, held: all }, counts)
    }
}
