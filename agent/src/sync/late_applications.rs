//! Asks Argo CD to refresh Applications when their AppProject allows other syncs than before, as at the start or end of a pause.
//!
//! Argo CD notices it only at its next comparison, which may be minutes away.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tiphys_core::model::argocd::{Application, ProjectSpec, SyncStatus, project_of};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_sync::pause::is_syncing;
use tiphys_sync::protocol::closed_project::is_closed;
use tiphys_sync::protocol::mirror::Desired;
use tokio_util::sync::CancellationToken;

use super::outbound::Outbound;
use crate::component::Component;

/// The number of AppProjects that are handled at the same time, and also of concurrent refreshes in each of them.
const WORKERS: usize = 8;
/// The delays before each round of refreshes. Several rounds are needed, because Argo CD's controller may see a refresh before
/// it sees the changed AppProject.
const DELAYS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(5), Duration::from_secs(20)];

/// Selects the Applications of a changed AppProject that need a refresh: those with a running sync, when a pause begins, or those
/// that wait, when syncs are allowed again or the AppProject is closed or reopened.
#[derive(Clone, Copy, Debug)]
pub(super) enum Late {
    /// Selects the Applications that wait for a sync, and those whose conditions do not match the AppProject any more.
    Waiting,
    /// Selects the Applications with a running sync that Argo CD has not halted yet.
    Syncing,
}

/// The component that refreshes "late" Applications, whose state does not reflect a change of their AppProject yet.
pub(super) struct LateApplications {
    outbound: Arc<Outbound>,
    /// The AppProjects whose Applications wait for refreshes, because more or fewer syncs are allowed than before. Despite the
    /// name, this includes those that a pause has just blocked.
    opened: WorkQueue<ResourceKey, Late>,
}

#[tonic::async_trait]
impl Component for LateApplications {
    /// Requests refreshes of the late Applications in each queued AppProject, in several rounds. Runs until cancelled.
    /// A round is skipped while another replica of this agent is connected.
    async fn run(&self, cancel: CancellationToken) {
        let work = |project: ResourceKey, late| async move {
            for delay in DELAYS {
                tokio::time::sleep(delay).await;
                if self.outbound.principal.is_replaced() {
                    continue;
                }
                let refresh = |key| async move { self.outbound.reconciler.request_refresh(&key).await };
                let applications = futures::stream::iter(self.late_applications(&project, late));
                applications.for_each_concurrent(WORKERS, refresh).await;
            }
            true
        };
        self.opened.run(WORKERS, Duration::ZERO, cancel, work).await;
    }
}

impl LateApplications {
    pub(super) fn new(outbound: Arc<Outbound>) -> Self {
        Self { outbound, opened: WorkQueue::default() }
    }

    /// Queues the AppProjects whose Applications need a refresh because of a pause. With `is_stopped`, the pause has begun to
    /// block Argo CD's syncs, and running ones must halt. Otherwise it has ended, and waiting ones may go on.
    pub(super) fn check_applications(&self, is_stopped: bool) {
        let late = if is_stopped { Late::Syncing } else { Late::Waiting };
        for project in self.outbound.reconciler.stores.of(Kind::AppProject).all() {
            let key = project.key(Kind::AppProject);
            if !self.late_applications(&key, late).is_empty() {
                self.opened.enqueue(key, late);
            }
        }
    }

    /// Queues refreshes for an AppProject if its desired state has fewer sync windows than `old`, or if it was closed or
    /// reopened. A closed AppProject allows no source repositories.
    pub(super) fn check_project(&self, key: &ResourceKey, old: &Object) {
        let windows = |project: &Object| ProjectSpec::of(project).sync_windows().len();
        let is_late = match self.outbound.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(new)) => windows(new) < windows(old) || is_closed(new) != is_closed(old),
            _ => false,
        };
        if is_late {
            self.opened.enqueue(key.clone(), Late::Waiting);
        }
    }

    /// Returns the Applications of `project` that `late` selects for a refresh.
    fn late_applications(&self, project: &ResourceKey, late: Late) -> Vec<ResourceKey> {
        let is_project_closed = match self.outbound.reconciler.mirror.lock().get(project) {
            Some(Desired::Present(project)) => is_closed(project),
            _ => false,
        };
        let is_late = |application: &Object| match late {
            Late::Waiting => is_waiting(Application::of(application), is_project_closed),
            Late::Syncing => is_syncing(application, false),
        };
        let all = self.outbound.reconciler.stores.applications().all();
        all.iter()
            .filter(|application| project_of(application) == project.name && is_late(application))
            .map(|application| application.key(Kind::Application))
            .collect()
    }
}

/// Returns true if a refresh would change the state of an Application. In a closed AppProject, which allows no sources, Argo CD
/// has to set the condition `InvalidSpecError`. In an open one, it has to remove that condition, start a sync, or go on with one.
fn is_waiting(application: Application<'_>, is_project_closed: bool) -> bool {
    let is_invalid = application.condition("InvalidSpecError").is_some();
    if is_project_closed {
        return !is_invalid;
    }
    // A sync that a window has halted goes on only when Argo CD looks at it.
    is_invalid || application.sync_status() == Some(SyncStatus::OutOfSync) || application.has_operation()
}
