//! Promises that are checked during a run and after its faults have stopped.
//!
//! The checks follow the documented behaviour, not the code that implements it.

mod autonomous;
pub(super) mod holds;
mod managed;
pub(super) mod projects;
pub(super) mod waiting_syncs;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tiphys_admin::held_deletion::HeldDeletion;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey};
use tokio::time::sleep;

use self::holds::{Hold, Verdict};
use super::contents::objects;
use super::deletion::CASCADE;
use super::journal::short;
use super::mistakes::Mistake;
use super::observer::denied_operation;
use super::operations::Operation;
use super::reachability::SAMPLE_INTERVAL;
use super::world::{Declared, NAMESPACE, Place, Principal, World};

/// Maximum length of an outbox. The few resource names of the users and their requests need less.
const BOUND: usize = 64;

/// Annotations that belong to one side or identify copies. They are not compared.
const MARKS: [&str; 12] = [
    "tiphys.io/replaced",
    "tiphys.io/agent",
    "argocd.argoproj.io/source-uid",
    "argocd.argoproj.io/principal-uid",
    "argocd.argoproj.io/refresh",
    "argocd-agent.argoproj.io/last-updated",
    "notified.notifications.argoproj.io",
    "kubectl.kubernetes.io/last-applied-configuration",
    "tiphys.io/seal",
    "tiphys.io/operation-requested",
    "tiphys.io/operation-taken",
    "argocd.argoproj.io/namespace-remapped",
];
const IGNORE: &str = "argocd-agent.argoproj-labs.io/ignore-sync";

#[derive(Debug, Default)]
struct View {
    objects: BTreeMap<ResourceKey, Object>,
}

impl View {
    fn of(&self, kind: Kind) -> impl Iterator<Item = (&ResourceKey, &Object)> {
        self.objects.iter().filter(move |(key, _)| key.kind == kind)
    }

    fn get(&self, kind: Kind, namespace: &str, name: &str) -> Option<&Object> {
        self.objects.get(&ResourceKey::new(kind, namespace, name))
    }

    /// Finds the copy of the original that has this UID.
    fn copy_of(&self, original: &str) -> Option<&Object> {
        self.objects.values().find(|object| object.source_uid().is_some_and(|source| source.0 == original))
    }
}

async fn view(world: &World, place: Place) -> anyhow::Result<View> {
    let Some(site) = world.site(place) else { return Ok(View::default()) };
    let mut objects = objects(&site.client).await?;
    objects.retain(|_, object| !world.ledger.lock().is_of_other_installation(object));
    Ok(View { objects })
}

