//! The registry's entries, with the changes that are not stored yet. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use jiff::Timestamp;
use tiphys_admin::agent_registry::{
    Entries, Entry, Outage, Refusal, RefusalReason, SecretIdentity, Succession,
};
use tiphys_model::AgentName;
use tiphys_model::versions::Versions;

/// A change that this principal makes to an agent's entry. Until it is written, it is applied again on top of every
/// state that other principals store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    /// The agent has been accepted.
    Accept {
        /// The UID of the agent's cluster, if the agent tells it.
        cluster: Option<String>,
        /// The UIDs of the control planes whose copies the cluster has. Approvals of any others are dropped.
        control_planes: BTreeSet<String>,
    },
    /// The agent has been disconnected since this time. If several principals say so, the first one's time stays.
    Disconnect(Timestamp),
    /// The agent is back from this outage.
    Reconnect(Outage),
    /// The agent's cluster runs these versions.
    Versions(Versions),
    /// The cluster with this UID takes the agent's name from another cluster.
    Replace(String),
    /// Revokes the certificates of the clusters that have had the name before.
    Succeed(Succession),
    /// The agent has a cluster Secret, or has just lost it.
    Register,
    /// This Secret counts for the agent.
    Secret(SecretIdentity),
    /// A cluster has joined under a name whose cluster Secret was deleted.
    Rejoin,
    Refuse(Refusal),
    /// Writes a lost entry again, unless a new one has been written since.
    Restore(Box<Entry>),
    /// Changes nothing, but has the entry written with the cluster that the legacy ConfigMap names for it.
    Import,
    /// The agent has lost its cluster Secret, and has left. Its cluster keeps the name.
    ForgetSessions,
    /// Users have deleted the agent, so another cluster may use its name.
    FreeName,
}

impl Edit {
    fn apply(&self, entry: &mut Entry) {
        match self {
            Self::Accept { cluster, control_planes } => {
                entry.accepted = true;
                entry.refused = None;
                // If two principals have accepted different clusters at once, the first one keeps the name.
                entry.cluster = entry.cluster.take().or_else(|| cluster.clone());
                entry.approved.retain(|other| control_planes.contains(other));
            }
            Self::Disconnect(ended) if entry.accepted => {
                entry.disconnected = entry.disconnected.or(Some(*ended));
            }
            Self::Reconnect(outage) if entry.accepted => entry.end_outage(*outage),
            Self::Versions(versions) if entry.accepted => entry.versions.clone_from(versions),
            Self::Secret(secret) if entry.accepted => entry.secret = Some(secret.clone()),
            // These alone must not make an entry: it would never be forgotten, and would keep a lost one from being restored.
            Self::Disconnect(_) | Self::Reconnect(_) | Self::Versions(_) | Self::Secret(_) => {}
            Self::Replace(cluster) => entry.replace_by(cluster),
            Self::Succeed(succession) => entry.succession = Some(*succession),
            Self::Register => {
                entry.registered = true;
                entry.refused.take_if(|it| {
                    matches!(it.reason, RefusalReason::SecretGone | RefusalReason::NotRegistered)
                });
            }
            Self::Rejoin => {
                entry.free_name();
                entry.registered = false;
                entry.refused = None;
            }
            Self::Refuse(refusal) => entry.refused = Some(refusal.clone()),
            Self::Restore(lost) if *entry == Entry::default() => entry.clone_from(lost),
            Self::Restore(_) | Self::Import => {}
            Self::ForgetSessions => entry.forget_sessions(),
            Self::FreeName => entry.free_name(),
        }
    }
}

/// The edits of each agent, in order.
pub(super) type Edits = BTreeMap<AgentName, Vec<Edit>>;

/// Applies the edits that belong to `agent` to its entry.
pub(super) fn apply(edits: &Edits, agent: &AgentName, entry: &mut Entry) {
    let Some(edits) = edits.get(agent) else { return };
    for edit in edits {
        edit.apply(entry);
    }
}

