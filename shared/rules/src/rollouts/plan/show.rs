//! Makes the [`Report`] of a rollout.

use std::collections::{BTreeMap, BTreeSet};

use jiff::SignedDuration;
use tiphys_model::object::ObjectExt as _;

use super::Planner;
use super::members::{Cluster, Held};
use super::poll::{Observations, Poll, Role};
use crate::pinning::short;
use crate::readiness::Readiness;
use crate::readiness::deployments::last_synced;
use crate::readiness::evidence::Standing;
use crate::rollouts::policy::Wave;
use crate::rollouts::record::{At, Blocker, Change, Mode, Phase, Subject};
use crate::rollouts::report::{
    self, Accepted, Approval, Approver, Broken, PastChange, Problem, Remedy, Report, Stage, Vote, WaveState,
};

/// The most entries of [`Accepted::revisions`].
const MAX_REVISIONS: usize = 100;
/// An override is offered once the open wave is this old. Every wave lacks its quorum while its clusters sync.
const OFFER_OVERRIDE_AFTER: SignedDuration = SignedDuration::from_mins(10);

/// The votes that a report shows.
struct Polls {
    /// The votes on the newest change, unless that is accepted.
    change: Option<Poll>,
    accepted: Poll,
}

fn stage_of(change: &Change) -> Stage {
    match change.phase {
        Phase::Capturing | Phase::Open => Stage::Progressing,
        Phase::Accepted => Stage::Accepted,
        Phase::Rejected => Stage::Rejected,
        Phase::RolledBack => Stage::RolledBack,
    }
}

impl<'a> Planner<'a> {
    pub(super) fn report(&self, problem: Option<Problem>, observations: &Observations) -> Report {
        let change = self.state.change.as_ref();
        let state = match self.state.mode {
            Mode::Released => Stage::Released,
            Mode::Unstarted if self.unselected.is_empty() => Stage::Pending,
            Mode::Unstarted => Stage::Idle,
            Mode::Holding => change.map_or(Stage::Idle, stage_of),
        };
        let unaccepted = change.filter(|change| change.phase != Phase::Accepted);
        let polls = Polls {
            change: unaccepted.map(|change| self.poll_change(change, observations)),
            accepted: self.poll_accepted(observations),
        };

        let defined = self.policy.map_or(&[][..], |policy| &policy.waves);
        let mut waves: Vec<_> =
            defined.iter().enumerate().map(|wave| self.show_wave(Some(wave), &polls)).collect();
        waves.extend(Some(self.show_wave(None, &polls)).filter(|others| !others.clusters.is_empty()));
        let yes: usize = waves.iter().map(|wave| wave.count(Vote::Yes)).sum();
        let accepted = self.show_accepted(&polls.accepted);
        let is_approval_due =
            problem.is_none() && matches!(change.and_then(Change::blocker), Some((_, Blocker::Approval(_))));
        Report {
            name: self.name.to_owned(),
            state,
            problem,
            warnings: self.warnings(),
            change: change.map(|change| show_change(change, 100 * yes / self.clusters.len().max(1))),
            waiting_for: self.waiting_for(),
            is_approval_due,
            waves,
            applications: self.held().count() + self.unselected.len(),
            unselected: self.unselected.len(),
            newer: self.notes.newer.clone(),
            blocked: self.notes.blocked.clone(),
            remedies: self.remedies(&accepted),
            accepted,
            history: self.state.changes().rev().map(show_past_change).collect(),
            unchanged: self.state.unchanged.clone(),
        }
    }

    /// Says why the rollout takes no step. An open wave can wait for hours, and must not hide a hotfix that is not found.
    fn waiting_for(&self) -> Option<String> {
        let hotfix = self.awaited_hotfix();
        let Some(step) = &self.notes.waiting_for else { return hotfix };
        Some(match hotfix {
            Some(hotfix) if self.phase() == Some(Phase::Open) => format!("{step}; {hotfix}"),
            Some(_) | None => step.clone(),
        })
    }

    fn awaited_hotfix(&self) -> Option<String> {
        let hotfix = self.requested_hotfix()?;
        let user = &hotfix.decision.user;
        Some(match &hotfix.of {
            Subject::Revision(name) => {
                format!("{user} has asked for {name} as a hotfix, which the scout has not found")
            }
            Subject::Change(number) => format!("{user} has asked for change {number} as a hotfix"),
        })
    }

