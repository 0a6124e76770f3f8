//! Syncs an Application that passes during a pause of the fleet. Automated syncs are off then.

use kube::Client;
use kube::api::PostParams;
use serde_json::{Value, json};
use tiphys_core::model::argocd::project_of;
use tiphys_core::model::{Kind, Object};
use tiphys_kube::client::is_forbidden;
use tiphys_kube::kinds;
use tiphys_sync::pause::{Depth, Record, forbids_manual_syncs};

/// The reason for which an Application cannot pass.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("there is no Application {0}")]
    Missing(String),
    #[error(
        "AppProject {0} has an allow window without manualSync, so Argo CD refuses all syncs during a pause: set manualSync in \
         that window, or resume the cluster with --selector"
    )]
    Window(String),
    #[error(
        "the pause has halted an automated sync of {0}, and no other can start: remove the Application's field operation on its \
         cluster, and try again"
    )]
    Halted(String),
    #[error("the Application or its AppProject cannot be read: {0}")]
    Unread(#[from] kube::Error),
}

/// Checks that Argo CD would sync the Application of a pass during `pauses`. `namespace` has the AppProjects.
pub async fn check(client: &Client, namespace: &str, pass: &Record, pauses: &[Record]) -> Result<(), Error> {
    let application = find(client, &pass.application).await?;
    let application = application.ok_or_else(|| Error::Missing(pass.application.clone()))?;
    if pauses.iter().all(|pause| pause.depth == Depth::Agents) {
        return Ok(());
    }
    if application.data["operation"]["initiatedBy"]["automated"] == true {
        return Err(Error::Halted(pass.application.clone()));
    }
    let name = project_of(&application);
    match kinds::api(client, Kind::AppProject, Some(namespace)).get_opt(name).await {
        Ok(Some(project)) if forbids_manual_syncs(&project.data["spec"]) => {
            Err(Error::Window(name.to_owned()))
        }
        Ok(_) => Ok(()),
        // Roles from the manual of earlier releases lack the permission.
        Err(error) if is_forbidden(&error) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Reads the Application with this namespace and name. `None` if it does not exist.
async fn find(client: &Client, application: &str) -> Result<Option<Object>, kube::Error> {
    let (namespace, name) = application.split_once('/').unwrap_or_default();
    kinds::api(client, Kind::Application, Some(namespace)).get_opt(name).await
}

/// Requests the sync that Argo CD would start by itself. Returns false if another sync waits already, which passes then,
/// or if the Application has been deleted meanwhile.
pub async fn sync(client: &Client, pass: &Record) -> Result<bool, kube::Error> {
    let (namespace, name) = pass.application.split_once('/').unwrap_or_default();
    let applications = kinds::api(client, Kind::Application, Some(namespace));
    loop {
        let Some(mut application) = find(client, &pass.application).await? else { return Ok(false) };
        if application.data.get("operation").is_some_and(|operation| !operation.is_null()) {
            return Ok(false);
        }
        application.data["operation"] = operation(&application, pass);
        // Not a patch, for which the principal has no permission.
        match applications.replace(name, &PostParams::default(), &application).await {
            Err(kube::Error::Api(status)) if status.code == 409 => {}
            written => return written.map(|_| true),
        }
    }
}

fn operation(application: &Object, pass: &Record) -> Value {
    let policy = &application.data["spec"]["syncPolicy"];
    let is_set = |field: &str| policy["automated"][field].as_bool().unwrap_or_default();
    // `updated_by` is the caller's own word.
    let author = if pass.authenticated_as.is_empty() { &pass.updated_by } else { &pass.authenticated_as };
    let mut operation = json!({
        "initiatedBy": {"username": author},
        "info": [{"name": "Reason", "value": pass.reason}],
        // Without `allowEmpty`, an automated sync refuses to delete everything, for example if the path is wrong. This one
        // would not refuse that.
        "sync": {"prune": is_set("prune") && is_set("allowEmpty")},
        // As for automated syncs.
        "retry": {"limit": 5},
    });
    if !policy["syncOptions"].is_null() {
        operation["sync"]["syncOptions"] = policy["syncOptions"].clone();
    }
    if !policy["retry"].is_null() {
        operation["retry"] = policy["retry"].clone();
    }
    operation
}
