//! Completes the deletion of AppProjects that have Argo CD's finalizer.
//!
//! Argo CD's application controller removes the finalizer once no Application uses the project. The control plane has no
//! application controller, so the principal does it.

use std::sync::Arc;
use std::time::Duration;

use kube::api::ListParams;
use kube::core::Request;
use serde::Deserialize;
use tiphys_core::model::argocd::{project_of, project_or_default};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object, ResourceKey};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::informer::Change;
use tiphys_kube::kinds;
use tiphys_kube::lists::list_fields;
use tiphys_sync::protocol::finalizers;
use tiphys_sync::protocol::ownership::Decision;
use tokio_util::sync::CancellationToken;

use crate::component::{Component, ResourceChange};
use crate::sync::inventory::Inventory;

/// Delay before a retry, and between checks of a project that is still used: the informer does not report the changes of
/// Applications that this process writes itself.
const DELAY: Duration = Duration::from_secs(5);

pub(crate) struct ProjectFinalizer {
    client: kube::Client,
    inventory: Arc<Inventory>,
    /// AppProjects that are being deleted.
    checks: WorkQueue<ResourceKey, ()>,
}

/// The field of an Application that names its AppProject.
#[derive(Deserialize)]
struct ProjectReference {
    spec: SpecWithProject,
}

#[derive(Deserialize)]
struct SpecWithProject {
    project: Option<String>,
}

#[tonic::async_trait]
impl Component for ProjectFinalizer {
    fn on_resource(&self, &ResourceChange { kind, change, is_mirror }: &ResourceChange<'_>) {
        let name = match (kind, change) {
            // It may have been the last one that used its project.
            (Kind::Application, Change::Applied { old: Some(before), .. } | Change::Deleted(before)) => {
                project_of(before)
            }
            (Kind::AppProject, Change::Applied { new, .. }) if !is_mirror => new.name(),
            _ => return,
        };
        if let Some(project) = self.inventory.stored_project(name).filter(|project| project.is_deleting()) {
            self.checks.enqueue(project.key(Kind::AppProject), ());
        }
    }

    async fn run(&self, cancel: CancellationToken) {
        let work = |key: ResourceKey, ()| async move {
            let finished = self.finish_project(&key).await;
            if let Err(error) = &finished {
                tracing::warn!(%key, %error, "cannot finish the deletion of a project; retrying");
            }
            finished.is_ok_and(|finished| finished)
        };
        self.checks.run(1, DELAY, cancel, work).await;
    }
}

impl ProjectFinalizer {
    pub(crate) fn new(client: kube::Client, inventory: Arc<Inventory>) -> Self {
        Self { client, inventory, checks: WorkQueue::default() }
    }

    /// Returns false if an Application uses the project.
    async fn finish_project(&self, key: &ResourceKey) -> Result<bool, String> {
        let names_it = |application: &Object| project_of(application) == key.name;
        if self.inventory.stores.of(Kind::AppProject).get(key).is_none_or(|project| !project.is_deleting()) {
            return Ok(true);
        }
        if self.inventory.stores.applications().all().iter().any(|application| names_it(application)) {
            return Ok(false);
        }
        // The label selector may exclude Applications from the store.
        let applications = kinds::api(&self.client, Kind::Application, None);
        let listed = list_fields(&applications, ListParams::default(), Request::list).await;
        let (all, _): (Vec<ProjectReference>, _) = listed.map_err(|error| error.to_string())?;
        if all.iter().any(|application| project_or_default(application.spec.project.as_deref()) == key.name) {
            return Ok(false);
        }
        let finish = |project: Option<&Object>| {
            let Some(project) = project.filter(|project| project.is_deleting()) else {
                return Decision::Nothing;
            };
            let mut next = project.clone();
            finalizers::retain(&mut next, |finalizer| !finalizers::is_argocd_finalizer(finalizer));
            if next == *project { Decision::Nothing } else { Decision::Replace(Box::new(next)) }
        };
        self.inventory.reconciler.apply(key, finish).await.map(|_| true).map_err(|error| error.to_string())
    }
}
