//! Cancels held deletions. Kubernetes cannot, so the Applications are ended without their workloads, and created again. Their
//! copies follow the new originals in place.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::Api;
use kube::api::PostParams;
use kube::core::TypeMeta;
use serde_json::json;
use tiphys_admin::held_deletion::HeldDeletion;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object};
use tiphys_core::process::clock;
use tiphys_core::process::retry::retry;
use tiphys_kube::client::{api_message, is_transient};
use tiphys_kube::{compare_and_swap, kinds};
use tiphys_sync::protocol::finalizers;

use crate::failure::{OrFail as _, Remedy as _};
use crate::file;
use crate::operator::{Consent, Site};
use crate::output::failure::Failure;
use crate::output::{self, counted};

/// Time for Kubernetes to remove an Application that has no finalizers any more.
const TIMEOUT: Duration = Duration::from_secs(5);
const AT_ONCE: usize = 16;

/// The Application as users would create it. It has no owner: that one would delete it again, with its workload. An
/// ApplicationSet adopts it when it generates the name again.
fn manifest(deleting: &Object) -> Object {
    let (mut manifest, resource) = (deleting.clone(), kinds::api_resource(Kind::Application));
    manifest.remove_server_fields();
    finalizers::retain(&mut manifest, |it| {
        finalizers::is_cascade(it) || !finalizers::is_argocd_finalizer(it)
    });
    finalizers::retain(&mut manifest, |it| !["foregroundDeletion", "orphan"].contains(&it));
    manifest.set_field("status", None);
    manifest.set_field("operation", None);
    manifest.types = Some(TypeMeta { api_version: resource.api_version, kind: resource.kind });
    manifest
}

fn api(site: &Site, namespace: &str) -> Api<Object> {
    kinds::api(&site.client, Kind::Application, Some(namespace))
}

/// `None` if the original is gone.
async fn find(site: &Site, held: &HeldDeletion) -> Result<Option<Object>, kube::Error> {
    let found = api(site, &held.namespace).get_opt(&held.name).await?;
    Ok(found.filter(|it| it.origin_uid() == held.uid && it.is_deleting()))
}

async fn restore(site: &Site, deleting: &Object) -> Result<(), kube::Error> {
    let api = api(site, deleting.namespace());
    let release = |present: Option<Object>| {
        let mut present = present.filter(|it| it.uid() == deleting.uid())?;
        finalizers::retain(&mut present, |it| !finalizers::is_argocd_finalizer(it));
        Some(present)
    };
    compare_and_swap::update(&api, deleting.name(), release).await?;
    let (manifest, params) = (manifest(deleting), PostParams::default());
    let is_taken = |error: &kube::Error| matches!(error, kube::Error::Api(status) if status.code == 409);
    let create = || async {
        match api.create(&params, &manifest).await {
            // Its ApplicationSet was faster.
            Err(error) if is_taken(&error) => {
                api.get_opt(deleting.name()).await?.filter(|it| !it.is_deleting()).ok_or(error)
            }
            created => created,
        }
    };
    retry(TIMEOUT, |error| is_taken(error) || is_transient(error), create).await.map(drop)
}

/// A user who may take only the first step would be left without the Applications.
async fn check_permissions(site: &Site, deleting: &[Object]) -> Result<(), Failure> {
    let resource = kinds::api_resource(Kind::Application);
    for namespace in deleting.iter().map(|it| it.namespace()).collect::<BTreeSet<_>>() {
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

pub(super) async fn cancel(
    site: &Site,
    selected: &[&HeldDeletion],
    consent: &Consent,
    dry_run: bool,
) -> Result<(), Failure> {
    let candidates = selected
        .iter()
        .filter(|it| it.kind == Kind::Application && it.reason.is_decision() && !it.at_control_plane);
    let found: Vec<_> = stream::iter(candidates)
        .map(|held| find(site, held))
        .buffered(AT_ONCE)
        .try_collect()
        .await
        .or_fail("cannot read the Applications")?;
    let deleting: Vec<Object> = found.into_iter().flatten().collect();
    let others = selected.len() - deleting.len();
    if others > 0 {
        output::say(&format!(
            "{others} of the selected have no Application that is being deleted: create or correct their originals"
        ));
    }
    if deleting.is_empty() {
        return match others {
            0 => output::finish("no deletions are held"),
            _ => Err(Failure::new("no deletions can be cancelled")),
        };
    }
    check_permissions(site, &deleting).await?;
    let applications = counted(deleting.len(), "Application");
    if dry_run {
        return output::finish(&format!("would restore {applications}"));
    }
    consent.obtain(&format!("this creates {applications} again, without owners; all workloads stay")).await?;
    // Between the two steps, only this file has an Application.
    let path = PathBuf::from(clock::now().strftime("cancelled-deletions-%Y%m%dT%H%M%S.json").to_string());
    let list = json!({"apiVersion": "v1", "kind": "List", "items": deleting.iter().map(manifest).collect::<Vec<_>>()});
    file::replace(&path, &format!("{list:#}\n"))
        .or_fail(format!("cannot save the Applications in {}, so nothing was changed", path.display()))
        .remedy("run the command in a directory that you may write to")?;
    let outcomes: Vec<_> =
        stream::iter(&deleting).map(|it| restore(site, it)).buffered(AT_ONCE).collect().await;
    let failed: Vec<_> =
        deleting.iter().zip(outcomes).filter_map(|(it, outcome)| Some((it, outcome.err()?))).collect();
    if let Some((first, error)) = failed.first() {
        let (name, error) = (format!("{}/{}", first.namespace(), first.name()), api_message(error));
        let what = format!(
            "{} of {applications} are not restored, and their workloads stay; {name}: {error}",
            failed.len()
        );
        let remedy = format!(
            "mend that, or install the CRD or create the namespace again; then run this command again, and `kubectl apply -f {}`",
            path.display()
        );
        return Err(Failure::new(what).remedy(remedy));
    }
    std::fs::remove_file(&path).or_fail(format!("cannot remove {}", path.display()))?;
    let owned = deleting.iter().filter(|it| it.metadata.owner_references.iter().flatten().next().is_some());
    if let owned @ 1.. = owned.count() {
        output::say(&format!(
            "{owned} had an owner: an ApplicationSet adopts those that it still generates, and the others stay until you delete them"
        ));
    }
    output::finish(&format!("restored {applications}"))
}