    /// Describes a wave with its index, or with `None` the clusters in no wave.
    fn show_wave(&self, wave: Option<(usize, &Wave)>, polls: &Polls) -> report::Wave {
        let change = self.state.change.as_ref();
        let index = wave.map(|(index, _)| index);
        let proposal = change.zip(wave).and_then(|(change, (_, wave))| change.proposal_of(&wave.name));
        let state = match proposal {
            None => WaveState::Closed,
            Some(proposal) if proposal.is_passed => WaveState::Passed,
            Some(_) if change.is_some_and(Change::is_rejected) => WaveState::Rejected,
            Some(_) => WaveState::Open,
        };
        let is_asking = self.phase() == Some(Phase::Open) && proposal.is_some();
        let tally = polls.change.as_ref().zip(index).map(|(poll, index)| &poll.tallies[index]);
        let approver = |name: &String| Approver {
            name: name.clone(),
            approved_by: proposal.and_then(|proposal| proposal.approvals.get(name).cloned()),
        };
        let clusters = self.clusters.iter().enumerate().filter(|(_, cluster)| cluster.wave == index);
        report::Wave {
            name: wave.map(|(_, wave)| wave.name.clone()).unwrap_or_default(),
            state,
            quorum: if is_asking { tally.map_or(0, |tally| tally.needed) } else { 0 },
            approvers: wave.iter().flat_map(|(_, wave)| &wave.approvers).map(approver).collect(),
            overridden_by: proposal.and_then(|proposal| proposal.overridden_by.clone()),
            clusters: clusters.map(|(position, _)| self.show_cluster(position, state, polls)).collect(),
            is_passed_over: proposal.is_some_and(|proposal| proposal.is_passed_over),
        }
    }

    /// Describes the cluster at this position among the planner's, whose wave is in this state.
    fn show_cluster(&self, position: usize, wave: WaveState, polls: &Polls) -> report::Cluster {
        let cluster = &self.clusters[position];
        let is_asking = self.phase() == Some(Phase::Open) && wave != WaveState::Closed;
        let (vote, reason) = match polls.change.as_ref().map(|poll| &poll.roles[position]) {
            Some(Role::Voting(verdict)) => match verdict.standing {
                // A wave that has passed needs its clusters healthy, but not soaked again.
                Standing::Soaking if wave == WaveState::Passed => (Some(Vote::Yes), String::new()),
                Standing::Proven => (Some(Vote::Yes), String::new()),
                Standing::Soaking | Standing::Waiting | Standing::Failing => {
                    (Some(Vote::Wait), verdict.reason.clone())
                }
                Standing::Failed => (Some(Vote::No), verdict.reason.clone()),
            },
            Some(Role::Offline { .. }) => (Some(Vote::Wait), cluster.outage.unwrap_or_default().to_owned()),
            Some(Role::Due) if is_asking && cluster.is_available() => (Some(Vote::Wait), "queued".to_owned()),
            Some(Role::Due | Role::Outside) | None => {
                (None, self.remark(cluster, &polls.accepted.roles[position]))
            }
        };
        let given = cluster.held.iter().map(|held| match held.stored.at {
            At::Scout => held.application.original.short_revisions(),
            At::Pinned | At::Preview | At::Released => held.stored.pinned().short_revisions(),
        });
        let revisions: BTreeSet<String> = given.collect();
        report::Cluster {
            agent: cluster.name.clone(),
            vote,
            reason,
            revision: Vec::from_iter(revisions).join(", "),
            is_paused: cluster.is_paused,
            is_offline: cluster.outage.is_some(),
            is_scout: cluster.is_scout() || self.notes.scouts.contains(cluster.name),
        }
    }

    /// Says why a cluster without a vote is not simply healthy with the accepted change, in which it has this role.
    fn remark(&self, cluster: &Cluster<'a>, role: &Role) -> String {
        let is_idle = |held: &Held<'_>| held.stored.at == At::Pinned && pin_lacks_automation(held);
        match role {
            Role::Due if cluster.is_available() => "lacks the accepted change".to_owned(),
            Role::Due => format!("{}, and lacks the accepted change", cluster.absence()),
            _ if self.phase() == Some(Phase::RolledBack) => rollback_of(cluster, self.state.change.as_ref()),
            _ if !cluster.is_available() => cluster.absence().to_owned(),
            _ if cluster.held.iter().any(is_idle) => {
                "waits for an accepted spec with automated sync".to_owned()
            }
            Role::Voting(verdict) if !verdict.is_healthy() => verdict.reason.clone(),
            Role::Voting(_) | Role::Offline { .. } | Role::Outside => String::new(),
        }
    }

