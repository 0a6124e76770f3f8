//! Remembers the writer's decisions about syncs that Applications do not show.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_model::argocd::overlay::{Failure, Reported};
use tiphys_model::argocd::{Application, SyncStatus};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::operations::{self, Requested, waiting};
use tokio::time::Instant;

use crate::sync::status::overlay::{ComparedWith, ReturnedAs};

/// For this long after the return of an Application's revisions, the ApplicationSet controller may still act on it.
pub(super) const RETURN_TIME: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Syncs {
    returns: BTreeMap<ResourceKey, RecentReturn>,
    /// The ID and the failure of each sync that this process has decided to fail, until the watch shows that. It is not sent even
    /// if its agent returns meanwhile, because users may see the failure already.
    failing: BTreeMap<ResourceKey, (String, Failure)>,
}

#[derive(Debug)]
struct RecentReturn {
    time: Instant,
    /// True until the sync has been refused that would undo a drift. It is requested only when the earlier steps are healthy.
    awaits_request: bool,
    comparison: ComparedWith,
}

impl Syncs {
    pub(super) fn note_return(&mut self, key: ResourceKey, kind: ReturnedAs, report: &Reported) {
        let comparison = ComparedWith::of(report.status().sync());
        self.returns.insert(
            key,
            RecentReturn { time: Instant::now(), awaits_request: kind == ReturnedAs::Drifted, comparison },
        );
    }

    pub(super) fn recent_return(&self, application: &Object) -> Option<ReturnedAs> {
        let recent = self.returns.get(&application.key(Kind::Application))?;
        let status = Application::of(application).status();
        let is_same = recent.comparison.is_that_of(status.sync());
        // A rollback that has waited for the cluster can follow its return at once.
        let is_synced = status.sync().status() == Some(SyncStatus::Synced);
        let kind = if is_synced { ReturnedAs::Synced } else { ReturnedAs::Drifted };
        let is_recent = (recent.awaits_request && !is_synced) || recent.time.elapsed() < RETURN_TIME;
        (is_same && is_recent).then_some(kind)
    }

    /// Notes the decision to fail the sync of an Application. One without an ID needs no note, because it is not sent anyway.
    pub(super) fn note_failure(&mut self, application: &Object, failure: Failure) {
        if let Some(recent) = self.returns.get_mut(&application.key(Kind::Application))
            && recent.awaits_request
        {
            recent.awaits_request = false;
            recent.time = Instant::now();
        }
        if let Requested::WithId(id) = operations::requested(application) {
            self.failing.insert(application.key(Kind::Application), (id.to_owned(), failure));
        }
    }

    /// Returns the failure on which this process has decided for the sync that is requested on an Application.
    pub(super) fn failure(&self, application: &Object) -> Option<Failure> {
        let (id, failure) = self.failing.get(&application.key(Kind::Application))?;
        let waits = operations::requested(application) == Requested::WithId(id)
            && waiting::unstarted(application).is_some();
        waits.then(|| failure.clone())
    }

    /// Forgets a failure that has been written, and a return that is over. `stored` is the Application in the informer's store.
    pub(super) fn forget_finished(&mut self, key: &ResourceKey, stored: Option<&Object>) {
        if stored.and_then(|stored| self.failure(stored)).is_none() {
            self.failing.remove(key);
        }
        let is_old = self.returns.get(key).is_some_and(|recent| recent.time.elapsed() >= RETURN_TIME);
        if is_old && stored.and_then(|stored| self.recent_return(stored)).is_none() {
            self.returns.remove(key);
        }
    }
}
