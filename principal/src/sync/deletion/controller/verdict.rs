//! Decides whether an agent keeps, deletes or gets a copy. It does no I/O, reads no clock and changes nothing.
//!
//! A copy is deleted only if there is evidence that users want that: they have deleted the original, or changed it so
//! that it no longer belongs to the agent. Every other difference may be a mistake, so the copy is held. A deletion
//! that is requested here still has to pass the limit in [`rules`](crate::sync::deletion::ledger::rules).

#[cfg(test)]
mod tests;

use tiphys_admin::held_deletion::Reason;
use tiphys_model::Kind;
use tiphys_model::resource::Counted;

use crate::routing::mapping::Rule;
use crate::sync::deletion::ledger::rules::{Cause, Place};

/// The state of the original that a copy was made from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OriginalState {
    /// The informer has the original, and it is not being deleted.
    Live,
    /// The informer has the original, with a deletion timestamp.
    Deleting,
    /// The informer lacks the original, but it may exist: it cannot be parsed, or its kind could not be listed.
    Undetermined,
    /// The original exists, but `--label-selector` hides it. `is_recorded` is set if a principal has seen it before.
    Unselected { is_recorded: bool },
    /// The original is gone, and the record shows that this control plane had it.
    Deleted,
    /// This control plane has no trace of the original. It may be new, or restored from an older backup.
    Unknown,
}

/// The results of the search for an original that the informer lacks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Search {
    /// The informer has received the original, but could not parse it.
    pub(super) is_unreadable: bool,
    /// The API server was asked for all objects of this optional kind, and the original was not among them.
    pub(super) is_absence_verified: bool,
    /// The API server returns the original if it is asked without the label selector.
    pub(super) is_unselected: bool,
    /// The record of known originals has its UID.
    pub(super) is_recorded: bool,
}

impl OriginalState {
    /// Returns the state of an original that the informer lacks.
    pub(super) fn of_missing(kind: Kind, search: Search) -> Self {
        // Agents do not wait until this principal has read an optional kind, so its informer may be behind.
        let may_be_unread = kind.is_optional() && !search.is_absence_verified;
        if search.is_unreadable || may_be_unread {
            Self::Undetermined
        } else if search.is_unselected {
            Self::Unselected { is_recorded: search.is_recorded }
        } else if search.is_recorded {
            Self::Deleted
        } else {
            Self::Unknown
        }
    }

    fn is_in_informer(self) -> bool {
        matches!(self, Self::Live | Self::Deleting)
    }
}

/// A statement about a copy, its original or its agent, which is either true or false.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fact {
    /// The agent's mode or options keep the control plane's resources of this kind from it.
    AgentLacksKind,
    /// The control plane's own application controller is responsible for the agent's cluster.
    AgentIsCandidate,
    /// The agent's present or last session is with another principal.
    AgentIsElsewhere,
    /// The agent can delete a copy without its workload. Older agents obey the finalizers that they were sent last.
    AgentCanKeepWorkload,
    /// The agent can replace a deleted AppProject with one that permits nothing.
    AgentCanCloseProjects,
    /// The agent has held copies of any original.
    AgentHasHeldCopies,
    /// Another original has taken the copy's name, and belongs to the agent.
    NameIsTaken,
    /// The original has the UID that the copy names, but another name.
    NameDiffers,
    /// The original has another key than the copy. If the names are equal, their namespaces differ.
    KeyDiffers,
    /// The mapping gives the original to the agent.
    BelongsToAgent,
    /// Namespaces decide about agents, and the original is in the namespace of another one.
    InNamespaceOfOtherAgent,
    /// Users have changed the Application's destination from the agent's cluster to another one.
    MovedByUsers,
    /// The repository has no AppProject, and goes to the agents whose Applications use its URL.
    SentByUrl,
    /// A spec that a rollout keeps for the agent uses the repository.
    UsedByRollout,
    /// The original belonged to the agent until a cluster Secret was changed or deleted.
    ExcludedByClusterSecret,
    /// An Application of the agent names this AppProject.
    UsedByApplications,
    /// A held Application of the agent uses this AppProject, or the AppProject of this repository.
    UsedByHeldApplications,
    /// The copy is of a deleted AppProject without a successor, and an Application of the agent still names it.
    DeletedProjectIsNeeded,
    /// The copy has the name `default`.
    IsDefaultProject,
    /// The deletion of the original has passed the limit, or a person has confirmed it for this agent.
    DeletionIsReleased,
    /// The agent was sent this original without finalizers.
    FinalizersAreStripped,
    /// This process has watched the original's deletion, so the agent was sent its last state.
    LastStateWasSent,
}