/// Lists differences between the actual and the promised state.
pub(crate) async fn differences(world: &World) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    let control = view(world, Place::Control).await?;
    let changes = world.ledger.lock().changes;
    let kept = kept_holds(world, &mut found).await?;
    let mut names = BTreeSet::new();
    for (index, agent) in world.plan.agents.iter().enumerate() {
        let cluster = view(world, Place::Cluster(index)).await?;
        let is_restored = world.plan.makes(
            |mistake| matches!(mistake, Mistake::Restore { place, .. } if *place == Place::Cluster(index)),
        );
        match agent.mode {
            Mode::Managed => managed::differences(agent, &control, &cluster, &kept, is_restored, &mut found),
            Mode::Autonomous => autonomous::differences(agent, &control, &cluster, &mut found),
        }
        for (key, _) in cluster.of(Kind::Application).chain(cluster.of(Kind::AppProject)) {
            if key.namespace != NAMESPACE {
                found.push(format!("{key} at {} is outside of the agent's namespace", agent.name));
            }
        }
        names.extend(
            cluster
                .of(Kind::Application)
                .map(|(key, _)| (world.name_of(Place::Cluster(index)), key.name.clone())),
        );
        status_is_argocds(world, index, &cluster, &mut found);
        declarations(world, Place::Cluster(index), &cluster, &kept, &mut found);
        let handle = world.agents.get(index).and_then(|slot| slot.lock().as_ref()?.handle.clone());
        match handle {
            None => found.push(format!("agent {} does not run", agent.name)),
            Some(handle) if !handle.is_connected() => {
                found.push(format!("agent {} is not connected", agent.name));
            }
            Some(handle) if handle.outbox() > 0 => {
                found.push(format!("{} entries wait in the outbox of agent {}", handle.outbox(), agent.name));
            }
            Some(_) => {}
        }
    }
    declarations(world, Place::Control, &control, &kept, &mut found);
    // After a restore, the clusters and the control plane may disagree about deletions. A cluster that connected as
    // another agent may have confirmed a deletion by mistake. Of two replicas of an agent, the one that is cut off restores
    // the copy during its deletion, without the finalizer that deletes the workload.
    let is_doubled =
        world.plan.has_impostor() || world.plan.makes(|it| matches!(it, Mistake::SecondReplica(_)));
    if !world.plan.restores() && !is_doubled {
        let there = |cluster: &str, name: &str| names.contains(&(cluster.to_owned(), name.to_owned()));
        found.extend(world.ledger.lock().workloads.left_behind(there));
    }
    operations(world, &control, &mut found);
    for principal in &world.principals {
        let Some(principal) = principal.running.lock().clone() else {
            found.push("a principal does not run".to_owned());
            continue;
        };
        // Entries for a name that only a wrong certificate used wait until that name connects again.
        let is_planned = |name: &str| world.plan.agents.iter().any(|agent| agent.name.as_str() == name);
        for agent in principal.agents() {
            if agent.outbox > 0 && is_planned(agent.name.as_str()) {
                found.push(format!("{} entries wait for agent {}", agent.outbox, agent.name));
            }
        }
    }
    if world.ledger.lock().changes != changes {
        found.push("things change while they are looked at".to_owned());
    }
    Ok(found)
}

/// Returns the held deletions that may stay held, and reports all others.
async fn kept_holds(world: &World, found: &mut Vec<String>) -> anyhow::Result<Vec<HeldDeletion>> {
    let mut kept = Vec::new();
    for Hold { listed, verdict } in holds::judge(world).await? {
        let HeldDeletion { agent, kind, namespace, name, reason, uid, .. } = &listed;
        let hold =
            format!("{kind} {namespace}/{name} {} of agent {agent} is held as {reason}", short(&uid.0));
        match verdict {
            Verdict::Keep => kept.push(listed),
            Verdict::Confirm | Verdict::Release => {
                found.push(format!("{hold}, and its confirmation has no effect"));
            }
            Verdict::Needless => found.push(format!("{hold} without such a cause")),
        }
    }
    Ok(kept)
}

/// Checks that the resources declared by users exist and are unchanged. One that an agent has adopted stays a copy while its
/// deletion is among the `kept` holds.
fn declarations(world: &World, place: Place, view: &View, kept: &[HeldDeletion], found: &mut Vec<String>) {
    let ledger = world.ledger.lock();
    let name = world.name_of(place);
    let agent = match place {
        Place::Control => None,
        Place::Cluster(index) => world.plan.agents.get(index).map(|agent| &agent.name),
    };
    let is_kept = |object: &Object| {
        kept.iter().any(|held| Some(&held.agent) == agent && object.source_uid().as_ref() == Some(&held.uid))
    };
    for ((_, key), declared) in ledger.declared.iter().filter(|((at, _), _)| *at == place) {
        match view.objects.get(key) {
            None if went_with_its_copy(world, place, key.kind) => {}
            None => found.push(format!("{key} at {name} was not deleted by its owner, but is gone")),
            Some(object) if is_kept(object) => {}
            Some(object) => {
                let there = Declared::of(key.kind, object);
                if there != *declared {
                    found.push(format!("{key} at {name} is {there:?}, its owner declared {declared:?}"));
                }
            }
        }
    }
}

