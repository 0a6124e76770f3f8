//! Syncs an Application that is exempt from a pause of the fleet. Argo CD starts no automated syncs then.

use kube::api::ListParams;
use kube::{Api, Client};
use serde::Deserialize as _;
use serde_json::{Value, json};
use tiphys_kube::client::is_forbidden;
use tiphys_kube::{compare_and_swap, kinds};
use tiphys_model::argocd::{Application, HELD_BY_ROLLOUT, Operation, ProjectSpec, field, project_of};
use tiphys_model::{Kind, Object};
use tiphys_rules::pause::{Depth, Record, forbids_manual_syncs};
use tiphys_rules::pinning::short;
use tiphys_rules::rollouts::plan::key_of;
use tiphys_rules::rollouts::record::{At, Entry};
use tiphys_rules::rollouts::{RECORDS, user_syncs};
use tiphys_rules::sync::operations::waiting;

use crate::earlier_releases;

/// The reason for which an Application cannot be synced during a pause.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "there is no Application {0}: write its namespace before the slash, which `tiphys apps -o wide` shows"
    )]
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
    #[error(
        "rollout {rollout} pins {application} at {revisions}, so a sync would deploy nothing new: first run \
         `tiphys rollout hotfix {rollout} --revision COMMIT --reason TEXT`, and then this command again"
    )]
    Pinned { application: String, rollout: String, revisions: String },
    #[error("the Application or its AppProject cannot be read: {0}")]
    Unread(#[from] kube::Error),
}

/// Checks that Argo CD would sync the Application of the exemption `pass` during `pauses`. If all of these pause only the
/// agents, and not Argo CD, it is enough that the Application exists, and that a rollout leaves it something to deploy.
/// `namespace` is the one with the control plane's AppProjects.
///
/// Returns a notice for the user if the sync deploys a rollout's pin or the commit of a queued sync, and not the newest commit.
pub async fn check(
    client: &Client,
    namespace: &str,
    pass: &Record,
    pauses: &[Record],
) -> Result<Option<String>, Error> {
    let application = find(client, &pass.application).await?;
    let application = application.ok_or_else(|| Error::Missing(pass.application.clone()))?;
    let notice = check_pin(&application, pinning_entry(client, namespace, &application).await?)?;
    if pauses.iter().any(|pause| pause.depth != Depth::Agents) {
        check_manual_sync(client, namespace, &application).await?;
    }
    Ok(queued_notice(&application).or(notice))
}

/// Names the commits of a sync that waits for the end of the pause, because the fix may be newer. That sync is not replaced: it
/// may be the rollback or the prune for which its user needs the exemption.
fn queued_notice(application: &Object) -> Option<String> {
    waiting::unstarted(application)?;
    let queued = waiting::open_operation(application)?;
    let revisions: Vec<String> = queued.sync().revisions().iter().map(short).collect();
    if revisions.is_empty() {
        return None;
    }
    let revisions = revisions.join(", ");
    Some(format!(
        "the queued sync asks for {revisions}, so for a newer commit, run this command again when it has ended"
    ))
}

