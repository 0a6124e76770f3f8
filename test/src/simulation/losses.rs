//! Workloads that were removed without a confirmation. The deletion limit bounds their number.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_model::Object;
use tiphys_model::argocd::project_of;
use tiphys_model::object::ObjectExt as _;
use tokio::time::Instant;

/// The limit applies to each minute at the principal, which learns of deletions late and may carry them out late. So
/// only deletions and removals that are closer to each other are sure to be in one minute.
const WINDOW: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// Unconfirmed deletions by users, by UID of the deleted Application, with its AppProject at that time.
    deleted: BTreeMap<String, (Instant, String)>,
    /// Removed workloads of deleted originals.
    lost: Vec<Loss>,
}

#[derive(Debug)]
struct Loss {
    original: String,
    project: String,
    deleted: Instant,
    removed: Instant,
}

impl Losses {
    /// Records that users deleted an Application.
    pub(crate) fn delete(&mut self, application: &Object) {
        let deletion = || (Instant::now(), project_of(application).to_owned());
        self.deleted.entry(application.uid().to_owned()).or_insert_with(deletion);
    }

    /// Records that users confirmed the deletion of an original.
    pub(crate) fn confirm(&mut self, original: &str) {
        self.deleted.remove(original);
    }

    /// Begins a new count, in which the deletions so far are missing.
    pub(crate) fn forget(&mut self) {
        *self = Self::default();
    }

    /// Records the removal of an Application's workload. Returns a violation if there are more than `limit` at once in its AppProject.
    pub(crate) fn lose(&mut self, application: &Object, limit: Option<usize>) -> Option<String> {
        let (limit, original, removed) = (limit?, application.source_uid()?.0, Instant::now());
        // Users of the cluster deleted the copy themselves.
        if self.deleted.contains_key(application.uid()) {
            return None;
        }
        // If users have moved it to another AppProject meanwhile, the principal may have counted it for either.
        let &(deleted, _) =
            self.deleted.get(&original).filter(|(_, project)| project == project_of(application))?;
        if self.lost.iter().all(|loss| loss.original != original) {
            self.lost.push(Loss { original, project: project_of(application).to_owned(), deleted, removed });
        }
        let together = self.lost.iter().filter(|loss| {
            loss.project == project_of(application)
                && deleted.saturating_duration_since(loss.deleted) < WINDOW
                && loss.deleted.saturating_duration_since(deleted) < WINDOW
                && removed.saturating_duration_since(loss.removed) < WINDOW
        });
        let count = together.count();
        (count > limit).then(|| {
            format!("{count} workloads were removed at once without a confirmation; the limit is {limit}")
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::time::advance;

    use super::*;

    fn copy_of(original: u64) -> Object {
        let mut object: Object = serde_json::from_value(json!({"metadata": {"name": "a"}})).unwrap();
        object.annotate("argocd.argoproj.io/source-uid", original.to_string());
        object
    }

    #[tokio::test(start_paused = true)]
    async fn removals_above_limit_are_reported() {
        let mut losses = Losses::default();
        for original in 0..5 {
            losses
                .delete(&serde_json::from_value(json!({"metadata": {"uid": original.to_string()}})).unwrap());
        }
        losses.confirm("0");
        let limit = Some(2);
        assert_eq!([0, 1, 2, 2].map(|original| losses.lose(&copy_of(original), limit)), [const { None }; 4]);
        assert!(losses.lose(&copy_of(3), limit).is_some());
        advance(WINDOW).await;
        assert_eq!(losses.lose(&copy_of(4), limit), None);
    }
}
