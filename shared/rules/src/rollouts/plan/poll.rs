//! Collects the votes of the clusters on a change, and decides which further clusters may get it.
//!
//! The same rules serve the change in progress and the accepted one, so latecomers meet the limits that all others have met.
//!
//! A cluster that goes offline after it got the change takes a place of `maxParallel` while its wave is open, and afterwards too
//! if it was unhealthy when it left. For latecomers, the quorum of each earlier wave is taken of its clusters that are online.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use tiphys_model::AgentName;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::text::counted;

use super::Planner;
use super::members::{Cluster, Held};
use crate::pinning::Spec;
use crate::readiness::evidence::DEFAULT_HEALTH_TIMEOUT;
use crate::readiness::evidence::{Evidence, Standing, Verdict};
use crate::readiness::{Assessment, Readiness};
use crate::rollouts::record::{At, Change, Mode};

/// After a restart, agents reconnect and crash loops show within this time. Before that, a few clusters would be a quorum.
const WARM_UP: SignedDuration = SignedDuration::from_secs(15);

/// The evidence that this process has gathered for one rollout.
#[derive(Debug, Default)]
pub(super) struct Observations {
    /// The time from which the evidence is complete enough for decisions. It is `None` before the first plan.
    warm_at: Option<Timestamp>,
    /// The ID of the newest change.
    change: String,
    /// The evidence of each held Application, by its key.
    evidence: BTreeMap<String, Evidence>,
}

impl Observations {
    pub(super) fn of(&self, held: &Held<'_>) -> Option<&Evidence> {
        self.evidence.get(held.key)
    }
}

/// The part that one cluster has in a change.
pub(super) enum Role {
    /// The change is not for this cluster, or the cluster has a newer one.
    Outside,
    /// The cluster has yet to be given the change.
    Due,
    /// The cluster has been given the change, and is online.
    Voting(Verdict),
    /// The cluster has been given the change, and is offline. The change may be the cause, so its last status is no yes.
    Offline { was_left_healthy: bool },
}

/// The count of one wave.
#[derive(Default)]
pub(super) struct Tally {
    /// Number of clusters of which the quorum is taken.
    pub(super) asked: usize,
    /// Number of those that make the quorum.
    pub(super) needed: usize,
    /// Number of clusters that are healthy with the change now.
    pub(super) healthy: usize,
    /// Number of healthy clusters whose soak time is over.
    pub(super) yes: usize,
    pub(super) no: usize,
    /// Number of no votes, including those that do not count yet.
    failing: usize,
    /// Number of available clusters that have yet to be given the change.
    pub(super) queued: usize,
    /// True if a user has overridden the wave. Its clusters then neither stop the change, nor count for `maxParallel`.
    pub(super) is_overridden: bool,
}

impl Tally {
    pub(super) fn has_quorum(&self) -> bool {
        self.is_overridden || self.healthy >= self.needed
    }

    /// Returns true if the wave could still have its quorum with this many no votes.
    fn tolerates(&self, no: usize) -> bool {
        self.is_overridden || no <= self.asked - self.needed
    }
}

/// The votes on one change.
pub(super) struct Poll {
    /// The role of each cluster, in the order of the planner's clusters.
    pub(super) roles: Vec<Role>,
    /// The tally of each wave.
    pub(super) tallies: Vec<Tally>,
    /// The index of the wave that is being decided, if there is one.
    open_wave: Option<usize>,
}

impl Poll {
    fn counts(&self, cluster: &Cluster<'_>) -> bool {
        cluster.wave.is_none_or(|wave| !self.tallies[wave].is_overridden)
    }

    /// Returns true if the cluster counts for `maxParallel`, because the change may have broken it.
    fn takes_place(&self, cluster: &Cluster<'_>, role: &Role) -> bool {
        let is_at_risk = match role {
            Role::Outside | Role::Due => false,
            Role::Voting(verdict) => !verdict.is_healthy(),
            Role::Offline { was_left_healthy } => {
                !was_left_healthy || (cluster.wave.is_some() && cluster.wave == self.open_wave)
            }
        };
        is_at_risk && self.counts(cluster)
    }
}

/// The reason for which clusters that could take a change do not get it.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    /// The wave with this index lacks its quorum of healthy clusters.
    Quorum(usize),
    MaxParallel,
}