/// The message about a copy that waits in its agent's outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OutboxState {
    /// The agent has acknowledged all messages about the copy.
    Empty,
    /// The message that creates the copy has never been sent.
    UnsentCreation,
    /// Another message waits to be sent or acknowledged.
    Pending,
}

/// The observations about one copy. They are asked for one by one, because some scan all Applications.
pub(super) trait Observations {
    fn is_true(&self, fact: Fact) -> bool;

    /// Returns the first rule of the mapping that excludes the original from the agent.
    fn excluding_rule(&self) -> Option<Rule>;

    fn outbox(&self) -> OutboxState;
}

/// The action to take about a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CopyVerdict {
    /// Do nothing. A later event or comparison asks again if that is necessary.
    Skip,
    /// Send the original, because the agent must have it.
    Send,
    /// Keep the copy, and list it with this reason.
    Hold(Reason),
    /// Hold the copy, and show in the Application's status that its destination does not lead to the agent.
    HoldMisrouted,
    /// Hold an AppProject that excludes the cluster, and send it without destinations, so that it deploys nothing.
    CloseExcludingProject,
    /// Hold a deleted AppProject, and send one that permits nothing in its place.
    CloseDeletedProject,
    /// Request the deletion of the copy.
    Delete(Cause),
    /// Request the deletion of a copy whose older agent has acknowledged the removal of its finalizers.
    DeleteStripped(Cause),
    /// Send the deletion of a fleet map (a ConfigMap with fleet-wide keys) at once, unless it is held already. The agent
    /// refuses it with the number of keys that it would lose, and the limit is applied to that number.
    CountKeys(Cause),
    /// Send the original without finalizers, and ask again when the agent has acknowledged that.
    StripFinalizers,
    /// Decide again when an agent has acknowledged an event, or an Application has changed.
    Defer,
}

/// Returns the cause of the deletion to request for an agent that has not connected since this process started, or `None`
/// if none is requested. A recorded original that the label selector now hides counts as deleted here.
///
/// Such a deletion is decided now, with the others. Otherwise a cluster that is switched off would escape the limit.
pub(super) fn judge_without_agent(kind: Kind, original: OriginalState) -> Option<Cause> {
    // Only the agent can tell whether it gets an optional kind.
    if kind.is_optional() {
        return None;
    }
    match original {
        OriginalState::Deleting => Some(Cause::OriginalDeleting),
        OriginalState::Deleted | OriginalState::Unselected { is_recorded: true } => {
            Some(Cause::OriginalDeleted)
        }
        OriginalState::Live
        | OriginalState::Undetermined
        | OriginalState::Unselected { is_recorded: false }
        | OriginalState::Unknown => None,
    }
}

