//! Simulates how Argo CD handles deletions: the application controller on a cluster, and the API server at the control
//! plane.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::StreamExt as _;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams};
use kube::core::DynamicObject;
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use tiphys_model::Kind;
use tiphys_test::installation::resources;
use tokio_util::task::AbortOnDropHandle;

/// Finalizer that deletes the workload, too.
pub(super) const CASCADE: &str = "resources-finalizer.argocd.argoproj.io";
/// The same with background propagation.
pub(super) const CASCADE_BACKGROUND: &str = "resources-finalizer.argocd.argoproj.io/background";
const CASCADE_FOREGROUND: &str = "resources-finalizer.argocd.argoproj.io/foreground";
/// The finalizers that the application controller sets on Applications with hooks.
pub(super) const HOOKS: [&str; 4] = [
    "pre-delete-finalizer.argocd.argoproj.io",
    "pre-delete-finalizer.argocd.argoproj.io/cleanup",
    "post-delete-finalizer.argocd.argoproj.io",
    "post-delete-finalizer.argocd.argoproj.io/cleanup",
];
const DELETION_APPROVED: &str = "argocd.argoproj.io/deletion-approved";

/// Deletion steps by Application. Each step has the name of its finalizer.
type Steps = BTreeMap<String, Vec<String>>;

/// The application controller of a cluster. It follows `finalizeApplicationDeletion` and `finalizeProjectDeletion` in
/// Argo CD's `controller/appcontroller.go`.
pub(super) struct ApplicationController {
    steps: Arc<Mutex<Steps>>,
    _task: AbortOnDropHandle<()>,
}

impl ApplicationController {
    pub(super) fn start(client: Client) -> Self {
        let steps = Arc::default();
        let task = AbortOnDropHandle::new(tokio::spawn(run(client, Arc::clone(&steps))));
        Self { steps, _task: task }
    }

    /// Applications whose workload was deleted.
    pub(super) fn deleted_workloads(&self) -> Vec<String> {
        let steps = self.steps.lock().unwrap();
        let cascading = steps.iter().filter(|(_, steps)| steps.iter().any(|step| is_cascade(step)));
        cascading.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn steps(&self, application: &str) -> Vec<String> {
        self.steps.lock().unwrap().get(application).cloned().unwrap_or_default()
    }
}

fn is_cascade(finalizer: &str) -> bool {
    [CASCADE, CASCADE_BACKGROUND, CASCADE_FOREGROUND].contains(&finalizer)
}

async fn run(client: Client, steps: Arc<Mutex<Steps>>) {
    let applications: Api<DynamicObject> = resources(&client, Kind::Application, None);
    let projects: Api<DynamicObject> = resources(&client, Kind::AppProject, None);
    let watch = |api: &Api<DynamicObject>| watcher(api.clone(), watcher::Config::default()).default_backoff();
    let changes = watch(&applications).map(Some).boxed();
    let mut events = futures::stream::select(changes, watch(&projects).map(|_| None).boxed());
    while let Some(event) = events.next().await {
        if let Some(Ok(watcher::Event::Apply(object) | watcher::Event::InitApply(object))) = &event
            && object.metadata.deletion_timestamp.is_some()
            && let Some(finalizers) = next_step(object)
        {
            // Argo CD does the work before it removes the finalizer, so a step counts even if the removal fails with a
            // conflict.
            record(&mut steps.lock().unwrap(), object, &finalizers);
            remove_finalizers(&client, Kind::Application, object, &finalizers).await;
        }
        finish_projects(&client, &applications, &projects).await;
    }
}

fn record(steps: &mut Steps, application: &DynamicObject, finalizers: &[String]) {
    let steps = steps.entry(application.name_any()).or_default();
    for finalizer in finalizers {
        if !steps.contains(finalizer) {
            steps.push(finalizer.clone());
        }
    }
}

/// The finalizers of the next step. `None` if a confirmation is missing or no finalizer is left.
fn next_step(application: &DynamicObject) -> Option<Vec<String>> {
    let present = |wanted: &str| application.finalizers().iter().any(|finalizer| finalizer == wanted);
    let [pre_delete, pre_delete_cleanup, post_delete, post_delete_cleanup] = HOOKS;
    if present(pre_delete) {
        return Some(vec![pre_delete.to_owned()]);
    }
    let cascade: Vec<String> =
        application.finalizers().iter().filter(|finalizer| is_cascade(finalizer)).cloned().collect();
    if !cascade.is_empty() {
        return is_approved(application).then_some(cascade);
    }
    let hooks = [post_delete, pre_delete_cleanup, post_delete_cleanup];
    hooks.into_iter().find(|hook| present(hook)).map(|hook| vec![hook.to_owned()])
}

/// A confirmation is only required by some resources, and must not be older than the deletion.
fn is_approved(application: &DynamicObject) -> bool {
    let resources = application.data["status"]["resources"].as_array();
    let requires = |resource: &Value| resource["requiresDeletionConfirmation"] == true;
    if !resources.into_iter().flatten().any(requires) {
        return true;
    }
    let approved = application.annotations().get(DELETION_APPROVED).and_then(|time| time.parse().ok());
    let deleted = application.metadata.deletion_timestamp.as_ref().map(|time| time.0);
    approved.is_some_and(|approved: jiff::Timestamp| deleted.is_some_and(|deleted| approved >= deleted))
}

/// Removes finalizers. After a conflict or deletion it does nothing, because another event follows.
async fn remove_finalizers(client: &Client, kind: Kind, object: &DynamicObject, remove: &[String]) {
    let rest: Vec<&String> =
        object.finalizers().iter().filter(|finalizer| !remove.contains(finalizer)).collect();
    let patch = json!({"metadata": {"resourceVersion": object.resource_version(), "finalizers": rest}});
    let api: Api<DynamicObject> = resources(client, kind, object.namespace().as_deref());
    match api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(patch)).await {
        Ok(_) => {}
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
        Err(error) => panic!("finalizers of {}: {error}", object.name_any()),
    }
}

