//! Users at the control plane and at each cluster. They change their own resources and those of the other side.

mod objects;

use std::sync::Arc;

use fastrand::Rng;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tiphys_model::argocd::{annotation, label};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object, ResourceKey};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::deletion::Way;
use super::journal::short;
use super::operations::Excuse;
use super::operators::FOREIGN;
use super::outage::OutageKind;
use super::plan::random_delay;
use super::world::{NAMESPACE, Place, World};

/// Only a few names, so that names of deleted resources are used again.
const APPLICATIONS: [&str; 4] = ["shop", "blog", "mail", "wiki"];
const PROJECTS: [&str; 3] = ["team-a", "team-b", "default"];
const REPOSITORIES: [&str; 2] = ["repo-a", "repo-b"];

/// Starts users, who are active until the acting phase ends.
pub(crate) fn start(world: &Arc<World>, tasks: &mut JoinSet<()>) {
    let places = std::iter::once(Place::Control).chain((0..world.clusters.len()).map(Place::Cluster));
    for place in places {
        let rng = world.plan.rng(&format!("user at {place:?}"));
        let name = format!("user{}", world.name_of(place).replace("control", "*"));
        let person = Person { world: Arc::clone(world), place, rng, name };
        tasks.spawn(person.act());
    }
}

struct Person {
    world: Arc<World>,
    place: Place,
    rng: Rng,
    name: String,
}

#[derive(Clone)]
struct Spot {
    kind: Kind,
    namespace: String,
    name: String,
}

impl Person {
    async fn act(mut self) {
        let end = Instant::now() + self.world.plan.acting;
        loop {
            sleep(random_delay(&mut self.rng, self.world.plan.pace)).await;
            if Instant::now() >= end {
                return;
            }
            match self.place {
                Place::Control => self.act_at_control().await,
                Place::Cluster(index) if self.world.outage_of(index) == Some(OutageKind::Power) => {}
                Place::Cluster(index) => self.act_at_cluster(index).await,
            }
        }
    }

    async fn act_at_control(&mut self) {
        let index = self.rng.usize(0..self.world.plan.agents.len());
        let Some(agent) = self.world.plan.agents.get(index).cloned() else { return };
        let application = self.pick(Kind::Application, agent.name.as_str(), &APPLICATIONS);
        match (agent.mode, self.rng.u8(0..16)) {
            (Mode::Managed, 0..10) => self.own_application(application, index).await,
            // argocd-agent's protocol does not compare the status.
            (Mode::Managed, 10) if agent.compares() => self.scribble_status(&application).await,
            (Mode::Autonomous, 0..7) => self.request(&application, index).await,
            (Mode::Autonomous, 7..10) => self.meddle(&application, index).await,
            (Mode::Autonomous, 10) => {
                let name = format!("{}-{}", agent.name, self.rng.choice(PROJECTS).unwrap_or("default"));
                let project = Spot { kind: Kind::AppProject, namespace: NAMESPACE.to_owned(), name };
                self.meddle(&project, index).await;
            }
            (_, 11 | 12) => {
                let project = self.pick(Kind::AppProject, NAMESPACE, &PROJECTS);
                self.own(project, Self::project).await;
            }
            (_, 13 | 14) => {
                let repository = self.pick(Kind::Repository, NAMESPACE, &REPOSITORIES);
                self.own(repository, Self::repository).await;
            }
            _ => {
                let bystander = self.pick(Kind::Application, "bystanders", &APPLICATIONS);
                self.own(bystander, Self::application).await;
            }
        }
    }

    async fn act_at_cluster(&mut self, index: usize) {
        let Some(agent) = self.world.plan.agents.get(index).cloned() else { return };
        let application = self.pick(Kind::Application, NAMESPACE, &APPLICATIONS);
        match (agent.mode, self.rng.u8(0..12)) {
            (Mode::Managed, 0..6) => self.meddle(&application, index).await,
            (Mode::Managed, 6) => {
                let project = self.pick(Kind::AppProject, NAMESPACE, &PROJECTS);
                self.meddle(&project, index).await;
            }
            (Mode::Managed, 7) => {
                let repository = self.pick(Kind::Repository, NAMESPACE, &REPOSITORIES);
                self.meddle(&repository, index).await;
            }
            (Mode::Managed, 8) => {
                let local = self.pick(Kind::Application, NAMESPACE, &["local-a", "local-b"]);
                self.own(local, Self::application).await;
            }
            (Mode::Managed, 9) if self.rng.u8(0..4) == 0 => {
                // The control plane may have an original of this name, now or later.
                let mut stranger = self.application(&application);
                // This Application may become a copy, and the controller of this finalizer does not run for copies.
                if let Some(finalizers) = &mut stranger.metadata.finalizers {
                    finalizers.retain(|finalizer| finalizer != FOREIGN);
                }
                self.create(&application, stranger, false).await;
            }
            (Mode::Autonomous, 0..9) => self.own_application(application, index).await,
            (Mode::Autonomous, 9..11) => {
                let project = self.pick(Kind::AppProject, NAMESPACE, &PROJECTS);
                self.own(project, Self::project).await;
            }
            _ => {}
        }
    }