/// Decides about the copy of an agent that has connected since this process started.
pub(super) fn judge(kind: Kind, original: OriginalState, observed: &impl Observations) -> CopyVerdict {
    // The question may date from before the agent has changed its mode or its options.
    if observed.is_true(Fact::AgentLacksKind) {
        return CopyVerdict::Skip;
    }
    // A candidate removes all its Applications by itself, without their workloads.
    if kind == Kind::Application && observed.is_true(Fact::AgentIsCandidate) {
        return CopyVerdict::Skip;
    }
    // The new original replaces the copy. A deletion by name could hit its successor.
    if observed.is_true(Fact::NameIsTaken) {
        return CopyVerdict::Skip;
    }

    let verdict = match original {
        OriginalState::Live | OriginalState::Deleting => judge_existing(kind, original, observed),
        OriginalState::Deleted => judge_deleted(observed),
        OriginalState::Undetermined => CopyVerdict::Skip,
        OriginalState::Unselected { .. } => CopyVerdict::Hold(Reason::NotSelected),
        OriginalState::Unknown => CopyVerdict::Hold(Reason::UnknownOriginal),
    };
    match verdict {
        CopyVerdict::Delete(cause) if kind.info().counted == Counted::Keys => CopyVerdict::CountKeys(cause),
        CopyVerdict::Delete(cause) if kind == Kind::Application => {
            protect_workload(cause, original, observed)
        }
        other => other,
    }
}

/// Decides about a copy whose original exists.
fn judge_existing(kind: Kind, original: OriginalState, observed: &impl Observations) -> CopyVerdict {
    // Somebody has made another resource from the copy's manifest, so this original says nothing about it.
    if observed.is_true(Fact::NameDiffers) {
        return CopyVerdict::Hold(Reason::UnknownOriginal);
    }
    // An older agent does not report how it maps Applications to namespaces, so this may be its only copy.
    let is_in_other_namespace = observed.is_true(Fact::KeyDiffers);
    if is_in_other_namespace && !observed.is_true(Fact::AgentCanKeepWorkload) {
        return CopyVerdict::Hold(Reason::NotServed);
    }

    if !observed.is_true(Fact::BelongsToAgent) {
        judge_excluded(kind, observed)
    } else if is_in_other_namespace {
        CopyVerdict::Delete(Cause::Moved)
    } else if kind == Kind::Application && original == OriginalState::Deleting {
        CopyVerdict::Delete(Cause::OriginalDeleting)
    } else {
        CopyVerdict::Send
    }
}

/// Decides about a copy whose original exists, but does not belong to the agent.
///
/// The rule that excludes the original shows whether users have withdrawn it on purpose.
fn judge_excluded(kind: Kind, observed: &impl Observations) -> CopyVerdict {
    let Some(rule) = observed.excluding_rule() else {
        return CopyVerdict::Hold(Reason::NotServed);
    };
    match rule {
        // A cluster without Git access must not keep credentials.
        Rule::GitAccess => CopyVerdict::Delete(Cause::Released),

        // A label, an emptied map or an option of the principal is no request to delete.
        Rule::NotIgnored => CopyVerdict::Hold(Reason::Ignored),
        Rule::HasKeys => CopyVerdict::Hold(Reason::Empty),
        Rule::Original | Rule::Served => CopyVerdict::Hold(Reason::NotServed),

        // Without destination-based mapping, an Application cannot move to another agent.
        Rule::NamesAgent if observed.is_true(Fact::InNamespaceOfOtherAgent) => {
            CopyVerdict::Hold(Reason::OtherAgent)
        }
        // Only users move an Application, by naming another cluster. Anything else may be a mistake.
        Rule::NamesAgent if !observed.is_true(Fact::MovedByUsers) => CopyVerdict::HoldMisrouted,

        // No Application here uses the repository, but the spec of a rollout or a held copy still may.
        Rule::ProjectOfRepository if observed.is_true(Fact::SentByUrl) => {
            if observed.is_true(Fact::UsedByRollout) || observed.is_true(Fact::AgentHasHeldCopies) {
                CopyVerdict::Hold(Reason::InUse)
            } else {
                CopyVerdict::Delete(Cause::Released)
            }
        }
        Rule::ProjectOfRepository => CopyVerdict::Hold(Reason::NoProject),

        // Users have changed neither the AppProject nor the repository.
        Rule::Destination | Rule::NotDenied if observed.is_true(Fact::ExcludedByClusterSecret) => {
            CopyVerdict::Hold(Reason::NotServed)
        }

        Rule::NamesAgent | Rule::Destination | Rule::NotDenied | Rule::SourceNamespace | Rule::Reader => {
            judge_withdrawn(kind, observed)
        }
    }
}