#[derive(Debug, Default)]
pub(super) struct RegistryState {
    /// The entries as they will be stored once all unwritten edits are written.
    pub(super) entries: Entries,
    /// The cluster of each agent, from the ConfigMap of earlier releases. It takes precedence over the stored entries.
    pub(super) legacy: BTreeMap<String, String>,
    pub(super) unwritten: Edits,
    /// The agents whose entries have changed since the caller has last taken this set.
    pub(super) changed: BTreeSet<AgentName>,
}

impl RegistryState {
    /// Applies an edit in memory, and queues it to be written unless it has changed nothing.
    pub(super) fn edit(&mut self, agent: &AgentName, edit: Edit) {
        let mut entry = self.entries.get(agent).cloned().unwrap_or_default();
        let before = entry.clone();
        edit.apply(&mut entry);
        if entry != before {
            self.set(agent, entry);
            self.queue(agent, edit);
        }
    }

    /// Queues an edit to be written. It replaces the agent's earlier edit of the same variant, so that the queue stays
    /// bounded while nothing can be written.
    fn queue(&mut self, agent: &AgentName, edit: Edit) {
        let edits = self.unwritten.entry(agent.clone()).or_default();
        edits.retain(|known| discriminant(known) != discriminant(&edit));
        edits.push(edit);
    }

    fn set(&mut self, agent: &AgentName, entry: Entry) {
        self.changed.insert(agent.clone());
        if entry == Entry::default() {
            self.entries.remove(agent);
        } else {
            self.entries.insert(agent.clone(), entry);
        }
    }

    /// Applies a change of one of the registry's ConfigMaps from `old` to `new`, which is `None` if it was deleted.
    ///
    /// An entry that has disappeared is written again if the whole ConfigMap is gone, or if its agent is connected
    /// here. Otherwise it counts as removed on purpose.
    pub(super) fn set_shard(
        &mut self,
        old: &Entries,
        new: Option<&Entries>,
        is_connected: impl Fn(&AgentName) -> bool,
    ) {
        for (agent, stored) in new.into_iter().flatten() {
            if old.get(agent) != Some(stored) {
                self.set_stored(agent, stored.clone());
            }
        }

        let disappeared = old.keys().filter(|agent| new.is_none_or(|new| !new.contains_key(*agent)));
        for agent in disappeared {
            if let Some(lost) = self.entries.get(agent)
                && (new.is_none() || is_connected(agent))
            {
                self.queue(agent, Edit::Restore(Box::new(lost.clone())));
            }
            self.set_stored(agent, Entry::default());
        }
    }

    /// Takes an entry as it is stored, and applies the legacy cluster and the unwritten edits on top of it.
    fn set_stored(&mut self, agent: &AgentName, mut entry: Entry) {
        let legacy = self.legacy.get(agent.as_str()).cloned();
        if legacy.is_some() && legacy != entry.cluster && !self.unwritten.contains_key(agent) {
            self.queue(agent, Edit::Import);
        }
        entry.overlay(legacy.as_ref());
        apply(&self.unwritten, agent, &mut entry);
        self.set(agent, entry);
    }

    /// Takes new data of the ConfigMap of earlier releases, and applies each new or changed cluster to its agent's entry.
    pub(super) fn set_legacy(&mut self, legacy: BTreeMap<String, String>) {
        let old = std::mem::replace(&mut self.legacy, legacy.clone());
        let changed = legacy.iter().filter(|(name, cluster)| old.get(*name) != Some(*cluster));
        for agent in changed.filter_map(|(name, _)| AgentName::new(name).ok()) {
            self.set_stored(&agent, self.entries.get(&agent).cloned().unwrap_or_default());
        }
    }

