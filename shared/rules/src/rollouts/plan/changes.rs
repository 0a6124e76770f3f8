//! Decides whether the originals and their branches differ from the rollout's newest change, and captures the next one.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use jiff::{SignedDuration, Timestamp};
use tiphys_model::event::random_uuid;
use tiphys_model::text::{counted, joined};

use super::members::Held;
use super::waves::Stuck;
use super::{Planner, RolloutMemory};
use crate::pinning::{DeploymentId, Revisions, Spec, is_named, short};
use crate::rollouts::comparison::{ComparisonResult, Comparisons, Question};
use crate::rollouts::record::{At, Change, Hotfix, Newcomer, Next, Phase, Subject, Unchanged, keep_last};

/// A change is captured when the originals have been still for this long: an ApplicationSet updates them one by one, and the first
/// wave must not miss its part.
const QUIET: SignedDuration = SignedDuration::from_secs(10);
/// At the latest, it is captured this long after the first difference.
const MAX_GATHERING: SignedDuration = SignedDuration::from_mins(2);
/// Comparisons of manifests that are not answered after this time count as unknown.
const MAX_COMPARING: SignedDuration = SignedDuration::from_mins(5);
/// How often a scout looks for newer commits during a change. Argo CD polls Git as often.
const LOOK_INTERVAL: SignedDuration = SignedDuration::from_mins(3);
/// How often it looks while a fix is expected.
const URGENT_LOOK_INTERVAL: SignedDuration = SignedDuration::from_secs(15);
/// A request for a hotfix expires if no change has its revision after this time. It must not surprise anybody later.
const HOTFIX_LIFETIME: SignedDuration = SignedDuration::from_mins(10);
/// The number of pairs of revisions in a summary.
const SHOWN: usize = 2;
/// The most entries of [`Change::exact_revisions`]. Each Application can have its own, and the rollout's record must stay small.
const MAX_EXACT_REVISIONS: usize = 100;
/// The number of revisions that the state remembers as unchanged.
const MAX_UNCHANGED: usize = 100;

#[derive(Debug, Default)]
pub(super) struct Memory {
    gathering: Option<Gathering>,
    /// Since when comparisons of manifests have been unanswered.
    comparing_since: Option<Timestamp>,
    captured: Option<Captured>,
}

/// The times of a difference that has not become a change yet.
#[derive(Debug)]
struct Gathering {
    first: Timestamp,
    /// When the originals have last changed.
    last: Timestamp,
    /// A hash of the originals.
    originals: u64,
}

/// The change that this process captures.
#[derive(Debug)]
struct Captured {
    id: String,
    /// The spec of each Application, by its key.
    specs: BTreeMap<String, Spec>,
    /// The deployment that each Application of a scout had at that time, if it is known not to be newer than the change.
    followed: BTreeMap<String, DeploymentId>,
}

impl Memory {
    pub(super) fn is_capturing(&self, change: &Change) -> bool {
        change.phase == Phase::Capturing
            && self.captured.as_ref().is_some_and(|captured| captured.id == change.id)
    }
}

/// The change that would begin now: the originals, with the newest known revisions of their branches.
struct Candidate {
    revisions: Revisions,
    /// The spec of each held Application, in the planner's order.
    specs: Vec<Spec>,
    /// Set if a branch may have a newer commit that no scout can see.
    why_commits_are_missed: Option<String>,
}

impl Candidate {
    fn has(&self, name: &str) -> bool {
        self.specs.iter().flat_map(Spec::targets).any(|revision| is_named(revision, name))
    }
}

/// The relation of a candidate to the newest change, or of one of its Applications. A candidate has the greatest of theirs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Difference {
    /// The specs are equal.
    None,
    /// The revisions are others, but their manifests are the same.
    SameManifests,
    /// The specs are others, but nothing shows that they lack the cause of a user's no.
    Vetoed,
    /// The repo-server has yet to answer.
    Comparing,
    Changed,
}