    fn show_accepted(&self, poll: &Poll) -> Accepted {
        let specs = self.held().map(|held| held.entry.newest_accepted());
        let revisions: BTreeSet<&String> = specs.flat_map(|spec| spec.targets()).collect();
        let mut accepted = Accepted {
            change: self.state.accepted_number(),
            revisions: revisions.into_iter().take(MAX_REVISIONS).cloned().collect(),
            partial: self.partial_revisions(),
            waiting_for: self.notes.latecomers_wait_for.clone(),
            earlier: self.state.earlier_accepted(),
            ..Accepted::default()
        };
        for (cluster, role) in self.clusters.iter().zip(&poll.roles) {
            match role {
                Role::Due => accepted.late += 1,
                Role::Voting(verdict) => match verdict.standing {
                    Standing::Proven | Standing::Soaking => accepted.healthy += 1,
                    Standing::Waiting => accepted.pending += 1,
                    Standing::Failing | Standing::Failed => {
                        accepted
                            .broken
                            .push(Broken { agent: cluster.name.clone(), reason: verdict.reason.clone() });
                    }
                },
                Role::Offline { .. } | Role::Outside => {}
            }
        }
        accepted
    }

    /// Returns the content of [`Accepted::partial`].
    fn partial_revisions(&self) -> Vec<String> {
        let mut by_source = BTreeMap::<_, BTreeSet<&String>>::new();
        for held in self.held() {
            for (source, revision) in held.entry.newest_accepted().named_by(&held.application.original) {
                by_source.entry(source).or_default().insert(revision);
            }
        }
        let mixed = by_source.values().filter(|revisions| revisions.len() > 1);
        let mut partial: BTreeSet<&String> = mixed.flatten().copied().collect();
        if !partial.is_empty() {
            // Production may be about to get a version that staging has left behind.
            let past = self.state.changes().flat_map(|change| change.exact_revisions.values());
            partial.extend(past.filter(|it| !by_source.values().any(|accepted| accepted.contains(it))));
        }
        partial.into_iter().take(MAX_REVISIONS).cloned().collect()
    }

    /// Returns the commands that move the rollout on from its present state.
    fn remedies(&self, accepted: &Accepted) -> Vec<Remedy> {
        let Some(change) = &self.state.change else { return Vec::new() };
        let number = change.number;
        let mut remedies = Vec::new();
        let mut add = |purpose: &str, verb: &str, arguments: &str| {
            let command = format!("tiphys rollout {verb} {} {arguments}", self.name);
            remedies.push(Remedy { purpose: purpose.to_owned(), command: command.trim_end().to_owned() });
        };

        match change.phase {
            Phase::Open => {
                let waves = self.policy.iter().flat_map(|policy| &policy.waves);
                if let Some(open) = change.proposal() {
                    let approvers =
                        waves.filter(|wave| wave.name == open.wave).flat_map(|wave| &wave.approvers);
                    for approver in approvers.filter(|approver| !open.approvals.contains_key(*approver)) {
                        add(
                            "approve",
                            "vote",
                            &format!("yes --as {approver} --change {number} --wave {}", open.wave),
                        );
                    }
                }
                let age = change.proposal().map(|open| self.now.duration_since(open.since));
                let is_overdue = age.is_some_and(|age| age >= OFFER_OVERRIDE_AFTER);
                if is_overdue && let Some(wave) = self.notes.blocking_wave.map(|wave| self.wave_name(wave)) {
                    let purpose = format!("go on without the votes and approvals of wave {wave}");
                    add(&purpose, "vote", &format!("yes --change {number} --wave {wave}"));
                }
                add("let the newest commit replace it", "propose", &format!("--replace {number}"));
                add("roll it back", "rollback", &format!("--change {number}"));
            }
            Phase::Rejected | Phase::RolledBack if !change.is_superseded && !self.state.is_proposed => {
                if self.notes.may_have_fix {
                    add("try the newest commit", "propose", &format!("--change {number}"));
                } else if change.phase == Phase::Rejected && change.veto.is_none() {
                    add("try it again", "propose", &format!("--change {number}"));
                }
                if change.phase == Phase::Rejected {
                    add("roll it back", "rollback", &format!("--change {number}"));
                }
            }
            Phase::Accepted if accepted.waiting_for.is_some() => {
                if self.state.halt.is_some() {
                    add("let the latecomers try again", "propose", "");
                }
                add(
                    "give it to all latecomers at once",
                    "hotfix",
                    &format!("--change {number} --reason \"the latecomers must not wait\""),
                );
            }
            Phase::Capturing | Phase::Accepted | Phase::Rejected | Phase::RolledBack => {}
        }
        let is_broken = !accepted.broken.is_empty() || self.state.halt.is_some();
        if is_broken && let Some(earlier) = accepted.earlier.first() {
            add(
                &format!("undo change {} on all clusters", accepted.change),
                "rollback",
                &format!("--to {earlier}"),
            );
        }
        remedies
    }
}