    /// Removes written edits from the queue. If an agent got another edit during the write, all its edits stay queued.
    pub(super) fn set_written(&mut self, written: &Edits) {
        for (agent, edits) in written {
            if self.unwritten.get(agent) == Some(edits) {
                self.unwritten.remove(agent);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn edge() -> AgentName {
        AgentName::new("edge").unwrap()
    }

    fn shard(cluster: &str) -> Entries {
        [(edge(), Entry { accepted: true, cluster: Some(cluster.to_owned()), ..Entry::default() })].into()
    }

    fn accept(cluster: &str) -> Edit {
        Edit::Accept { cluster: Some(cluster.to_owned()), control_planes: BTreeSet::new() }
    }

    #[test]
    fn first_stored_cluster_keeps_the_name() {
        let mut state = RegistryState::default();
        state.edit(&edge(), accept("ours"));
        assert_eq!(state.entries, shard("ours"));
        state.set_shard(&Entries::new(), Some(&shard("theirs")), |_| true);
        assert_eq!(state.entries, shard("theirs"));
    }

    #[test]
    fn known_agent_connects_without_a_write() {
        let mut state = RegistryState::default();
        state.set_shard(&Entries::new(), Some(&shard("a")), |_| false);
        state.set_legacy([("edge".to_owned(), "a".to_owned())].into());
        state.edit(&edge(), accept("a"));
        assert!(state.unwritten.is_empty());
    }

    fn versions(agent: &str) -> Versions {
        Versions { agent: agent.to_owned(), ..Versions::default() }
    }

    #[test]
    fn versions_are_written_only_when_they_change() {
        let mut stored = shard("a");
        stored.get_mut(&edge()).unwrap().versions = versions("1");
        let mut state = RegistryState::default();
        state.set_shard(&Entries::new(), Some(&stored), |_| false);
        state.edit(&edge(), accept("a"));
        state.edit(&edge(), Edit::Versions(versions("1")));
        assert!(state.unwritten.is_empty());

        state.edit(&edge(), Edit::Versions(versions("2")));
        assert_eq!(state.unwritten[&edge()], [Edit::Versions(versions("2"))]);
        state.edit(&edge(), Edit::Replace("rebuilt".to_owned()));
        assert!(state.entries[&edge()].versions.is_empty());
    }

    #[test]
    fn unwritten_versions_do_not_hinder_a_restore() {
        let mut state = RegistryState::default();
        state.set_shard(&Entries::new(), Some(&shard("a")), |_| false);
        state.edit(&edge(), Edit::Versions(versions("1")));
        let before = state.entries.clone();
        state.set_shard(&shard("a"), None, |_| true);
        assert_eq!(state.entries, before);
    }

    #[test]
    fn unwritten_outages_survive_a_change_of_the_shard() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let outage = Outage { since: at(10), until: at(20) };
        let mut state = RegistryState::default();
        state.edit(&edge(), Edit::Disconnect(at(5)));
        assert!(state.entries.is_empty());

        for edit in [accept("a"), Edit::Disconnect(at(10)), Edit::Reconnect(outage), Edit::Disconnect(at(30))]
        {
            state.edit(&edge(), edit);
        }
        let expected = state.entries.clone();
        let entry = &expected[&edge()];
        assert_eq!((entry.disconnected, &entry.outages), (Some(at(30)), &vec![outage]));
        for stored in [shard("a"), expected.clone()] {
            state.set_shard(&Entries::new(), Some(&stored), |_| false);
            assert_eq!(state.entries, expected);
        }
    }

    #[test]
    fn lost_entry_is_restored_and_removed_one_is_not() {
        let empty = Entries::new();
        for (new, is_connected, is_restored) in
            [(None, false, true), (Some(&empty), true, true), (Some(&empty), false, false)]
        {
            let mut state = RegistryState::default();
            state.set_shard(&empty, Some(&shard("a")), |_| false);
            state.set_shard(&shard("a"), new, |_| is_connected);
            assert_eq!(
                (state.entries == shard("a"), state.unwritten.len()),
                (is_restored, usize::from(is_restored))
            );
        }
    }

    #[test]
    fn legacy_cluster_is_imported_until_it_is_replaced() {
        let mut state = RegistryState::default();
        state.set_shard(&Entries::new(), Some(&shard("a")), |_| false);
        state.set_legacy([("edge".to_owned(), "patched".to_owned())].into());
        assert_eq!((&state.entries, &state.unwritten[&edge()]), (&shard("patched"), &vec![Edit::Import]));
        state.edit(&edge(), Edit::Replace("rebuilt".to_owned()));
        state.set_shard(&shard("a"), Some(&shard("patched")), |_| false);
        let Entry { cluster, replaced, .. } = &state.entries[&edge()];
        assert_eq!((cluster.as_deref(), replaced.as_deref()), (Some("rebuilt"), Some("patched")));
    }
}