/// The clusters that get a change now.
pub(super) struct Admission {
    /// Their indexes among the planner's clusters.
    pub(super) clusters: Vec<usize>,
    /// The limit that keeps the next cluster waiting, if one waits.
    pub(super) limit: Option<Limit>,
}

impl<'a> Planner<'a> {
    pub(super) fn health_timeout(&self) -> Option<SignedDuration> {
        self.policy.map_or(Some(DEFAULT_HEALTH_TIMEOUT), |policy| policy.health_timeout)
    }

    /// Adds the present status of each held Application to its evidence.
    pub(super) fn observe(&self, observations: &mut Observations) {
        let warm_up = if self.state.mode == Mode::Holding { WARM_UP } else { SignedDuration::ZERO };
        observations.warm_at.get_or_insert_with(|| self.now.saturating_add(warm_up).unwrap_or(self.now));
        let mut known = std::mem::take(&mut observations.evidence);
        if let Some(change) = self.state.change.as_ref().filter(|change| change.id != observations.change) {
            observations.change.clone_from(&change.id);
            // Another try may have the same specs, and must not fail by the debts of the first.
            if change.is_retry {
                for evidence in known.values_mut() {
                    evidence.forgive();
                }
            }
        }

        let timeout = self.health_timeout();
        for cluster in &self.clusters {
            for held in &cluster.held {
                let (key, old) = known.remove_entry(held.key).unzip();
                let (spec, assessment) = assess(held, old.as_ref());
                let mut evidence = match old {
                    Some(old) if old.spec == spec => old,
                    Some(_) => Evidence::new(spec, self.now),
                    // This process does not know how an offline cluster has left, and assumes the best if it had the spec then.
                    None => {
                        let has_it = held.stored.trial.is_none() || held.application.status.is_about(&spec);
                        let mut first = Evidence::new(spec, self.now);
                        first.was_left_healthy = has_it;
                        first
                    }
                };
                let next = held.stored.next.as_ref();
                evidence.was_synced |= next.is_some_and(|next| next.was_synced && next.spec == evidence.spec);
                match cluster.outage {
                    None => evidence.add(assessment, timeout, self.now),
                    Some(_) => evidence.add_gap(timeout, self.now),
                }
                // The whole start of new pods can fall into the seconds in which a status is pending, as while a pin arrives.
                if held.application.status.is_progressing() {
                    evidence.restart_settling();
                }
                observations.evidence.insert(key.unwrap_or_else(|| held.key.to_owned()), evidence);
            }
        }
    }

