//! Watches all changes at every API server, for the journal and to detect violations during the run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use kube::runtime::watcher;
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::journal::short;
use super::mistakes::Mistake;
use super::operations::Excuse;
use super::promises::projects::denies_all_sources;
use super::promises::waiting_syncs;
use super::world::{Place, World};

/// Delay after a failed request. The CRD of a kind may be missing.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    for (place, _) in world.places() {
        for kind in [Kind::Application, Kind::AppProject, Kind::Repository] {
            tasks.spawn(watch(Arc::clone(world), place, kind));
        }
    }
}

async fn watch(world: Arc<World>, place: Place, kind: Kind) {
    let Some(site) = world.site(place) else { return };
    let mut is_first = true;
    loop {
        let replaced = site.slot.replaced();
        tokio::select! {
            biased;
            () = replaced.cancelled() => is_first = false,
            () = follow(&world, place, kind, is_first) => return,
        }
    }
}

/// Follows one API server until it is replaced. The initial objects of a replacement come from a backup, so they are
/// not counted as created.
async fn follow(world: &World, place: Place, kind: Kind, is_first: bool) {
    let Some(site) = world.site(place) else { return };
    let mut stream = std::pin::pin!(watcher(site.everywhere(kind), watcher::Config::default()));
    let name = world.name_of(place);
    let mut known: BTreeMap<ResourceKey, Object> = BTreeMap::new();
    let mut listed = Vec::new();
    let mut is_restored = !is_first;
    while let Some(event) = stream.next().await {
        match event {
            Ok(watcher::Event::Init) => listed.clear(),
            Ok(watcher::Event::InitApply(object)) if is_restored => {
                known.insert(object.key(kind), object);
            }
            Ok(watcher::Event::InitDone) if is_restored => is_restored = false,
            Ok(watcher::Event::InitApply(object)) => {
                listed.push(object.key(kind));
                applied(world, place, &name, kind, &mut known, object);
            }
            Ok(watcher::Event::InitDone) => {
                let gone: Vec<ResourceKey> =
                    known.keys().filter(|key| !listed.contains(key)).cloned().collect();
                for key in gone {
                    if let Some(object) = known.remove(&key) {
                        vanished(world, place, &name, kind, &object);
                    }
                }
            }
            Ok(watcher::Event::Apply(object)) => applied(world, place, &name, kind, &mut known, object),
            Ok(watcher::Event::Delete(object)) => {
                known.remove(&object.key(kind));
                vanished(world, place, &name, kind, &object);
            }
            // The server has forgotten its past. The list has to follow at once, or a sync could come and go unseen.
            Err(watcher::Error::WatchError(status)) if status.code == 410 => {}
            Err(error) => {
                world.journal.note(&name, format_args!("observer: {error}"));
                // The watcher itself does not wait before it tries again.
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn applied(
    world: &World,
    place: Place,
    name: &str,
    kind: Kind,
    known: &mut BTreeMap<ResourceKey, Object>,
    object: Object,
) {
    let key = object.key(kind);
    let old = known.get(&key);
    if old.is_some_and(|old| old.resource_version() == object.resource_version()) {
        return;
    }
    world.journal.note(name, format_args!("{key} is {}", describe(&object)));
    let mut ledger = world.ledger.lock();
    ledger.changes += 1;
    if place == Place::Control
        && object.field("operation").is_none()
        && let Some(id) = old.and_then(|old| old.at(&["operation", "sync", "revision"])?.as_str())
        && let Some(agent) = world.plan.agents.iter().position(|it| it.name.as_str() == object.namespace())
    {
        if ledger.started.contains_key(&(agent, id.to_owned())) {
            world.operations.lock().finish(id);
        } else {
            ledger.ended_early.insert((agent, id.to_owned()));
        }
        waiting_syncs::on_removed(world, &mut ledger, &object, id);
    }
    if place == Place::Control {
        waiting_syncs::on_shown(world, &object);
    }
    if place == Place::Control && kind == Kind::Application && object.is_deleting() {
        ledger.history.deleting(&object);
    }
    if place == Place::Control && kind == Kind::Repository {
        ledger.history.saw_repository(&object);
    }
    if let (Place::Cluster(agent), Some(id)) = (place, denied_operation(&object))
        && ledger.denied.insert((agent, id.to_owned()))
    {
        world
            .journal
            .note("checker", format_args!("excuses {id} on {key} of agent {agent}: the agent failed it"));
        if waiting_syncs::is_refused_as_late(&object) {
            waiting_syncs::on_refused_as_late(world, &mut ledger, agent, &object, id);
        }
    }
    if let Some(source) = object.source_uid().filter(|_| is_copy(world, place, kind, &object)) {
        let copy = (place, source.0.clone());
        let is_new = old.is_none_or(|old| old.uid() != object.uid());
        let is_ended = ledger.finished.contains(&(place, key.clone(), source.0.clone()));
        // A deleted AppProject that Applications name is replaced by one that deploys nothing, also if its copy has just gone.
        let is_stand_in = kind == Kind::AppProject && denies_all_sources(&object);
        if is_new && is_ended && !is_stand_in && !may_return(world, place, kind) {
            ledger.violation(format!(
                "{key} at {name} is back although its original {} has ended and it was deleted",
                short(&source.0)
            ));
        }
        let is_foreign = ledger.foreign.contains(&source.0) && !ledger.is_of_other_installation(&object);
        if is_foreign && !world.plan.may_admit_strangers() {
            ledger.violation(format!("{key} at {name} is a copy from a site that was connected by mistake"));
        }
        ledger.history.copied(&source.0);
        ledger.copies.entry(copy).or_default().insert(object.uid().to_owned());
    }
    drop(ledger);
    if let Some(old) = known.insert(key, object.clone())
        && old.uid() != object.uid()
    {
        vanished(world, place, name, kind, &old);
    }
}

/// The operation that the agent has failed itself. A deleted AppProject allows no syncs, and neither does a spec that the API server
/// has refused twice. A late sync must not undo a newer one.
pub(super) fn denied_operation(application: &Object) -> Option<&str> {
    let last = application.at(&["status", "operationState"])?;
    let message = last["message"].as_str()?;
    let is_denied =
        ["allows no sources", "does not accept the present spec"].iter().any(|it| message.contains(it))
            || waiting_syncs::is_refused_as_late(application);
    last["operation"]["sync"]["revision"].as_str().filter(|_| is_denied)
}

/// True if a copy may come back after its end. The comparison at the end of the run shows that it does not stay.
fn may_return(world: &World, place: Place, kind: Kind) -> bool {
    // If two clusters connect as one agent by mistake, each reports the other's resources as deleted. Of two replicas of
    // an agent, the one that is cut off does not know that it was replaced, and restores copies.
    let is_doubled =
        world.plan.has_impostor() || world.plan.makes(|it| matches!(it, Mistake::SecondReplica(_)));
    // With several principals, one may handle a late event before it learns of the agent's newer session, and one that
    // cannot read other kinds than Applications accepts agents. A CRD takes copies along before their agents
    // report what became of the originals, and a restored cluster has originals again. Applications on clusters have
    // workloads, so they must never return.
    let has_workload = kind == Kind::Application && place != Place::Control;
    let is_late = || {
        world.plan.principals > 1
            || world.plan.restores()
            || world.plan.makes(|it| matches!(it, Mistake::Crd(_)))
    };
    is_doubled || !has_workload && is_late()
}

fn vanished(world: &World, place: Place, name: &str, kind: Kind, object: &Object) {
    let key = object.key(kind);
    world.journal.note(name, format_args!("{key} {} is gone", short(object.uid())));
    let leads_nowhere = place == Place::Control && world.settings.lock().destination_based_mapping;
    let mut ledger = world.ledger.lock();
    ledger.changes += 1;
    if place == Place::Control && kind == Kind::Repository {
        ledger.history.counted_deletions.insert(object.uid().to_owned());
    }
    // Like Argo CD, the principal ends a deletion with an invalid destination without touching the workload.
    if leads_nowhere {
        ledger.workloads.keep(object.uid());
    }
    let of = world.plan.agents.iter().position(|agent| agent.name.as_str() == object.namespace());
    if let (Place::Control, Kind::Application, Some(agent)) = (place, kind, of)
        && ledger.hidden.remove(&(agent, object.name().to_owned()))
    {
        world.operations.lock().excuse_application(agent, object.name(), Excuse::Ignored);
    }
    // A pending operation may start on the next Application of this name, or never.
    if let (Place::Cluster(agent), Kind::Application, None) = (place, kind, object.source_uid()) {
        world.operations.lock().excuse_application(agent, object.name(), Excuse::ApplicationDeleted);
    }
    if let Some(source) = object.source_uid().filter(|_| is_copy(world, place, kind, object)) {
        // A copy may come back if a user deleted it, or if neither side knew yet that its original was deleted.
        let known = world.places().any(|(_, site)| site.trouble.knows_the_end_of(&source.0));
        if known && ledger.ended.contains(&source.0) && !ledger.deleted_by_users.contains(object.uid()) {
            ledger.finished.insert((place, key, source.0));
        }
    } else {
        ledger.ended.insert(object.uid().to_owned());
    }
}

/// Tells a copy from an original that also has a source annotation.
fn is_copy(world: &World, place: Place, kind: Kind, object: &Object) -> bool {
    let mode = |name: &str| {
        world.plan.agents.iter().find(|agent| agent.name.as_str() == name).map(|agent| agent.mode)
    };
    match (place, kind) {
        (Place::Control, Kind::Application) => mode(object.namespace()) == Some(Mode::Autonomous),
        (Place::Control, _) => true,
        (Place::Cluster(index), _) => {
            world.plan.agents.get(index).is_some_and(|agent| agent.mode == Mode::Managed)
        }
    }
}

/// Summary of an object in one line.
fn describe(object: &Object) -> String {
    use std::fmt::Write as _;

    let mut text = format!("{} rv {}", short(object.uid()), object.resource_version());
    let mut add = |name: &str, value: &str| _ = write!(text, " {name}={value}");
    if let Some(source) = object.source_uid() {
        add("of", short(&source.0));
    }
    for (field, path) in [
        ("rev", &["spec", "source", "targetRevision"][..]),
        ("op", &["operation", "sync", "revision"]),
        ("phase", &["status", "operationState", "phase"]),
        ("status", &["status", "sync", "revision"]),
    ] {
        if let Some(value) = object.at(path).and_then(serde_json::Value::as_str) {
            add(field, value);
        }
    }
    for (name, key) in [
        ("refresh", annotation::REFRESH),
        ("asked", annotation::OPERATION_REQUESTED),
        ("taken", annotation::OPERATION_TAKEN),
    ] {
        if let Some(value) = object.annotation(key) {
            add(name, value.get(..8).unwrap_or(value));
        }
    }
    for (key, value) in object.metadata.labels.iter().flatten() {
        add(key.rsplit('/').next().unwrap_or(key), value);
    }
    if let Some(note) = object.annotation("note") {
        add("note", note);
    }
    let finalizers = object.metadata.finalizers.iter().flatten();
    let finalizers: Vec<String> =
        finalizers.map(|finalizer| finalizer.replace("-finalizer.argocd.argoproj.io", "")).collect();
    if !finalizers.is_empty() {
        add("finalizers", &finalizers.join(","));
    }
    if object.is_deleting() {
        text.push_str(" DELETING");
    }
    text
}
