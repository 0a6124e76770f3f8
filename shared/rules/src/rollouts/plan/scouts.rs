//! Lets clusters of the first wave find new commits, because the principal does not read Git.
//!
//! | the newest change is | the scout |
//! |---|---|
//! | none, accepted or rejected | follows the branches, and deploys their commits |
//! | rolled back | follows them without automated sync, and is pinned now and then, so that it heals itself |
//! | open | is pinned, and follows them without automated sync for a moment now and then |
//!
//! A dependent gets its commits from its dependencies, and none while those are broken. So for a hotfix or a proposal, it looks at
//! its branches without automated sync, which needs no dependency.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use tiphys_model::AgentName;

use super::members::{Cluster, Held};
use super::{Application, Planner};
use crate::dependencies::is_dependent;
use crate::earlier_releases;
use crate::pinning::{Revisions, Spec};
use crate::readiness::deployments;
use crate::rollout_pin::Purpose;
use crate::rollouts::record::{At, Change, Mode, Phase, State};
use crate::rollouts::report::Problem;

/// Another cluster takes over from a scout that is disconnected or paused for this long.
const TAKEOVER: SignedDuration = SignedDuration::from_mins(1);
/// A status may be from before the pin for this long.
const MIN_PIN_TIME: SignedDuration = SignedDuration::from_secs(5);
/// After this time a scout looks for the next commit, even if its rollback is stuck.
const MAX_ROLLBACK_TIME: SignedDuration = SignedDuration::from_mins(5);
/// After a rollback, a scout is without automated sync for at most this long at a time.
const MAX_PREVIEW_TIME: SignedDuration = SignedDuration::from_mins(5);
/// The shorter [`MAX_PREVIEW_TIME`] of an Application with `selfHeal`, which heals itself only while it is pinned.
const MAX_UNHEALED_TIME: SignedDuration = SignedDuration::from_mins(1);
/// During a change, a scout that has found no revisions in this time is pinned again, because it cannot vote meanwhile.
const MAX_LOOK_TIME: SignedDuration = SignedDuration::from_secs(30);
/// The lack of a working scout is a problem after this time. Git and agents are often away for a moment.
const MAX_BLIND_TIME: SignedDuration = SignedDuration::from_mins(2);

#[derive(Debug, Default)]
pub(super) struct Memory {
    /// Since when each scout that is not available has been so.
    unavailable_since: BTreeMap<AgentName, Timestamp>,
    /// Since when the rollout has lacked a working scout.
    blind_since: Option<Timestamp>,
    /// The keys of the scouts' Applications that were refreshed during a change, and could not look for commits yet.
    refreshed: BTreeSet<String>,
}

/// The result of the scouts' last looks.
pub(super) struct Found {
    pub(super) revisions: Revisions,
    /// Why a branch may have a newer commit that no scout can see.
    pub(super) why_commits_are_missed: Option<String>,
}

/// How well a cluster of the first wave is suited as a scout, the best first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Scout,
    BrieflyAbsentScout,
    Available,
    /// A scout deploys the newest commit, so this cluster would bypass the limits for latecomers.
    Latecomer,
    AbsentScout,
}

impl<'a> Planner<'a> {
    /// Decides which clusters are scouts while no change is open, and pins all others.
    pub(super) fn post_scouts(&mut self, memory: &mut Memory) {
        let scouts = self.choose_scouts(memory);
        memory.refreshed.clear();
        let phase = self.phase();
        let change = self.state.change.as_ref();
        let is_newest_requested = self.is_newest_requested();
        for cluster in &mut self.clusters {
            let is_scout = scouts.contains(cluster.name);
            let may_preview = is_scout && may_preview(cluster, self.now);
            let is_available = cluster.is_available();
            for held in &mut cluster.held {
                // The principal may have taken the cluster for connected when it gave it the change.
                let has_missed_it = phase == Some(Phase::Rejected)
                    && change.is_some_and(|change| !change.is_superseded)
                    && !is_available
                    && held.entry.at == At::Pinned
                    && !held.entry.is_catching_up()
                    && !held.application.status.is_about(held.entry.pinned())
                    && held.application.followed() != Some(held.entry.pinned().deployment_id());
                if has_missed_it && held.entry.withdraw() {
                    // If the cluster has got it after all, its agent keeps it.
                    held.entry.purpose = Some(Purpose::Stay);
                    held.entry.replaces = None;
                }
                held.entry.at = match phase {
                    _ if !is_scout || !held.application.original.floats() => At::Pinned,
                    Some(Phase::RolledBack) if may_preview => At::Preview,
                    Some(Phase::RolledBack) => At::Pinned,
                    // The capture may be that of the commit which was rolled back.
                    Some(Phase::Capturing) if held.entry.at != At::Scout => At::Preview,
                    _ if is_newest_requested && is_available && is_led_by_agent(held) => At::Preview,
                    _ if awaits_hotfix(held) => At::Pinned,
                    Some(Phase::Capturing | Phase::Open | Phase::Accepted | Phase::Rejected) | None => {
                        At::Scout
                    }
                };
                if held.entry.at == At::Scout {
                    let_follow(held);
                }
            }
        }
    }

