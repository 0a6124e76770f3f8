//! Finds the components of an Argo CD, and the way in which it was installed.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, EnvVar, PodTemplateSpec};
use kube::api::ObjectMeta;
use tiphys_model::argocd_installation::main_container;
use tiphys_model::versions::{MinorVersion, argocd_version};

use super::installation::Workload;

pub(crate) const SERVER: &str = "server";
/// The first version of Argo CD that obeys `skip-reconcile` on a cluster Secret.
pub(crate) const SKIPS_CLUSTERS_SINCE: MinorVersion = MinorVersion { major: 3, minor: 4 };

pub(crate) const CONTROLLER: &str = "application-controller";
pub(crate) const REPO_SERVER: &str = "repo-server";
pub(crate) const REDIS: &str = "redis";

/// The tool that owns a workload, and would revert an edit of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Installer {
    Helm {
        release: String,
    },
    /// Another tool, such as Argo CD or Flux, has the values of the chart.
    RenderedChart,
    Operator {
        instance: String,
    },
    Manifests,
}

impl Installer {
    pub(crate) fn of(workload: &ObjectMeta) -> Self {
        if let Some(owner) = workload.owner_references.iter().flatten().find(|owner| owner.kind == "ArgoCD") {
            return Self::Operator { instance: owner.name.clone() };
        }
        let release = workload.annotations.as_ref().and_then(|all| all.get("meta.helm.sh/release-name"));
        let is_synced = label(workload, "helm.toolkit.fluxcd.io/name").is_some()
            || workload
                .annotations
                .as_ref()
                .is_some_and(|all| all.contains_key("argocd.argoproj.io/tracking-id"));
        match release {
            Some(release) if !is_synced => Self::Helm { release: release.clone() },
            Some(_) => Self::RenderedChart,
            None if label(workload, "helm.sh/chart").is_some() => Self::RenderedChart,
            None => Self::Manifests,
        }
    }
}

/// A component of Argo CD that is not scaled to 0.
#[derive(Clone, Debug)]
pub(crate) struct Component {
    /// The workload as KIND/NAME, such as `deployment/argocd-server`.
    pub(crate) workload: String,
    pub(crate) container: Container,
    /// The names of the pod's `imagePullSecrets`.
    pub(crate) pull_secrets: Vec<String>,
    pub(crate) installer: Installer,
    /// The text before the component's name in its pods' label `app.kubernetes.io/name`, usually `argocd`.
    pub(crate) prefix: Option<String>,
    /// The version of Argo CD, such as `v3.4.3`, if the image or a label names it.
    pub(crate) version: Option<String>,
}

/// Returns the components of Argo CD among `workloads` by their names, such as [`SERVER`].
pub(crate) fn components(workloads: &[Workload]) -> BTreeMap<String, Component> {
    workloads.iter().filter_map(component).collect()
}

fn component(workload: &Workload) -> Option<(String, Component)> {
    let Workload { kind, metadata, replicas, template: PodTemplateSpec { metadata: pod, spec } } = workload;
    if label(metadata, "app.kubernetes.io/part-of") != Some("argocd") || *replicas == Some(0) {
        return None;
    }
    let name = label(metadata, "app.kubernetes.io/component")?;
    let container = main_container(&spec.as_ref()?.containers, name)?;
    let pod_name = pod.as_ref().and_then(|pod| label(pod, "app.kubernetes.io/name"));
    let labelled =
        label(metadata, "app.kubernetes.io/version").filter(|text| MinorVersion::parse(text).is_some());
    let component = Component {
        workload: format!("{}/{}", kind.to_lowercase(), metadata.name.as_deref()?),
        container: container.clone(),
        pull_secrets: spec
            .as_ref()?
            .image_pull_secrets
            .iter()
            .flatten()
            .map(|secret| secret.name.clone())
            .collect(),
        installer: Installer::of(metadata),
        prefix: pod_name.and_then(|text| text.strip_suffix(name)?.strip_suffix('-')).map(str::to_owned),
        version: container.image.as_deref().and_then(argocd_version).or(labelled).map(str::to_owned),
    };
    Some((name.to_owned(), component))
}

pub(crate) fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// Returns the values of each `FLAG=VALUE` and `FLAG VALUE` among a container's arguments.
pub(crate) fn flag_values<'a>(container: &'a Container, flag: &str) -> Vec<&'a str> {
    let mut values = Vec::new();
    let mut words = container.command.iter().chain(&container.args).flatten();
    while let Some(word) = words.next() {
        match word.split_once('=') {
            Some((name, value)) if name == flag => values.push(value),
            None if word == flag => values.extend(words.next().map(String::as_str)),
            Some(_) | None => {}
        }
    }
    values
}

/// Returns the entry of a container's `env` that counts for this variable, which is the last one.
pub(crate) fn variable<'a>(container: &'a Container, name: &str) -> Option<&'a EnvVar> {
    container.env.as_ref()?.iter().rfind(|variable| variable.name == name)
}
