//! Translates resources of the control plane for this cluster. Without I/O.

use serde_json::{Value, json};
use tiphys_core::model::argocd::{IN_CLUSTER, IN_CLUSTER_SERVER, annotation, label};
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object};
use tiphys_kube::kinds::api_resource;
use tiphys_sync::protocol::resync::digest::{self, Scope};
use tiphys_sync::protocol::{annotations, finalizers, normalized};

use crate::argocd_settings::ArgoCdSettings;

/// Returns the copy to write, with its checksum annotation. `whose` are the UID of the control plane and the name of
/// this agent, if known. `remapped` marks an Application whose namespace was changed although namespaces are kept.
/// `settings` are those of Argo CD here.
pub(crate) fn to_local(
    kind: Kind,
    incoming: &Object,
    namespace: &str,
    identities: (Option<&str>, Option<&str>),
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
    let marks = [(annotation::PRINCIPAL_UID, identities.0), (annotation::AGENT, identities.1)];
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
    let owner = digest::digest(kind, Scope::Spec, incoming);
    digest::write_checksums(kind, Scope::Spec, &mut local, owner);
    local
}

/// Returns a copy as [`to_local`] writes it, if an earlier release wrote it differently, or for other settings. The control
/// plane sends copies again that were changed since, but sync windows of an AppProject have to apply until then.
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

/// Rewrites what has another meaning on this cluster. Doing it twice changes nothing.
fn translate(kind: Kind, local: &mut Object, settings: &ArgoCdSettings) {
    // Argo CD here may find its Applications' resources by such a label, and would delete the copy with an Application of that
    // name. The usual ones are always removed, because it would act at once on a change of its settings.
    if let Some(labels) = &mut local.metadata.labels {
        let usual = [label::INSTANCE, label::OTHER_INSTANCE];
        labels.retain(|key, _| !usual.contains(&key.as_str()) && settings.tracking.label() != Some(key));
    }
    let Some(Value::Object(spec)) = local.data.get_mut("spec") else { return };
    match kind {
        Kind::Application => {
            if let Some(Value::Object(destination)) = spec.get_mut("destination") {
                // A cluster Secret can rename the cluster, so the name is only used where the URL is refused.
                let (set, removed, value) = match settings.refuses_own_url {
                    true => ("name", "server", IN_CLUSTER),
                    false => ("server", "name", IN_CLUSTER_SERVER),
                };
                destination.insert(set.to_owned(), json!(value));
                destination.remove(removed);
            }
            // A CRD that lacks the field would drop it, and so turn automated syncs on.
            if let Some(Value::Object(policy)) = spec.get_mut("syncPolicy") {
                policy.retain(|field, value| field != "automated" || value["enabled"] != false);
            }
            normalized::normalize(spec);
        }
        Kind::AppProject => {
            let windows = spec.get_mut("syncWindows").and_then(Value::as_array_mut).into_iter().flatten();
            for clusters in windows.filter_map(|window| window.get_mut("clusters")?.as_array_mut()) {
                // Argo CD compares these with the destinations as they are written in the Applications.
                let server = json!(IN_CLUSTER_SERVER);
                if clusters.contains(&json!(IN_CLUSTER)) && !clusters.contains(&server) {
                    clusters.push(server);
                }
            }
        }
        Kind::Repository
        | Kind::GpgKey
        | Kind::FleetKeys
        | Kind::KnownHosts
        | Kind::TlsCerts
        | Kind::Settings => {}
    }
}

#[cfg(test)]
mod tests;