    /// Lets the scouts look for newer commits during an open change, each time that they have been pinned for `interval`, or
    /// Argo CD is asked for a refresh, as by a webhook. Returns the revisions if they have just found them.
    pub(super) fn look(
        &mut self,
        change: &Change,
        interval: SignedDuration,
        memory: &mut Memory,
    ) -> Option<Revisions> {
        let scouts = self.choose_scouts(memory);
        self.notes.scouts = scouts.iter().copied().cloned().collect();
        let found = self.resolve().ok().map(|found| found.revisions);
        let refreshed = std::mem::take(&mut memory.refreshed);
        for cluster in &mut self.clusters {
            let is_scout = scouts.contains(cluster.name) && cluster.is_available();
            for held in &mut cluster.held {
                let status = &held.application.status;
                let age = self.now.duration_since(held.stored.since);
                let is_looking = match held.stored.at {
                    At::Preview => {
                        held.stored.since >= change.since && found.is_none() && age < MAX_LOOK_TIME
                    }
                    At::Pinned => {
                        let is_refreshed = status.is_refreshing || refreshed.contains(held.key);
                        if is_scout && is_refreshed {
                            memory.refreshed.insert(held.key.to_owned());
                        }
                        let is_due = age >= interval || (is_refreshed && age >= MIN_PIN_TIME);
                        let has_arrived = status.is_about(held.entry.pinned())
                            || (cluster.reports_pins && held.application.agent_hold.wait.is_some());
                        is_due && has_arrived && held.application.original.floats()
                    }
                    At::Scout | At::Released => false,
                };
                held.entry.at = if is_scout && is_looking { At::Preview } else { At::Pinned };
            }
        }
        found
    }

    /// While the rollout is not ready, a cluster that has left the first wave must not go on following the branches, and one
    /// that looks for commits during a change must not stay without automated sync.
    pub(super) fn recall_scouts(&mut self) {
        let is_open = self.phase() == Some(Phase::Open);
        for cluster in &mut self.clusters {
            let has_left = self.policy.is_some() && cluster.wave != Some(0);
            for held in
                cluster.held.iter_mut().filter(|held| has_left || (is_open && held.entry.at == At::Preview))
            {
                held.entry.at = At::Pinned;
            }
        }
    }

    /// Returns clusters of the first wave that together have all branches. That is usually one.
    fn choose_scouts(&self, memory: &mut Memory) -> BTreeSet<&'a AgentName> {
        let known = std::mem::take(&mut memory.unavailable_since);
        let mut candidates = Vec::new();
        for cluster in self.clusters.iter().filter(|cluster| cluster.wave == Some(0)) {
            let rank = match (cluster.is_scout(), cluster.is_available()) {
                (true, true) => Rank::Scout,
                (true, false) => {
                    let since = known.get(cluster.name).copied().unwrap_or(self.now);
                    memory.unavailable_since.insert(cluster.name.clone(), since);
                    let is_brief =
                        self.now.duration_since(since) < TAKEOVER && self.requested_hotfix().is_none();
                    if is_brief { Rank::BrieflyAbsentScout } else { Rank::AbsentScout }
                }
                (false, true) if cluster.held.iter().any(|held| held.entry.late.is_some()) => Rank::Latecomer,
                (false, true) => Rank::Available,
                (false, false) => continue,
            };
            candidates.push((rank, cluster));
        }
        candidates.sort_by(|(one, _), (other, _)| one.cmp(other));

