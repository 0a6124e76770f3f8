//! The reasons for which Argo CD's application controller gets no new manifests, and whether stored ones may answer instead.

use std::time::Duration;

use tiphys_proto::manifests::failure::Kind;
use tiphys_proto::manifests::{self};
use tonic::{Code, Status};

use super::wanted::Wanted;

/// A reason for which the application controller gets no new manifests. Argo CD shows its text as a condition of the Application.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    #[error("the agent has not stored these manifests, and cannot ask the principal: {0}")]
    Disconnected(String),
    /// The control plane's repo-server is unavailable, or the principal's answer is incomplete.
    #[error("{0}")]
    Unavailable(String),
    #[error("the manifests have not come from the control plane in {}s; the agent goes on fetching them", .0.as_secs())]
    Slow(Duration),
    /// The principal has declined to render manifests for this agent or this Application, or it lacks that feature altogether.
    #[error("{0}")]
    Refused(String),
    #[error(
        "the control plane renders only the sources in the Application's spec, at their targetRevision or at the revision of a sync \
         that was requested there, and the agent has not stored these manifests: to deploy another source or other parameters, as \
         those of an entry in the history, put them into the spec at the control plane, and sync the revision there"
    )]
    Mismatch,
    /// Rendering has failed: Git or a template gave an error, or the spec cannot be served.
    #[error("{1}")]
    Failed(Code, String),
    #[error(
        "the agent does not know this Application: on a cluster without Git access, all must come from the control plane"
    )]
    UnknownApplication,
    /// The agent cannot change a Secret with stored manifests, or cannot decompress them.
    #[error("{0}")]
    Store(String),
}

impl Failure {
    /// Returns true if stored manifests may answer the request despite this failure. `is_commit` says that they are of the exact
    /// commit that is wanted, and not of a branch that may have moved.
    pub(super) fn allows(&self, is_commit: bool, wanted: &Wanted) -> bool {
        match self {
            Self::Disconnected(_) | Self::Mismatch => true,
            // After an explicit refresh, a pipeline would take an old commit for the newest. An error lasts only until the next
            // comparison.
            Self::Unavailable(_) | Self::Slow(_) | Self::Refused(_) | Self::Store(_) => {
                is_commit || !wanted.is_explicit()
            }
            // With `manifest-generate-paths`, a hard refresh names the commit of the branch.
            Self::Failed(..) => is_commit && !wanted.is_target() && !wanted.query.no_cache,
            Self::UnknownApplication => false,
        }
    }

    /// Returns true if the Application's own sources cause the failure. Users have to see it, as with a repo-server on the cluster.
    pub(super) fn is_of_application(&self) -> bool {
        matches!(self, Self::Failed(..))
    }

    /// Returns true if the failure keeps new commits from the cluster, and polls do not show it. A mismatch does not count, because
    /// the cluster then has another spec than the control plane, as during a pause.
    pub(super) fn hides_commits(&self) -> bool {
        match self {
            Self::Disconnected(_)
            | Self::Unavailable(_)
            | Self::Slow(_)
            | Self::Refused(_)
            | Self::Store(_) => true,
            Self::Mismatch | Self::Failed(..) | Self::UnknownApplication => false,
        }
    }

    pub(super) fn is_transient(&self) -> bool {
        matches!(self, Self::Disconnected(_) | Self::Unavailable(_) | Self::Slow(_) | Self::Store(_))
    }
}

impl From<manifests::Failure> for Failure {
    fn from(failure: manifests::Failure) -> Self {
        match failure.kind() {
            Kind::Failed | Kind::Unsupported => Self::Failed(failure.code.into(), failure.message),
            Kind::Refused => Self::Refused(failure.message),
            Kind::Unavailable => Self::Unavailable(failure.message),
        }
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        // The controller repeats a call that is `Unavailable` twice.
        let code = match failure {
            Failure::Disconnected(_) | Failure::UnknownApplication => Code::Unavailable,
            Failure::Slow(_) => Code::DeadlineExceeded,
            Failure::Refused(_) | Failure::Mismatch => Code::PermissionDenied,
            Failure::Unavailable(_) | Failure::Failed(Code::Ok, _) | Failure::Store(_) => Code::Unknown,
            Failure::Failed(code, _) => code,
        };
        Self::new(code, failure.to_string())
    }
}
