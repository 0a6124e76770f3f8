//! Writes a team's intent to Git and to the control plane.

use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, DynamicObject, Patch, PatchParams};
use serde_json::{Value, json};
use tiphys_histories::step::{Notice, Target};
use tiphys_model::argocd::annotation::REFRESH;

use super::super::manifests::{self, Specs};
use super::{Team, merge_if_present};
use crate::installation::realm::ARGOCD;
use crate::objects::{create, workloads};

impl Team<'_> {
    pub(super) async fn commit(&self) -> anyhow::Result<()> {
        // A renamed directory must not stay.
        self.git.run(&["rm", "-r", "--quiet", "--ignore-unmatch", "."]).await?;
        for app in self.intent.apps() {
            let text = json!(manifests::jsonnet(app, self.intent.head, &self.intent.features));
            self.git.write_files(&app.to_string(), [("main.jsonnet", &text)])?;
        }
        self.recorder.add_revision(self.git.commit_all().await?);
        Ok(())
    }

    /// Creates, edits and deletes objects at the control plane, as `kubectl apply --prune` does.
    pub(super) async fn apply_specs(&mut self) -> anyhow::Result<()> {
        let specs = Specs {
            team: &self.recorder.team,
            intent: &self.intent,
            repository: self.git.url(),
            db_revision: self.intent.db_revision.and_then(|commit| self.recorder.revision_of(commit)),
        };
        let wanted = specs.objects();
        for object in wanted.iter().filter(|object| !self.applied.contains(object)) {
            if self.applied.iter().any(|applied| name(applied) == name(object)) {
                let patch = Patch::Merge(json!({"spec": object["spec"]}));
                self.api_of(object).patch(name(object), &PatchParams::default(), &patch).await?;
            } else {
                create(&self.fleet.control.client(), object.clone()).await?;
            }
        }
        for applied in &self.applied {
            if !wanted.iter().any(|object| name(object) == name(applied)) {
                self.api_of(applied).delete(name(applied), &DeleteParams::default()).await?;
            }
        }
        self.applied = wanted;
        Ok(())
    }

    /// Creates and deletes the clusters' own Applications, so that they refuse exactly those which the intent says.
    pub(super) async fn apply_namesakes(&mut self) -> anyhow::Result<()> {
        for &target in self.intent.refused.difference(&self.namesakes) {
            create(self.fleet.client(target.cluster), manifests::namesake(&self.recorder.team, target))
                .await?;
        }
        for &target in self.namesakes.difference(&self.intent.refused) {
            let on_cluster = workloads(self.fleet.client(target.cluster), "Application", ARGOCD);
            on_cluster.delete(&self.application_name(target), &DeleteParams::default()).await?;
        }
        self.namesakes.clone_from(&self.intent.refused);
        Ok(())
    }

    pub(super) async fn refresh(&self, notice: Notice) -> anyhow::Result<()> {
        for target in self.intent.targets() {
            self.refresh_one(target, notice).await?;
        }
        Ok(())
    }

    pub(super) async fn refresh_one(&self, target: Target, notice: Notice) -> anyhow::Result<()> {
        let api = match notice {
            Notice::Webhook => self.applications(target),
            Notice::Poll => workloads(self.fleet.client(target.cluster), "Application", ARGOCD),
        };
        let name = self.application_name(target);
        let Some(application) = api.get_opt(&name).await? else { return Ok(()) };
        // Argo CD's controller can miss a request, as the journeys' `stuck_applications.rs` explains. Its real poll gets past
        // that. The same request again would change nothing, so this one asks for the other kind.
        let is_requested = application.annotations().get(REFRESH).is_some_and(|kind| kind == "normal");
        let kind = if notice == Notice::Poll && is_requested { "hard" } else { "normal" };
        merge_if_present(&api, &name, json!({"metadata": {"annotations": {REFRESH: kind}}})).await.map(drop)
    }

    fn api_of(&self, object: &Value) -> Api<DynamicObject> {
        let kind = object["kind"].as_str().unwrap_or_default();
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
        workloads(&self.fleet.control.client(), kind, namespace)
    }
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}
