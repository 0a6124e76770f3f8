//! Gives a change to the clusters of the opened waves, and counts their votes.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use tiphys_core::model::AgentName;
use tiphys_core::model::event::random_uuid;

use super::{Action, Cluster, Step, Steps};
use crate::policy::{Policy, Wave};
use crate::record::{At, Change, Phase, Proposal, State};
use crate::report::Vote;
use crate::status::Verdict;

/// After a restart, agents reconnect within this time. Before that, the first few would be a quorum.
const WARM_UP: SignedDuration = SignedDuration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Memory {
    change: String,
    /// When this process has found the change in progress. `None` if it has begun it.
    found: Option<Timestamp>,
    /// Each cluster's last vote, the age at which it counts, and the time since which it has been the same.
    votes: BTreeMap<AgentName, (Vote, SignedDuration, Timestamp)>,
}

impl Memory {
    pub(super) fn begin(&mut self, change: &Change) {
        *self = Self { change: change.id.clone(), ..Self::default() };
    }
}

/// The votes of the clusters that have been given the change.
pub(super) type Votes = BTreeMap<AgentName, Ballot>;

pub(super) struct Ballot {
    pub(super) verdict: Verdict,
    /// Time until it counts.
    pub(super) soak_left: SignedDuration,
}

impl Ballot {
    pub(super) fn counted(&self) -> Vote {
        if self.soak_left.is_positive() { Vote::Wait } else { self.verdict.vote }
    }
}

#[derive(Default)]
pub(super) struct Tally {
    pub(super) asked: usize,
    pub(super) needed: usize,
    yes: usize,
    no: usize,
    /// Including those that do not count yet.
    failing: usize,
    /// Number of asked clusters that wait for a place under `maxParallel`.
    queued: usize,
}

impl Tally {
    fn tolerates(&self, no: usize) -> bool {
        no <= self.asked - self.needed
    }
}

impl<'a> Step<'a> {
    pub(super) fn votes(&self, memory: &mut Memory) -> Votes {
        let Some(change) = self.state.change.as_ref().filter(|it| it.phase != Phase::Accepted) else {
            return Votes::new();
        };
        if memory.change != change.id {
            *memory = Memory { change: change.id.clone(), found: Some(self.now), votes: BTreeMap::new() };
        }
        let policy = self.rollout.and_then(|rollout| rollout.policy.as_ref().ok());
        let known = std::mem::take(&mut memory.votes);
        let mut votes = Votes::new();
        let missing = self.missing(change);
        for cluster in &self.clusters {
            let Some(mut verdict) = self.verdict(cluster, change) else { continue };
            if verdict.vote == Vote::Yes
                && let Some(key) = missing.get(cluster.name)
            {
                verdict =
                    Verdict::new(Vote::Wait, format!("{key} has the change, and is deleted or not selected"));
            }
            let same = known
                .get(cluster.name)
                .filter(|(vote, min_age, _)| *vote == verdict.vote && *min_age >= verdict.min_age);
            let since = same.map_or(self.now, |(.., since)| *since);
            memory.votes.insert(cluster.name.clone(), (verdict.vote, verdict.min_age, since));
            let soak =
                policy.zip(cluster.wave).map(|(policy, wave)| policy.waves[wave].soak).unwrap_or_default();
            let soak_left = soak.max(verdict.min_age).saturating_sub(self.now.duration_since(since));
            votes.insert(cluster.name.clone(), Ballot { verdict, soak_left });
        }
        votes
    }

    /// Applications that have left the rollout with a part of the change. Their clusters' others must not vote for them.
    fn missing(&self, change: &Change) -> BTreeMap<&'a AgentName, &'a str> {
        let unselected = self.unselected.iter().filter_map(|it| Some((it.agent, it.key, it.entry?)));
        let all = unselected.chain(self.orphans.iter().map(|it| (it.agent, it.key, it.entry)));
        all.filter(|(.., entry)| entry.next_of(change).is_some_and(|next| next.spec != entry.accepted))
            .map(|(agent, key, _)| (agent, key))
            .collect()
    }

