//! The beginning and the end of an entry, and the effects that stored decisions have on it.

use std::collections::{BTreeSet, HashMap};

use jiff::SignedDuration;
use tiphys_model::AgentName;
use tiphys_model::object::ObjectExt as _;

use super::members::{Cluster, Held, Member, Orphan};
use super::{Edit, Planner, Records};
use crate::pinning::{Digest, Spec};
use crate::readiness::deployments;
use crate::rollout_pin::Purpose;
use crate::rollouts::record::{At, Change, Entry, Mode, Newcomer, Next, Phase, State};

/// A sync that a pin has caused counts for `maxParallel` at most this long, so that a stuck one leaves no cluster unheld.
const PIN_SYNC_TIME: SignedDuration = SignedDuration::from_mins(1);
/// The Applications of a new cluster are made one by one, within this time.
const JOINING_TIME: SignedDuration = SignedDuration::from_mins(1);
/// The entry of a deleted Application is kept for this long.
const ORPHAN_TIME: SignedDuration = SignedDuration::from_hours(24);

/// Carries out in one entry the decisions that the rollout's state has: acceptance, hotfix, rollback and going back. Repeating it
/// changes nothing. `original` is `None` if the Application is deleted.
fn settle(entry: &mut Entry, state: &State, original: Option<&Spec>) {
    let Some(change) = &state.change else { return };
    if change.phase == Phase::Accepted {
        let lacks_change = entry.next_of(change).is_some() || entry.late.is_some();
        entry.accept(change);
        if let Some(hotfix) = &change.hotfix {
            entry.catch_up();
            // A cluster that has been given the change as a step may still wait for a dependency.
            if lacks_change || (entry.at == At::Pinned && entry.since < hotfix.time) {
                entry.purpose = Some(Purpose::Hotfix);
            }
        }
    }
    for undone in state.undone() {
        let before = entry.newest_accepted().clone();
        entry.undo(undone, original);
        // The user's no is about this spec, so later commits are compared with it.
        if *entry.newest_accepted() != before && change.is_rejected() && entry.next_of(change).is_none() {
            entry.next = Some(Next::new(change, before));
        }
    }
    if change.phase == Phase::RolledBack {
        let has_change = entry.next_of(change).is_some_and(|next| next.is_given);
        let is_withdrawn = (has_change || !entry.is_catching_up()) && entry.withdraw();
        // A user's sync may have given a scout the rejected commit again.
        let may_have_it = entry.at == At::Scout || (entry.at == At::Preview && entry.since < change.since);
        if entry.at == At::Scout {
            entry.mark_as_rollback();
        }
        if is_withdrawn || may_have_it {
            entry.at = At::Pinned;
        }
    }
}

fn settle_held(held: &mut Held<'_>, state: &State) {
    settle(&mut held.entry, state, Some(&held.application.original));
    // A rollback replaces whatever the scout has followed its branches to.
    if held.stored.at == At::Scout && held.entry.at == At::Pinned {
        held.entry.replaces = held.application.followed();
    }
}

/// The facts about the held Applications from which new ones get their first spec.
struct Precedents<'b> {
    /// True if no original has an edit that waits or was rejected. Otherwise a new Application probably has that edit, too.
    are_originals_accepted: bool,
    /// True if no original has an edit that is newer than the change in progress.
    are_originals_captured: bool,
    /// The sources that some cluster deploys with automated sync.
    proven: BTreeSet<Digest>,
    /// The sets of files that some cluster reads, and that the accepted commits therefore have.
    existing_files: BTreeSet<Digest>,
    /// For each original spec, an entry that has accepted a change of it.
    twins: HashMap<&'b Spec, &'b Entry>,
}

impl<'a> Planner<'a> {
    /// Applies [`settle`] to all held Applications, also to those that the rollout does not select.
    pub(super) fn settle_entries(&mut self) {
        let selected = self.clusters.iter_mut().flat_map(|cluster| &mut cluster.held);
        for held in selected {
            settle_held(held, self.state);
        }
        // An Application that is not selected stays as it is, so it can go back, but gets nothing new.
        if self.phase() == Some(Phase::RolledBack) {
            for held in &mut self.unselected {
                settle_held(held, self.state);
            }
        }
    }