impl<'a> Planner<'a> {
    /// Begins the next change if there is a difference, or a user has asked for one. No change is open.
    pub(super) fn notice_change(&mut self, memory: &mut RolloutMemory) {
        let memory = &mut memory.changes;
        let candidate = match self.current_candidate() {
            Ok(candidate) => candidate,
            Err(why) => {
                if self.snapshot.doubt.is_some() {
                    *memory = Memory::default();
                }
                self.notes.waiting_for = Some(why);
                return;
            }
        };
        self.notes.waiting_for.clone_from(&candidate.why_commits_are_missed);
        if candidate.why_commits_are_missed.is_some() && self.needs_fresh_look(&candidate) {
            memory.gathering = None;
            return;
        }
        let is_requested = self.state.is_proposed || self.is_hotfix(&candidate);
        let difference = if is_requested || self.phase() == Some(Phase::Capturing) {
            Difference::Changed
        } else {
            self.difference(&candidate, memory)
        };
        match difference {
            Difference::None | Difference::SameManifests | Difference::Vetoed => {
                memory.gathering = None;
                self.stay(&candidate, difference);
            }
            Difference::Comparing | Difference::Changed => {
                let is_still = self.is_still(memory);
                let summary = self.summary(&candidate);
                if difference == Difference::Comparing {
                    self.notes.waiting_for = Some(format!("the manifests are being compared: {summary}"));
                    return;
                }
                self.notes.waiting_for = Some(format!("a change begins: {summary}"));
                // A hotfix must not miss the Applications that an ApplicationSet updates last.
                let is_due =
                    is_still || self.state.is_proposed || (is_requested && !self.has_edited_originals());
                if !is_due && self.needs_fresh_look(&candidate) {
                    self.refresh_after = memory.gathering.as_ref().map(|gathering| gathering.last);
                } else if is_due && !is_requested && self.is_accepted_already(&candidate) {
                    self.admit_without_change(candidate);
                } else if is_due {
                    self.begin(candidate, summary, memory);
                }
            }
        }
    }

    /// Returns true if a cluster may have or need a commit that is newer than the scouts' last poll of Git.
    fn needs_fresh_look(&self, candidate: &Candidate) -> bool {
        let scouts = self.held().filter(|held| held.stored.at != At::Pinned);
        let mut known: BTreeSet<&String> = scouts.flat_map(|held| held.entry.accepted.targets()).collect();
        known.extend(self.state.revisions.values());
        self.held().zip(&candidate.specs).any(|(held, spec)| {
            let entry = &held.entry;
            let is_new = entry.newcomer.is_some() && !entry.accepted.floats();
            let mut targets = entry.pinned().targets().iter().zip(spec.targets());
            let has_own_commit = targets.any(|(own, next)| own != next && !known.contains(own));
            is_new
                || entry.is_trial_reported
                || (entry.is_reported
                    && entry.at == At::Pinned
                    && has_own_commit
                    && held.application.original.floats())
        })
    }

    /// Returns true if the candidate has the accepted commits and specs, and differs only by clusters that have waited to learn that.
    fn is_accepted_already(&self, candidate: &Candidate) -> bool {
        let is_accepted = |(held, spec): (&Held<'a>, &Spec)| {
            let entry = &held.entry;
            let is_new_cluster = entry.newcomer == Some(Newcomer::Cluster) && entry.late.is_none();
            let has_spec = entry.newest_accepted() == spec
                || (is_new_cluster && entry.accepted == spec.without_automated_sync());
            has_spec && (entry.is_trial_reported || !self.has_stray_trial(held))
        };
        self.is_settled() && self.held().zip(&candidate.specs).all(is_accepted)
    }

    fn admit_without_change(&mut self, candidate: Candidate) {
        let all = self.clusters.iter_mut().flat_map(|cluster| &mut cluster.held);
        for (held, spec) in all.zip(candidate.specs) {
            let entry = &mut held.entry;
            if entry.late.is_none() && (entry.newcomer.is_some() || entry.is_trial_reported) {
                entry.admit(spec, &held.application.original, self.state.accepted());
            }
        }
    }

    /// Returns true unless the newest change is in progress or rejected.
    fn is_settled(&self) -> bool {
        matches!(self.phase(), None | Some(Phase::Accepted))
    }

    /// Returns true if a user waits for a change with the newest commit.
    pub(super) fn is_newest_requested(&self) -> bool {
        let is_found = |hotfix: &Hotfix| self.state.accepted().is_some_and(|change| change.is(&hotfix.of));
        self.state.is_proposed || self.requested_hotfix().is_some_and(|hotfix| !is_found(hotfix))
    }

