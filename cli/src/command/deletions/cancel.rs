//! Cancels held deletions. Kubernetes cannot undo a deletion, so each Application is removed without its workload, and
//! created again. Its copy stays on the cluster, and follows the new original.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::Api;
use kube::api::PostParams;
use kube::core::TypeMeta;
use serde_json::json;
use tiphys_admin::held_deletion::HeldDeletion;
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry;
use tiphys_kube::client::{api_message, is_conflict, is_transient};
use tiphys_kube::{compare_and_swap, kinds};
use tiphys_model::argocd::field;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tiphys_rules::sync::finalizers;

use crate::failure::{OrFail as _, Remedy as _};
use crate::file;
use crate::operator::{Consent, Site};
use crate::output::failure::Failure;
use crate::output::{self, counted};

/// How long creating an Application again is retried, while Kubernetes removes the old one.
const RECREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// The number of Applications that are read or restored concurrently.
const CONCURRENCY: usize = 16;

/// Returns an Application that is being deleted in the form in which a user would create it: without server-set fields, status,
/// operation, and the finalizers that Kubernetes and Argo CD add by themselves. The finalizer for a cascading deletion stays.
///
/// The result has no owner, because the owner would delete it again, with its workload. An ApplicationSet adopts the
/// Application when it generates that name again.
fn manifest(deleting: &Object) -> Object {
    let mut manifest = deleting.clone();
    manifest.remove_server_fields();
    finalizers::retain(&mut manifest, |name| {
        finalizers::is_cascade(name) || !finalizers::is_argocd_finalizer(name)
    });
    finalizers::retain(&mut manifest, |name| !["foregroundDeletion", "orphan"].contains(&name));
    manifest.set_field("status", None);
    manifest.set_field(field::OPERATION, None);
    let resource = kinds::api_resource(Kind::Application);
    manifest.types = Some(TypeMeta { api_version: resource.api_version, kind: resource.kind });
    manifest
}

fn api(site: &Site, namespace: &str) -> Api<Object> {
    kinds::api(&site.client, Kind::Application, Some(namespace))
}

/// Returns the original Application of a held deletion, or `None` if it is gone, replaced, or not being deleted.
async fn find_original(site: &Site, held: &HeldDeletion) -> Result<Option<Object>, kube::Error> {
    let found = api(site, &held.namespace).get_opt(&held.name).await?;
    Ok(found.filter(|original| original.origin_uid() == held.uid && original.is_deleting()))
}

/// Returns the originals of the selected deletions that can be cancelled: Applications at the control plane that are still
/// being deleted. Other kinds, copies from autonomous agents, and copies whose original is merely missing are skipped.
async fn find_originals(site: &Site, selected: &[&HeldDeletion]) -> Result<Vec<Object>, Failure> {
    let candidates = selected
        .iter()
        .filter(|held| held.kind == Kind::Application && held.reason.is_decision() && !held.at_control_plane);
    let found: Vec<_> = stream::iter(candidates)
        .map(|held| find_original(site, held))
        .buffered(CONCURRENCY)
        .try_collect()
        .await
        .or_fail("cannot read the Applications")?;
    Ok(found.into_iter().flatten().collect())
}

/// Removes Argo CD's finalizers from an Application, so that its deletion ends without touching the workload, and then
/// creates the Application again.
async fn restore(site: &Site, deleting: &Object) -> Result<(), kube::Error> {
    let api = api(site, deleting.namespace());
    let remove_finalizers = |present: Option<Object>| {
        let mut present = present.filter(|present| present.uid() == deleting.uid())?;
        finalizers::retain(&mut present, |name| !finalizers::is_argocd_finalizer(name));
        Some(present)
    };
    compare_and_swap::update(&api, deleting.name(), remove_finalizers).await?;

    let manifest = manifest(deleting);
    let params = PostParams::default();
    let create = || async {
        match api.create(&params, &manifest).await {
            // Either the old Application is not gone yet, or its ApplicationSet has created the new one already.
            Err(error) if is_conflict(&error) => {
                let present = api.get_opt(deleting.name()).await?;
                present.filter(|present| !present.is_deleting()).ok_or(error)
            }
            created => created,
        }
    };
    retry(RECREATE_TIMEOUT, |error| is_conflict(error) || is_transient(error), create).await.map(drop)
}