        let mut covered = BTreeSet::new();
        let mut scouts = BTreeSet::new();
        for (_, cluster) in candidates {
            let before = covered.len();
            covered.extend(cluster.branches());
            if covered.len() > before {
                scouts.insert(cluster.name);
            }
        }
        scouts
    }

    /// Returns the problem of a rollout that has long been unable to start a change: no cluster of its first wave is connected,
    /// or a scout cannot render its manifests.
    pub(super) fn scout_problem(&self, memory: &mut Memory) -> Option<Problem> {
        let is_past_first_wave = self.state.change.as_ref().is_some_and(|change| {
            change.phase == Phase::Open && change.proposals.iter().any(|proposal| proposal.is_passed)
        });
        let mut first_wave = self.clusters.iter().filter(|cluster| cluster.wave == Some(0));
        let has_no_canary = !is_past_first_wave && first_wave.all(|cluster| cluster.outage.is_some());
        let cannot_render = self.phase() != Some(Phase::Open)
            && self
                .held()
                .any(|held| held.stored.at != At::Pinned && held.application.status.is_unrendered());
        let is_blind = self.state.mode == Mode::Holding && (has_no_canary || cannot_render);
        memory.blind_since = is_blind.then(|| memory.blind_since.unwrap_or(self.now));

        if self.now.duration_since(memory.blind_since?) < MAX_BLIND_TIME {
            return None;
        }
        // A rollout that waits for nothing needs no canary.
        let why = self.notes.waiting_for.as_ref()?;
        Some(if has_no_canary {
            let message = format!(
                "no cluster of the first wave, {}, is connected, and that wave is never passed over: connect one, or label \
                 another cluster for it",
                self.wave_name(0)
            );
            Problem { reason: "NoCanary".to_owned(), message }
        } else {
            Problem { reason: "ScoutError".to_owned(), message: format!("{why}; push a fix") }
        })
    }

    /// Returns the revisions of the branches that the scouts follow. If two Applications disagree, the one that has looked later
    /// is right.
    ///
    /// # Errors
    /// Why some are not known.
    pub(super) fn resolve(&self) -> Result<Found, String> {
        let known = self.state.change.as_ref().map_or(&self.state.revisions, |change| &change.revisions);
        let mut newest = BTreeMap::new();
        let mut dependents = Vec::new();
        for cluster in &self.clusters {
            let scout = cluster.name;
            for held in cluster.held.iter().filter(|held| held.stored.at != At::Pinned) {
                if !cluster.is_available() {
                    return Err(format!("the scout {scout} is {}", cluster.absence()));
                }
                let key = held.key;
                let (revisions, looked) = match held.application.status.resolved(&looking_spec(held)) {
                    Ok(resolved) => resolved,
                    Err(_) if held.stored.at == At::Scout && is_led_by_agent(held) => {
                        dependents.push((cluster, held));
                        continue;
                    }
                    Err(why) => return Err(lack_of_revisions(held, why)),
                };
                if revisions.iter().any(|(branch, revision)| known.get(branch) != Some(revision)) {
                    (self.snapshot.confirm)(scout, &held.application.object, &revisions).map_err(|why| {
                        format!(
                            "the revision that the scout {scout} reports for {key} is not confirmed: {why}"
                        )
                    })?;
                }
                for (branch, revision) in revisions {
                    let is_new = known.get(&branch) != Some(&revision);
                    let best = newest.entry(branch).or_default();
                    *best = std::cmp::max(std::mem::take(best), (looked, is_new, revision));
                }
            }
        }
        let revisions = newest.into_iter().map(|(branch, (_, _, revision))| (branch, revision)).collect();
        let mut found = Found { revisions, why_commits_are_missed: None };
        for (cluster, held) in dependents {
            self.add_branches_of_dependent(cluster, held, known, &mut found)?;
        }
        Ok(found)
    }

    /// Adds the branches of a dependent that no other Application of a scout has found.
    fn add_branches_of_dependent(
        &self,
        cluster: &Cluster<'_>,
        held: &Held<'_>,
        known: &Revisions,
        found: &mut Found,
    ) -> Result<(), String> {
        let Application { object, original, status, agent_hold } = &**held.application;
        let mut missing = original.branches().flatten().collect::<Vec<_>>();
        missing.retain(|branch| !found.revisions.contains_key(branch));
        if missing.is_empty() {
            return Ok(());
        }
        if let Some(wait) = &agent_hold.wait {
            found.why_commits_are_missed =
                Some(format!("the scout {} sees no new commits of {}: {wait}", held.agent, held.key));
        }
        let follows = agent_hold.follows_dependencies
            || (!cluster.reports_pins
                && earlier_releases::may_follow_dependencies(agent_hold.wait.as_deref()));
        let of_pin =
            status.compared_pin(original).and_then(|pin| original.resolve(status.revisions_of(&pin)?));
        let revisions = match &of_pin {
            Some(of_pin) if follows => {
                (self.snapshot.confirm)(held.agent, object, of_pin)?;
                Some(of_pin)
            }
            // Edits and the commits of other branches can still become changes.
            Some(_) | None if agent_hold.wait.is_some() && !has_unknown_commit(held, self.state) => {
                Some(known)
            }
            Some(_) | None => None,
        };
        for branch in missing {
            let Some(revision) = revisions.and_then(|revisions| revisions.get(&branch)) else {
                let why = status.resolved(original).err().unwrap_or_default();
                return Err(found
                    .why_commits_are_missed
                    .take()
                    .unwrap_or_else(|| lack_of_revisions(held, why)));
            };
            found.revisions.insert(branch, revision.clone());
        }
        Ok(())
    }
}

