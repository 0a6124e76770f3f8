//! Simulated users with random actions, including wrong ones.

use std::sync::Arc;
use std::time::Duration;

use kube::Api;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tiphys_model::argocd::annotation;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Mode, Object};
use tokio::time::Instant;

use super::ledger::{Ledger, Owned, Place};
use crate::installation::realm::Realm;
use crate::simulation::deletion::{CASCADE, HOOKS_PATH, Way};

/// Number of Applications and projects in each realm.
const APPLICATIONS: usize = 12;
const PROJECTS: usize = 4;
/// Label that the owner's users write.
pub const LABEL: &str = "team";
/// Annotation that the owner's users write.
pub const NOTE: &str = "example.com/note";

/// Acts until `until`. Every user of a realm has its own resource names, so the expected state is known.
///
/// # Errors
/// If an API server, which is called directly, fails.
pub async fn act(
    realm: Arc<Realm>,
    ledger: Arc<Ledger>,
    mut rng: fastrand::Rng,
    user: usize,
    users: usize,
    until: Instant,
) -> anyhow::Result<()> {
    while Instant::now() < until {
        let (kind, count) =
            if rng.u8(..8) == 0 { (Kind::AppProject, PROJECTS) } else { (Kind::Application, APPLICATIONS) };
        let number = rng.usize(..count / users) * users + user;
        let place = Place { agent: realm.agent.clone(), kind, name: realm.name(kind, number) };
        let user = User { realm: &realm, ledger: &ledger, place };
        user.something(&mut rng).await?;
        // Sometimes without a pause, for bursts of changes.
        let pause = if rng.u8(..4) == 0 { 0 } else { rng.u64(20..500) };
        tokio::time::sleep_until(until.min(Instant::now() + Duration::from_millis(pause))).await;
    }
    Ok(())
}

struct User<'a> {
    realm: &'a Realm,
    ledger: &'a Ledger,
    place: Place,
}

