//! Why the controller gets no new manifests, and whether stored ones may answer instead.

use std::time::Duration;

use tiphys_proto::manifests::{self, failure::Kind};
use tonic::{Code, Status};

use super::wanted::Wanted;

/// The text becomes a condition of the Application.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    #[error("the agent has not stored these manifests, and cannot ask the principal: {0}")]
    Disconnected(String),
    /// The repo-server is.
    #[error("{0}")]
    Unavailable(String),
    #[error("the manifests have not come from the control plane in {}s; the agent goes on fetching them", .0.as_secs())]
    Slow(Duration),
    #[error("{0}")]
    Refused(String),
    #[error(
        "the control plane renders only the sources in the Application's spec, at their targetRevision or at the revision of a sync \
         that was requested there, and the agent has not stored these manifests"
    )]
    Mismatch,
    /// An error of Git or of a template, or a spec that cannot be served.
    #[error("{1}")]
    Failed(Code, String),
    #[error(
        "the agent does not know this Application: on a cluster without Git access, all must come from the control plane"
    )]
    UnknownApplication,
    #[error("{0}")]
    Store(String),
}

impl Failure {
    /// True if stored manifests may answer. `is_commit`: they are of the very commit that is wanted.
    pub(super) fn allows(&self, is_commit: bool, wanted: &Wanted) -> bool {
        match self {
            Self::Disconnected(_) | Self::Mismatch => true,
            // After a refresh, a pipeline would take an old commit for the newest. The next comparison heals again.
            Self::Unavailable(_) | Self::Slow(_) | Self::Refused(_) | Self::Store(_) => {
                is_commit || !wanted.is_explicit()
            }
            Self::Failed(..) => is_commit && !wanted.is_target(),
            Self::UnknownApplication => false,
        }
    }

    /// Users have to see it, as with a repo-server on the cluster.
    pub(super) fn is_of_application(&self) -> bool {
        matches!(self, Self::Failed(..))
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