/// True if a deletion at the control plane may have removed this resource: a copy replaced it while the autonomous
/// cluster ran in managed mode by mistake.
fn went_with_its_copy(world: &World, place: Place, kind: Kind) -> bool {
    let Place::Cluster(index) = place else { return false };
    kind != Kind::Application
        && world.plan.agents.get(index).is_some_and(|agent| agent.mode == Mode::Autonomous)
        && world.plan.mistakes.iter().any(|it| it.mistake.wrong_mode() == Some(index))
}

/// Checks that Applications on a cluster have the status that Argo CD wrote.
fn status_is_argocds(world: &World, index: usize, cluster: &View, found: &mut Vec<String>) {
    let ledger = world.ledger.lock();
    for (key, object) in cluster.of(Kind::Application) {
        let mut said = ledger.status.get(&(index, object.uid().to_owned())).cloned();
        if denied_operation(object).is_some() || shows_withdrawn_sync(world, object) {
            // The agent may fail an operation on a new copy before Argo CD has written any status.
            let said = said.get_or_insert_with(|| serde_json::json!({}));
            said["operationState"] = object.at(&["status", "operationState"]).cloned().unwrap_or_default();
        }
        // The agent removes the last state when it sets a sync, and no state follows if the sync fails and is withdrawn.
        let has_failed_sync = world.operations.lock().all().iter().any(|operation| {
            operation.agent == index && operation.name == key.name && operation.failed.is_some()
        });
        if has_failed_sync
            && object.at(&["status", "operationState"]).is_none()
            && let Some(serde_json::Value::Object(said)) = &mut said
        {
            said.remove("operationState");
        }
        if said.as_ref() != object.field("status") {
            found.push(format!(
                "{key} at cluster {index} has another status than Argo CD wrote: {:?} instead of {said:?}",
                object.field("status")
            ));
        }
    }
}

/// True if the agent has ended the last sync of an Application on its cluster, which had ended at the control plane before its start
/// was known there.
fn shows_withdrawn_sync(world: &World, application: &Object) -> bool {
    let Some(state) = application.at(&["status", "operationState"]) else { return false };
    let Some(id) = state["operation"]["sync"]["revision"].as_str() else { return false };
    let has_ended = |operation: &Operation| operation.failed.is_some() || operation.may_be_lost();
    state["message"] == "Operation removed at the control plane"
        && world.operations.lock().get(id).is_some_and(has_ended)
}

/// Each operation must start exactly once, unless it is excused, has failed for a reason, or its Application is gone.
fn operations(world: &World, control: &View, found: &mut Vec<String>) {
    let ledger = world.ledger.lock();
    for operation in world.operations.lock().all() {
        let Some(agent) = world.plan.agents.get(operation.agent) else { continue };
        let started = ledger.started.get(&(operation.agent, operation.id.clone())).copied().unwrap_or(0);
        // For an autonomous agent, this is the mirrored Application.
        let there = control.get(Kind::Application, agent.name.as_str(), &operation.name);
        let lives = there.is_some_and(|object| object.origin_uid().0 == operation.uid);
        let is_denied = ledger.denied.contains(&(operation.agent, operation.id.clone()));
        let may_be_lost = operation.may_be_lost() || operation.failed.is_some();
        if lives && !may_be_lost && !is_denied && started == 0 {
            found.push(format!("{} on {} was never started", operation.id, operation.name));
        }
        // The others take the principal for argocd-agent's, and hide their operations from it.
        if agent.compares()
            && started > 0
            && !may_be_lost
            && !operation.may_end_early()
            && ledger.ended_early.contains(&(operation.agent, operation.id.clone()))
        {
            found
                .push(format!("{} on {} was shown as ended before it started", operation.id, operation.name));
        }
        if started > 1 && !operation.may_repeat() {
            found.push(format!("{} on {} was started {started} times", operation.id, operation.name));
        }
    }
}