/// Checks that Argo CD would start a manual sync. Sync windows are not checked if RBAC forbids reading the AppProject.
async fn check_manual_sync(client: &Client, namespace: &str, application: &Object) -> Result<(), Error> {
    if waiting::open_operation(application).is_some_and(Operation::is_automated) {
        return Err(Error::Halted(key_of(application)));
    }
    let name = project_of(application);
    match kinds::api(client, Kind::AppProject, Some(namespace)).get_opt(name).await {
        Ok(Some(project)) if forbids_manual_syncs(ProjectSpec::of(&project).json()) => {
            Err(Error::Window(name.to_owned()))
        }
        Ok(_) => Ok(()),
        Err(error) if earlier_releases::may_not_read_projects(&error) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns the notice of [`check`]. Fails if the cluster runs its pin already.
fn check_pin(application: &Object, entry: Option<Entry>) -> Result<Option<String>, Error> {
    let Some(entry) = entry else {
        let pinned = Application::of(application).condition(HELD_BY_ROLLOUT);
        return Ok(pinned
            .map(|it| format!("a new commit also needs `tiphys rollout hotfix`, because {}", it.message())));
    };
    let revisions = entry.pinned().short_revisions();
    if user_syncs::is_futile(application, &entry) {
        return Err(Error::Pinned { application: key_of(application), rollout: entry.rollout, revisions });
    }
    Ok(match entry.at {
        At::Pinned | At::Preview => {
            Some(format!("the sync deploys {revisions}, the pin of rollout {}", entry.rollout))
        }
        At::Scout | At::Released => None,
    })
}

/// Returns the entry with which a rollout pins an Application. Returns `None` if none does, or if RBAC forbids reading it.
async fn pinning_entry(
    client: &Client,
    namespace: &str,
    application: &Object,
) -> Result<Option<Entry>, kube::Error> {
    if Application::of(application).condition(HELD_BY_ROLLOUT).is_none() {
        return Ok(None);
    }
    let api = Api::<Object>::namespaced_with(client.clone(), namespace, &kinds::resource(RECORDS));
    let records = match api.list(&ListParams::default()).await {
        Ok(records) => records,
        Err(error) if is_forbidden(&error) => return Ok(None),
        Err(error) => return Err(error),
    };
    let key = key_of(application);
    let mut entries = records
        .iter()
        .filter_map(|record| Entry::deserialize(&record.data["spec"]["applications"][&key]).ok());
    Ok(entries.find(|entry| entry.gone.is_none() && entry.is_held()))
}

/// Reads the Application `NAMESPACE/NAME`. Returns `None` if it does not exist.
async fn find(client: &Client, application: &str) -> Result<Option<Object>, kube::Error> {
    let (namespace, name) = application.split_once('/').unwrap_or_default();
    kinds::api(client, Kind::Application, Some(namespace)).get_opt(name).await
}

/// Requests a manual sync of the Application that `pass` exempts from pauses, in the place of the automated one that the pause
/// prevents. Returns true if it did, and false if the Application has been deleted meanwhile, or already has an operation,
/// which the exemption then lets through.
///
/// # Errors
/// If the API server is unavailable or refuses, or with a conflict (409) if others keep changing the Application.
pub async fn sync(client: &Client, pass: &Record) -> Result<bool, kube::Error> {
    let (namespace, name) = pass.application.split_once('/').unwrap_or_default();
    let applications = kinds::api(client, Kind::Application, Some(namespace));
    let mut is_requested = false;
    // This updates the Application, because the principal has no permission to patch it.
    compare_and_swap::update(&applications, name, |application: Option<Object>| {
        is_requested = false;
        let mut application = application.filter(|found| waiting::open_operation(found).is_none())?;
        application.data[field::OPERATION] = operation(&application, pass);
        is_requested = true;
        Some(application)
    })
    .await?;
    Ok(is_requested)
}

/// Builds a manual sync that follows the Application's sync policy, in the name of the user who has granted the exemption.
fn operation(application: &Object, pass: &Record) -> Value {
    let policy = Application::of(application).spec().sync_policy();
    // An automated sync refuses to delete everything, for example if the path is wrong, unless `allowEmpty` is set. A manual
    // sync would not refuse that, so this one prunes only if both `prune` and `allowEmpty` are set.
    let automated = policy.automated_even_if_disabled();
    let prune = automated.is_some_and(|automated| automated.prunes() && automated.allows_empty());
    // The authenticated name is preferred, because callers can claim any `updated_by`.
    let author = if pass.authenticated_as.is_empty() { &pass.updated_by } else { &pass.authenticated_as };
    // The default is that of automated syncs.
    let retry = policy.retry_json().cloned().unwrap_or_else(|| json!({"limit": 5}));
    let mut operation = json!({
        "initiatedBy": {"username": author},
        "info": [{"name": "Reason", "value": pass.reason}],
        "sync": {"prune": prune},
        "retry": retry,
    });
    if !policy.sync_options_json().is_null() {
        operation["sync"]["syncOptions"] = policy.sync_options_json().clone();
    }
    operation
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_names_the_commit_of_a_queued_sync() {
        let notice = |sync: Value| {
            let application = json!({"metadata": {}, "operation": {"sync": sync}});
            queued_notice(&serde_json::from_value(application).unwrap())
        };
        assert!(notice(json!({"revision": "a1".repeat(20)})).unwrap().contains("asks for a1a1a1a,"));
        assert_eq!(notice(json!({})), None);
    }
}
