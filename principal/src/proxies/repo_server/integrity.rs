//! Withholds the manifests that a cluster would deploy without the signature check that their AppProject requires.

use tiphys_manifests::integrity::{Demand, Unverified};
use tiphys_model::Object;
use tiphys_model::argocd::project_of;
use tiphys_proto::manifests::{Answer, Query};

use super::{Error, RepoServer};

impl RepoServer {
    /// Returns the `answer` to a query about `original`, unless one of its sources would pass unchecked.
    pub(super) fn verified(&self, original: &Object, query: &Query, answer: Answer) -> Result<Answer, Error> {
        let project = (self.originals.projects)(project_of(original));
        let demand = Demand { query, application: original, project: project.as_deref() };
        for rendered in &answer.sources {
            demand.check(rendered)?;
        }
        Ok(answer)
    }
}

impl From<Unverified> for Error {
    fn from(unverified: Unverified) -> Self {
        let message = unverified.to_string();
        match unverified {
            // A newer controller asks in the same way for the hooks of a copy that is deleted on the cluster. The agent can tell
            // these cases apart, and a refusal lets it use its stored manifests for the hooks.
            Unverified::IgnoredByController => Self::Refused(message),
            Unverified::Unsigned(_) | Unverified::IgnoredByRepoServer => Self::Failed(message),
            Unverified::Unreadable(_) => Self::Unsupported(message),
        }
    }
}
