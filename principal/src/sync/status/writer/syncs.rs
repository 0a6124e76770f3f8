//! Remembers the writer's decisions about syncs that Applications do not show.

use std::collections::BTreeMap;
use std::time::Duration;

use tiphys_kube::informer::version;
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
    /// The syncs that this process has decided to fail, until the watch shows that. They are not sent even if their agent returns
    /// meanwhile, because users may see the failure already.
    failing: BTreeMap<ResourceKey, FailingSync>,
}

#[derive(Debug)]
struct FailingSync {
    id: String,
    failure: Failure,
    /// The resource version of the Application in the decision. After a conflict, that is newer than the one in the informer's store.
    version: u64,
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
            let failing = FailingSync { id: id.to_owned(), failure, version: version(application) };
            self.failing.insert(application.key(Kind::Application), failing);
        }
    }

    /// Returns the failure on which this process has decided for the sync that is requested on an Application.
    pub(super) fn failure(&self, application: &Object) -> Option<Failure> {
        let FailingSync { id, failure, .. } = self.failing.get(&application.key(Kind::Application))?;
        let waits = operations::requested(application) == Requested::WithId(id)
            && waiting::unstarted(application).is_some();
        waits.then(|| failure.clone())
    }

    /// Forgets a failure that has been written, and a return that is over. `stored` is the Application in the informer's store.
    pub(super) fn forget_finished(&mut self, key: &ResourceKey, stored: Option<&Object>) {
        if stored.is_none_or(|stored| self.is_past_failure(key, stored)) {
            self.failing.remove(key);
        }
        let is_old = self.returns.get(key).is_some_and(|recent| recent.time.elapsed() >= RETURN_TIME);
        if is_old && stored.and_then(|stored| self.recent_return(stored)).is_none() {
            self.returns.remove(key);
        }
    }

    /// Returns true if the failing sync has left `stored`. A state from before its request lacks it, too, but does not count.
    fn is_past_failure(&self, key: &ResourceKey, stored: &Object) -> bool {
        let has_caught_up = self.failing.get(key).is_some_and(|failing| version(stored) >= failing.version);
        has_caught_up && self.failure(stored).is_none()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tiphys_model::argocd::overlay::FailureKind;
    use tiphys_rules::sync::ownership::Decision;

    use super::*;

    fn at_version(application: &Object, version: &str) -> Object {
        let mut next = application.clone();
        next.metadata.resource_version = Some(version.to_owned());
        next
    }

    #[test]
    fn failure_is_remembered_until_the_watch_has_passed_it() {
        let idle: Object = serde_json::from_value(json!({"metadata": {"name": "shop"}})).unwrap();
        let mut without_id = idle.clone();
        without_id.set_field("operation", Some(json!({"sync": {}})));
        let Decision::Replace(with_id) = operations::assign_id(&without_id, None, "unique") else {
            panic!("the request gets no ID")
        };
        let requested = at_version(&with_id, "41");

        for (case, stored, is_remembered) in [
            ("before the request", Some(at_version(&idle, "39")), true),
            ("before its ID", Some(at_version(&without_id, "40")), true),
            ("before the failure", Some(requested.clone()), true),
            ("after the failure", Some(at_version(&idle, "42")), false),
            ("deleted", None, false),
        ] {
            let mut syncs = Syncs::default();
            syncs.note_failure(&requested, Failure { kind: FailureKind::Unconfirmed, detail: String::new() });
            syncs.forget_finished(&idle.key(Kind::Application), stored.as_ref());
            assert_eq!(syncs.failure(&requested).is_some(), is_remembered, "{case}");
        }
    }
}
