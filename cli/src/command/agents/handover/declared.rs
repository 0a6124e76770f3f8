//! Tells users what to commit if a tool applies the cluster Secret, usually from Git.

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt as _;
use tiphys_model::argocd::{annotation, label};

use super::cluster::MovingCluster;
use crate::failure::Failure;
use crate::output::{self, visible};

/// Returns the tool that applies a Secret, or `None` if it shows no sign of one.
fn source_of(secret: &Secret) -> Option<String> {
    let labels = secret.labels();
    let annotations = secret.annotations();
    let tracked = annotations.get(annotation::TRACKING_ID).and_then(|id| id.split(':').next());
    if let Some(owner) = secret.owner_references().first() {
        Some(format!("{} {}", owner.kind, owner.name))
    } else if let Some(application) = tracked {
        Some(format!("Application {application}"))
    } else if let Some(release) = annotations.get("meta.helm.sh/release-name") {
        Some(format!("the Helm release {release}"))
    } else if let Some(kustomization) = labels.get("kustomize.toolkit.fluxcd.io/name") {
        Some(format!("the Flux Kustomization {kustomization}"))
    } else if let Some(application) =
        labels.get(label::OTHER_INSTANCE).or_else(|| labels.get(label::INSTANCE))
    {
        Some(format!("Application {application}"))
    } else if secret
        .managed_fields()
        .iter()
        .any(|it| matches!(it.manager.as_deref(), Some("Terraform" | "HashiCorp")))
    {
        Some("Terraform".to_owned())
    } else {
        annotations.contains_key(annotation::LAST_APPLIED).then(|| "`kubectl apply`".to_owned())
    }
}

/// Returns what a tool needs, besides the change, to leave the `config` alone that the principal adds.
fn setting_of_tool(secret: &Secret) -> Option<&'static str> {
    match secret.owner_references().first().map(|owner| owner.kind.as_str()) {
        Some("ExternalSecret") => {
            Some("set the target's creationPolicy to Merge, after removing this Secret's ownerReferences")
        }
        Some("SealedSecret") => Some("annotate this Secret with sealedsecrets.bitnami.com/patch=true"),
        Some(_) => Some("make that owner keep the entries that it has not written"),
        None => {
            let is_of_chart =
                secret.labels().get("helm.sh/chart").is_some_and(|chart| chart.starts_with("argo-cd-"));
            is_of_chart.then_some(
                "move the Secret from configs.clusterCredentials, which demands a config, to extraObjects",
            )
        }
    }
}

pub(super) fn is_declared(secret: &Secret) -> bool {
    source_of(secret).is_some()
}

fn origin(secret: &Secret) -> Option<String> {
    Some(format!("Secret {} comes from {}", secret.name_any(), visible(&source_of(secret)?)))
}

pub(super) fn say_change_for_handover(cluster: &MovingCluster<'_>, secret: &Secret) -> Result<(), Failure> {
    let Some(origin) = origin(secret) else { return Ok(()) };
    let setting = setting_of_tool(secret).map(|setting| format!(" First {setting}.")).unwrap_or_default();
    cluster.say(&format!(
        "{origin}, which can put the old credentials back.{setting} Unless you have done so, commit this change to it, and run this command again once it is applied:"
    ));
    output::line(&format!(
        " metadata:\n   labels:\n+    {}: {}\n   annotations:\n+    {}: \"true\"\n stringData:\n-  config: ...",
        label::AGENT_NAME,
        cluster.agent,
        annotation::SKIP_RECONCILE
    ))
}

pub(super) fn say_change_for_handback(cluster: &MovingCluster<'_>, secret: &Secret) {
    if let Some(origin) = origin(secret) {
        cluster.say(&format!(
            "{origin}. If you have committed the handover there, revert that now: while it sets {}, no controller deploys",
            annotation::SKIP_RECONCILE
        ));
    }
}

pub(super) fn warn_of_credentials(cluster: &MovingCluster<'_>, secret: &Secret) {
    if let Some(origin) = origin(secret) {
        cluster.say(&format!("{origin}: remove the entry config there, too, if you have not done so"));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn source_is_found_by_its_marks() {
        let owner = json!({"apiVersion": "v1", "kind": "SealedSecret", "name": "prod", "uid": "1"});
        for (metadata, expected) in [
            (json!({"annotations": {"managed-by": "argocd.argoproj.io"}}), None),
            (
                json!({"annotations": {annotation::TRACKING_ID: "clusters:/Secret:argocd/prod"}}),
                Some("Application clusters"),
            ),
            (
                json!({"annotations": {"meta.helm.sh/release-name": "argo"}, "labels": {label::INSTANCE: "argo"}}),
                Some("the Helm release argo"),
            ),
            (json!({"ownerReferences": [owner]}), Some("SealedSecret prod")),
        ] {
            let secret = serde_json::from_value(json!({ "metadata": metadata })).unwrap();
            assert_eq!(source_of(&secret).as_deref(), expected);
        }
    }
}
