//! Finds the limit that a deletion counts towards.

use std::num::ParseIntError;
use std::sync::Arc;
use std::time::Duration;

use tiphys_model::argocd::{annotation, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tiphys_rules::sync::finalizers;
use tokio::time::Instant;

use super::DeletionController;
use crate::sync::deletion::ledger::rules::{Budget, Cause, Question};

/// How long the limit of a deleted AppProject is kept at least, because its Applications may be deleted after it.
const FORMER_LIMIT_TIME: Duration = Duration::from_secs(600);

/// The limit in the annotation of an AppProject that was deleted.
pub(super) struct FormerLimit {
    limit: usize,
    deleted_at: Instant,
}

impl DeletionController {
    /// Returns the AppProject and the limit that a deletion counts towards, or `None` if it has no limit.
    ///
    /// Only two deletions have one: that of an Application with a cascading finalizer, and that of a repository's Secret. The
    /// project's annotation takes precedence over the principal's limit. Keys of fleet maps are counted elsewhere.
    pub(super) fn budget(
        &self,
        kind: Kind,
        cause: Cause,
        original: Option<&Arc<Object>>,
        question: &Question,
    ) -> Option<Budget> {
        let project = match kind {
            Kind::Application if cause == Cause::OriginalDeleting => {
                let original = original?;
                // Without a cascading finalizer, the workload stays.
                if finalizers::cascade(original).is_empty() {
                    return None;
                }
                project_of(original)
            }
            // The project of a repository that was deleted while no principal ran is unknown. All of these count together.
            Kind::Repository if cause == Cause::OriginalDeleted => {
                question.project.as_deref().unwrap_or_default()
            }
            // The original still exists, or all that it has deployed stays.
            Kind::Application | Kind::Repository => return None,
            Kind::AppProject
            | Kind::GpgKey
            | Kind::FleetKeys
            | Kind::KnownHosts
            | Kind::TlsCerts
            | Kind::Settings => return None,
        };
        let own = match self.inventory.stored_project(project) {
            Some(project) => own_limit(&project).and_then(Result::ok),
            None => self.former_limits.lock().get(project).map(|former| former.limit),
        };
        Budget::new(project, own, self.ledger.state.lock().rules.limit)
    }

    /// Remembers the limit of an AppProject that was just deleted, and forgets expired ones.
    pub(super) fn keep_limit(&self, project: &Object) {
        let mut limits = self.former_limits.lock();
        limits
            .retain(|name, former| name != project.name() && former.deleted_at.elapsed() < FORMER_LIMIT_TIME);
        if let Some(Ok(limit)) = own_limit(project) {
            limits.insert(project.name().to_owned(), FormerLimit { limit, deleted_at: Instant::now() });
        }
    }
}

/// Parses the deletion limit in an AppProject's annotation. Returns `None` without the annotation, and an error if it is no
/// number. In both cases the principal's limit applies.
pub(super) fn own_limit(project: &Object) -> Option<Result<usize, ParseIntError>> {
    project.annotation(annotation::DELETION_LIMIT).map(|text| text.trim().parse())
}
