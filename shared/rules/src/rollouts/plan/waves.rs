//! Takes an open change through the waves: opens each, gives the change to its clusters, and decides it.

use jiff::SignedDuration;
use tiphys_model::event::random_uuid;

use super::members::{Cluster, Held};
use super::poll::{Limit, Observations, Poll, Role};
use super::{Planner, RolloutMemory};
use crate::rollouts::policy::{Policy, Wave};
use crate::rollouts::record::{At, Blocker, Change, Phase, Proposal};

/// A wave is passed over if all its clusters are offline after it has been open for this long. Agents reconnect within this time.
const PASS_OVER_AFTER: SignedDuration = SignedDuration::from_secs(15);
/// The planner notes in the entries that Applications were Synced once the open wave is this old. Fast waves need no such writes.
const NOTE_SYNCED_AFTER: SignedDuration = SignedDuration::from_secs(10);
/// The most such notes in one plan, so that they do not delay the next wave.
const MAX_NOTES: usize = 2;

/// The state of the open wave. The first that applies counts.
enum Outlook {
    /// The no votes end the change, for this reason.
    Rejected(String),
    /// The evidence of this wave or an earlier one is lacking, or clusters are still queued.
    Limited(Limit),
    /// The wave has no cluster to ask, and some are paused. A pause is a deployment window, so the later waves wait.
    Paused,
    /// The wave has no cluster to ask, because all are offline. Unless it is the first, it is passed over soon.
    Offline,
    /// Enough clusters are healthy, but not for the whole soak time yet.
    Soaking,
    /// The clusters agree, but these approvers have not voted.
    Unapproved(String),
    Passed,
    PassedOver,
}

/// The reason for which a newer commit need not wait for the open change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stuck {
    /// The first wave is open, and the change looks broken there, so the newer commit may be its fix.
    Unhealthy,
    /// The open wave is paused, which must not freeze the waves before it.
    Paused,
    /// Too many clusters cannot vote any more, because Applications have left with a part of the change, as in a rename.
    Incomplete,
}

impl<'a> Planner<'a> {
    pub(super) fn run_waves(&mut self, policy: &Policy, change: &Change, memory: &mut RolloutMemory) {
        if self.take_hotfix(change) {
            return self.next.accept(self.now);
        }
        let is_due = |(index, wave): &(usize, &Wave)| {
            let is_passed = change.proposal_of(&wave.name).is_some_and(|it| it.is_passed);
            !is_passed && self.in_wave(*index).next().is_some()
        };
        let Some((open, wave)) = policy.waves.iter().enumerate().find(is_due) else {
            return self.next.accept(self.now);
        };

        let mut next = change.clone();
        if self.lacks_change(open, change) {
            // The wave's records were restored, or all its clusters are new. The change is captured anew, perhaps with other
            // content, so approvals that name the old number must not count.
            next.phase = Phase::Capturing;
            next.number = change.number.saturating_add(1);
            next.id = random_uuid();
            next.proposals = Vec::new();
        } else if let Some(proposal) = change.proposal().filter(|proposal| proposal.wave == wave.name) {
            let poll = self.poll_change(change, &memory.observations);
            let mut stuck = None;
            match self.doubt(&memory.observations) {
                Some(doubt) => self.notes.waiting_for = Some(doubt.to_owned()),
                None => {
                    let admission = self.admit(&poll, Some(open));
                    let outlook = self.outlook(&poll, open, wave, proposal, admission.limit);
                    stuck = self.stuck(change, &poll, &outlook, open, &memory.observations);
                    self.decide(policy, &poll, open, outlook, &mut next);
                    self.give(change, &admission.clusters);
                }
            }
            self.pin_those_with_the_change(change, &poll);
            self.look_ahead(&mut next, stuck, memory);
            if self.now.duration_since(proposal.since) >= NOTE_SYNCED_AFTER {
                self.note_synced(change, &memory.observations);
            }
        } else {
            next.proposals.retain(|proposal| proposal.is_passed);
            next.proposals.push(Proposal::new(&wave.name, self.now));
        }
        self.next.change = Some(next);
    }