    fn pick(&mut self, kind: Kind, namespace: &str, names: &[&str]) -> Spot {
        let name = self.rng.choice(names).copied().unwrap_or_default().to_owned();
        Spot { kind, namespace: namespace.to_owned(), name }
    }

    /// Random action of an Application's owner.
    async fn own_application(&mut self, spot: Spot, index: usize) {
        match self.rng.u8(0..16) {
            0..9 => self.own(spot, Self::application).await,
            9..14 => self.request(&spot, index).await,
            _ => {
                self.excuse(&spot, index, Excuse::Ignored);
                self.world.ledger.lock().hidden.insert((index, spot.name.clone()));
                self.change(&spot, "toggles ignore-sync", true, |object| {
                    let labels = object.metadata.labels.get_or_insert_default();
                    if labels.remove(label::IGNORE_SYNC).is_none() {
                        labels.insert(label::IGNORE_SYNC.to_owned(), "true".to_owned());
                    }
                    true
                })
                .await;
            }
        }
    }

    /// Creates, changes, deletes or replaces one of the user's own resources.
    async fn own(&mut self, spot: Spot, make: impl Fn(&mut Self, &Spot) -> Object) {
        let wanted = make(self, &spot);
        match self.rng.u8(0..10) {
            0..4 => {
                let field = spot.kind.content_field();
                let content = wanted.field(field).cloned();
                let changed = self.change(&spot, "edits", true, |object| {
                    object.set_field(field, content.clone());
                    true
                });
                if changed.await.is_none() {
                    self.create(&spot, wanted, true).await;
                }
            }
            4..7 => {
                let note = format!("n{}", self.rng.u16(..));
                let (on_label, remove) = (self.rng.bool(), self.rng.u8(0..3) == 0);
                let changed = self.change(&spot, "notes", true, |object| {
                    let map = if on_label {
                        object.metadata.labels.get_or_insert_default()
                    } else {
                        object.metadata.annotations.get_or_insert_default()
                    };
                    if remove {
                        map.remove("note");
                    } else {
                        map.insert("note".to_owned(), note.clone());
                    }
                    true
                });
                if changed.await.is_none() {
                    self.create(&spot, wanted, true).await;
                }
            }
            7 | 8 => self.delete(&spot, true).await,
            _ => {
                self.delete(&spot, true).await;
                self.create(&spot, wanted, true).await;
            }
        }
    }

    /// Requests an operation, its termination or a refresh.
    async fn request(&mut self, spot: &Spot, index: usize) {
        match self.rng.u8(0..8) {
            // Only at the control plane: if users of both places asked at once, Argo CD would run only one operation.
            0..5 if self.place == Place::Control => {
                let id = format!("op-{}", self.world.ledger.lock().next());
                let what = format!("starts {id}");
                let changed = self.change(spot, &what, false, |object| {
                    let busy = matches!(ownership_phase(object), Some("Running" | "Terminating"));
                    // Argo CD's own API refuses these cases too.
                    if object.field("operation").is_some() || busy || object.is_deleting() {
                        return false;
                    }
                    object.set_field("operation", Some(json!({"sync": {"revision": id}})));
                    true
                });
                if let Some(object) = changed.await {
                    self.world.operations.lock().request(
                        id.clone(),
                        index,
                        spot.name.clone(),
                        object.origin_uid().0,
                    );
                    if object.label(label::IGNORE_SYNC) == Some("true") {
                        self.excuse(spot, index, Excuse::Ignored);
                    }
                }
            }
            0..=6 => {
                let how = if self.rng.bool() { "normal" } else { "hard" };
                self.change(spot, "wants another look", false, |object| {
                    object.annotate(annotation::REFRESH, how);
                    true
                })
                .await;
            }
            _ => {
                let changed = self.change(spot, "terminates", false, |object| {
                    if object
                        .at(&["status", "operationState", "phase"])
                        .is_none_or(|phase| phase != "Running")
                    {
                        return false;
                    }
                    object.edit_status(|status| status["operationState"]["phase"] = json!("Terminating"));
                    true
                });
                if changed.await.is_some() {
                    self.excuse(spot, index, Excuse::Terminated);
                }
            }
        }
    }