    /// Gives each selected Application an entry.
    pub(super) fn hold_new(&mut self) {
        if self.clusters.iter().all(|cluster| cluster.new.is_empty()) {
            return;
        }
        let precedents = self.precedents();
        let limit = self.policy.map_or(usize::MAX, |policy| policy.max_parallel(self.clusters.len()));
        let busy = self.clusters.iter().filter(|cluster| self.syncs_after_pin(cluster)).count();
        let mut room = limit.saturating_sub(busy);

        let mut edits = Vec::new();
        for cluster in &self.clusters {
            let new = || cluster.new.iter().filter(|member| !member.application.original.is_hydrated());
            let will_sync = new().any(|it| it.application.status.syncs_when_pinned(&it.application.original));
            if cluster.is_available() && will_sync {
                let Some(left) = room.checked_sub(1) else { continue };
                room = left;
            }
            // A cluster that joins gets the fleet's workloads. A workload that is new to the fleet is a change.
            let is_young = |held: &Held<'_>| {
                self.now.duration_since(held.application.created()) < JOINING_TIME && !held.stored.is_reported
            };
            let kind = if cluster.held.iter().all(is_young) { Newcomer::Cluster } else { Newcomer::Workload };
            for member in new() {
                let entry = self.new_entry(member, &precedents, kind);
                edits.push(Edit {
                    agent: member.agent.clone(),
                    key: member.key.to_owned(),
                    entry: Some(entry),
                });
            }
        }
        self.edits.append(&mut edits);
    }

    fn precedents(&self) -> Precedents<'_> {
        let change = self.state.change.as_ref();
        let is_accepted = |held: &Held<'_>| {
            let original = &held.application.original;
            let accepted = held.entry.newest_accepted();
            original.is_pinned_as(accepted) || original.without_automated_sync().is_pinned_as(accepted)
        };
        let is_captured = |held: &Held<'_>| {
            let next = change.and_then(|change| held.entry.next_of(change));
            next.is_none_or(|next| held.application.original.is_pinned_as(&next.spec))
        };
        // Without any held Application, nothing shows whether the originals still have a rejected edit.
        let is_unknown = change.is_some_and(Change::is_rejected) && self.held().next().is_none();
        let accepted = self.held().map(|held| held.entry.newest_accepted());
        let established = self.held().filter(|held| held.entry.newcomer.is_none());
        let twins = self.held().filter(|held| !held.entry.formers.is_empty() && !held.entry.is_reported);
        Precedents {
            are_originals_accepted: !is_unknown && self.held().all(is_accepted),
            are_originals_captured: self.held().all(is_captured),
            proven: accepted.filter(|spec| spec.is_automated()).map(Spec::sources).collect(),
            existing_files: established.map(|held| held.entry.newest_accepted().files()).collect(),
            twins: twins.map(|held| (&held.application.original, &held.entry)).collect(),
        }
    }

    fn syncs_after_pin(&self, cluster: &Cluster<'a>) -> bool {
        cluster.held.iter().any(|held| {
            let status = &held.application.status;
            let pinned = held.stored.pinned();
            self.now.duration_since(held.stored.since) < PIN_SYNC_TIME
                && status.syncs_when_pinned(pinned)
                && !status.is_done_with(pinned)
        })
    }

    /// Returns true if one of the rollout's Applications on this cluster is being deleted, or is gone.
    fn has_deleted_application(&self, agent: &AgentName) -> bool {
        let is_deleted =
            |key| self.snapshot.applications.get(key).is_none_or(|(_, it)| it.object.is_deleting());
        let entries = self.snapshot.records.entries.get(agent);
        entries.is_some_and(|entries| {
            entries.iter().any(|(key, entry)| entry.rollout == self.name && is_deleted(key))
        })
    }

    /// Returns the first entry of an Application.
    fn new_entry(&self, member: &Member<'a>, precedents: &Precedents<'_>, kind: Newcomer) -> Entry {
        let original = &member.application.original;
        let is_known = match kind {
            Newcomer::Cluster
                if !original.tolerates_missing_files() && !self.has_deleted_application(member.agent) =>
            {
                true
            }
            // Its own files may be newer than the accepted commit. It would then deploy defaults, or nothing after a rename.
            Newcomer::Cluster => !original.floats() || precedents.existing_files.contains(&original.files()),
            Newcomer::Workload => precedents.proven.contains(&original.sources()),
        };
        let twin = if is_known { precedents.twins.get(original) } else { None };
        let mut entry = match (self.deployed_entry(member), twin) {
            (Some(deployed), _) => deployed,
            (None, Some(twin)) => Entry {
                formers: twin.formers.clone(),
                ..Entry::new(self.name, twin.newest_accepted().clone(), self.now)
            },
            (None, None) => match original.pinned(&self.state.revisions) {
                Some(pinned) if is_known && precedents.are_originals_accepted => {
                    Entry::new(self.name, pinned, self.now)
                }
                pinned => {
                    let stand_in = pinned.as_ref().unwrap_or(original).without_automated_sync();
                    Entry { newcomer: Some(kind), ..Entry::new(self.name, stand_in, self.now) }
                }
            },
        };
        let released = self.snapshot.records.entries.get(member.agent).and_then(|it| it.get(member.key));
        entry.version = released.map_or(1, |released| released.version.saturating_add(1));

        // A new Application joins the change in progress. After a rejection, it is no reason to try the same commit again.
        let may_join = is_known && precedents.are_originals_captured;
        let joins = |change: &&Change| change.is_rejected() || (change.is_in_progress() && may_join);
        let change = self.state.change.as_ref().filter(joins);
        entry.next = change.and_then(|change| Some(Next::new(change, original.pinned(&change.revisions)?)));
        entry
    }

    /// Returns an entry with the spec that a moved Application has had, or that the cluster has deployed. The status of a moved or
    /// cloned Application is not used, because it is that of another cluster, perhaps of a canary.
    fn deployed_entry(&self, member: &Member<'a>) -> Option<Entry> {
        let others = self.snapshot.records.entries.iter().filter(|(agent, _)| *agent != member.agent);
        if let Some(moved) = others.filter_map(|(_, it)| it.get(member.key)).max_by_key(|it| it.since) {
            return (moved.is_held() && moved.rollout == self.name).then(|| Entry {
                is_reported: moved.is_reported,
                newcomer: moved.newcomer,
                late: moved.late.clone(),
                formers: moved.formers.clone(),
                ..Entry::new(self.name, moved.accepted.clone(), self.now)
            });
        }
        let application = member.application;
        if !application.status.is_later_than(application.created()) {
            return None;
        }
        let deployed = deployments::deployed(&application.object, &application.original)?;
        // A Synced Application is pinned to the compared commit, which is later than its last sync if that had the same manifests.
        let replaces = if application.status.is_synced(&deployed) {
            application.followed_before_comparison()
        } else {
            None
        };
        Some(Entry {
            is_reported: true,
            purpose: Some(Purpose::Stay),
            replaces,
            ..Entry::new(self.name, deployed, self.now)
        })
    }

    /// Keeps the entries of deleted Applications for a while: one that is made again must not begin with a change that waits, or was
    /// rejected. A principal with wrong options also takes Applications for deleted.
    pub(super) fn keep_orphans(&mut self, is_over: bool) {
        for &Orphan { agent, key, entry, is_replaced } in &self.orphans {
            let gone = entry.gone.unwrap_or(self.now);
            let is_kept = entry.is_held()
                && !(is_over || is_replaced || self.state.mode == Mode::Released)
                && self.now.duration_since(gone) < ORPHAN_TIME;
            let mut next = Entry { gone: Some(gone), at: At::Pinned, ..entry.clone() };
            settle(&mut next, self.state, None);
            if !is_kept || next != *entry {
                let entry = is_kept.then(|| entry.followed_by(next, self.now));
                self.edits.push(Edit { agent: agent.clone(), key: key.to_owned(), entry });
            }
        }
    }

    pub(super) fn release(&mut self) {
        let selected = self.clusters.iter_mut().flat_map(|cluster| &mut cluster.held);
        for held in selected.chain(&mut self.unselected) {
            let_go(held, self.snapshot.records);
        }
    }

    pub(super) fn release_unselected(&mut self) {
        for held in &mut self.unselected {
            let_go(held, self.snapshot.records);
        }
        self.next.releases_unselected = !self.unselected.is_empty();
    }
}

/// Ends the hold on an Application. If another rollout selects it, that takes it over, and the cluster keeps its spec.
fn let_go(held: &mut Held<'_>, records: &Records) {
    let entry = &mut held.entry;
    match records.selecting(&held.application.object, None).filter(|heir| *heir != entry.rollout) {
        Some(heir) => {
            entry.rollout = heir.to_owned();
            entry.at = At::Pinned;
        }
        None => {
            entry.at = At::Released;
            entry.trial = None;
        }
    }
    entry.next = None;
    entry.skipped = None;
    entry.late = None;
    entry.formers = Vec::new();
}
