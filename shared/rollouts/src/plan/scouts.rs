//! Between changes: gives all clusters the accepted change, and lets scouts follow the branches.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use tiphys_core::model::AgentName;

use super::{Cluster, Step, Steps};
use crate::record::{At, Phase};
use crate::spec::Revisions;

/// Another cluster takes over from a scout that is disconnected or paused for this long.
const TAKEOVER: SignedDuration = SignedDuration::from_mins(1);
/// A status may be from before the trial for this long after a rollback.
const MIN_ROLLBACK_TIME: SignedDuration = SignedDuration::from_secs(5);
/// After this time a scout looks for the next commit, even if its rollback is stuck.
const MAX_ROLLBACK_TIME: SignedDuration = SignedDuration::from_mins(5);
/// A scout that cannot render its manifests for this long is reported. Git is often away for a moment.
const MAX_BLIND_TIME: SignedDuration = SignedDuration::from_mins(2);

#[derive(Debug, Default)]
pub(super) struct Memory {
    unavailable_since: BTreeMap<AgentName, Timestamp>,
    blind_since: Option<Timestamp>,
}

impl<'a> Step<'a> {
    pub(super) fn rest(&self, memory: &mut Memory, steps: &mut Steps) {
        // Two edits of one entry would undo each other.
        let edited: BTreeSet<_> = steps.edits.iter().map(|edit| edit.agent.clone()).collect();
        let scouts = self.choose_scouts(memory);
        let accepted = self.state.change.as_ref().filter(|change| change.phase == Phase::Accepted);
        let mut clusters: Vec<_> = self.clusters.iter().filter(|it| !edited.contains(it.name)).collect();
        clusters.sort_by_key(|cluster| (!cluster.is_available(), cluster.wave.is_none(), cluster.wave));
        for cluster in clusters {
            let at = match self.phase() {
                _ if !scouts.contains(cluster.name) => At::Pinned,
                Some(Phase::RolledBack) if self.is_rolled_back(cluster) => At::Preview,
                Some(Phase::RolledBack) => At::Pinned,
                // The capture may be that of the commit which was rolled back.
                Some(Phase::Capturing) => At::Preview,
                Some(Phase::Open | Phase::Accepted | Phase::Rejected) | None => At::Scout,
            };
            for (member, entry) in self.held(cluster) {
                let is_kept =
                    self.phase() == Some(Phase::Capturing) && at == At::Preview && entry.at == At::Scout;
                // The principal may have taken the cluster for connected when it gave it the change.
                let has_missed_it = self.phase() == Some(Phase::Rejected)
                    && !cluster.is_available()
                    && entry.at == At::Pinned
                    && !member.application.status.is_about(entry.pinned());
                self.edit((member, entry), steps, |entry| {
                    if has_missed_it {
                        entry.withdraw();
                    }
                    if let Some(change) = accepted {
                        entry.accept(change);
                    }
                    if !is_kept {
                        entry.at = if member.application.original.floats() { at } else { At::Pinned };
                    }
                });
            }
        }
    }

    /// While the rollout is not ready, a cluster that has left the first wave must not go on following the branches.
    pub(super) fn recall_scouts(&self, steps: &mut Steps) {
        let has_waves = self.rollout.is_some_and(|rollout| rollout.policy.is_ok());
        for cluster in self.clusters.iter().filter(|cluster| has_waves && cluster.wave != Some(0)) {
            for held in self.held(cluster) {
                self.edit(held, steps, |entry| entry.at = At::Pinned);
            }
        }
    }

    /// Clusters of the first wave that have all branches: usually one.
    fn choose_scouts(&self, memory: &mut Memory) -> BTreeSet<&'a AgentName> {
        let mut candidates = Vec::new();
        let known = std::mem::take(&mut memory.unavailable_since);
        for cluster in self.clusters.iter().filter(|cluster| cluster.wave == Some(0)) {
            let rank = match (self.is_scout(cluster), cluster.is_available()) {
                (true, true) => 0,
                (true, false) => {
                    let since = known.get(cluster.name).copied().unwrap_or(self.now);
                    memory.unavailable_since.insert(cluster.name.clone(), since);
                    if self.now.duration_since(since) < TAKEOVER { 1 } else { 3 }
                }
                (false, true) => 2,
                (false, false) => continue,
            };
            candidates.push((rank, cluster));
        }
        candidates.sort_by_key(|(rank, _)| *rank);
        let mut covered = BTreeSet::new();
        let mut covers_more = |cluster: &Cluster<'a>| {
            let before = covered.len();
            covered
                .extend(cluster.members.iter().flat_map(|it| it.application.original.branches()).flatten());
            covered.len() > before
        };
        candidates
            .into_iter()
            .filter(|(_, cluster)| covers_more(cluster))
            .map(|(_, cluster)| cluster.name)
            .collect()
    }

    /// Returns true if a scout's rollback has ended, or has taken too long. If it lost its automated sync before that, the
    /// cluster would keep the rejected change.
    fn is_rolled_back(&self, cluster: &Cluster<'a>) -> bool {
        self.held(cluster).all(|(member, entry)| {
            let age = self.now.duration_since(entry.since);
            let is_done = member.application.status.is_done_with(&entry.accepted) && age >= MIN_ROLLBACK_TIME;
            entry.at == At::Preview || (cluster.is_available() && (is_done || age >= MAX_ROLLBACK_TIME))
        })
    }

    /// True if a scout has not been able to render its manifests for long. Such a commit never becomes a change.
    pub(super) fn is_blind(&self, memory: &mut Memory) -> bool {
        let fails = self
            .all_held()
            .any(|(it, entry)| entry.at != At::Pinned && it.application.status.is_unrendered());
        memory.blind_since = fails.then(|| memory.blind_since.unwrap_or(self.now));
        memory.blind_since.is_some_and(|since| self.now.duration_since(since) >= MAX_BLIND_TIME)
    }

    /// The revisions of all branches. If two Applications disagree, the one that has looked later is right.
    ///
    /// # Errors
    /// Why some are not known.
    pub(super) fn resolve(&self) -> Result<Revisions, String> {
        let mut newest = BTreeMap::new();
        for cluster in &self.clusters {
            for (member, _) in self.held(cluster).filter(|(_, entry)| entry.at != At::Pinned) {
                let scout = cluster.name;
                if !cluster.is_available() {
                    return Err(format!("the scout {scout} is {}", cluster.absence()));
                }
                let resolved = member.application.status.resolved(&member.application.original);
                let (revisions, looked) = resolved
                    .map_err(|why| format!("the scout {scout} has no revision for {}: {why}", member.key))?;
                if revisions.iter().any(|(branch, it)| self.known_revisions().get(branch) != Some(it)) {
                    (self.snapshot.confirm)(scout, &member.application.object, &revisions).map_err(
                        |why| {
                            format!(
                                "the revision that the scout {scout} reports for {} is not confirmed: {why}",
                                member.key
                            )
                        },
                    )?;
                }
                for (branch, revision) in revisions {
                    let is_new = self.known_revisions().get(&branch) != Some(&revision);
                    let known = newest.entry(branch).or_default();
                    *known = std::cmp::max(std::mem::take(known), (looked, is_new, revision));
                }
            }
        }
        Ok(newest.into_iter().map(|(branch, (_, _, revision))| (branch, revision)).collect())
    }

    fn known_revisions(&self) -> &Revisions {
        self.state.change.as_ref().map_or(&self.state.revisions, |change| &change.revisions)
    }
}
