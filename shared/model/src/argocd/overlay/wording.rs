//! The fixed parts of the conditions and messages in which an overlay is stored.
//!
//! The CRD of Applications prunes fields of our own, and the ApplicationSet controller removes annotations, so an overlay can only
//! be stored in what users read. These texts are therefore a stored format, which principals of earlier releases read and write,
//! too. The texts between them may be reworded freely.

use super::{FailureKind, Notice, OutageKind, Refresh};
use crate::argocd::{
    CLUSTER_UNREACHABLE, CONTROLLER_STALLED, DEPENDENCY_WARNING, DUPLICATE_CONTROLLER, HELD_BY_ROLLOUT,
};

/// The type of the condition for an owed refresh.
pub(super) const REFRESH_PENDING: &str = "RefreshPending";
/// The type of the condition for a hold.
pub(super) const CHANGE_HELD: &str = "ChangeHeld";

/// Separates a message from the reported states that the overlay has replaced.
pub(super) const LAST_KNOWN_STATE: &str = "; last known state: ";
/// Follows those states if the report has revisions.
pub(super) const AT_REVISION: &str = " at revision ";
pub(super) const LIST_SEPARATOR: &str = ", ";

pub(super) const EDIT_HELD: &str = "the last edit is not deployed: ";
pub(super) const DEPLOYMENT_HELD: &str = "the deployment waits: ";
pub(super) const IN_TRANSIT: &str = "the cluster is about to compare the last edit";

/// Begins the message of the health if that has a summary.
pub(super) const SUMMARY: &str = "Tiphys: ";
/// Separates the summary from the message that the cluster has reported.
pub(super) const REPORTED_MESSAGE: &str = " | Argo CD: ";

pub(super) const QUEUED_UNTIL: &str = "Queued until ";
/// Takes the place of the time for a queued sync that has no limit.
pub(super) const NO_LIMIT: &str = "the cluster starts it";
/// The note in a failure's result that has, as JSON, the fields of the report which the failure replaces.
pub(super) const REPLACED_FIELDS: &str = "tiphys.io/replaced-fields";
/// Principals up to 0.2.0 end the message of a failure with this if the cluster has reported since, and has no last operation.
pub(super) const ONLY_RESULT: &str = " (the cluster has no other result)";

/// Begins the message of a sync that an agent fails because it comes too late.
pub const SUPERSEDED: &str =
    "this sync was not started, because it would undo the sync that the cluster began";
/// Ends the message of a sync that an agent has failed without starting it, unless that result replaces a real failure.
pub const NO_EARLIER_FAILURE: &str = ". The sync before it has not failed";

/// Returns the message about an owed refresh. `is_unknown` tells that the sync status is shown as `Unknown`.
pub(super) fn owed_refresh(refresh: Refresh, is_unknown: bool) -> String {
    let opening =
        if is_unknown { "the state stays unknown until the cluster has done" } else { "the cluster owes" };
    format!("{opening} a {} refresh, which waits for an outage or a pause", refresh.as_str())
}

impl OutageKind {
    pub(super) const ALL: [Self; 2] = [Self::Unreachable, Self::Stalled];

    pub(super) fn condition(self) -> &'static str {
        match self {
            Self::Unreachable => CLUSTER_UNREACHABLE,
            Self::Stalled => CONTROLLER_STALLED,
        }
    }
}

impl FailureKind {
    pub(super) const ALL: [Self; 5] =
        [Self::Unconfirmed, Self::Expired, Self::Pinned, Self::NotSent, Self::Terminated];

    pub(super) fn opening(self) -> &'static str {
        match self {
            Self::Unconfirmed => "the cluster has not confirmed this sync: ",
            Self::Expired => "the cluster has not started this queued sync by ",
            Self::Pinned => "this sync was not started, because rollout ",
            Self::NotSent => "this sync was not sent to the cluster: ",
            Self::Terminated => "Operation terminated while it was queued",
        }
    }
}

impl Notice {
    pub(super) const ALL: [Self; 12] = [
        Self::SharedHydratorBranch,
        Self::IgnoredDependencies,
        Self::DeletionHeld,
        Self::DeletionInProgress,
        Self::PinnedByRollout,
        Self::DuplicateController,
        Self::MissingCredentials,
        Self::MissingPlugin,
        Self::AwaitsWave,
        Self::AwaitsApproval,
        Self::RolloutStopped,
        Self::TwoOwners,
    ];

    /// Returns the type of the condition and, if agents use that type, too, the opening that tells the principal's from theirs.
    pub(super) fn condition(self) -> (&'static str, &'static str) {
        match self {
            Self::SharedHydratorBranch => ("SharedHydratorBranchWarning", ""),
            Self::IgnoredDependencies => (DEPENDENCY_WARNING, "tiphys.io/depends-on is ignored, because "),
            Self::DeletionHeld => ("DeletionHeldWarning", ""),
            Self::DeletionInProgress => ("DeletionInProgress", ""),
            Self::PinnedByRollout => (HELD_BY_ROLLOUT, ""),
            Self::DuplicateController => (DUPLICATE_CONTROLLER, ""),
            Self::MissingCredentials => ("MissingCredentialsWarning", ""),
            Self::MissingPlugin => ("MissingPluginWarning", ""),
            Self::AwaitsWave => ("WaitingForRollout", ""),
            Self::AwaitsApproval => ("ApprovalRequiredWarning", ""),
            Self::RolloutStopped => ("RolloutStoppedWarning", ""),
            Self::TwoOwners => ("TwoOwnersWarning", ""),
        }
    }
}