    /// Returns the candidate with the revisions that the scouts report, or the reason why that is not known.
    fn current_candidate(&self) -> Result<Candidate, String> {
        if let Some(doubt) = self.snapshot.doubt {
            return Err(doubt.to_owned());
        }
        if self.has_edits() || self.clusters.iter().any(|cluster| !cluster.new.is_empty()) {
            return Err("the records of the clusters are being written".to_owned());
        }
        let found = self.resolve()?;
        let candidate = self.candidate(found.revisions);
        candidate
            .map(|it| Candidate { why_commits_are_missed: found.why_commits_are_missed, ..it })
            .ok_or_else(|| {
                let has_canary = self.clusters.iter().any(|it| it.wave == Some(0) && it.is_available());
                let why = if self.phase() == Some(Phase::RolledBack) && has_canary {
                    "the scout looks for commits when its rollback has ended"
                } else {
                    "no cluster of the first wave is connected and not paused"
                };
                why.to_owned()
            })
    }

    /// Returns `None` if the revision of a branch is missing.
    fn candidate(&self, revisions: Revisions) -> Option<Candidate> {
        let specs =
            self.held().map(|held| held.application.original.pinned(&revisions)).collect::<Option<_>>()?;
        Some(Candidate { revisions, specs, why_commits_are_missed: None })
    }

    /// Looks for commits and edits that are newer than the open change, of which `next` is the draft. They replace it if it is
    /// stuck, or if a user has asked for them as a hotfix. Otherwise they wait, and the report says so.
    pub(super) fn look_ahead(&mut self, next: &mut Change, stuck: Option<Stuck>, memory: &mut RolloutMemory) {
        let expects_fix = stuck == Some(Stuck::Unhealthy) || self.requested_hotfix().is_some();
        let interval = if expects_fix { URGENT_LOOK_INTERVAL } else { LOOK_INTERVAL };
        if next.phase != Phase::Open {
            return;
        }
        for (branch, revision) in self.look(next, interval, &mut memory.scouts).unwrap_or_default() {
            if next.revisions.get(&branch) == Some(&revision) {
                next.seen.remove(&branch);
            } else {
                next.seen.insert(branch, revision);
            }
        }

        let mut revisions = next.revisions.clone();
        revisions.extend(next.seen.clone());
        let Some(candidate) = self.candidate(revisions) else { return };
        if self.is_hotfix(&candidate) {
            return next.supersede("a hotfix has replaced it".to_owned(), self.now);
        }
        match self.difference(&candidate, &mut memory.changes) {
            Difference::None | Difference::Vetoed | Difference::Comparing => {}
            Difference::SameManifests => self.note_unchanged(&candidate),
            Difference::Changed => {
                let summary = self.summary(&candidate);
                if stuck.is_some() {
                    next.supersede(
                        format!("it was stuck, and a newer change has replaced it: {summary}"),
                        self.now,
                    );
                } else {
                    self.notes.newer = Some(format!("{summary} waits for the end of change {}", next.number));
                }
            }
        }
    }

    /// Compares a candidate with the newest change, and asks for the comparisons of manifests that this takes.
    fn difference(&mut self, candidate: &Candidate, memory: &mut Memory) -> Difference {
        let is_overdue =
            memory.comparing_since.is_some_and(|since| self.now.duration_since(since) >= MAX_COMPARING);
        // An edit that is taken back contains nothing that a user has rejected.
        let is_taken_back =
            self.held().zip(&candidate.specs).all(|(it, spec)| it.entry.newest_accepted() == spec);
        let has_veto =
            self.state.change.as_ref().is_some_and(|change| change.veto.is_some()) && !is_taken_back;
        let unknown = if has_veto { Difference::Vetoed } else { Difference::Changed };
        let is_comparing = !(has_veto && self.has_gone_back());

        let mut difference = Difference::None;
        let mut questions: Vec<Question> = Vec::new();
        let mut is_unanswered = false;
        for (held, spec) in self.held().zip(&candidate.specs).filter(|(held, spec)| self.differs(held, spec))
        {
            let question = if is_comparing { self.question(held, spec, has_veto) } else { None };
            let answer = question
                .as_ref()
                .map_or(Some(ComparisonResult::Unknown), |it| self.snapshot.comparisons.answer(it));
            is_unanswered |= answer.is_none();
            difference = difference.max(match answer {
                Some(ComparisonResult::Same) if self.reference(held).has_shape_of(spec) => {
                    Difference::SameManifests
                }
                Some(ComparisonResult::Different) => Difference::Changed,
                None if !is_overdue => Difference::Comparing,
                Some(ComparisonResult::Same | ComparisonResult::Unknown) | None => unknown,
            });
            if difference == Difference::Changed {
                // One difference decides, so the missing answers are not needed. The others stay, or they would be asked anew.
                questions.retain(|it| self.snapshot.comparisons.answer(it).is_some());
                questions.extend(question);
                is_unanswered = answer.is_none();
                break;
            }
            questions.extend(question);
        }
        memory.comparing_since = is_unanswered.then(|| memory.comparing_since.unwrap_or(self.now));
        self.questions = questions;
        difference
    }

