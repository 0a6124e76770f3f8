//! Simulated application controller of Argo CD on each cluster. It runs operations, updates the status, handles refresh
//! requests, and deletes workloads if the finalizers of their Application ask for it.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use kube::api::{ListParams, PostParams};
use serde_json::{Value, json};
use tiphys_core::model::argocd::annotation;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::belongings;
use super::deletion::{self, CASCADE, Step, cascades};
use super::plan::random_delay;
use super::site::Site;
use super::world::{NAMESPACE, Place, World};

pub(crate) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    for index in 0..world.clusters.len() {
        tasks.spawn(control(Arc::clone(world), index));
    }
}

async fn control(world: Arc<World>, index: usize) {
    let Some(site) = world.clusters.get(index) else { return };
    let mut rng = world.plan.rng(&format!("controller {index}"));
    let api = site.api(Kind::Application, NAMESPACE);
    let name = world.name_of(Place::Cluster(index));
    let mut idle_at = None;
    let mut projects_checked_at = None;
    loop {
        let mean = if world.is_acting() { 2_000 } else { 500 };
        sleep(random_delay(&mut rng, Duration::from_millis(mean))).await;
        let (state, is_calm) = (site.slot.state(), !world.is_acting());
        // After the acting phase, controllers only react to changes.
        if is_calm && idle_at == Some(state) {
            continue;
        }
        let applications = match api.list(&ListParams::default()).await {
            Ok(list) => list.items,
            Err(error) => {
                world.journal.note(&name, format_args!("controller cannot list: {error}"));
                continue;
            }
        };
        for listed in applications {
            // In the acting phase, controllers skip Applications at random.
            if world.is_acting() && rng.bool() {
                continue;
            }
            let generation = site.slot.generation();
            let application = if listed.is_deleting() {
                // The finalizers decide about the workload, and may have changed since the list request.
                match api.get_opt(listed.name()).await {
                    Ok(Some(application)) => application,
                    _ => continue,
                }
            } else {
                listed
            };
            let mut next = application.clone();
            let started = if application.is_deleting() {
                finalize(&world, Place::Cluster(index), &mut next);
                None
            } else {
                world.ledger.lock().workloads.deploy(&name, &application);
                look(&mut next, &mut rng, world.is_acting())
            };
            if next == application {
                continue;
            }
            match api.replace(next.name(), &PostParams::default(), &next).await {
                Ok(written) if site.slot.generation() == generation => {
                    let mut ledger = world.ledger.lock();
                    if let Some(status) = written.field("status") {
                        ledger.status.insert((index, written.uid().to_owned()), status.clone());
                    }
                    if !written.is_deleting() {
                        ledger.workloads.deploy(&name, &written);
                    }
                    if let Some(started) = started {
                        world.journal.note(&name, format_args!("{} starts {started}", next.name()));
                        *ledger.started.entry((index, started)).or_default() += 1;
                    }
                }
                Ok(_) => {}
                // Changed or deleted meanwhile: the next pass retries.
                Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
                Err(error) => world.journal.note(&name, format_args!("controller: {error}")),
            }
        }
        if world.plan.argo_cd_deletions && projects_checked_at != Some(site.slot.state()) {
            projects_checked_at = Some(site.slot.state());
            finalize_projects(site).await;
        }
        idle_at = Some(state).filter(|state| is_calm && *state == site.slot.state());
    }
}

/// Takes the next step of a deletion and records violations, such as a workload removed too early.
fn finalize(world: &World, place: Place, application: &mut Object) {
    let cluster = world.name_of(place);
    let step = deletion::next_step(application);
    let mut ledger = world.ledger.lock();
    let mut violations = Vec::new();
    if step == Step::Workload && ledger.workloads.is_running(&cluster, application.name()) {
        violations.extend(ledger.losses.lose(application, world.plan.deletion_limit));
        // An original with the same name may have adopted this Application. Deleting that original must not remove the
        // workload, which is the cluster's own.
        let key = application.key(Kind::Application);
        if key.name == belongings::NAME && ledger.declared.contains_key(&(place, key)) {
            violations.push(format!("the workload that {cluster} has for itself was removed"));
        }
        if !violations.is_empty() || !ledger.workloads.may_be_removed(application) {
            ledger.has_lost_workload = true;
        }
    }
    violations.extend(ledger.workloads.finalize(&cluster, application, step));
    for violation in violations {
        world.journal.note(&cluster, format_args!("{violation}"));
        ledger.violation(violation);
    }
    step.apply(application);
}

/// Removes Argo CD's finalizer from projects that are being deleted and that no Application uses.
async fn finalize_projects(site: &Site) {
    let projects = site.api(Kind::AppProject, NAMESPACE);
    let all = ListParams::default();
    let Ok(mut deleting) = projects.list(&all).await else { return };
    deleting.items.retain(|project| project.is_deleting() && cascades(project));
    if deleting.items.is_empty() {
        return;
    }
    let Ok(applications) = site.api(Kind::Application, NAMESPACE).list(&all).await else { return };
    for mut project in deleting {
        let name = json!(project.name());
        if applications.items.iter().any(|application| application.at(&["spec", "project"]) == Some(&name)) {
            continue;
        }
        if let Some(finalizers) = &mut project.metadata.finalizers {
            finalizers.retain(|finalizer| finalizer != CASCADE[0]);
        }
        // On a conflict, the next pass retries.
        _ = projects.replace(project.name(), &PostParams::default(), &project).await;
    }
}

/// Simulates one reconciliation of an Application. Returns the operation that it starts.
fn look(application: &mut Object, rng: &mut Rng, acting: bool) -> Option<String> {
    deletion::set_hook_finalizers(application);
    if let Some(annotations) = &mut application.metadata.annotations {
        annotations.remove(annotation::REFRESH);
    }
    if application.field("status").is_none() || (acting && rng.u8(0..6) == 0) {
        let revision = format!("s{}", rng.u16(..));
        let child =
            json!({"group": "argoproj.io", "kind": "Application", "name": "child", "namespace": NAMESPACE});
        set_status(application, "sync", json!({"status": "Synced", "revision": revision}));
        set_status(application, "resources", json!([child]));
    }
    let running = application.at(&["status", "operationState"]).cloned().unwrap_or(Value::Null);
    match running["phase"].as_str() {
        Some(phase @ ("Running" | "Terminating")) => {
            // The `operation` field is removed only when the operation has ended.
            let end = if phase == "Running" { "Succeeded" } else { "Failed" };
            set_status(
                application,
                "operationState",
                json!({"phase": end, "operation": running["operation"]}),
            );
            application.set_field("operation", None);
            None
        }
        _ => {
            let operation = application.field("operation")?.clone();
            let id = operation["sync"]["revision"].as_str().unwrap_or_default().to_owned();
            set_status(application, "operationState", json!({"phase": "Running", "operation": operation}));
            Some(id)
        }
    }
}

fn set_status(application: &mut Object, field: &str, value: Value) {
    let mut status =
        application.field("status").cloned().filter(Value::is_object).unwrap_or_else(|| json!({}));
    status[field] = value;
    application.set_field("status", Some(status));
}