    /// Returns why the evidence may be incomplete, or `None` if decisions may rest on it.
    pub(super) fn doubt(&self, observations: &Observations) -> Option<&'a str> {
        let is_cold = observations.warm_at.is_none_or(|warm_at| self.now < warm_at);
        self.snapshot
            .doubt
            .or_else(|| is_cold.then_some("the principal has just started, and waits for its agents"))
    }

    /// Returns the votes on a change that is not accepted.
    pub(super) fn poll_change(&self, change: &Change, observations: &Observations) -> Poll {
        let missing = self.missing_parts(change);
        let role = |cluster: &Cluster<'a>| {
            let parts = cluster.held.iter().filter_map(|held| Some((held, held.entry.next_of(change)?)));
            if !parts.clone().any(|(_, next)| next.is_given) {
                return if cluster.takes_part(change) { Role::Due } else { Role::Outside };
            }
            let role = self.vote(cluster, parts.map(|(held, next)| (held, &next.spec)), observations);
            match (&role, missing.get(cluster.name)) {
                (Role::Voting(verdict), Some(key)) if verdict.is_healthy() => {
                    let reason = format!("{key} has the change, and is deleted or not selected");
                    Role::Voting(Verdict::new(Standing::Waiting, reason))
                }
                _ => role,
            }
        };
        let roles: Vec<Role> = self.clusters.iter().map(role).collect();
        let tallies = self.tallies(Some(change), &roles, |role| matches!(role, Role::Offline { .. }));
        let waves = self.policy.iter().flat_map(|policy| &policy.waves);
        let open_wave =
            change.proposal().and_then(|open| waves.into_iter().position(|it| it.name == open.wave));
        Poll { roles, tallies, open_wave }
    }

    /// Returns the votes on the newest accepted change. A cluster that is offline with it is not asked: the waves have accepted
    /// the change, and one shop must not wait for another that is switched off for the night.
    pub(super) fn poll_accepted(&self, observations: &Observations) -> Poll {
        let role = |cluster: &Cluster<'a>| {
            let has_newer = |held: &Held<'_>| held.entry.next.as_ref().is_some_and(|next| next.is_given);
            let is_due = |held: &Held<'_>| held.entry.late.is_some() && !held.entry.is_catching_up();
            if cluster.held.iter().any(is_due) && !cluster.held.iter().any(has_newer) {
                return Role::Due;
            }
            let specs = cluster.held.iter().map(|held| Some((held, self.accepted_spec(held, observations)?)));
            match specs.collect::<Option<Vec<_>>>() {
                Some(specs) => self.vote(cluster, specs.into_iter(), observations),
                None => Role::Outside,
            }
        };
        let roles: Vec<Role> = self.clusters.iter().map(role).collect();
        let tallies = self.tallies(self.state.accepted(), &roles, |_| false);
        Poll { roles, tallies, open_wave: None }
    }

    /// Returns the spec with which an Application runs the manifests of the newest accepted change, or `None` if it runs others.
    fn accepted_spec<'b>(&self, held: &'b Held<'a>, observations: &'b Observations) -> Option<&'b Spec> {
        let accepted = held.entry.newest_accepted();
        let seen = &observations.of(held)?.spec;
        match held.entry.at {
            At::Pinned | At::Released => (held.entry.pinned() == accepted).then_some(accepted),
            // A scout that looks at a newer commit says nothing about the one that it runs.
            At::Preview => None,
            At::Scout => {
                let number = self.state.accepted_number();
                let is_unchanged = |revision| {
                    self.state.unchanged.iter().any(|it| it.change == number && it.revision == revision)
                };
                let mut pairs = seen.targets().iter().zip(accepted.targets());
                let is_same = pairs.all(|(own, accepted)| own == accepted || is_unchanged(own.as_str()));
                (seen.has_shape_of(accepted) && is_same).then_some(seen)
            }
        }
    }

    /// Returns the role of a cluster that has been given these specs. Its vote is the worst of its Applications'.
    fn vote<'b>(
        &self,
        cluster: &Cluster<'a>,
        specs: impl Iterator<Item = (&'b Held<'a>, &'b Spec)>,
        observations: &Observations,
    ) -> Role
    where
        'a: 'b,
    {
        let soak =
            self.policy.zip(cluster.wave).map(|(policy, wave)| policy.waves[wave].soak).unwrap_or_default();
        let mut was_left_healthy = true;
        let mut worst: Option<(Verdict, &Held<'_>)> = None;
        for (held, spec) in specs {
            let evidence = observations.of(held).filter(|evidence| evidence.spec == *spec);
            was_left_healthy &= evidence.is_some_and(|evidence| evidence.was_left_healthy);
            let verdict = match evidence {
                Some(evidence) => evidence.verdict(soak, self.health_timeout()),
                None if held.entry.at == At::Scout => {
                    Verdict::new(Standing::Waiting, "it follows a newer commit")
                }
                None => Verdict::new(Standing::Waiting, "Argo CD has not seen the change yet"),
            };
            if worst.as_ref().is_none_or(|(worst, _)| verdict.standing > worst.standing) {
                worst = Some((verdict, held));
            }
        }
        let Some((mut verdict, held)) = worst else { return Role::Outside };
        if cluster.outage.is_some() {
            return Role::Offline { was_left_healthy };
        }
        if cluster.is_paused && verdict.standing == Standing::Waiting {
            verdict.reason = "paused".to_owned();
            return Role::Voting(verdict);
        }
        if let (Standing::Waiting, Some(wait)) = (verdict.standing, &held.application.agent_hold.wait) {
            verdict.reason.clone_from(wait);
        }
        if cluster.held.len() > 1 && !verdict.is_healthy() {
            verdict.reason = format!("{}: {}", held.application.object.name(), verdict.reason);
        }
        Role::Voting(verdict)
    }

    /// Returns the Applications that have left the rollout with a part of the change. Their clusters' others must not vote for them.
    fn missing_parts(&self, change: &Change) -> BTreeMap<&'a AgentName, &'a str> {
        let existing = self.unselected.iter().chain(&self.deleting).map(|it| (it.agent, it.key, it.stored));
        let all = existing.chain(self.orphans.iter().map(|it| (it.agent, it.key, it.entry)));
        all.filter(|(.., entry)| entry.next_of(change).is_some_and(|next| next.spec != entry.accepted))
            .map(|(agent, key, _)| (agent, key))
            .collect()
    }

    /// Counts the roles by wave. A wave asks its voting and its queued clusters, and those whose role `is_also_asked`.
    fn tallies(
        &self,
        change: Option<&Change>,
        roles: &[Role],
        is_also_asked: fn(&Role) -> bool,
    ) -> Vec<Tally> {
        let waves = self.policy.map_or(&[][..], |policy| &policy.waves);
        let mut tallies: Vec<Tally> = waves.iter().map(|_| Tally::default()).collect();
        for (cluster, role) in self.clusters.iter().zip(roles) {
            let Some(tally) = cluster.wave.map(|wave| &mut tallies[wave]) else { continue };
            match role {
                Role::Voting(verdict) => {
                    tally.healthy += usize::from(verdict.is_healthy());
                    tally.yes += usize::from(verdict.standing == Standing::Proven);
                    tally.no += usize::from(verdict.standing == Standing::Failed);
                    tally.failing += usize::from(verdict.standing >= Standing::Failing);
                }
                Role::Due if cluster.is_available() => tally.queued += 1,
                other if is_also_asked(other) => {}
                Role::Outside | Role::Due | Role::Offline { .. } => continue,
            }
            tally.asked += 1;
        }
        for (tally, wave) in tallies.iter_mut().zip(waves) {
            tally.needed = (tally.asked * wave.quorum).div_ceil(100);
            let proposal = change.and_then(|change| change.proposal_of(&wave.name));
            tally.is_overridden = proposal.is_some_and(|proposal| proposal.overridden_by.is_some());
        }
        tallies
    }

    fn max_parallel(&self) -> usize {
        self.policy.map_or(usize::MAX, |policy| policy.max_parallel(self.clusters.len()))
    }

    /// Chooses the clusters that get a change now, among those of the waves up to `last_wave`. With `None`, it chooses among all.
    ///
    /// A cluster gets the change only while each earlier wave has its quorum of healthy clusters, its own wave can still reach
    /// its quorum, and fewer than `maxParallel` clusters have the change without being healthy.
    pub(super) fn admit(&self, poll: &Poll, last_wave: Option<usize>) -> Admission {
        let all = || self.clusters.iter().zip(&poll.roles);
        let taken = all().filter(|(cluster, role)| poll.takes_place(cluster, role)).count();
        let mut room = self.max_parallel().saturating_sub(taken);

        let mut queue = Vec::new();
        for (index, (cluster, role)) in all().enumerate() {
            let wave = cluster.wave.unwrap_or(poll.tallies.len());
            let is_opened = last_wave.is_none_or(|last| wave <= last);
            if matches!(role, Role::Due) && cluster.is_available() && is_opened {
                // A cluster with a rejected change needs its successor most.
                let has_trial = cluster.held.iter().any(|held| held.entry.trial.is_some());
                queue.push((wave, !cluster.is_scout(), !has_trial, index));
            }
        }
        queue.sort_unstable();

        let mut admission = Admission { clusters: Vec::new(), limit: None };
        for (wave, .., index) in queue {
            let earlier = poll.tallies.iter().take(wave).position(|tally| !tally.has_quorum());
            let is_own_lost = poll.tallies.get(wave).is_some_and(|own| !own.tolerates(own.failing));
            admission.limit = match earlier {
                Some(earlier) => Some(Limit::Quorum(earlier)),
                None if is_own_lost => Some(Limit::Quorum(wave)),
                None => (room == 0).then_some(Limit::MaxParallel),
            };
            if admission.limit.is_some() {
                break;
            }
            room -= 1;
            admission.clusters.push(index);
        }
        admission
    }

    /// Returns why the no votes end a change, or `None` if they are few enough.
    pub(super) fn rejection(&self, poll: &Poll) -> Option<String> {
        let is_no =
            |role: &Role| matches!(role, Role::Voting(verdict) if verdict.standing == Standing::Failed);
        if let Some(wave) = poll.tallies.iter().position(|tally| !tally.tolerates(tally.no)) {
            let Tally { no, asked, .. } = poll.tallies[wave];
            let example = self.example(poll, |cluster, role| cluster.wave == Some(wave) && is_no(role));
            return Some(format!(
                "{no} of {asked} clusters of wave {} voted no{example}",
                self.wave_name(wave)
            ));
        }
        let counts = |cluster: &Cluster<'_>, role: &Role| poll.counts(cluster) && is_no(role);
        let no =
            self.clusters.iter().zip(&poll.roles).filter(|(cluster, role)| counts(cluster, role)).count();
        (no >= self.max_parallel()).then(|| {
            format!("{} voted no, which is maxParallel{}", counted(no, "cluster"), self.example(poll, counts))
        })
    }

    /// Returns true if the change cannot go on, because too many clusters have lost a part of it or have voted no. The no votes
    /// alone would have rejected it.
    pub(super) fn is_incomplete(&self, change: &Change, poll: &Poll) -> bool {
        let missing = self.missing_parts(change);
        let mut by_wave = vec![0; poll.tallies.len()];
        for (cluster, role) in self.clusters.iter().zip(&poll.roles) {
            if let (Some(wave), Role::Voting(verdict)) = (cluster.wave, role)
                && (missing.contains_key(cluster.name) || verdict.standing == Standing::Failed)
                && poll.counts(cluster)
            {
                by_wave[wave] += 1;
            }
        }
        let lacks_quorum = poll.tallies.iter().zip(&by_wave).any(|(tally, lost)| !tally.tolerates(*lost));
        lacks_quorum || by_wave.iter().sum::<usize>() >= self.max_parallel()
    }

    /// Explains a limit to users, and names a cluster that causes it.
    pub(super) fn explain(&self, poll: &Poll, limit: Limit) -> String {
        match limit {
            Limit::Quorum(wave) => {
                let Tally { healthy, needed, .. } = poll.tallies[wave];
                let is_cause = |cluster: &Cluster<'_>, role: &Role| {
                    let is_healthy = matches!(role, Role::Voting(verdict) if verdict.is_healthy());
                    cluster.wave == Some(wave) && !is_healthy
                };
                let name = self.wave_name(wave);
                format!(
                    "wave {name} has {healthy} of the {needed} healthy clusters that it needs{}",
                    self.example(poll, is_cause)
                )
            }
            Limit::MaxParallel => {
                let example = self.example(poll, |cluster, role| poll.takes_place(cluster, role));
                format!("maxParallel allows no more clusters that are not healthy with the change{example}")
            }
        }
    }

    /// Returns `; CLUSTER: REASON` for the worst of the chosen clusters that have the change, or nothing if there is none.
    fn example(&self, poll: &Poll, is_chosen: impl Fn(&Cluster<'a>, &Role) -> bool) -> String {
        let chosen = self.clusters.iter().zip(&poll.roles).filter(|(cluster, role)| is_chosen(cluster, role));
        let reasons = chosen.filter_map(|(cluster, role)| match role {
            Role::Voting(verdict) => Some((verdict.standing, cluster.name, verdict.reason.as_str())),
            Role::Offline { .. } => Some((Standing::Waiting, cluster.name, cluster.absence())),
            Role::Outside | Role::Due => None,
        });
        let worst = reasons.min_by_key(|(standing, ..)| std::cmp::Reverse(*standing));
        worst.map(|(_, agent, reason)| format!("; {agent}: {reason}")).unwrap_or_default()
    }

    pub(super) fn wave_name(&self, wave: usize) -> &'a str {
        self.policy.map_or("", |policy| &policy.waves[wave].name)
    }
}