/// Says why a cluster is not known to run the accepted specs again, after the rollback of `change`.
fn rollback_of(cluster: &Cluster<'_>, change: Option<&Change>) -> String {
    let has_deployed = |held: &&Held<'_>| !last_synced(&held.application.object).is_empty();
    if let Some(new) = cluster.held.iter().filter(|held| pin_lacks_automation(held)).find(has_deployed) {
        let name = new.application.object.name();
        return format!(
            "{name} has no earlier version with automated sync, so it keeps what it runs: push a fix"
        );
    }
    if let Some(revision) = change.and_then(|change| left_on_scout(cluster, change)) {
        return format!("not back yet: it still runs {}; sync it to its pin", short(&revision));
    }
    let pinned =
        cluster.held.iter().filter(|held| held.entry.at == At::Pinned && !pin_lacks_automation(held));
    let assessments = pinned.map(|held| (held, held.application.status.assess(held.entry.pinned(), None)));
    let unready = assessments.filter(|(_, it)| it.readiness != Readiness::Ready);
    match (unready.min_by_key(|(_, it)| it.is_synced), cluster.absence()) {
        (None, absence) => absence.to_owned(),
        (Some((held, it)), "") if it.is_synced && it.readiness != Readiness::Pending => {
            format!("back, but {} is {}", held.application.object.name(), it.reason)
        }
        (Some((_, it)), "") => format!("not back yet: {}", it.reason),
        (Some(_), absence) => format!("not back yet: {absence}"),
    }
}

/// Returns true if the pin of an automated Application deploys nothing, usually because that is newer than the accepted change.
fn pin_lacks_automation(held: &Held<'_>) -> bool {
    held.application.original.is_automated() && !held.entry.pinned().is_automated()
}

/// Returns a revision of the change that a previewing scout has synced last. Argo CD compares such a scout with the branch, so only
/// its history shows that the sync to its pin has failed or was never started.
fn left_on_scout(cluster: &Cluster<'_>, change: &Change) -> Option<String> {
    let mut previewing = cluster.held.iter().filter(|held| held.entry.at == At::Preview);
    previewing.find_map(|held| {
        let pinned = held.entry.pinned().targets();
        last_synced(&held.application.object)
            .into_iter()
            .find(|synced| !pinned.contains(synced) && change.all_revisions().any(|it| it == synced))
    })
}

fn show_change(change: &Change, strength: usize) -> report::Change {
    let open = if change.phase == Phase::Open { change.proposal() } else { None };
    report::Change {
        number: change.number,
        summary: change.summary.clone(),
        since: open.map_or(change.since, |proposal| proposal.since),
        wave: change.proposal().map(|proposal| proposal.wave.clone()),
        proposal: open.map(|proposal| proposal.id.clone()),
        strength,
        reason: change.is_rejected().then(|| change.reason.clone()),
    }
}

fn show_past_change(change: &Change) -> PastChange {
    let mut approvals = Vec::new();
    for proposal in &change.proposals {
        let wave = &proposal.wave;
        for (approver, user) in &proposal.approvals {
            let time = proposal.approved_at.get(approver).copied();
            approvals.push(Approval {
                wave: wave.clone(),
                approver: Some(approver.clone()),
                user: user.clone(),
                time,
            });
        }
        if let Some(user) = &proposal.overridden_by {
            let time = proposal.passed_at;
            approvals.push(Approval { wave: wave.clone(), approver: None, user: user.clone(), time });
        }
    }
    PastChange {
        number: change.number,
        summary: change.summary.clone(),
        revisions: change.all_revisions().cloned().collect(),
        state: stage_of(change),
        began: change.began,
        ended: (!change.is_in_progress()).then_some(change.since),
        reason: change.is_rejected().then(|| change.reason.clone()),
        approvals,
        veto: change.veto.clone(),
        hotfix: change.hotfix.clone(),
    }
}
