//! Translates resources of the control plane for this cluster. This module does no I/O.

use serde_json::{Map, Value, json};
use tiphys_kube::kinds::api_resource;
use tiphys_model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, annotation, label};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tiphys_rules::sync::resync::digest::{self, Scope};
use tiphys_rules::sync::{annotations, finalizers, normalized};

use crate::argocd_settings::ArgoCdSettings;

/// Builds the copy of `incoming` for `namespace` on this cluster, with annotations that name its origin and checksums.
///
/// `principal_uid` and `agent` identify the control plane and this agent, if they are known. `remapped` marks an Application
/// that changes its namespace despite destination-based mapping. `settings` are those of this cluster's Argo CD.
pub(crate) fn to_local(
    kind: Kind,
    incoming: &Object,
    namespace: &str,
    (principal_uid, agent): (Option<&str>, Option<&str>),
    remapped: bool,
    settings: &ArgoCdSettings,
) -> Object {
    let mut local = Object::new(incoming.name(), &api_resource(kind));
    local.metadata.namespace = Some(namespace.to_owned());
    local.metadata.labels = incoming.metadata.labels.clone();
    local.metadata.finalizers = incoming.metadata.finalizers.clone();
    finalizers::retain_sent(kind, &mut local);
    local.metadata.annotations = Some(annotations::copied(incoming));
    local.annotate(annotation::SOURCE_UID, incoming.origin_uid().0);
    let marks = [(annotation::PRINCIPAL_UID, principal_uid), (annotation::AGENT, agent)];
    for (mark, value) in marks {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            local.annotate(mark, value);
        }
    }
    if remapped {
        local.annotate(annotation::NAMESPACE_REMAPPED, "true");
    }
    for field in kind.content_fields() {
        local.set_field(field, incoming.field(field).cloned());
    }
    if kind == Kind::Repository {
        local.set_field("type", incoming.field("type").cloned());
    }
    translate(kind, &mut local, settings);
    let original_digest = digest::digest(kind, Scope::Spec, incoming);
    digest::write_checksums(kind, Scope::Spec, &mut local, original_digest);
    local
}

/// Returns `copy` as [`to_local`] would write it today, if an earlier release or other settings have made it different. Returns
/// `None` if it is up to date, or is no copy.
///
/// A copy that someone has edited is left alone, because the control plane sends it again. An edited AppProject is translated
/// anyway, because its sync windows have to apply until then.
pub(crate) fn update(kind: Kind, copy: &Object, settings: &ArgoCdSettings) -> Option<Object> {
    copy.source_uid()?;
    let mut next = copy.clone();
    translate(kind, &mut next, settings);
    if next == *copy {
        return None;
    }
    match digest::original_digest(kind, Scope::Spec, copy) {
        Some(owner) => digest::write_checksums(kind, Scope::Spec, &mut next, owner),
        None if kind == Kind::AppProject => digest::mark_different(&mut next),
        None => return None,
    }
    Some(next)
}

/// Rewrites the labels and fields of a copy that have another meaning on this cluster. Doing it twice changes nothing more.
fn translate(kind: Kind, local: &mut Object, settings: &ArgoCdSettings) {
    // This cluster's Argo CD may track resources by such a label, and would delete the copy with an Application of that name.
    // The usual labels are always removed, because Argo CD would act at once on a change of its settings.
    if let Some(labels) = &mut local.metadata.labels {
        let usual = [label::INSTANCE, label::OTHER_INSTANCE];
        labels.retain(|key, _| !usual.contains(&key.as_str()) && settings.tracking.label() != Some(key));
    }
    let Some(Value::Object(spec)) = local.data.get_mut("spec") else { return };
    match kind {
        Kind::Application => translate_application(spec, settings),
        Kind::AppProject => translate_sync_windows(spec),
        Kind::Repository
        | Kind::GpgKey
        | Kind::FleetKeys
        | Kind::KnownHosts
        | Kind::TlsCerts
        | Kind::Settings => {}
    }
}

/// Points an Application's spec at the local cluster, removes an automated sync that is disabled, and normalises the rest.
fn translate_application(spec: &mut Map<String, Value>, settings: &ArgoCdSettings) {
    if let Some(Value::Object(destination)) = spec.get_mut("destination") {
        // A cluster Secret can rename the cluster, so the name is only used where the URL is refused.
        if settings.refuses_own_url {
            destination.insert("name".to_owned(), json!(IN_CLUSTER));
            destination.remove("server");
        } else {
            destination.insert("server".to_owned(), json!(IN_CLUSTER_SERVER));
            destination.remove("name");
        }
    }
    // An older CRD would drop `enabled: false`, and so turn automated syncs on.
    if let Some(Value::Object(policy)) = spec.get_mut("syncPolicy") {
        policy.retain(|field, value| field != "automated" || value["enabled"] != false);
    }
    normalized::normalize(spec);
}

/// Adds the local cluster's URL to each sync window of an AppProject that names `in-cluster`. Argo CD compares a window's
/// clusters with the destinations as they are written in the Applications.
fn translate_sync_windows(spec: &mut Map<String, Value>) {
    let Some(Value::Array(windows)) = spec.get_mut("syncWindows") else { return };
    for window in windows {
        let Some(Value::Array(clusters)) = window.get_mut("clusters") else { continue };
        let server = json!(IN_CLUSTER_SERVER);
        if clusters.contains(&json!(IN_CLUSTER)) && !clusters.contains(&server) {
            clusters.push(server);
        }
    }
}

#[cfg(test)]
mod tests;
