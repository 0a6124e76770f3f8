//! Lets Argo CD look at Applications again when their AppProject allows other syncs than before.
//!
//! Argo CD notices it only at its next comparison, which may be minutes away.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use serde_json::Value;
use tiphys_core::model::argocd::project_of;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_sync::pause::is_syncing;
use tiphys_sync::protocol::closed_project::is_closed;
use tiphys_sync::protocol::mirror::Desired;
use tokio_util::sync::CancellationToken;

use super::outbound::Outbound;
use crate::component::Component;

/// AppProjects and, for each, Applications that are handled at a time.
const WORKERS: usize = 8;
/// Applications that are still late after one of these pauses are compared again: Argo CD's controller may have seen the
/// request before the open window.
const DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(20)];

/// The Applications of an AppProject that Argo CD has to look at.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Late {
    /// Those that it could not sync, or still takes for valid.
    Waiting,
    /// Those with a sync that it has not halted yet.
    Syncing,
}

pub(crate) struct LateApplications {
    outbound: Arc<Outbound>,
    /// AppProjects that allow other syncs than before.
    opened: WorkQueue<ResourceKey, Late>,
}

#[tonic::async_trait]
impl Component for LateApplications {
    /// Requests comparisons of the late Applications in queued AppProjects, until cancelled.
    async fn run(&self, cancel: CancellationToken) {
        let work = |project: ResourceKey, late| async move {
            for pause in DELAYS {
                tokio::time::sleep(pause).await;
                let late = futures::stream::iter(self.late_applications(&project, late));
                late.for_each_concurrent(WORKERS, |key| async move {
                    self.outbound.reconciler.request_refresh(&key).await
                })
                .await;
            }
            true
        };
        self.opened.run(WORKERS, Duration::ZERO, cancel, work).await;
    }
}

impl LateApplications {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self { outbound, opened: WorkQueue::default() }
    }

    /// Queues the AppProjects with late Applications when a pause stops Argo CD, or lets it go on.
    pub(crate) fn check_applications(&self, is_stopped: bool) {
        let late = if is_stopped { Late::Syncing } else { Late::Waiting };
        for project in self.outbound.reconciler.stores.of(Kind::AppProject).all() {
            let key = project.key(Kind::AppProject);
            if !self.late_applications(&key, late).is_empty() {
                self.opened.enqueue(key, late);
            }
        }
    }

    /// Queues an AppProject that has fewer sync windows than before, or was closed or opened.
    pub(crate) fn check_project(&self, key: &ResourceKey, old: &Object) {
        let windows = |project: &Object| {
            project.at(&["spec", "syncWindows"]).and_then(Value::as_array).map_or(0, Vec::len)
        };
        let is_late = match self.outbound.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(new)) => windows(new) < windows(old) || is_closed(new) != is_closed(old),
            _ => false,
        };
        if is_late {
            self.opened.enqueue(key.clone(), Late::Waiting);
        }
    }

    fn late_applications(&self, project: &ResourceKey, late: Late) -> Vec<ResourceKey> {
        let is_closed = match self.outbound.reconciler.mirror.lock().get(project) {
            Some(Desired::Present(project)) => is_closed(project),
            _ => false,
        };
        let is_invalid = |application: &Object| {
            let conditions = application.at(&["status", "conditions"]).and_then(Value::as_array);
            conditions.into_iter().flatten().any(|condition| condition["type"] == "InvalidSpecError")
        };
        let all = self.outbound.reconciler.stores.applications().all();
        let late = all.iter().filter(|it| project_of(it) == project.name).filter(|application| match late {
            Late::Waiting => {
                let is_behind =
                    application.at(&["status", "sync", "status"]).is_some_and(|it| it == "OutOfSync");
                // A sync that a window has halted goes on only when Argo CD looks at it.
                let is_halted = application.field("operation").is_some();
                is_invalid(application) != is_closed || (!is_closed && (is_behind || is_halted))
            }
            Late::Syncing => is_syncing(application, false),
        });
        late.map(|application| application.key(Kind::Application)).collect()
    }
}