    /// Returns true if the entries of a wave lack the change, so that it cannot vote. An offline cluster that has yet to get the
    /// change does not stand in for connected ones, or the wave would be passed over.
    fn lacks_change(&self, wave: usize, change: &Change) -> bool {
        let has_connected = self.in_wave(wave).any(|cluster| cluster.outage.is_none());
        let is_given = |held: &Held<'_>| held.entry.next_of(change).is_some_and(|next| next.is_given);
        let can_vote = |cluster: &Cluster<'_>| {
            let is_heard = cluster.outage.is_none() || !has_connected || cluster.held.iter().any(is_given);
            is_heard && cluster.takes_part(change)
        };
        !self.in_wave(wave).any(can_vote)
    }

    fn in_wave(&self, index: usize) -> impl Iterator<Item = &Cluster<'a>> {
        self.clusters.iter().filter(move |cluster| cluster.wave == Some(index))
    }

    /// Judges the open wave. `limit` keeps queued clusters from getting the change.
    fn outlook(
        &self,
        poll: &Poll,
        open: usize,
        wave: &Wave,
        proposal: &Proposal,
        limit: Option<Limit>,
    ) -> Outlook {
        if let Some(reason) = self.rejection(poll) {
            return Outlook::Rejected(reason);
        }
        let opened = &poll.tallies[..=open];
        let own = &poll.tallies[open];
        if own.asked == 0 && self.in_wave(open).any(|cluster| cluster.is_paused) {
            return Outlook::Paused;
        }
        if let Some(lacking) = opened.iter().position(|tally| !tally.has_quorum()) {
            return Outlook::Limited(Limit::Quorum(lacking));
        }
        // Otherwise the clusters that are left would not vote in their wave.
        if opened.iter().any(|tally| tally.queued > 0 && !tally.is_overridden) {
            return Outlook::Limited(limit.unwrap_or(Limit::MaxParallel));
        }
        if own.asked == 0 && (open == 0 || self.now.duration_since(proposal.since) < PASS_OVER_AFTER) {
            return Outlook::Offline;
        }
        if own.yes < own.needed {
            return Outlook::Soaking;
        }
        let missing = missing_approvers(wave, proposal);
        if !missing.is_empty() {
            return Outlook::Unapproved(missing);
        }
        if own.asked == 0 { Outlook::PassedOver } else { Outlook::Passed }
    }

    /// Writes the outlook of the open wave into the change, or says why the wave waits.
    fn decide(&mut self, policy: &Policy, poll: &Poll, open: usize, outlook: Outlook, change: &mut Change) {
        let wave = &policy.waves[open];
        let name = &wave.name;
        let Some(proposal) = change.proposal_mut() else { return };
        proposal.blocker = self.blocker(policy, open, &outlook);
        let waiting_for = match outlook {
            Outlook::Rejected(reason) => return change.reject(reason, policy.rolls_back, self.now),
            Outlook::Passed => return proposal.pass(self.now),
            Outlook::PassedOver => {
                proposal.is_passed_over = true;
                return proposal.pass(self.now);
            }
            Outlook::Limited(limit) => {
                self.notes.blocking_wave = Some(match limit {
                    Limit::Quorum(lacking) => lacking,
                    Limit::MaxParallel => open,
                });
                self.explain(poll, limit)
            }
            Outlook::Paused => {
                format!("wave {name} is paused, and goes on when the pause in `tiphys fleet status` ends")
            }
            Outlook::Offline if open == 0 => format!("no cluster of the first wave, {name}, is connected"),
            Outlook::Offline => {
                format!("no cluster of wave {name} is connected, so it is about to be passed over")
            }
            Outlook::Soaking => {
                format!("wave {name} is healthy, and waits for its soak time of {:#}", wave.soak)
            }
            Outlook::Unapproved(missing) => format!("wave {name} waits for the approval of {missing}"),
        };

        if let Some(deadline) = policy.deadline {
            let own = &poll.tallies[open];
            let time_asked = proposal.time_asked(self.now);
            if time_asked >= deadline {
                let mut reason = format!(
                    "wave {name} reached its deadline with {} of {} needed votes",
                    own.yes, own.needed
                );
                let missing = missing_approvers(wave, proposal);
                if !missing.is_empty() {
                    reason = format!("{reason}, and no vote of {missing}");
                }
                if self.notes.blocking_wave.is_some_and(|blocking| blocking < open) {
                    reason = format!("{reason}; {waiting_for}");
                }
                return change.reject(reason, policy.rolls_back, self.now);
            }
            // The deadline stands still while the wave has nobody to ask.
            let is_asked = |(cluster, role): (&Cluster<'_>, &Role)| {
                let has_it = matches!(role, Role::Voting(_) | Role::Offline { .. });
                cluster.wave == Some(open) && has_it && !cluster.is_paused
            };
            let is_asking = own.queued > 0 || self.clusters.iter().zip(&poll.roles).any(is_asked);
            if is_asking != proposal.asked_since.is_some() {
                proposal.asked_since = is_asking.then_some(self.now);
                proposal.asked_for = time_asked;
            }
        }
        self.notes.waiting_for = Some(waiting_for);
    }

    fn blocker(&self, policy: &Policy, open: usize, outlook: &Outlook) -> Option<Blocker> {
        let if_offline = |wave: usize| {
            let is_offline = self.in_wave(wave).all(|cluster| cluster.outage.is_some());
            is_offline.then(|| Blocker::Offline(policy.waves[wave].name.clone()))
        };
        match outlook {
            Outlook::Unapproved(_) => {
                Some(Blocker::Approval(policy.waves[open].approvers.iter().cloned().collect()))
            }
            Outlook::Paused => Some(Blocker::Paused),
            Outlook::Offline if open == 0 => if_offline(open),
            Outlook::Limited(Limit::Quorum(lacking)) => if_offline(*lacking),
            Outlook::Rejected(_)
            | Outlook::Limited(Limit::MaxParallel)
            | Outlook::Offline
            | Outlook::Soaking
            | Outlook::Passed
            | Outlook::PassedOver => None,
        }
    }

    fn stuck(
        &self,
        change: &Change,
        poll: &Poll,
        outlook: &Outlook,
        open: usize,
        observations: &Observations,
    ) -> Option<Stuck> {
        let timeout = self.health_timeout();
        let is_unhealthy = |held: &Held<'_>| observations.of(held).is_some_and(|it| it.looks_broken(timeout));
        let has_unhealthy_canary = self.in_wave(0).flat_map(|cluster| &cluster.held).any(is_unhealthy);
        match outlook {
            Outlook::Limited(Limit::Quorum(0)) if open == 0 && has_unhealthy_canary => Some(Stuck::Unhealthy),
            Outlook::Limited(_) if self.is_incomplete(change, poll) => Some(Stuck::Incomplete),
            Outlook::Paused if open > 0 => Some(Stuck::Paused),
            Outlook::Rejected(_)
            | Outlook::Limited(_)
            | Outlook::Paused
            | Outlook::Offline
            | Outlook::Soaking
            | Outlook::Unapproved(_)
            | Outlook::Passed
            | Outlook::PassedOver => None,
        }
    }

    /// Gives the change to the clusters with these indexes.
    fn give(&mut self, change: &Change, clusters: &[usize]) {
        for &index in clusters {
            for held in &mut self.clusters[index].held {
                held.entry.give(change);
                held.entry.at = At::Pinned;
            }
        }
    }

    /// Pins to the change the clusters that have it without being admitted: scouts that have followed the branches to it, and
    /// clusters that have got a new Application since they were admitted.
    fn pin_those_with_the_change(&mut self, change: &Change, poll: &Poll) {
        for (cluster, role) in self.clusters.iter_mut().zip(&poll.roles) {
            let has_followed =
                cluster.wave == Some(0) && cluster.held.iter().any(|held| held.entry.at == At::Scout);
            let has_it = has_followed || matches!(role, Role::Voting(_) | Role::Offline { .. });
            for held in &mut cluster.held {
                if has_it {
                    held.entry.give(change);
                }
                if held.entry.at == At::Scout {
                    held.entry.at = At::Pinned;
                }
            }
        }
    }

    /// Notes in a few entries that their Applications have been Synced at the change, if nothing else has to be written.
    fn note_synced(&mut self, change: &Change, observations: &Observations) {
        if self.has_edits() {
            return;
        }
        let all = self.clusters.iter_mut().flat_map(|cluster| &mut cluster.held);
        let unnoted = all.filter_map(|held| {
            let evidence = observations.of(held).filter(|evidence| evidence.was_synced)?;
            let next = held.entry.next.as_mut().filter(|next| next.change == change.id)?;
            (next.is_given && !next.was_synced && next.spec == evidence.spec).then_some(next)
        });
        for next in unnoted.take(MAX_NOTES) {
            next.was_synced = true;
        }
    }
}

/// Lists the wave's approvers that have not voted. The text is empty if all have.
fn missing_approvers(wave: &Wave, proposal: &Proposal) -> String {
    let missing = wave.approvers.iter().filter(|approver| !proposal.approvals.contains_key(*approver));
    tiphys_model::text::joined(missing, "")
}