    /// Returns true if a user has undone an accepted change, and none has been accepted since. That change has passed all gates
    /// and would pass them again, so other manifests do not end the user's no.
    fn has_gone_back(&self) -> bool {
        self.state.undone().next().is_some()
    }

    /// Returns the spec with which an Application's next one is compared. After a rejection, that is the rejected spec: it is not
    /// tried again, and taking it back is a change.
    fn reference<'b>(&self, held: &'b Held<'a>) -> &'b Spec {
        let entry = &held.entry;
        let unaccepted = self.state.change.as_ref().filter(|change| change.phase != Phase::Accepted);
        match unaccepted.and_then(|change| entry.next_of(change)) {
            Some(next) => &next.spec,
            None => entry.late.as_ref().unwrap_or_else(|| entry.pinned()),
        }
    }

    fn differs(&self, held: &Held<'a>, spec: &Spec) -> bool {
        let is_new = self.is_settled() && held.entry.newcomer.is_some() && held.entry.late.is_none();
        self.reference(held) != spec || self.has_stray_trial(held) || is_new
    }

    /// Returns true if an original differs from its reference by more than the revisions of its branches.
    fn has_edited_originals(&self) -> bool {
        self.held().any(|held| !held.application.original.is_pinned_as(self.reference(held)))
    }

    /// Returns true if a cluster has a trial that belongs to no change, as after a restore. Only a new change can settle it.
    fn has_stray_trial(&self, held: &Held<'a>) -> bool {
        self.is_settled() && held.entry.trial.is_some() && held.entry.late.is_none()
    }

    /// Returns the comparison of manifests that decides about an Application, or `None` if none can.
    fn question(&self, held: &Held<'a>, spec: &Spec, has_veto: bool) -> Option<Question> {
        let original = &held.application.original;
        let old = self.reference(held);
        // A user's edit is a change whatever it renders. It ends a user's no only if it renders something else.
        let is_comparable =
            (has_veto || original.is_pinned_as(old)) && !self.has_stray_trial(held) && old != spec;
        // The control plane must not render a spec that only a cluster has named.
        let is_hearsay = held.entry.is_reported
            && *old == held.entry.accepted
            && original.pinned(&self.state.revisions).as_ref() != Some(old);
        let is_hearsay = is_hearsay || (held.entry.is_trial_reported && old == held.entry.pinned());
        let can_render = matches!(self.snapshot.comparisons, Comparisons::Answered(_)) && !old.floats();
        (can_render && is_comparable && !is_hearsay).then(|| Question {
            agent: held.agent.clone(),
            application: held.key.to_owned(),
            old: old.clone(),
            new: spec.clone(),
        })
    }