/// Removes the finalizer of deleted AppProjects that no Application uses.
async fn finish_projects(client: &Client, applications: &Api<DynamicObject>, projects: &Api<DynamicObject>) {
    let projects = projects.list(&ListParams::default()).await.unwrap();
    let deleting = projects.items.iter().filter(|project| project.metadata.deletion_timestamp.is_some());
    for project in deleting.filter(|project| project.finalizers().iter().any(|name| name == CASCADE)) {
        let applications = applications.list(&ListParams::default()).await.unwrap();
        if !applications.iter().any(|app| app.data["spec"]["project"] == project.name_any().as_str()) {
            remove_finalizers(client, Kind::AppProject, project, &[CASCADE.to_owned()]).await;
        }
    }
}

/// `argocd app delete NAME`; `None` means `--cascade=false`. Argo CD's API server writes the choice into the finalizers
/// and then deletes the Application (`Delete` in `server/application/application.go`).
pub(super) async fn delete_application(api: &Api<DynamicObject>, name: &str, cascade: Option<&str>) {
    let application = api.get(name).await.unwrap();
    let mut finalizers = application.finalizers().to_vec();
    match cascade {
        Some(policy) if finalizers.iter().any(|finalizer| finalizer == policy) => {}
        Some(policy) => finalizers.push(policy.to_owned()),
        None => finalizers.retain(|finalizer| !is_cascade(finalizer)),
    }
    if finalizers != application.finalizers() {
        let patch = Patch::Merge(json!({"metadata": {"finalizers": finalizers}}));
        api.patch(name, &PatchParams::default(), &patch).await.unwrap();
    }
    api.delete(name, &DeleteParams::default()).await.unwrap();
}

/// The button "Confirm deletion" of Argo CD, or `argocd app confirm-deletion`.
pub(super) async fn confirm_deletion(api: &Api<DynamicObject>, name: &str) {
    let now = jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
    let patch = Patch::Merge(json!({"metadata": {"annotations": {DELETION_APPROVED: now}}}));
    api.patch(name, &PatchParams::default(), &patch).await.unwrap();
}
