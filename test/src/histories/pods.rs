//! Stands in for the pods of a Deployment, because the clusters have no nodes. Its image says which version it is.

use std::fmt::Display;

use kube::ResourceExt as _;
use kube::api::DynamicObject;
use serde_json::{Value, json};
use tiphys_histories::history::{Version, Workload};

/// The pods of a Deployment with this annotation are down. Argo CD sees no drift in an annotation that Git does not have.
pub(super) const CRASHED: &str = "example.com/crashed";
const BROKEN: &str = "-broken";

pub(super) fn image(commit: u32, edit: impl Display, is_broken: bool) -> String {
    format!("shop:{commit}.{edit}{}", if is_broken { BROKEN } else { "" })
}

pub(super) fn containers(image: &str) -> Value {
    json!([{"name": "main", "image": image}])
}

pub(super) fn workload(deployment: &DynamicObject) -> Option<Workload> {
    let image = deployment.data.pointer("/spec/template/spec/containers/0/image")?.as_str()?;
    let (commit, edit) = image.strip_prefix("shop:")?.trim_end_matches(BROKEN).split_once('.')?;
    Some(Workload {
        version: Version { commit: commit.parse().ok()?, edit: edit.parse().ok()? },
        is_healthy: !image.ends_with(BROKEN) && !deployment.annotations().contains_key(CRASHED),
    })
}

/// Returns the status that makes a Deployment Healthy or Degraded in Argo CD.
pub(super) fn status(deployment: &DynamicObject, is_healthy: bool) -> Value {
    let progress = if is_healthy {
        json!({"type": "Progressing", "status": "True", "reason": "NewReplicaSetAvailable"})
    } else {
        json!({"type": "Progressing", "status": "False", "reason": "ProgressDeadlineExceeded"})
    };
    json!({
        "observedGeneration": deployment.metadata.generation,
        "replicas": 1, "updatedReplicas": 1, "availableReplicas": u8::from(is_healthy),
        "conditions": [progress],
    })
}
