use super::CopyVerdict::*;
use super::Fact::*;
use super::OriginalState::*;
use super::*;

const APP: Kind = Kind::Application;
const PROJECT: Kind = Kind::AppProject;
const REPOSITORY: Kind = Kind::Repository;
const MAP: Kind = Kind::FleetKeys;

/// Observations in which exactly the listed facts are true.
#[derive(Debug)]
struct Given<'a> {
    facts: &'a [Fact],
    rule: Option<Rule>,
    outbox: OutboxState,
}

impl Observations for Given<'_> {
    fn is_true(&self, fact: Fact) -> bool {
        self.facts.contains(&fact)
    }

    fn excluding_rule(&self) -> Option<Rule> {
        self.rule
    }

    fn outbox(&self) -> OutboxState {
        self.outbox
    }
}

#[test]
fn missing_original_is_deleted_only_with_evidence() {
    let recorded = Search { is_recorded: true, ..Search::default() };
    let cases = [
        (APP, Search::default(), Unknown),
        (APP, recorded, Deleted),
        (APP, Search { is_unreadable: true, ..recorded }, Undetermined),
        (APP, Search { is_unselected: true, ..recorded }, Unselected { is_recorded: true }),
        (MAP, recorded, Undetermined),
        (MAP, Search { is_absence_verified: true, ..recorded }, Deleted),
    ];
    for (kind, search, expected) in cases {
        assert_eq!(OriginalState::of_missing(kind, search), expected, "{kind} {search:?}");
    }
}

#[test]
fn deletions_for_absent_agents_are_counted_at_once() {
    let cases = [
        (APP, Deleting, Some(Cause::OriginalDeleting)),
        (APP, Deleted, Some(Cause::OriginalDeleted)),
        (APP, Unselected { is_recorded: true }, Some(Cause::OriginalDeleted)),
        (APP, Unselected { is_recorded: false }, None),
        (APP, Live, None),
        (APP, Undetermined, None),
        (APP, Unknown, None),
        (MAP, Deleted, None),
    ];
    for (kind, original, expected) in cases {
        assert_eq!(judge_without_agent(kind, original), expected, "{kind} {original:?}");
    }
}

#[test]
fn verdict_follows_the_state_of_the_original() {
    let deleted = Delete(Cause::OriginalDeleted);
    let cases: &[(Kind, OriginalState, &[Fact], CopyVerdict)] = &[
        (APP, Undetermined, &[], Skip),
        (APP, Unknown, &[], Hold(Reason::UnknownOriginal)),
        (APP, Unselected { is_recorded: true }, &[], Hold(Reason::NotSelected)),
        (APP, Deleted, &[AgentCanKeepWorkload], deleted),
        (APP, Deleted, &[AgentCanKeepWorkload, NameIsTaken], Skip),
        (APP, Live, &[BelongsToAgent, AgentIsCandidate], Skip),
        (PROJECT, Live, &[BelongsToAgent, AgentIsCandidate], Send),
        (APP, Live, &[], Hold(Reason::NotServed)),
        (APP, Live, &[BelongsToAgent], Send),
        (APP, Deleting, &[BelongsToAgent], Delete(Cause::OriginalDeleting)),
        (APP, Deleting, &[BelongsToAgent, NameDiffers, KeyDiffers], Hold(Reason::UnknownOriginal)),
        (APP, Live, &[BelongsToAgent, KeyDiffers], Hold(Reason::NotServed)),
        (APP, Live, &[BelongsToAgent, KeyDiffers, AgentCanKeepWorkload], Delete(Cause::Moved)),
        (MAP, Deleted, &[AgentLacksKind], Skip),
        (APP, Live, &[AgentLacksKind], Skip),
        (MAP, Deleted, &[], CountKeys(Cause::OriginalDeleted)),
        (PROJECT, Deleting, &[BelongsToAgent], Send),
        (PROJECT, Deleted, &[DeletionIsReleased], deleted),
        (PROJECT, Deleted, &[DeletedProjectIsNeeded, AgentCanCloseProjects], deleted),
        (PROJECT, Deleted, &[DeletedProjectIsNeeded, DeletionIsReleased], Hold(Reason::InUse)),
        (
            PROJECT,
            Deleted,
            &[DeletedProjectIsNeeded, DeletionIsReleased, AgentCanCloseProjects],
            CloseDeletedProject,
        ),
        (
            PROJECT,
            Deleted,
            &[DeletedProjectIsNeeded, DeletionIsReleased, AgentCanCloseProjects, IsDefaultProject],
            Hold(Reason::InUse),
        ),
    ];
    for &(kind, original, facts, expected) in cases {
        let given = Given { facts, rule: None, outbox: OutboxState::Empty };
        assert_eq!(judge(kind, original, &given), expected, "{kind} {original:?} {facts:?}");
    }
}