/// Returns the exact spec that an Application is meant to run, and its readiness at that spec. `old` is its evidence so far.
fn assess(held: &Held<'_>, old: Option<&Evidence>) -> (Spec, Assessment) {
    let status = &held.application.status;
    let original = &held.application.original;
    let pinned = held.stored.pinned();
    let overruled = held.stored.next.as_ref().and_then(|next| next.overruled.as_deref());
    let followed = || original.pinned(&status.resolved(original).ok()?.0);
    let looking = || Assessment::new(Readiness::Pending, "it looks for newer commits");
    match held.stored.at {
        At::Pinned | At::Released => (pinned.clone(), status.assess(pinned, overruled)),
        At::Scout => {
            // A status is evidence of the commit that it is about, also if the agent has pinned the Application to that.
            let compared = status.compared_pin(original).unwrap_or_else(|| original.clone());
            match status.exact_spec(&compared) {
                Some(exact) if !status.is_refreshing => (exact, status.assess(&compared, overruled)),
                Some(_) | None => (old.map_or(pinned, |old| &old.spec).clone(), looking()),
            }
        }
        At::Preview if followed().as_ref() == Some(pinned) => {
            (pinned.clone(), status.assess(original, overruled))
        }
        At::Preview => (pinned.clone(), looking()),
    }
}
