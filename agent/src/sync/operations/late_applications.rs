//! Asks Argo CD to refresh Applications when their AppProject allows other syncs than before, as at the start or end of a pause.
//!
//! Argo CD notices it only at its next comparison, which may be minutes away. This file has the I/O, and [`ProjectWatch`] decides
//! which Applications are refreshed, and when.

mod project_watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_model::argocd::{ProjectSpec, project_of};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};
use tiphys_rules::sync::closed_project::is_closed;
use tiphys_rules::sync::mirror::Desired;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::project_watch::{Late, ProjectWatch};
use crate::component::Component;
use crate::sync::outbound::Outbound;

/// The number of refreshes that are requested at the same time.
const WORKERS: usize = 16;
/// The time between two checks of the Applications while any AppProject is watched. A check reads only the informers.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The component that refreshes "late" Applications, whose state does not reflect a change of their AppProject yet.
pub(crate) struct LateApplications {
    outbound: Arc<Outbound>,
    /// The AppProjects that have changed recently. A newer change of an AppProject replaces its entry.
    watches: Mutex<BTreeMap<ResourceKey, ProjectWatch>>,
    /// Wakes the loop when `watches` gets an entry.
    added: Notify,
}

#[tonic::async_trait]
impl Component for LateApplications {
    async fn run(&self, cancel: CancellationToken) {
        cancel.run_until_cancelled(self.request_refreshes()).await;
    }
}

impl LateApplications {
    pub(crate) fn new(outbound: Arc<Outbound>) -> Self {
        Self { outbound, watches: Mutex::default(), added: Notify::new() }
    }

    /// Begins to watch all AppProjects because of a pause. With `is_stopped`, the pause has begun to block Argo CD's syncs, and
    /// running ones must halt. Otherwise it has ended, and waiting ones may go on.
    pub(crate) fn check_applications(&self, is_stopped: bool) {
        let late = if is_stopped { Late::Syncing } else { Late::Waiting };
        for project in self.outbound.reconciler.stores.of(Kind::AppProject).all() {
            self.watch_project(project.key(Kind::AppProject), late);
        }
    }

    /// Begins to watch an AppProject if its desired state has fewer sync windows than `old`, or if it was closed or reopened. A
    /// closed AppProject allows no source repositories.
    pub(crate) fn check_project(&self, key: &ResourceKey, old: &Object) {
        let windows = |project: &Object| ProjectSpec::of(project).sync_windows().len();
        let has_changed = match self.outbound.reconciler.mirror.lock().get(key) {
            Some(Desired::Present(new)) => windows(new) < windows(old) || is_closed(new) != is_closed(old),
            _ => false,
        };
        if has_changed {
            self.watch_project(key.clone(), Late::Waiting);
        }
    }

    fn watch_project(&self, key: ResourceKey, late: Late) {
        self.watches.lock().insert(key, ProjectWatch::new(late));
        self.added.notify_one();
    }

    /// Requests the refreshes that become due, and sleeps while no AppProject is watched. Never returns.
    async fn request_refreshes(&self) {
        let reconciler = &*self.outbound.reconciler;
        loop {
            let is_idle = self.watches.lock().is_empty();
            if is_idle {
                self.added.notified().await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            let refresh = |key: ResourceKey| async move { reconciler.request_refresh(&key).await };
            futures::stream::iter(self.take_due()).for_each_concurrent(WORKERS, refresh).await;
        }
    }

    /// Returns the Applications that need a refresh now, and forgets the AppProjects whose time is over. No refresh is due while
    /// another replica of this agent is connected, or the informer may be outdated.
    fn take_due(&self) -> Vec<ResourceKey> {
        let store = self.outbound.reconciler.stores.applications();
        if self.outbound.principal.is_passive() || !store.is_current() {
            return Vec::new();
        }
        let applications = store.all();
        let mut by_project: BTreeMap<&str, Vec<&Object>> = BTreeMap::new();
        for application in &applications {
            by_project.entry(project_of(application)).or_default().push(application.as_ref());
        }

        let now = clock::now();
        let mut due = Vec::new();
        let mut watches = self.watches.lock();
        for (key, watch) in watches.iter_mut() {
            if !watch.has_begun() && self.has_its_windows(key) {
                watch.begin(now);
            }
            if let Some(of_project) = by_project.get(key.name.as_str()) {
                due.extend(watch.take_due(of_project, self.is_project_closed(key), now));
            }
        }
        watches.retain(|_, watch| !watch.is_over(now));
        due
    }

    /// Returns false while the reconciler has yet to add or remove the sync windows of pauses in this AppProject.
    fn has_its_windows(&self, key: &ResourceKey) -> bool {
        let reconciler = &self.outbound.reconciler;
        let project = reconciler.stores.of(Kind::AppProject).get(key);
        project.is_none_or(|project| reconciler.has_present_windows(key, &project))
    }

    fn is_project_closed(&self, key: &ResourceKey) -> bool {
        let mirror = self.outbound.reconciler.mirror.lock();
        matches!(mirror.get(key), Some(Desired::Present(project)) if is_closed(project))
    }
}