/// Checks the length of all outboxes and the reports of stalls during the whole run, and records the outages of clusters.
pub(crate) async fn keep_watch(world: Arc<World>) {
    loop {
        sleep(SAMPLE_INTERVAL).await;
        waiting_syncs::sample_clusters(&world);
        let mut waiting = Vec::new();
        for (plan, slot) in world.plan.agents.iter().zip(&world.agents) {
            if let Some(handle) = slot.lock().as_ref().and_then(|it| it.handle.clone()) {
                waiting.push((format!("agent {}", plan.name), handle.outbox()));
            }
        }
        for principal in &world.principals {
            let running = principal.running.lock().clone();
            for agent in running.map(|principal| principal.agents()).unwrap_or_default() {
                waiting.push((format!("the principal for {}", agent.name), agent.outbox));
                if agent.stall.is_some() {
                    waiting_syncs::on_stall_reported(&world, agent.name.as_str());
                }
            }
        }
        for (who, count) in waiting {
            if count > BOUND {
                world.ledger.lock().violation(format!("{count} entries waited in the outbox of {who}"));
            }
        }
    }
}

/// Returns the violations recorded during the run, and tasks that a principal leaked. A principal may have the
/// `idle_tasks` of a quiet start, and one more for the session of each agent.
pub(crate) fn of_the_whole_run(world: &World, idle_tasks: usize) -> Vec<String> {
    let mut found = world.ledger.lock().violations.clone();
    let expected = idle_tasks + world.plan.agents.len();
    for running in world.principals.iter().filter_map(Principal::running_tasks) {
        if running > expected {
            found.push(format!("{running} tasks of the principal are left instead of {expected}"));
        }
    }
    found
}

/// Annotations set by users.
fn notes(object: &Object) -> BTreeMap<&str, &str> {
    let annotations = object.metadata.annotations.iter().flatten();
    annotations
        .filter(|(key, _)| !MARKS.contains(&key.as_str()))
        .map(|(key, value)| (key.as_str(), value.as_str()))
        .collect()
}

fn labels(object: &Object) -> BTreeMap<&str, &str> {
    object.metadata.labels.iter().flatten().map(|(key, value)| (key.as_str(), value.as_str())).collect()
}

/// Finalizers that decide whether the workload is deleted too. Others are not synchronised.
fn finalizers(object: &Object) -> Vec<&str> {
    let all = object.metadata.finalizers.iter().flatten().map(String::as_str);
    all.filter(|finalizer| CASCADE.contains(finalizer)).collect()
}

/// True for a project that an Application uses, which delays the project's deletion.
fn is_in_use(key: &ResourceKey, view: &View) -> bool {
    let name = serde_json::Value::from(key.name.as_str());
    key.kind == Kind::AppProject
        && view
            .of(Kind::Application)
            .any(|(_, application)| application.at(&["spec", "project"]) == Some(&name))
}

/// Finds the AppProject that a repository Secret names.
fn project_of_repository<'a>(repository: &Object, control: &'a View) -> Option<&'a Object> {
    use base64::Engine as _;

    let encoded = repository.at(&["data", "project"])?.as_str()?;
    let name = base64::engine::general_purpose::STANDARD.decode(encoded).ok()?;
    control.get(Kind::AppProject, NAMESPACE, std::str::from_utf8(&name).ok()?)
}

fn is_ignored(object: &Object) -> bool {
    object.label(IGNORE) == Some("true")
}

/// Records a difference between the owner's resource and its copy.
fn same<T: PartialEq + std::fmt::Debug>(
    what: &str,
    key: &ResourceKey,
    owner: T,
    copy: T,
    found: &mut Vec<String>,
) {
    if owner != copy {
        found.push(format!("{what} of {key}: the owner has {owner:?}, the copy has {copy:?}"));
    }
}