    /// Records and explains a candidate that does not become a change.
    fn stay(&mut self, candidate: &Candidate, difference: Difference) {
        let change = self.state.change.as_ref();
        if difference == Difference::None && !change.is_some_and(Change::is_rejected) {
            self.next.revisions.clone_from(&candidate.revisions);
        }
        if difference == Difference::SameManifests {
            self.note_unchanged(candidate);
        }
        if difference != Difference::None
            && let Some(Change { number, veto: Some(veto), .. }) = change
        {
            let why = if difference == Difference::SameManifests {
                "it has the same manifests"
            } else if self.has_gone_back() {
                "it may still contain the change that was undone"
            } else {
                "no repo-server has found other manifests in it"
            };
            let summary = self.summary(candidate);
            self.notes.newer =
                Some(format!("{summary} is blocked: {} has rejected change {number}, and {why}", veto.user));
            self.notes.may_have_fix = difference == Difference::Vetoed;
            let exact = self.exact_revisions(candidate);
            self.notes.blocked = candidate.revisions.values().chain(exact.values()).cloned().collect();
        }
    }

    /// Notes the candidate's new revisions as those of the newest change, so that a pipeline can wait for them.
    fn note_unchanged(&mut self, candidate: &Candidate) {
        let newest = self.state.change.as_ref();
        let change = newest.map_or(0, |change| change.number);
        let known = newest.map_or(&self.state.revisions, |change| &change.revisions);
        for (branch, revision) in &candidate.revisions {
            let unchanged = Unchanged { revision: revision.clone(), change };
            if known.get(branch) != Some(revision) && !self.next.unchanged.contains(&unchanged) {
                self.next.unchanged.push(unchanged);
            }
        }
        keep_last(&mut self.next.unchanged, MAX_UNCHANGED.max(candidate.revisions.len()));
    }

    /// Returns true once the originals have been still for long enough.
    fn is_still(&self, memory: &mut Memory) -> bool {
        let mut hasher = DefaultHasher::new();
        for held in self.held() {
            // The entries change while another principal is capturing.
            let change = held.entry.next.as_ref().map(|next| &next.change);
            (held.key, &held.application.original, change, held.entry.is_trial_reported).hash(&mut hasher);
        }
        let originals = hasher.finish();
        let now = self.now;
        let gathering = memory.gathering.get_or_insert(Gathering { first: now, last: now, originals });
        if gathering.originals != originals {
            gathering.originals = originals;
            gathering.last = now;
        }
        let is_overdue =
            now.duration_since(gathering.first) >= MAX_GATHERING && self.phase() != Some(Phase::Capturing);
        now.duration_since(gathering.last) >= QUIET || is_overdue
    }

    fn begin(&mut self, candidate: Candidate, summary: String, memory: &mut Memory) {
        let last = self.state.change.as_ref();
        let unfinished = last.filter(|change| change.phase == Phase::Capturing);
        let next_number = last.map_or(1, |last| last.number.saturating_add(1));
        let change = Change {
            number: unfinished.map_or(next_number, |unfinished| unfinished.number),
            id: random_uuid(),
            summary,
            exact_revisions: self.exact_revisions(&candidate),
            revisions: candidate.revisions,
            is_retry: self.state.is_proposed || unfinished.is_some_and(|change| change.is_retry),
            phase: Phase::Capturing,
            since: self.now,
            reason: String::new(),
            proposals: Vec::new(),
            began: Some(self.now),
            seen: Revisions::new(),
            replaces: None,
            veto: None,
            hotfix: None,
            is_superseded: false,
        };
        let scouts = self.held().filter(|held| held.stored.at == At::Scout);
        let followed = scouts
            .filter_map(|held| Some((held.key.to_owned(), held.application.followed_before_comparison()?)))
            .collect();
        let specs = self.held().map(|held| held.key.to_owned()).zip(candidate.specs).collect();
        *memory = Memory {
            captured: Some(Captured { id: change.id.clone(), specs, followed }),
            ..Memory::default()
        };
        self.next.begin(change);
    }

    /// Writes the change into all entries, then opens it.
    pub(super) fn capture(&mut self, change: &Change, memory: &Memory) {
        let Some(captured) = &memory.captured else { return };
        let mut is_complete = true;
        for held in self.clusters.iter_mut().flat_map(|cluster| &mut cluster.held) {
            let Some(spec) = captured.specs.get(held.key) else { continue };
            if held.entry.next_of(change).is_some() {
                continue;
            }
            if let Some(behind) = captured.followed.get(held.key).filter(|it| **it != spec.deployment_id()) {
                held.entry.replaces = Some(behind.clone());
            }
            let failure = if change.is_retry { held.application.status.failure() } else { None };
            held.entry.next = Some(Next {
                supersedes: held.entry.trial.is_some(),
                overruled: failure.map(str::to_owned),
                ..Next::new(change, spec.clone())
            });
            is_complete = false;
        }
        if is_complete {
            self.next.change = Some(Change { phase: Phase::Open, since: self.now, ..change.clone() });
        } else {
            self.notes.waiting_for =
                Some("the change is being written into the records of the clusters".to_owned());
        }
    }