/// `None` if the API server reports that the object is missing or has changed: the request had no effect.
fn done<T>(result: kube::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Ok(done) => Ok(Some(done)),
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

impl User<'_> {
    fn owners(&self) -> Api<Object> {
        self.realm.at_owner(self.place.kind)
    }

    fn holders(&self) -> Api<Object> {
        self.realm.at_holder(self.place.kind)
    }

    fn held_name(&self) -> String {
        self.realm.held_name(self.place.kind, &self.place.name)
    }

    async fn something(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        let is_there = self.ledger.owned(&self.place).life.is_some();
        let is_application = self.place.kind == Kind::Application;
        match rng.u8(..100) {
            0..50 if !is_there => self.create(rng).await,
            0..34 => self.edit(rng).await,
            34..40 => self.delete(rng).await,
            40..46 => {
                self.delete(rng).await?;
                self.create(rng).await
            }
            46..72 if is_application => self.operate(rng).await,
            72..78 if is_application => self.refresh(rng).await,
            78..92 => self.edit_wrongly(rng).await,
            92..98 => self.delete_wrongly(rng).await,
            _ => Ok(()),
        }
    }

    async fn create(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        let mut owned = Owned {
            life: None,
            content: self.ledger.unique("created"),
            label: self.ledger.unique("label"),
            note: self.ledger.unique("note"),
        };
        let mut object = Object::new(&self.place.name, &tiphys_kube::kinds::api_resource(self.place.kind));
        object.metadata.labels = Some([(LABEL.to_owned(), owned.label.clone())].into());
        object.metadata.annotations = Some([(NOTE.to_owned(), owned.note.clone())].into());
        if self.place.kind == Kind::Application && rng.u8(..3) == 0 {
            object.metadata.finalizers = rng.choice(CASCADE).map(|finalizer| vec![finalizer.to_owned()]);
        }
        object.data = json!({"spec": self.spec(&owned.content)});
        if self.place.kind == Kind::Application && rng.u8(..6) == 0 {
            object.data["spec"]["source"]["path"] = json!(HOOKS_PATH);
        }
        if let Some(created) = done(self.owners().create(&PostParams::default(), &object).await)? {
            owned.life = Some(created.uid().to_owned());
            self.ledger.own(&self.place, owned);
        }
        Ok(())
    }

    fn spec(&self, content: &str) -> Value {
        let agent = &self.place.agent;
        match self.place.kind {
            Kind::Application => json!({
                "project": "default",
                "source": {"repoURL": "https://git.invalid/app.git", "path": "deploy", "targetRevision": content},
                "destination": {"name": agent, "namespace": "guests"},
            }),
            _ => json!({
                "description": content,
                "sourceRepos": ["*"],
                "sourceNamespaces": [agent],
                "destinations": [{"name": agent, "server": "*", "namespace": "*"}],
            }),
        }
    }

    /// Patch that sets the content of a resource.
    fn with_content(&self, content: &str) -> Value {
        match self.place.kind {
            Kind::Application => json!({"spec": {"source": {"targetRevision": content}}}),
            _ => json!({"spec": {"description": content}}),
        }
    }

    async fn edit(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        let mut owned = self.ledger.owned(&self.place);
        let patch = match rng.u8(..5) {
            0 => {
                owned.label = self.ledger.unique("label");
                json!({"metadata": {"labels": {LABEL: owned.label}}})
            }
            1 => {
                owned.note = self.ledger.unique("note");
                json!({"metadata": {"annotations": {NOTE: owned.note}}})
            }
            _ => {
                owned.content = self.ledger.unique("edited");
                self.with_content(&owned.content)
            }
        };
        if self.merge(&self.owners(), &self.place.name, patch).await?.is_some() {
            self.ledger.own(&self.place, owned);
        }
        Ok(())
    }

    async fn merge(&self, api: &Api<Object>, name: &str, patch: Value) -> anyhow::Result<Option<Object>> {
        done(api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await)
    }

    async fn delete(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        if self.delete_at(&self.owners(), &self.place.name, rng).await? {
            let owned = self.ledger.owned(&self.place);
            self.ledger.own(&self.place, Owned { life: None, ..owned });
        }
        Ok(())
    }

    /// Deletes as kubectl or argocd-server does. Returns false if nothing was deleted.
    async fn delete_at(
        &self,
        api: &Api<Object>,
        name: &str,
        rng: &mut fastrand::Rng,
    ) -> anyhow::Result<bool> {
        let way = if self.place.kind == Kind::Application { Way::draw(rng) } else { Way::Kubectl };
        let Some(object) = api.get_opt(name).await? else { return Ok(false) };
        self.ledger.delete(&object, way);
        if let Some(finalizers) = way.finalizers(&object) {
            let patch = json!({"metadata": {"uid": object.uid(), "finalizers": finalizers}});
            let patched = match api.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await {
                // Kubernetes refuses a new finalizer if somebody else has begun the deletion since the object was read.
                Err(kube::Error::Api(status)) if status.code == 422 => None,
                result => done(result)?,
            };
            if patched.is_none() {
                return Ok(false);
            }
        }
        Ok(done(api.delete(name, &DeleteParams::background()).await)?.is_some())
    }

    /// Requests an operation where users of Argo CD do: at the control plane, or on an autonomous cluster itself.
    async fn operate(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        let at_owner = self.realm.mode == Mode::Managed || rng.u8(..3) == 0;
        let (api, name) = if at_owner {
            (self.owners(), self.place.name.clone())
        } else {
            (self.holders(), self.held_name())
        };
        let Some(seen) = api.get_opt(&name).await? else { return Ok(()) };
        let life = if at_owner {
            seen.uid().to_owned()
        } else {
            seen.source_uid().map(|life| life.0).unwrap_or_default()
        };
        let owned = self.ledger.owned(&self.place);
        if seen.is_deleting() || owned.life.as_ref() != Some(&life) || self.ledger.is_busy(&self.place, &life)
        {
            return Ok(());
        }
        let content = self.ledger.unique("operation");
        // Recorded first, because the cluster may start it at once.
        self.ledger.ask(&content, &self.place, &life);
        let patch = json!({
            "metadata": {"uid": seen.uid()},
            "operation": {"sync": {"revision": content}, "initiatedBy": {"username": "chaos"}},
        });
        match self.merge(&api, &name, patch).await {
            Ok(Some(_)) => Ok(()),
            not_done => {
                self.ledger.take_back(&content);
                not_done.map(|_| ())
            }
        }
    }

    async fn refresh(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        let how = if rng.bool() { "hard" } else { "normal" };
        let patch = json!({"metadata": {"annotations": {annotation::REFRESH: how}}});
        let api = self.realm.at_control(Kind::Application);
        if self.merge(&api, &self.place.name, patch).await?.is_some() {
            self.ledger.note_meddling();
        }
        Ok(())
    }

    /// Edits a resource that belongs to the other side. The change must be reverted.
    async fn edit_wrongly(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        let content = self.ledger.unique("wrong");
        let managed_application = self.realm.mode == Mode::Managed && self.place.kind == Kind::Application;
        let patch = match rng.u8(..6) {
            0 => json!({"metadata": {"labels": {LABEL: content}}}),
            1 => json!({"metadata": {"labels": {LABEL: null}, "annotations": {NOTE: null}}}),
            // The status belongs to the cluster in both modes.
            2 if managed_application => {
                let patch = json!({"status": {"health": {"status": "Missing", "message": content}}});
                if self.merge(&self.owners(), &self.place.name, patch).await?.is_some() {
                    self.ledger.note_meddling();
                }
                return Ok(());
            }
            _ => self.with_content(&content),
        };
        if self.merge(&self.holders(), &self.held_name(), patch).await?.is_some() {
            self.ledger.note_meddling();
        }
        Ok(())
    }

    /// Deletes a resource that belongs to the other side. It must be created again.
    async fn delete_wrongly(&self, rng: &mut fastrand::Rng) -> anyhow::Result<()> {
        // Recorded first, because operations requested during the deletion may be lost.
        self.ledger.disturb(&self.place);
        if self.delete_at(&self.holders(), &self.held_name(), rng).await? {
            self.ledger.note_meddling();
        }
        Ok(())
    }
}