/// Decides about a copy whose original users have withdrawn from the agent, by editing it so that it no longer belongs there.
/// The copy is deleted unless it is in use.
fn judge_withdrawn(kind: Kind, observed: &impl Observations) -> CopyVerdict {
    // Argo CD can neither sync nor delete an Application whose project is missing.
    if kind == Kind::AppProject && observed.is_true(Fact::UsedByApplications) {
        return CopyVerdict::CloseExcludingProject;
    }
    // The mistake that excludes the held Applications may also exclude their project and repositories.
    if observed.is_true(Fact::UsedByHeldApplications) {
        return CopyVerdict::Hold(Reason::InUse);
    }
    CopyVerdict::Delete(Cause::Released)
}

/// Decides about a copy whose original was deleted. Only an AppProject that is still in use outlasts its original.
fn judge_deleted(observed: &impl Observations) -> CopyVerdict {
    // The deletion is decided first, so that no project is closed because its CRD was deleted.
    if !observed.is_true(Fact::DeletedProjectIsNeeded) || !observed.is_true(Fact::DeletionIsReleased) {
        return CopyVerdict::Delete(Cause::OriginalDeleted);
    }
    // Argo CD creates `default` again, and the cluster's own Applications use it. Agents of other releases would allow
    // every destination and kind until Argo CD looks at the Applications again.
    if observed.is_true(Fact::IsDefaultProject) || !observed.is_true(Fact::AgentCanCloseProjects) {
        return CopyVerdict::Hold(Reason::InUse);
    }
    CopyVerdict::CloseDeletedProject
}

/// Decides how to delete the copy of an Application, so that an older agent does not destroy a workload that must stay.
///
/// Such an agent obeys the finalizers that it was sent last, so it first has to get the original without any.
fn protect_workload(cause: Cause, original: OriginalState, observed: &impl Observations) -> CopyVerdict {
    let must_keep_workload = matches!(cause, Cause::OriginalDeleted | Cause::Released | Cause::Moved);
    // If the agent is connected elsewhere, that principal prepares the copy.
    if !must_keep_workload
        || observed.is_true(Fact::AgentIsElsewhere)
        || observed.is_true(Fact::AgentCanKeepWorkload)
    {
        return CopyVerdict::Delete(cause);
    }

    match observed.outbox() {
        // The agent has never heard of the Application.
        OutboxState::UnsentCreation => CopyVerdict::Delete(cause),
        // The message that removes the finalizers may still be on its way.
        OutboxState::Pending => CopyVerdict::Defer,
        OutboxState::Empty if original.is_in_informer() => {
            if observed.is_true(Fact::FinalizersAreStripped) {
                CopyVerdict::DeleteStripped(cause)
            } else {
                CopyVerdict::StripFinalizers
            }
        }
        // The agent has acknowledged the last state of the original, and with it the finalizers that users left.
        OutboxState::Empty if observed.is_true(Fact::LastStateWasSent) => CopyVerdict::Delete(cause),
        // The copy's finalizers are unknown, and without the original they cannot be removed.
        OutboxState::Empty => CopyVerdict::Hold(Reason::OldAgent),
    }
}

/// Returns the cause with which a held copy is deleted after a person has confirmed that.
///
/// `reason` is the reason for which the copy was listed. Only [`Cause::OriginalDeleting`] can destroy a workload.
pub(super) fn cause_of_confirmed(kind: Kind, original: OriginalState, reason: Reason, place: Place) -> Cause {
    if place.has_original(kind) || reason == Reason::OtherMode {
        return Cause::AtControlPlane;
    }
    // For all other reasons, people were told that the workload stays.
    let may_delete_workload = reason.is_decision() || reason == Reason::OldAgent;
    if kind == Kind::Application && original == OriginalState::Deleting && may_delete_workload {
        Cause::OriginalDeleting
    } else if !original.is_in_informer() && reason.is_decision() {
        Cause::OriginalDeleted
    } else {
        Cause::Released
    }
}