#[test]
fn excluded_copy_is_deleted_only_if_users_withdrew_it() {
    let released = Delete(Cause::Released);
    let cases: &[(Kind, Rule, &[Fact], CopyVerdict)] = &[
        (APP, Rule::NotIgnored, &[], Hold(Reason::Ignored)),
        (APP, Rule::Served, &[], Hold(Reason::NotServed)),
        (APP, Rule::Original, &[], Hold(Reason::NotServed)),
        (APP, Rule::NamesAgent, &[], HoldMisrouted),
        (APP, Rule::NamesAgent, &[InNamespaceOfOtherAgent, MovedByUsers], Hold(Reason::OtherAgent)),
        (APP, Rule::NamesAgent, &[MovedByUsers, AgentCanKeepWorkload], released),
        (PROJECT, Rule::Destination, &[], released),
        (PROJECT, Rule::Destination, &[ExcludedByClusterSecret, UsedByApplications], Hold(Reason::NotServed)),
        (PROJECT, Rule::NotDenied, &[ExcludedByClusterSecret], Hold(Reason::NotServed)),
        (PROJECT, Rule::SourceNamespace, &[ExcludedByClusterSecret], released),
        (PROJECT, Rule::Destination, &[UsedByApplications, UsedByHeldApplications], CloseExcludingProject),
        (PROJECT, Rule::Destination, &[UsedByHeldApplications], Hold(Reason::InUse)),
        (REPOSITORY, Rule::Destination, &[UsedByApplications], released),
        (REPOSITORY, Rule::GitAccess, &[UsedByHeldApplications], released),
        (REPOSITORY, Rule::ProjectOfRepository, &[], Hold(Reason::NoProject)),
        (REPOSITORY, Rule::ProjectOfRepository, &[SentByUrl], released),
        (REPOSITORY, Rule::ProjectOfRepository, &[SentByUrl, UsedByRollout], Hold(Reason::InUse)),
        (REPOSITORY, Rule::ProjectOfRepository, &[SentByUrl, AgentHasHeldCopies], Hold(Reason::InUse)),
        (MAP, Rule::HasKeys, &[], Hold(Reason::Empty)),
        (MAP, Rule::Reader, &[], CountKeys(Cause::Released)),
    ];
    for &(kind, rule, facts, expected) in cases {
        let given = Given { facts, rule: Some(rule), outbox: OutboxState::Empty };
        assert_eq!(judge(kind, Live, &given), expected, "{kind} {given:?}");
    }
}

#[test]
fn older_agent_loses_finalizers_before_its_copy() {
    let deleted = Delete(Cause::OriginalDeleted);
    let cases: &[(OriginalState, OutboxState, &[Fact], CopyVerdict)] = &[
        (Live, OutboxState::Empty, &[MovedByUsers], StripFinalizers),
        (Deleting, OutboxState::Empty, &[MovedByUsers], StripFinalizers),
        (Live, OutboxState::Pending, &[MovedByUsers, FinalizersAreStripped], Defer),
        (Live, OutboxState::Empty, &[MovedByUsers, FinalizersAreStripped], DeleteStripped(Cause::Released)),
        (Deleted, OutboxState::Empty, &[], Hold(Reason::OldAgent)),
        (Deleted, OutboxState::Empty, &[LastStateWasSent], deleted),
        (Deleted, OutboxState::Pending, &[LastStateWasSent], Defer),
        (Deleted, OutboxState::UnsentCreation, &[], deleted),
        (Deleted, OutboxState::Pending, &[AgentIsElsewhere], deleted),
    ];
    for &(original, outbox, facts, expected) in cases {
        let given = Given { facts, rule: Some(Rule::NamesAgent), outbox };
        assert_eq!(judge(APP, original, &given), expected, "{original:?} {given:?}");
    }
}

#[test]
fn confirmation_deletes_workload_only_if_announced() {
    let managed = Place::Here { is_autonomous: false };
    let cases = [
        (APP, Deleting, Reason::TooMany, managed, Cause::OriginalDeleting),
        (APP, Deleting, Reason::OldAgent, managed, Cause::OriginalDeleting),
        (APP, Deleting, Reason::Ignored, managed, Cause::Released),
        (APP, Live, Reason::TooMany, managed, Cause::Released),
        (PROJECT, Deleting, Reason::TooMany, managed, Cause::Released),
        (APP, Undetermined, Reason::TooMany, managed, Cause::OriginalDeleted),
        (APP, Undetermined, Reason::UnknownOriginal, managed, Cause::Released),
        (APP, Deleting, Reason::OtherMode, Place::Unknown, Cause::AtControlPlane),
        (APP, Deleting, Reason::TooMany, Place::Here { is_autonomous: true }, Cause::AtControlPlane),
    ];
    for (kind, original, reason, place, expected) in cases {
        let cause = cause_of_confirmed(kind, original, reason, place);
        assert_eq!(cause, expected, "{kind} {original:?} {reason} {place:?}");
    }
}
