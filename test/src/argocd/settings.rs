//! The objects that Argo CD's components need in their API server.

use kube::Client;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::installation::realm::ARGOCD;
use crate::objects::{create, workloads};

pub const TLS_CERTS: &str = "argocd-tls-certs-cm";
/// A health check for `argocd-cm`, which takes the health from a label.
const HEALTH: &str =
    "return {status = (obj.metadata.labels or {}).health or 'Healthy', message = 'by its label'}";

/// Creates the settings that Argo CD's manifests install. The clusters get their projects from the control plane. Their Secret is
/// empty, because only Argo CD's server fills it.
pub async fn settings(client: &Client, is_control_plane: bool) -> anyhow::Result<()> {
    let part = json!({"app.kubernetes.io/part-of": "argocd"});
    let frozen = "- projectName: freeze\n  labelSelector: {matchLabels: {tier: frozen}}\n";
    let mut data = json!({"resource.customizations.health.Secret": HEALTH, "exec.enabled": "true"});
    if is_control_plane {
        data["globalProjects"] = json!(frozen);
    }
    create(
        client,
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "argocd-cm", "namespace": ARGOCD, "labels": part},
            "data": data,
        }),
    )
    .await?;
    let mut secret = json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"name": "argocd-secret", "namespace": ARGOCD, "labels": part},
    });
    if is_control_plane {
        secret["stringData"] = json!({
            "server.secretkey": "0123456789abcdef0123456789abcdef",
            "admin.password": "x",
            "admin.passwordMtime": "2026-01-01T00:00:00Z",
        });
    }
    create(client, secret).await?;
    for name in [TLS_CERTS, "argocd-ssh-known-hosts-cm"] {
        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "labels": part}});
        // The agent may have created it.
        workloads(client, "ConfigMap", ARGOCD)
            .patch(name, &PatchParams::apply("journeys"), &Patch::Apply(map))
            .await?;
    }
    if is_control_plane {
        create(client, default_project()).await?;
    }
    Ok(())
}

pub fn default_project() -> Value {
    project("default", json!({"clusterResourceWhitelist": [{"group": "*", "kind": "*"}]}))
}

/// An AppProject that allows everything but what `spec` says.
pub fn project(name: &str, spec: Value) -> Value {
    let mut all = json!({
        "sourceNamespaces": ["*"], "sourceRepos": ["*"],
        "destinations": [{"name": "*", "server": "*", "namespace": "*"}],
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        all[field] = value.clone();
    }
    json!({
        "apiVersion": "argoproj.io/v1alpha1", "kind": "AppProject",
        "metadata": {"name": name, "namespace": ARGOCD}, "spec": all,
    })
}
