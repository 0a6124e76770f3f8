//! Differences from Argo CD alone, which `docs/src/argo-cd-ui.md` gives with their reasons.

use serde_json::Value;
use tiphys_model::argocd::annotation;

use super::place::{EDGE, SERVER, is_argocd_before};

/// Names of the cluster in its own Argo CD, and its URL at the control plane.
const OWN: [&str; 3] = ["in-cluster", "https://kubernetes.default.svc", SERVER];
/// Entry of an operation's `info` that names it on its way to the cluster.
const OPERATION: &str = "tiphys.io/operation";

/// Left out after a move to another cluster, until the next operation.
pub(crate) const LAST_OPERATION: &[&str] = &["/application/status/operationState"];

/// Removes the documented differences from what people see of an Application.
pub(crate) fn forget(application: &mut Value) -> anyhow::Result<()> {
    if !is_argocd_before(3, 5)? {
        forget_leftover_request(application);
    }
    forget_names(application);
    Ok(())
}

/// Argo CD's server adds the annotation `hydrate` to each refresh. From 3.5 on, only the hydrator removes it.
fn forget_leftover_request(application: &mut Value) {
    if application.pointer("/spec/sourceHydrator").is_some() {
        return;
    }
    let Some(Value::Object(metadata)) = application.get_mut("metadata") else { return };
    let Some(Value::Object(annotations)) = metadata.get_mut("annotations") else { return };
    annotations.remove(annotation::HYDRATE);
    annotations.remove(annotation::HYDRATE_TIMESTAMP);
    if annotations.is_empty() {
        metadata.remove("annotations");
    }
}

/// Removes the cluster's own names, and the ID of an operation, at any depth.
fn forget_names(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            if let Some(compared) = fields.get_mut("comparedTo").and_then(|it| it.pointer_mut("/destination"))
            {
                *compared = compared["namespace"].take();
            }
            if let Some(Value::Array(info)) = fields.get_mut("info") {
                info.retain(|entry| entry["name"] != OPERATION);
                if info.is_empty() {
                    fields.remove("info");
                }
            }
            fields.values_mut().for_each(forget_names);
        }
        Value::Array(items) => items.iter_mut().for_each(forget_names),
        Value::String(text) => {
            for own in OWN {
                *text = text.replace(&format!("'{own}'"), &format!("'{EDGE}'"));
            }
        }
        _ => {}
    }
}