    /// Changes a resource that belongs to the other side.
    async fn meddle(&mut self, spot: &Spot, index: usize) {
        let field = spot.kind.content_field();
        match self.rng.u8(0..8) {
            0..3 => {
                let wanted = match spot.kind {
                    Kind::AppProject => self.project(spot),
                    Kind::Repository => self.repository(spot),
                    _ => self.application(spot),
                };
                let content = wanted.field(field).cloned();
                self.change(spot, "meddles with the content of", false, |object| {
                    object.set_field(field, content.clone());
                    object.source_uid().is_some()
                })
                .await;
            }
            3 => {
                self.change(spot, "meddles with the labels of", false, |object| {
                    object.metadata.labels = Some([("meddled".to_owned(), "yes".to_owned())].into());
                    object.source_uid().is_some()
                })
                .await;
            }
            4 => {
                self.change(spot, "meddles with the annotations of", false, |object| {
                    object.annotate("note", "meddled");
                    object.source_uid().is_some()
                })
                .await;
            }
            5 => self.scribble_status(spot).await,
            _ => {
                self.excuse(spot, index, Excuse::ApplicationDeleted);
                self.delete(spot, false).await;
            }
        }
    }

    async fn scribble_status(&mut self, spot: &Spot) {
        if let (Kind::Application, Place::Control) = (spot.kind, self.place) {
            self.change(spot, "scribbles the status of", false, |object| {
                object.set_field("status", Some(json!({"sync": {"revision": "scribble"}})));
                true
            })
            .await;
        }
    }

    /// Excuses the unfinished operations of the resource, if it is an Application.
    fn excuse(&self, spot: &Spot, index: usize, excuse: Excuse) {
        if spot.kind == Kind::Application {
            self.world.operations.lock().excuse_application(index, &spot.name, excuse);
        }
    }

    fn key(spot: &Spot) -> ResourceKey {
        ResourceKey::new(spot.kind, spot.namespace.as_str(), spot.name.as_str())
    }

    fn note(&self, what: &str, spot: &Spot, object: Option<&Object>) {
        let uid = object.map(|object| short(object.uid()).to_owned()).unwrap_or_default();
        self.world.journal.note(&self.name, format_args!("{what} {} {uid}", Self::key(spot)));
    }

    /// Changes an existing resource, with retries on conflicts. `change` returns false to cancel. `own`: record the
    /// result as declared by its user.
    async fn change(
        &self,
        spot: &Spot,
        what: &str,
        own: bool,
        change: impl Fn(&mut Object) -> bool,
    ) -> Option<Object> {
        let site = self.world.site(self.place)?;
        let api = site.api(spot.kind, &spot.namespace);
        loop {
            let generation = site.slot.generation();
            let before = api.get_opt(&spot.name).await.ok().flatten()?;
            let mut after = before.clone();
            if !change(&mut after) || after == before {
                return None;
            }
            match api.replace(&spot.name, &PostParams::default(), &after).await {
                Ok(written) => {
                    self.note(what, spot, Some(&written));
                    if own {
                        self.world.declare(self.place, &Self::key(spot), &written, generation);
                    }
                    return Some(written);
                }
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                Err(error) => {
                    self.note(&format!("{what}, in vain ({error}),"), spot, None);
                    return None;
                }
            }
        }
    }

    async fn create(&self, spot: &Spot, object: Object, own: bool) {
        let Some(site) = self.world.site(self.place) else { return };
        let generation = site.slot.generation();
        match site.api(spot.kind, &spot.namespace).create(&PostParams::default(), &object).await {
            Ok(written) => {
                self.note("creates", spot, Some(&written));
                if own {
                    self.world.declare(self.place, &Self::key(spot), &written, generation);
                }
            }
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
            Err(error) => self.note(&format!("creates, in vain ({error}),"), spot, None),
        }
    }

    /// Deletes a resource, Applications in a random way, and records it in the ledger.
    async fn delete(&mut self, spot: &Spot, own: bool) {
        let all_ways = spot.kind == Kind::Application && self.world.plan.argo_cd_deletions;
        let way = if all_ways { Way::draw(&mut self.rng) } else { Way::Kubectl };
        let Some(site) = self.world.site(self.place) else { return };
        let api = site.api(spot.kind, &spot.namespace);
        if let Ok(Some(object)) = api.get_opt(&spot.name).await {
            {
                let mut ledger = self.world.ledger.lock();
                ledger.deleted_by_users.insert(object.uid().to_owned());
                ledger.losses.delete(&object);
                if !way.is_too_late(&object) {
                    ledger.workloads.delete(&object, way.cascades(&object));
                }
            }
            if let Some(finalizers) = way.finalizers(&object) {
                let patch = Patch::Merge(json!({"metadata": {"finalizers": finalizers}}));
                match api.patch(&spot.name, &PatchParams::default(), &patch).await {
                    Ok(written) => self.world.ledger.lock().workloads.patched(&written),
                    Err(error) => return self.note(&format!("deletes, in vain ({error}),"), spot, None),
                }
            }
        }
        match api.delete(&spot.name, &DeleteParams::default()).await {
            Ok(_) => {
                self.note(&format!("deletes ({way:?})"), spot, None);
                if own {
                    self.world.ledger.lock().declared.remove(&(self.place, Self::key(spot)));
                }
            }
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => self.note(&format!("deletes, in vain ({error}),"), spot, None),
        }
    }
}

fn ownership_phase(object: &Object) -> Option<&str> {
    object.at(&["status", "operationState", "phase"]).and_then(Value::as_str)
}