/// Returns the spec with which an Application of a scout looks at its branches. A dependent whose edit waits has its former one.
fn looking_spec(held: &Held<'_>) -> Spec {
    let Application { object, original, agent_hold, .. } = &**held.application;
    if held.stored.at == At::Scout
        && agent_hold.wait.is_some()
        && let Some(former) = deployments::compared(object, original)
        && former.branches().eq(original.branches())
    {
        return former;
    }
    original.clone()
}

/// Returns true if a dependent runs a commit that no change has, so that a change without it could take it back.
///
/// That includes the commits in [`State::unchanged`]. Their manifests are the same only with the former spec: such a commit may
/// have added the directory to which an edit points.
fn has_unknown_commit(held: &Held<'_>, state: &State) -> bool {
    let Application { object, original, status, .. } = &**held.application;
    let compared = deployments::compared(object, original).and_then(|spec| status.exact_spec(&spec));
    let Some(running) = compared.or_else(|| deployments::followed(object, original)) else { return false };
    let revisions = original.resolve(running.targets()).unwrap_or_default();
    let is_known = revisions.iter().all(|(branch, revision)| {
        state.revisions.get(branch) == Some(revision)
            || state.changes().any(|change| change.revisions.get(branch) == Some(revision))
    });
    !is_known && running.targets() != held.stored.accepted.targets()
}

/// Explains why an Application of a scout has not found its revisions. `why` is the cause in its status.
fn lack_of_revisions(held: &Held<'_>, why: &str) -> String {
    let Held { agent: scout, key, application, .. } = held;
    if application.status.has_current_error() {
        format!("the scout {scout} has no revision for {key}: {why}")
    } else {
        format!("the scout {scout} is looking for new commits of {key}")
    }
}

/// Returns true for a dependent, unless it is seen to follow its branches by itself.
fn is_led_by_agent(held: &Held<'_>) -> bool {
    let application = held.application;
    // A new dependent is compared with its branches while it waits, but has no automated sync.
    let follows_by_itself = held.stored.at == At::Scout
        && application.status.is_about(&application.original)
        && application.agent_hold.wait.is_none();
    is_dependent(&application.object) && application.original.is_automated() && !follows_by_itself
}

/// Returns true if a dependent has to be pinned for a hotfix. While it follows its branches, that would wait for its dependencies.
fn awaits_hotfix(held: &Held<'_>) -> bool {
    held.entry.purpose == Some(Purpose::Hotfix)
        && is_led_by_agent(held)
        && !held.application.status.is_about(held.entry.pinned())
}

/// Prepares the entry of an Application that follows its branches for its next pin.
fn let_follow(held: &mut Held<'_>) {
    let application = held.application;
    if held.stored.at == At::Pinned && application.status.is_about(held.stored.pinned()) {
        let last_sync = deployments::last_begun(&application.object, &application.original);
        held.entry.replaces = last_sync.map(|spec| spec.deployment_id());
    }
    held.entry.catch_up();
    held.entry.purpose = Some(Purpose::Step);
}

/// Returns true if a scout may be without automated sync after a rollback. It must have returned to its accepted specs first, or
/// the cluster would keep the rejected change. It returns to them again after a while, which undoes drift.
fn may_preview(cluster: &Cluster<'_>, now: Timestamp) -> bool {
    cluster.held.iter().all(|held: &Held<'_>| {
        let age = now.duration_since(held.stored.since);
        match held.entry.at {
            At::Preview => {
                let limit =
                    if held.entry.pinned().heals_itself() { MAX_UNHEALED_TIME } else { MAX_PREVIEW_TIME };
                age < limit || !cluster.is_available()
            }
            // The rollback begins with this plan.
            _ if held.is_edited() => false,
            At::Pinned | At::Scout | At::Released => {
                let is_done =
                    held.application.status.is_done_with(held.entry.pinned()) && age >= MIN_PIN_TIME;
                cluster.is_available() && (is_done || age >= MAX_ROLLBACK_TIME)
            }
        }
    })
}