    /// `None` if the cluster has not been given the change.
    fn verdict(&self, cluster: &Cluster<'a>, change: &Change) -> Option<Verdict> {
        let parts: Vec<_> =
            self.held(cluster).filter_map(|(it, entry)| Some((it, entry, entry.next_of(change)?))).collect();
        if !parts.iter().any(|(.., next)| next.is_given) {
            return None;
        }
        // The change may be the cause, and the stored status may be from before its effect.
        if let Some(outage) = cluster.outage() {
            return Some(Verdict::new(Vote::Wait, outage));
        }
        let verdicts = parts.iter().map(|(member, entry, next)| {
            // After a rejection, the scout follows the branch again.
            let spec = if entry.at == At::Scout { &member.application.original } else { &next.spec };
            let mut verdict = member.application.status.vote(spec, next.overruled.as_deref());
            if parts.len() > 1 && verdict.vote != Vote::Yes {
                verdict.reason = format!(
                    "{}: {}",
                    member.application.object.metadata.name.as_deref().unwrap_or_default(),
                    verdict.reason
                );
            }
            verdict
        });
        // A no counts as soon as one Application's does, a yes when all do.
        let weight = |it: &Verdict| (it.vote, if it.vote == Vote::No { -it.min_age } else { it.min_age });
        let verdict = verdicts.max_by_key(weight)?;
        Some(if cluster.is_paused && verdict.vote == Vote::Wait {
            Verdict::new(Vote::Wait, "paused")
        } else {
            verdict
        })
    }

    /// False for a cluster whose entries are younger than the change. It gets the next one.
    pub(super) fn takes_part(&self, cluster: &Cluster<'a>, change: &Change) -> bool {
        self.held(cluster).any(|(_, entry)| entry.next_of(change).is_some())
    }

