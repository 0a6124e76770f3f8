//! The present problems of this cluster's Argo CD. Features set them, and the report about the cluster carries them to the
//! control plane.

use std::collections::BTreeMap;

use tiphys_model::argocd_problem::ArgoCdProblem;
use tokio::sync::watch;

/// The problems by the name of their object, which has at most one. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ArgoCdProblems(watch::Sender<BTreeMap<String, ArgoCdProblem>>);

impl ArgoCdProblems {
    /// Sets the problem of the object `name`, or ends it with `None`. Only a change is logged.
    pub(crate) fn set(&self, name: &str, problem: Option<ArgoCdProblem>) {
        self.0.send_if_modified(|problems| {
            if problems.get(name) == problem.as_ref() {
                return false;
            }
            if let Some(problem) = problem {
                tracing::warn!(
                    reason = problem.reason,
                    remedy = problem.remedy("kubectl"),
                    "{}",
                    problem.message
                );
                problems.insert(name.to_owned(), problem);
            } else if let Some(ended) = problems.remove(name) {
                tracing::info!(reason = ended.reason, name, "a problem of argo cd is no longer reported");
            }
            true
        });
    }

    /// Calls `report` with the problems, at once and after each change. Never returns.
    pub(crate) async fn follow(&self, report: impl Fn(Vec<ArgoCdProblem>)) {
        let mut changes = self.0.subscribe();
        changes.mark_changed();
        // Waiting only fails if the sender is dropped, and `self` holds it.
        while changes.changed().await.is_ok() {
            let problems = changes.borrow_and_update().values().cloned().collect();
            report(problems);
        }
    }
}
