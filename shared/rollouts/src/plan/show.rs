//! Makes the [`Report`] of a rollout.

use super::waves::Votes;
use super::{Cluster, Member, Step};
use crate::policy::Wave;
use crate::record::{At, Change, Entry, Mode, Phase};
use crate::report::{self, Approver, Problem, Report, Stage, Vote, WaveState};

impl<'a> Step<'a> {
    pub(super) fn report(
        &self,
        problem: Option<Problem>,
        votes: &Votes,
        waiting_for: Option<String>,
    ) -> Report {
        let state = match (self.state.mode, self.phase()) {
            (Mode::Released, _) => Stage::Released,
            (Mode::Unstarted, _) if self.unselected.is_empty() => Stage::Pending,
            (Mode::Unstarted, _) | (Mode::Holding, None) => Stage::Idle,
            (Mode::Holding, Some(Phase::Capturing | Phase::Open)) => Stage::Progressing,
            (Mode::Holding, Some(Phase::Accepted)) => Stage::Accepted,
            (Mode::Holding, Some(Phase::Rejected)) => Stage::Rejected,
            (Mode::Holding, Some(Phase::RolledBack)) => Stage::RolledBack,
        };
        let defined =
            self.rollout.and_then(|it| it.policy.as_ref().ok()).map_or(&[][..], |policy| &policy.waves);
        let mut waves: Vec<_> =
            defined.iter().enumerate().map(|wave| self.show_wave(Some(wave), votes)).collect();
        waves.extend(Some(self.show_wave(None, votes)).filter(|others| !others.clusters.is_empty()));
        let yes: usize = waves.iter().map(|wave| wave.count(Vote::Yes)).sum();
        let change = self.state.change.as_ref().map(|change| {
            let open = if change.phase == Phase::Open { change.proposal() } else { None };
            report::Change {
                number: change.number,
                summary: change.summary.clone(),
                since: open.map_or(change.since, |proposal| proposal.since),
                wave: change.proposal().map(|proposal| proposal.wave.clone()),
                proposal: open.map(|proposal| proposal.id.clone()),
                strength: 100 * yes / self.clusters.len().max(1),
                reason: change.is_rejected().then(|| change.reason.clone()),
            }
        });
        Report {
            name: self.name.to_owned(),
            state,
            problem,
            change,
            waiting_for,
            waves,
            applications: self.all_held().count() + self.unselected.len(),
            unselected: self.unselected.len(),
        }
    }

    /// `None` for the clusters in no wave.
    fn show_wave(&self, wave: Option<(usize, &Wave)>, votes: &Votes) -> report::Wave {
        let change = self.state.change.as_ref();
        let proposal = change.zip(wave).and_then(|(change, (_, wave))| change.proposal_of(&wave.name));
        let state = match proposal {
            None => WaveState::Closed,
            Some(proposal) if proposal.is_passed => WaveState::Passed,
            Some(_) if change.is_some_and(Change::is_rejected) => WaveState::Rejected,
            Some(_) => WaveState::Open,
        };
        let asking = change.filter(|change| change.phase == Phase::Open && proposal.is_some());
        let approver = |name: &String| Approver {
            name: name.clone(),
            approved_by: proposal.and_then(|proposal| proposal.approvals.get(name).cloned()),
        };
        let clusters = self.clusters.iter().filter(|cluster| cluster.wave == wave.map(|(index, _)| index));
        report::Wave {
            name: wave.map(|(_, wave)| wave.name.clone()).unwrap_or_default(),
            state,
            quorum: asking
                .zip(wave)
                .map_or(0, |(change, (index, wave))| self.tally(index, wave, change, votes).needed),
            approvers: wave.iter().flat_map(|(_, wave)| &wave.approvers).map(approver).collect(),
            overridden_by: proposal.and_then(|proposal| proposal.overridden_by.clone()),
            clusters: clusters.map(|cluster| self.show_cluster(cluster, asking, votes)).collect(),
        }
    }

    /// `asking`: the change, if the cluster's wave is opened for it.
    fn show_cluster(&self, cluster: &Cluster<'a>, asking: Option<&Change>, votes: &Votes) -> report::Cluster {
        let lacks_automation = |(member, entry): (&Member<'a>, &Entry)| {
            entry.at == At::Pinned
                && member.application.original.is_automated()
                && !entry.pinned().is_automated()
        };
        let (vote, reason) = match votes.get(cluster.name) {
            Some(ballot) if ballot.counted() != ballot.verdict.vote => {
                let state = if ballot.verdict.vote == Vote::Yes { "healthy" } else { &ballot.verdict.reason };
                (Some(Vote::Wait), format!("{state}; counts in {}s", ballot.soak_left.as_secs() + 1))
            }
            Some(ballot) => (Some(ballot.verdict.vote), ballot.verdict.reason.clone()),
            None if self.phase() == Some(Phase::RolledBack) => (None, self.rollback_of(cluster)),
            None if !cluster.is_available() => (None, cluster.absence().to_owned()),
            None if asking.is_some_and(|it| self.takes_part(cluster, it)) => {
                (Some(Vote::Wait), "queued".to_owned())
            }
            None if self.held(cluster).any(lacks_automation) => {
                (None, "waits for an accepted spec with automated sync".to_owned())
            }
            None => (None, String::new()),
        };
        let given = self.held(cluster).map(|(member, entry)| match entry.at {
            At::Scout => member.application.original.short_revisions(),
            At::Pinned | At::Preview | At::Released => entry.pinned().short_revisions(),
        });
        let mut revisions: Vec<_> = given.collect();
        revisions.sort_unstable();
        revisions.dedup();
        let revision = revisions.join(", ");
        report::Cluster {
            agent: cluster.name.clone(),
            vote,
            reason,
            revision,
            is_scout: self.is_scout(cluster),
        }
    }

    /// Why a cluster is not known to run the accepted specs again.
    fn rollback_of(&self, cluster: &Cluster<'a>) -> String {
        let pinned = self.held(cluster).filter(|(_, entry)| entry.at == At::Pinned);
        let mut verdicts =
            pinned.map(|(member, entry)| member.application.status.vote(&entry.accepted, None));
        match (verdicts.find(|verdict| verdict.vote != Vote::Yes), cluster.absence()) {
            (None, absence) => absence.to_owned(),
            (Some(verdict), "") => format!("not back yet: {}", verdict.reason),
            (Some(_), absence) => format!("not back yet: {absence}"),
        }
    }
}