    fn in_wave(&self, index: usize) -> impl Iterator<Item = &Cluster<'a>> {
        self.clusters.iter().filter(move |cluster| cluster.wave == Some(index))
    }

    pub(super) fn tally(&self, index: usize, wave: &Wave, change: &Change, votes: &Votes) -> Tally {
        let mut tally = Tally::default();
        for cluster in self.in_wave(index) {
            match votes.get(cluster.name) {
                Some(ballot) => {
                    tally.yes += usize::from(ballot.counted() == Vote::Yes);
                    tally.no += usize::from(ballot.counted() == Vote::No);
                    tally.failing += usize::from(ballot.verdict.vote == Vote::No);
                }
                None if cluster.is_available() && self.takes_part(cluster, change) => tally.queued += 1,
                None => continue,
            }
            tally.asked += 1;
        }
        tally.needed = (tally.asked * wave.quorum).div_ceil(100);
        tally
    }

    pub(super) fn run_waves(
        &self,
        policy: &Policy,
        change: &Change,
        votes: &Votes,
        memory: &Memory,
        steps: &mut Steps,
    ) {
        let is_passed = |wave: &Wave| change.proposal_of(&wave.name).is_some_and(|it| it.is_passed);
        let is_due =
            |(index, wave): &(usize, &Wave)| !is_passed(wave) && self.in_wave(*index).next().is_some();
        let mut next = change.clone();
        let Some((open, wave)) = policy.waves.iter().enumerate().find(is_due) else {
            next.phase = Phase::Accepted;
            next.since = self.now;
            steps.state = Some(State { revisions: change.revisions.clone(), ..self.with_change(next) });
            return;
        };
        if !self.in_wave(open).any(|cluster| self.takes_part(cluster, change)) {
            // The wave's records were restored, or all its clusters are new: the change is captured anew, and begins again.
            next.phase = Phase::Capturing;
            next.id = random_uuid();
            next.proposals = Vec::new();
        } else if change.proposal().is_none_or(|proposal| proposal.wave != wave.name) {
            next.proposals.retain(|proposal| proposal.is_passed);
            next.proposals.push(Proposal {
                id: random_uuid(),
                wave: wave.name.clone(),
                since: self.now,
                approvals: BTreeMap::new(),
                is_passed: false,
                overridden_by: None,
                asked_since: None,
                asked_for: SignedDuration::ZERO,
            });
        } else {
            let is_warm = memory.found.is_none_or(|found| self.now.duration_since(found) >= WARM_UP);
            match self.snapshot.doubt {
                Some(doubt) => steps.waiting_for = Some(doubt.to_owned()),
                None if is_warm => self.decide(policy, open, &mut next, votes),
                None => {}
            }
            self.give(policy, open, change, votes, steps);
        }
        steps.state = (next != *change).then(|| self.with_change(next));
    }

    /// True unless a person has passed the wave in spite of its votes.
    fn counts(change: &Change, wave: &Wave) -> bool {
        change.proposal_of(&wave.name).is_some_and(|proposal| proposal.overridden_by.is_none())
    }

    fn decide(&self, policy: &Policy, open: usize, change: &mut Change, votes: &Votes) {
        let opened =
            policy.waves.iter().enumerate().take(open + 1).filter(|(_, wave)| Self::counts(change, wave));
        let tallies: Vec<_> =
            opened.map(|(index, wave)| (index, wave, self.tally(index, wave, change, votes))).collect();
        let Some((_, wave, own)) = tallies.last() else { return };
        let example = |index: Option<usize>| {
            let clusters = self.clusters.iter().filter(|cluster| index.is_none() || cluster.wave == index);
            let mut ballots = clusters.filter_map(|cluster| Some((cluster.name, votes.get(cluster.name)?)));
            let failed = ballots.find(|(_, ballot)| ballot.counted() == Vote::No);
            failed.map(|(agent, ballot)| format!("; {agent}: {}", ballot.verdict.reason)).unwrap_or_default()
        };
        let all_no: usize = tallies.iter().map(|(.., tally)| tally.no).sum();
        let is_asking =
            self.in_wave(open).any(|it| !it.is_paused && votes.contains_key(it.name)) || own.queued > 0;
        let Some(proposal) = change.proposal_mut() else { return };
        let asked_for = proposal.asked_since.map(|since| self.now.duration_since(since)).unwrap_or_default();
        let asked_for = proposal.asked_for.saturating_add(asked_for);
        let missing: Vec<_> =
            wave.approvers.iter().filter(|it| !proposal.approvals.contains_key(*it)).cloned().collect();
        let rejection =
            if let Some((index, wave, tally)) = tallies.iter().find(|(.., it)| !it.tolerates(it.no)) {
                format!(
                    "{} of {} clusters of wave {} voted no{}",
                    tally.no,
                    tally.asked,
                    wave.name,
                    example(Some(*index))
                )
            } else if policy.max_parallel.is_some_and(|limit| all_no >= limit) {
                format!("{all_no} clusters voted no, which is maxParallel{}", example(None))
            } else if own.asked > 0
            && own.yes >= own.needed
            && missing.is_empty()
            // Otherwise those that are left would get the change at once, or an earlier wave's no would come too late.
            && tallies.iter().all(|(.., tally)| tally.queued == 0 && tally.tolerates(tally.failing))
            {
                proposal.is_passed = true;
                return;
            } else if policy.deadline.is_some_and(|deadline| asked_for >= deadline) {
                let approvers = if missing.is_empty() {
                    String::new()
                } else {
                    format!(", and no vote of {}", missing.join(", "))
                };
                format!(
                    "wave {} reached its deadline with {} of {} needed votes{approvers}",
                    wave.name, own.yes, own.needed
                )
            } else {
                if policy.deadline.is_some() && is_asking != proposal.asked_since.is_some() {
                    proposal.asked_since = is_asking.then_some(self.now);
                    proposal.asked_for = asked_for;
                }
                return;
            };
        change.reject(rejection, policy.rolls_back, self.now);
    }

    /// Gives the change to the clusters of the opened waves, as far as `maxParallel` allows.
    fn give(&self, policy: &Policy, open: usize, change: &Change, votes: &Votes, steps: &mut Steps) {
        let is_busy = |cluster: &&Cluster<'a>| {
            // A wave that has passed without a disconnected or stalled cluster does not wait for it any more.
            cluster.wave.is_some_and(|wave| {
                Self::counts(change, &policy.waves[wave]) && (wave == open || cluster.outage().is_none())
            }) && votes.get(cluster.name).is_some_and(|ballot| ballot.verdict.vote != Vote::Yes)
        };
        let mut room = policy
            .max_parallel
            .unwrap_or(usize::MAX)
            .saturating_sub(self.clusters.iter().filter(is_busy).count());
        let mut clusters: Vec<_> = self.clusters.iter().collect();
        clusters.sort_by_key(|cluster| (!self.is_scout(cluster), cluster.wave));
        for cluster in clusters {
            let is_opened = cluster.wave.is_some_and(|wave| wave <= open) && self.takes_part(cluster, change);
            // A scout has the change already.
            let may_begin = self.is_scout(cluster) || (cluster.is_available() && room > 0);
            let has_it = votes.contains_key(cluster.name);
            let is_given = has_it || (is_opened && may_begin);
            room = room.saturating_sub(usize::from(is_given && !has_it));
            for (member, entry) in self.held(cluster) {
                self.edit((member, entry), steps, |entry| {
                    entry.at = At::Pinned;
                    if let Some(next) =
                        entry.next.as_mut().filter(|next| is_given && next.change == change.id)
                    {
                        next.is_given = true;
                        entry.trial = Some(next.spec.clone());
                    }
                });
                let Some(next) = entry.next_of(change).filter(|next| next.is_given && cluster.is_available())
                else {
                    continue;
                };
                let status = &member.application.status;
                // The sync of a rejected change may wait for health, or be retried, for ever.
                let outdated = status.outdated_sync(&next.spec);
                if let Some((started, _)) = outdated.filter(|(_, is_retried)| *is_retried || next.supersedes)
                {
                    steps.requests.push(member.request(started, Action::Terminate));
                } else if let Some(failed) = status.failure()
                    && status.vote(&next.spec, next.overruled.as_deref()).needs_sync
                    && member.application.original.is_automated()
                {
                    steps.requests.push(member.request(failed, Action::Sync(next.spec.clone())));
                }
            }
        }
    }
}
