//! Simulated application controller of Argo CD on each cluster. It runs operations, updates the status, handles refresh
//! requests, and deletes workloads if the finalizers of their Application ask for it. While the cluster's link is down for
//! long, it also starts syncs of its own.

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use jiff::Timestamp;
use kube::api::{ListParams, PostParams};
use serde_json::{Value, json};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::belongings;
use super::deletion::{self, CASCADE, Step, cascades};
use super::outage::OutageKind;
use super::plan::random_delay;
use super::promises::waiting_syncs;
use super::site::Site;
use super::world::{NAMESPACE, Place, World};

/// The IDs of the syncs that the controller starts itself begin with this text.
const OWN_SYNC: &str = "own-";

pub(crate) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    for index in 0..world.clusters.len() {
        tasks.spawn(control(Arc::clone(world), index));
    }
}

async fn control(world: Arc<World>, index: usize) {
    let Some(site) = world.clusters.get(index) else { return };
    let mut rng = world.plan.rng(&format!("controller {index}"));
    let mut commits = world.plan.rng(&format!("commits for controller {index}"));
    let mut polls = world.plan.rng(&format!("polls of controller {index}"));
    let api = site.api(Kind::Application, NAMESPACE);
    let name = world.name_of(Place::Cluster(index));
    let mut idle_at = None;
    let mut projects_checked_at = None;
    loop {
        let mean = if world.is_acting() { 2_000 } else { 500 };
        sleep(random_delay(&mut rng, Duration::from_millis(mean))).await;
        let outage = world.outage_of(index);
        if matches!(outage, Some(OutageKind::Power | OutageKind::Controller)) {
            continue;
        }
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
                if outage == Some(OutageKind::Link) {
                    sometimes_sync_a_commit(&mut next, &mut commits);
                }
                if world.is_acting() {
                    sometimes_find_nothing(&mut next, &mut polls, world.now());
                }
                look(&mut next, &mut rng, world.is_acting(), world.now())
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
                    let compared_at = ["status", "reconciledAt"];
                    if written.at(&compared_at) != application.at(&compared_at) {
                        world.wires[index].reachability.lock().controller_compared();
                    }
                    if let Some(started) = started {
                        world.journal.note(&name, format_args!("{} starts {started}", next.name()));
                        if started.starts_with(OWN_SYNC) {
                            ledger.own_syncs.insert((index, written.uid().to_owned()), Instant::now());
                        } else {
                            waiting_syncs::on_start(&world, &mut ledger, index, &written, &started);
                        }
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

/// Gives an Application the operation of an automated sync, about once a minute. Like Argo CD, it replaces no operation.
fn sometimes_sync_a_commit(application: &mut Object, rng: &mut Rng) {
    if application.field("operation").is_none() && rng.u8(0..15) == 0 {
        let revision = format!("{OWN_SYNC}{}", rng.u32(..));
        let operation = json!({"initiatedBy": {"automated": true}, "sync": {"revision": revision}});
        application.set_field("operation", Some(operation));
    }
}

/// Now and then compares an Application again and finds nothing, which changes only the time in its status.
fn sometimes_find_nothing(application: &mut Object, rng: &mut Rng, now: Timestamp) {
    if application.at(&["status", "reconciledAt"]).is_some() && rng.u8(0..3) == 0 {
        set_status(application, "reconciledAt", json!(now.to_string()));
    }
}

/// Simulates one reconciliation of an Application. Returns the operation that it starts.
fn look(application: &mut Object, rng: &mut Rng, acting: bool, now: Timestamp) -> Option<String> {
    let now = now.to_string();
    deletion::set_hook_finalizers(application);
    if let Some(annotations) = &mut application.metadata.annotations {
        annotations.remove(annotation::REFRESH);
    }
    if application.at(&["status", "sync"]).is_none() || (acting && rng.u8(0..6) == 0) {
        let revision = format!("s{}", rng.u16(..));
        let child =
            json!({"group": "argoproj.io", "kind": "Application", "name": "child", "namespace": NAMESPACE});
        set_status(application, "sync", json!({"status": "Synced", "revision": revision}));
        set_status(application, "resources", json!([child]));
        set_status(application, "reconciledAt", json!(now));
    }
    let mut running = application.at(&["status", "operationState"]).cloned().unwrap_or(Value::Null);
    match running["phase"].as_str() {
        Some(phase @ ("Running" | "Terminating")) => {
            // The `operation` field is removed only when the operation has ended.
            let end = if phase == "Running" { "Succeeded" } else { "Failed" };
            running["phase"] = json!(end);
            running["finishedAt"] = json!(now);
            set_status(application, "operationState", running);
            application.set_field("operation", None);
            None
        }
        _ => {
            let operation = application.field("operation")?.clone();
            let id = operation["sync"]["revision"].as_str().unwrap_or_default().to_owned();
            let state = json!({
                "phase": "Running", "operation": operation, "startedAt": now, "syncResult": {"revision": id},
            });
            set_status(application, "operationState", state);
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
