//! The files in a team's repository, and its objects at the control plane.

use serde_json::{Value, json};
use tiphys_histories::intent::{Commit, Intent};
use tiphys_histories::script::{Feature, Features};
use tiphys_histories::step::{App, Cluster, Target, named};
use tiphys_model::Object;
use tiphys_model::argocd::annotation;

use super::pods;
use crate::installation::realm::ARGOCD;
use crate::rollouts;

pub(super) const APPROVER: &str = "qa";
pub(super) const CANARY_WAVE: &str = "canary";

/// Returns a name such as `team3-web-edge-1`.
pub(super) fn application_name(team: &str, target: Target) -> String {
    format!("{team}-{}-{}", target.app, target.cluster)
}

/// Returns the team and the target of an [`application_name`].
pub(super) fn parse_application_name(name: &str) -> Option<(&str, Target)> {
    let (team, rest) = name.split_once('-')?;
    let (app, cluster) = rest.split_once('-')?;
    Some((team, Target { app: named(app).ok()?, cluster: named(cluster).ok()? }))
}

/// Returns the namespace of a cluster's Applications at the control plane.
pub(super) fn namespace(features: &Features, cluster: Cluster) -> String {
    if features.has(Feature::ByDestination) { ARGOCD.to_owned() } else { cluster.to_string() }
}

/// Returns the manifests of a directory. Jsonnet takes a parameter from the spec as Helm does, and needs no process to render it.
pub(super) fn jsonnet(app: App, commit: Commit, features: &Features) -> String {
    let labels = json!({"app": app.to_string()});
    let image = pods::image(commit.number, "EDIT", commit.broken == Some(app));
    let mut manifests = vec![json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": app.to_string()},
        "spec": {
            "replicas": 1,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": pods::containers(&image)}},
        },
    })];
    if commit.has_claims {
        // Nothing binds the claim.
        let annotations = json!({"argocd.argoproj.io/ignore-healthcheck": "true"});
        manifests.push(json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": app.to_string(), "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        }));
    }
    if features.has(Feature::Hooks) {
        manifests.push(json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": app.to_string(), "annotations": {"argocd.argoproj.io/hook": "PreSync"}},
            "spec": {"template": {"spec": {"restartPolicy": "Never", "containers": pods::containers("hook")}}},
        }));
    }
    json!(manifests).to_string().replace("EDIT", r#"" + std.extVar("edit") + ""#)
}

/// Returns an Application of the cluster's own, which has the name of a team's, and which the agent must not adopt.
pub(super) fn namesake(team: &str, target: Target) -> Value {
    let annotations = json!({annotation::ADOPTION_POLICY: "never", annotation::SKIP_RECONCILE: "true"});
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "Application",
        "metadata": {"name": application_name(team, target), "namespace": ARGOCD, "annotations": annotations},
        "spec": {"project": "default", "destination": {"name": "in-cluster"}},
    })
}

pub(super) fn rollout(team: &str, features: &Features) -> Object {
    let canaries = Cluster::ALL.iter().filter(|cluster| features.is_canary(**cluster));
    let names: Vec<String> = canaries.map(Cluster::to_string).collect();
    let mut canary = rollouts::wave(CANARY_WAVE, &Vec::from_iter(names.iter().map(String::as_str)));
    if features.has(Feature::Approval) {
        canary["approvers"] = json!([APPROVER]);
    }
    let on_reject = if features.has(Feature::AutoRollback) { "rollback" } else { "keep" };
    rollouts::rollout(
        team,
        json!({"waves": [canary, {"name": "production"}], "soak": "2s", "onReject": on_reject}),
    )
}

pub(super) struct Specs<'a> {
    pub(super) team: &'a str,
    pub(super) intent: &'a Intent,
    pub(super) repository: String,
    /// The ID of [`Intent::db_revision`].
    pub(super) db_revision: Option<String>,
}

impl Specs<'_> {
    /// Returns the Applications, or the ApplicationSets that generate them.
    pub(super) fn objects(&self) -> Vec<Value> {
        if self.intent.features.has(Feature::RollingSync) {
            return self.intent.apps().into_iter().map(|app| self.application_set(app)).collect();
        }
        self.intent.targets().into_iter().map(|target| self.application(target)).collect()
    }

    fn application(&self, target: Target) -> Value {
        let mut application = self.template(target.app, &target.cluster.to_string());
        application["apiVersion"] = json!("argoproj.io/v1alpha1");
        application["kind"] = json!("Application");
        application["metadata"]["namespace"] = json!(namespace(&self.intent.features, target.cluster));
        application
    }

    fn application_set(&self, app: App) -> Value {
        let element = |&cluster: &Cluster| {
            let ring = if self.intent.features.is_canary(cluster) { "canary" } else { "production" };
            json!({"cluster": cluster.to_string(), "ring": ring})
        };
        let step = |ring| json!({"matchExpressions": [{"key": "ring", "operator": "In", "values": [ring]}]});
        let mut template = self.template(app, "{{cluster}}");
        template["metadata"]["labels"]["ring"] = json!("{{ring}}");
        json!({
            "apiVersion": "argoproj.io/v1alpha1", "kind": "ApplicationSet",
            "metadata": {"name": format!("{}-{app}", self.team), "namespace": ARGOCD},
            "spec": {
                "generators": [{"list": {"elements": Vec::from_iter(self.intent.clusters.iter().map(element))}}],
                "strategy": {"type": "RollingSync", "rollingSync": {"steps": [step("canary"), step("production")]}},
                "template": template,
            },
        })
    }

    fn template(&self, app: App, cluster: &str) -> Value {
        let team = self.team;
        let features = &self.intent.features;
        let revision = match (app, &self.db_revision) {
            (App::Db, Some(revision)) => revision,
            _ => "main",
        };
        let edit = json!({"name": "edit", "value": self.intent.version(app).edit.to_string()});
        let mut template = json!({
            "metadata": {
                "name": format!("{team}-{app}-{cluster}"),
                "labels": {"app": if features.is_add_on(app) { "add-on" } else { team }},
                "finalizers": ["resources-finalizer.argocd.argoproj.io"],
            },
            "spec": {
                "project": "default",
                "destination": {"name": cluster, "namespace": team},
                "source": {
                    "repoURL": self.repository, "path": app.to_string(), "targetRevision": revision,
                    "directory": {"jsonnet": {"extVars": [edit]}},
                },
            },
        });
        if features.is_dependent(app) {
            template["metadata"]["annotations"] =
                json!({"tiphys.io/depends-on": format!("{team}-db-{cluster}")});
        }
        if features.has(Feature::Automated) {
            let automated = json!({"prune": true, "selfHeal": features.has(Feature::SelfHeal)});
            template["spec"]["syncPolicy"] = json!({"automated": automated});
        }
        if features.has(Feature::Hooks) {
            // Argo CD's default retries would outlast the scenario.
            template["spec"]["syncPolicy"]["retry"] = json!({"limit": 1, "backoff": {"duration": "2s"}});
        }
        template
    }
}
