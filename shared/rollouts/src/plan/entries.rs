//! The beginning and the end of an entry, and its rollback.

use std::collections::BTreeSet;

use jiff::SignedDuration;

use super::{Action, Cluster, Edit, Member, Orphan, Step, Steps};
use crate::record::{At, Change, Entry, Mode, Next, Phase, State};
use crate::spec::Spec;
use crate::status;

/// A sync that a pin has caused counts for `maxParallel` at most this long, so that a stuck one leaves no cluster unheld.
const PIN_SYNC_TIME: SignedDuration = SignedDuration::from_mins(1);
/// The Applications of a new cluster are made one by one, within this time.
const JOINING_TIME: SignedDuration = SignedDuration::from_mins(1);
/// The entry of a deleted Application is kept for this long.
const ORPHAN_TIME: SignedDuration = SignedDuration::from_hours(24);

impl<'a> Step<'a> {
    /// Gives each selected Application an entry.
    pub(super) fn hold_new(&self, steps: &mut Steps) {
        let is_new = |member: &&Member<'a>| {
            !member.application.original.is_hydrated() && member.entry.is_none_or(|entry| !self.holds(entry))
        };
        if !self.clusters.iter().flat_map(|cluster| &cluster.members).any(|member| is_new(&member)) {
            return;
        }
        // Otherwise a new Application probably has the edit that waits or was rejected, too.
        let is_rejected = self.state.change.as_ref().is_some_and(Change::is_rejected);
        let are_specs_accepted = (!is_rejected || self.all_held().next().is_some())
            && self.all_held().all(|(it, entry)| {
                let original = &it.application.original;
                original.is_pinned_as(&entry.accepted)
                    || original.without_automated_sync().is_pinned_as(&entry.accepted)
            });
        let accepted = self.all_held().map(|(_, entry)| &entry.accepted);
        let proven: BTreeSet<_> = accepted.filter(|it| it.is_automated()).map(Spec::sources).collect();
        let policy = self.rollout.and_then(|rollout| rollout.policy.as_ref().ok());
        let busy = self.clusters.iter().filter(|cluster| self.syncs_after_pin(cluster)).count();
        let mut room = policy.and_then(|it| it.max_parallel).unwrap_or(usize::MAX).saturating_sub(busy);
        for cluster in &self.clusters {
            let new = || cluster.members.iter().filter(is_new);
            if cluster.is_available()
                && new().any(|it| it.application.status.syncs_when_pinned(&it.application.original))
            {
                let Some(left) = room.checked_sub(1) else { continue };
                room = left;
            }
            // A cluster that joins gets what the fleet has. A workload that is new to the fleet is a change.
            let is_joining = self
                .held(cluster)
                .all(|(it, _)| self.now.duration_since(it.application.created()) < JOINING_TIME);
            steps.edits.extend(new().map(|member| {
                let is_proven = is_joining || proven.contains(&member.application.original.sources());
                member.set(self.new_entry(member, are_specs_accepted && is_proven))
            }));
        }
    }

    fn syncs_after_pin(&self, cluster: &Cluster<'a>) -> bool {
        self.held(cluster).any(|(member, entry)| {
            let status = &member.application.status;
            self.now.duration_since(entry.since) < PIN_SYNC_TIME
                && status.syncs_when_pinned(entry.pinned())
                && !status.is_done_with(entry.pinned())
        })
    }

    fn new_entry(&self, member: &Member<'a>, is_accepted: bool) -> Entry {
        let original = &member.application.original;
        let of_original = || match original.pinned(&self.state.revisions) {
            Some(pinned) if is_accepted => pinned,
            Some(pinned) => pinned.without_automated_sync(),
            None => original.without_automated_sync(),
        };
        let (accepted, is_reported) = self.known(member).unwrap_or_else(|| (of_original(), false));
        let mut entry = Entry { is_reported, ..Entry::new(self.name, accepted, self.now) };
        let former = self.snapshot.records.entries.get(member.agent).and_then(|it| it.get(member.key));
        entry.version = former.map_or(1, |former| former.version.saturating_add(1));
        // A new Application joins the change in progress. After a rejection, it is no reason to try the same commit again.
        let joins = |it: &&Change| it.is_rejected() || (it.is_in_progress() && is_accepted);
        let change = self.state.change.as_ref().filter(joins);
        entry.next = change.and_then(|change| Some(Next::new(change, original.pinned(&change.revisions)?)));
        entry
    }

    /// The spec that a moved Application has had, or that the cluster has deployed. The status of a moved or cloned Application is
    /// that of another cluster, perhaps of a canary. Also returns [`Entry::is_reported`].
    fn known(&self, member: &Member<'a>) -> Option<(Spec, bool)> {
        let others = self.snapshot.records.entries.iter().filter(|(agent, _)| *agent != member.agent);
        if let Some(moved) = others.filter_map(|(_, it)| it.get(member.key)).max_by_key(|it| it.since) {
            return self.holds(moved).then(|| (moved.accepted.clone(), moved.is_reported));
        }
        let application = member.application;
        if !application.status.is_later_than(application.created()) {
            return None;
        }
        status::deployed(&application.object, &application.original).map(|deployed| (deployed, true))
    }

    /// Keeps the entries of deleted Applications for a while: one that is made again must not begin with a change that waits, or was
    /// rejected. A principal with wrong options also takes Applications for deleted.
    pub(super) fn keep_orphans(&self, is_over: bool, steps: &mut Steps) {
        for &Orphan { agent, key, entry, is_replaced } in &self.orphans {
            let gone = entry.gone.unwrap_or(self.now);
            let is_kept = entry.is_held()
                && !(is_over || is_replaced || self.state.mode == Mode::Released)
                && self.now.duration_since(gone) < ORPHAN_TIME;
            let next = entry.edited(self.now, |entry| {
                entry.gone = Some(gone);
                entry.at = At::Pinned;
                match &self.state.change {
                    Some(change) if change.phase == Phase::Accepted => entry.accept(change),
                    Some(change) if change.phase == Phase::RolledBack => {
                        entry.withdraw();
                    }
                    Some(_) | None => {}
                }
            });
            if !is_kept || next != *entry {
                steps.edits.push(Edit {
                    agent: agent.clone(),
                    key: key.to_owned(),
                    entry: is_kept.then_some(next),
                });
            }
        }
    }

    /// The held Applications, also those that the rollout does not select.
    fn everything_held(&self) -> impl Iterator<Item = (&Member<'a>, &'a Entry)> {
        self.all_held().chain(self.unselected.iter().filter_map(|member| Some((member, member.entry?))))
    }

    pub(super) fn release(&self, steps: &mut Steps) {
        for held in self.everything_held() {
            self.let_go(held, steps);
        }
    }

    pub(super) fn release_unselected(&self, steps: &mut Steps) {
        for member in &self.unselected {
            if let Some(entry) = member.entry {
                self.let_go((member, entry), steps);
            }
        }
        steps.state =
            steps.edits.is_empty().then(|| State { releases_unselected: false, ..self.state.clone() });
    }

    /// If another rollout selects the Application, that takes it over, and the cluster keeps its spec.
    fn let_go(&self, held: (&Member<'a>, &Entry), steps: &mut Steps) {
        let heir =
            self.snapshot.records.selecting(&held.0.application.object, None).filter(|it| *it != self.name);
        self.edit(held, steps, |entry| match heir {
            Some(heir) => {
                entry.rollout = heir.to_owned();
                entry.at = At::Pinned;
                entry.next = None;
            }
            None => {
                entry.at = At::Released;
                entry.trial = None;
                entry.next = None;
            }
        });
    }

    pub(super) fn roll_back(&self, steps: &mut Steps) {
        let Some(change) = self.state.change.as_ref().filter(|it| it.phase == Phase::RolledBack) else {
            return;
        };
        for (member, entry) in self.everything_held() {
            // A person's sync may have given a scout the rejected commit again.
            let may_have_it =
                entry.at == At::Scout || (entry.at == At::Preview && entry.since < change.since);
            self.edit((member, entry), steps, |entry| {
                if entry.withdraw() || may_have_it {
                    entry.at = At::Pinned;
                }
            });
            if entry.trial.is_none()
                && let Some((started, _)) = member.application.status.outdated_sync(&entry.accepted)
            {
                steps.requests.push(member.request(started, Action::Terminate));
            }
        }
    }
}