/// Fails unless the user may both update and create the Applications. A user who could only remove the finalizers would
/// be left without the Applications.
async fn check_permissions(site: &Site, deleting: &[Object]) -> Result<(), Failure> {
    let resource = kinds::api_resource(Kind::Application);
    let namespaces: BTreeSet<_> = deleting.iter().map(|application| application.namespace()).collect();
    for namespace in namespaces {
        for verb in ["update", "create"] {
            if !site.may(verb, &resource, namespace).await {
                let what = format!(
                    "you may not {verb} Applications in namespace {namespace}, so nothing was changed"
                );
                return Err(Failure::new(what).remedy("run the command as a user who may"));
            }
        }
    }
    Ok(())
}

/// Creates the original Applications of the selected deletions again, after the user has consented. Deletions whose original is
/// not being deleted any more are skipped, and it fails if none is left. A dry run ends after the check of permissions.
///
/// The Applications are first saved in a file in the current directory, which stays if one of them cannot be restored.
pub(super) async fn cancel(
    site: &Site,
    selected: &[&HeldDeletion],
    consent: &Consent,
    dry_run: bool,
) -> Result<(), Failure> {
    let deleting = find_originals(site, selected).await?;
    let others = selected.len() - deleting.len();
    if others > 0 {
        output::say(&format!(
            "{others} of the selected have no Application that is being deleted: create or correct their originals"
        ));
    }
    if deleting.is_empty() {
        return Err(Failure::new("no deletions can be cancelled"));
    }

    check_permissions(site, &deleting).await?;
    let applications = counted(deleting.len(), "Application");
    if dry_run {
        return output::finish(&format!("would restore {applications}"));
    }
    consent.obtain(&format!("this creates {applications} again, without owners; all workloads stay")).await?;

    let backup = write_backup(&deleting)?;
    restore_all(site, &deleting, &backup).await?;
    std::fs::remove_file(&backup).or_fail(format!("cannot remove {}", backup.display()))?;

    let owned = deleting.iter().filter(|application| has_owner(application)).count();
    if owned > 0 {
        output::say(&format!(
            "{owned} had an owner: an ApplicationSet adopts those that it still generates, and the others stay until you delete them"
        ));
    }
    output::finish(&format!("restored {applications}"))
}

fn has_owner(application: &Object) -> bool {
    application.metadata.owner_references.as_ref().is_some_and(|owners| !owners.is_empty())
}

/// Saves the Applications in a file in the current directory, in the form in which they are created again, and returns its
/// path. Between its removal and its creation, an Application exists only in this file.
fn write_backup(deleting: &[Object]) -> Result<PathBuf, Failure> {
    let path = PathBuf::from(clock::now().strftime("cancelled-deletions-%Y%m%dT%H%M%S.json").to_string());
    let items: Vec<Object> = deleting.iter().map(manifest).collect();
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    file::replace(&path, &format!("{list:#}\n"))
        .or_fail(format!("cannot save the Applications in {}, so nothing was changed", path.display()))
        .remedy("run the command in a directory that you may write to")?;
    Ok(path)
}

/// Tries to restore all Applications. If any fails, the error names the first one, and points to the `backup` file.
async fn restore_all(site: &Site, deleting: &[Object], backup: &Path) -> Result<(), Failure> {
    let restores = stream::iter(deleting).map(|application| restore(site, application));
    let outcomes: Vec<_> = restores.buffered(CONCURRENCY).collect().await;
    let mut failed = Vec::new();
    for (application, outcome) in deleting.iter().zip(outcomes) {
        if let Err(error) = outcome {
            failed.push((application, error));
        }
    }
    let Some((first, error)) = failed.first() else { return Ok(()) };

    let applications = counted(deleting.len(), "Application");
    let name = format!("{}/{}", first.namespace(), first.name());
    let error = api_message(error);
    let what = format!(
        "{} of {applications} are not restored, and their workloads stay; {name}: {error}",
        failed.len()
    );
    let remedy = format!(
        "mend that, or install the CRD or create the namespace again; then run this command again, and `kubectl apply -f {}`",
        backup.display()
    );
    Err(Failure::new(what).remedy(remedy))
}