    /// Returns true if a user has asked for this candidate as a hotfix, and no change fulfils that request yet.
    fn is_hotfix(&self, candidate: &Candidate) -> bool {
        let Some(hotfix) = self.requested_hotfix() else { return false };
        let is_fulfilled = |change: &Change| !change.is_rejected() && change.is(&hotfix.of);
        let is_new =
            || self.held().zip(&candidate.specs).any(|(held, spec)| held.entry.newest_accepted() != spec);
        match &hotfix.of {
            Subject::Revision(name) => {
                candidate.has(name) && !self.state.change.as_ref().is_some_and(is_fulfilled) && is_new()
            }
            Subject::Change(_) => false,
        }
    }

    /// Makes the newest change a hotfix, if a user has asked for that. Returns true if it has done so.
    pub(super) fn take_hotfix(&mut self, change: &Change) -> bool {
        let Some(hotfix) = self.requested_hotfix().filter(|hotfix| change.is(&hotfix.of)) else {
            return false;
        };
        let Some(next) = self.next.change.as_mut().filter(|next| next.id == change.id) else { return false };
        if let Some(open) = next.proposal_mut() {
            open.override_by(&hotfix.decision.user, self.now);
        }
        // A repeated request must not replace the author and the reason in the history.
        next.hotfix.get_or_insert_with(|| hotfix.decision.clone());
        self.next.hotfix = None;
        true
    }

    /// Returns the stored request for a hotfix, unless it has expired. A request stays stored for as long as no principal runs,
    /// or the rollout is not ready.
    pub(super) fn requested_hotfix(&self) -> Option<&'a Hotfix> {
        let stored = self.state.hotfix.as_ref();
        stored.filter(|hotfix| self.now.duration_since(hotfix.decision.time) < HOTFIX_LIFETIME)
    }

    pub(super) fn expire_hotfix(&mut self) {
        if self.requested_hotfix().is_none() {
            self.next.hotfix = None;
        }
    }

    /// Returns the exact revisions in the originals of those Applications that the candidate concerns.
    fn exact_revisions(&self, candidate: &Candidate) -> Revisions {
        let mut revisions = Revisions::new();
        for (held, spec) in self.held().zip(&candidate.specs) {
            // A retry differs only from the accepted spec, and a revert only from the rejected one.
            if held.entry.newest_accepted() != spec || self.differs(held, spec) {
                let exact = held.application.original.exact_revisions();
                revisions.extend(exact.map(|(name, revision)| (name, revision.to_owned())));
            }
        }
        revisions.into_iter().take(MAX_EXACT_REVISIONS).collect()
    }

    /// Describes a candidate by its most frequent steps from an accepted revision to another, and its number of edited specs.
    fn summary(&self, candidate: &Candidate) -> String {
        let mut steps = BTreeMap::<_, usize>::new();
        let mut edited = 0;
        for (held, spec) in self.held().zip(&candidate.specs) {
            let accepted = held.entry.newest_accepted();
            let pairs: BTreeSet<_> = accepted.targets().iter().zip(spec.targets()).collect();
            for pair in pairs.into_iter().filter(|(from, to)| from != to) {
                *steps.entry(pair).or_default() += 1;
            }
            edited += usize::from(!accepted.has_shape_of(spec));
        }
        let mut steps = Vec::from_iter(steps);
        steps.sort_by_key(|(_, count)| std::cmp::Reverse(*count));

        let shown = steps.iter().take(SHOWN);
        let mut parts: Vec<_> =
            shown.map(|((from, to), _)| format!("{} → {}", short(from), short(to))).collect();
        if steps.len() > SHOWN {
            parts.push(format!("{} more", steps.len() - SHOWN));
        }
        if edited > 0 {
            parts.push(counted(edited, "edited spec"));
        }
        joined(parts, "back to the accepted specs")
    }
}
