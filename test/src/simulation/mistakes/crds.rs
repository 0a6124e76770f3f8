//! A CRD that is deleted at the control plane, as by `kubectl delete -f install.yaml`.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::Api;
use kube::api::{DeleteParams, ListParams, PostParams};
use tiphys_apiserver::ApiServer;
use tiphys_model::Kind;
use tokio::time::{Instant, sleep};

use super::super::operations::Excuse;
use super::super::sides;
use super::super::world::{Place, World};
use super::manifests;

/// Deletes the CRD with all its resources. After `lasts`, people remove the finalizers of those that hang,
/// install the CRD again and apply their manifests.
pub(super) async fn delete(world: &Arc<World>, kind: Kind, lasts: Duration, rng: &mut Rng) {
    let crds: Api<CustomResourceDefinition> = Api::all(world.control.client.clone());
    let name = crd_name(kind);
    // Another mistake of the run may have deleted it already.
    if crds.get(&name).await.is_err() {
        return;
    }
    let answer = crds.delete(&name, &DeleteParams::default()).await.map(drop);
    world.journal.note("people", format_args!("delete the CRD {name}: {answer:?}"));
    world.ledger.lock().history.is_crd_deleted = true;
    if kind == Kind::Application {
        world.excuse_operations_at(Place::Control, Instant::now(), Excuse::ApplicationsLost);
    }
    let first = lasts.mul_f64(rng.f64());
    sleep(first).await;
    if rng.bool() {
        sides::crash_principal(world, rng);
    }
    sleep(lasts - first).await;
    install_again(world, kind, rng).await;
}

/// Does nothing if the control plane has the CRD. Otherwise, finishes its deletion, installs it again, and applies
/// the manifests of its resources.
pub(super) async fn install_again(world: &World, kind: Kind, rng: &mut Rng) {
    let crds: Api<CustomResourceDefinition> = Api::all(world.control.client.clone());
    let name = crd_name(kind);
    while let Ok(Some(present)) = crds.get_opt(&name).await {
        if present.metadata.deletion_timestamp.is_none() {
            return;
        }
        let hanging = world.control.everywhere(kind).list(&ListParams::default()).await;
        for original in hanging.into_iter().flatten() {
            manifests::remove_finalizers(world, kind, &original).await;
        }
        sleep(Duration::from_secs(1)).await;
    }

    // A new API server has the CRD as it was installed.
    let installed: Api<CustomResourceDefinition> = Api::all(ApiServer::new(world.options()).client());
    let Ok(mut crd) = installed.get(&name).await else {
        world.ledger.lock().violation(format!("the simulation does not have the CRD {name}"));
        return;
    };
    let lost = world.ledger.lock().lose(Place::Control, kind);
    crd.metadata.uid = None;
    crd.metadata.resource_version = None;
    crd.metadata.finalizers = None;
    crd.status = None;
    let answer = crds.create(&PostParams::default(), &crd).await.map(drop);
    world.journal.note("people", format_args!("install the CRD {name}: {answer:?}"));
    manifests::apply_all(world, Place::Control, lost, Duration::from_millis(rng.u64(0..10_000))).await;
}

fn crd_name(kind: Kind) -> String {
    let (group, _, _, plural) = kind.info().api;
    format!("{plural}.{group}")
}
