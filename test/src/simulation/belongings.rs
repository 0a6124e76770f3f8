//! Resources that managed clusters have for themselves. They must never be lost or changed.

use kube::api::PostParams;
use serde_json::json;
use tiphys_kube::kinds::{GPG_KEYS, api_resource};
use tiphys_model::{Kind, Mode, Object, ResourceKey};

use super::deletion::CASCADE;
use super::world::{NAMESPACE, Place, World};

/// Name of an Application, an AppProject and a repository Secret on each managed cluster.
pub(crate) const NAME: &str = "monitoring";

/// Creates the resources before the agents start.
pub(crate) async fn create(world: &World) -> anyhow::Result<()> {
    for (index, agent) in world.plan.agents.iter().enumerate() {
        let Some(site) = world.clusters.get(index).filter(|_| agent.mode == Mode::Managed) else { continue };
        for kind in Kind::of_argocd() {
            let object = resource(kind, "cluster");
            let written = site.api(kind, NAMESPACE).create(&PostParams::default(), &object).await?;
            let key = ResourceKey::new(kind, NAMESPACE, name(kind));
            world.declare(Place::Cluster(index), &key, &written, site.slot.generation());
        }
    }
    Ok(())
}

pub(crate) fn name(kind: Kind) -> &'static str {
    if kind == Kind::GpgKey { GPG_KEYS } else { NAME }
}

/// Resource with these names. Its content depends on `owner`.
pub(crate) fn resource(kind: Kind, owner: &str) -> Object {
    use base64::Engine as _;

    let encoded = |text: &str| base64::engine::general_purpose::STANDARD.encode(text);
    let mut object = Object::new(name(kind), &api_resource(kind));
    object.metadata.labels = Some([("owner".to_owned(), owner.to_owned())].into());
    object.data = match kind {
        Kind::Application => {
            object.metadata.finalizers = Some(vec![CASCADE[0].to_owned()]);
            json!({"spec": {
                "project": NAME,
                "source": {"repoURL": format!("https://git.example/{owner}.git"), "targetRevision": owner},
                "destination": {"name": "in-cluster", "namespace": NAME},
            }})
        }
        Kind::AppProject => json!({"spec": {
            "description": owner,
            "destinations": [{"name": "*", "namespace": NAME}],
            "sourceNamespaces": ["*"],
            "sourceRepos": [format!("https://git.example/{owner}.git")],
        }}),
        Kind::Repository => {
            let labels = object.metadata.labels.get_or_insert_default();
            labels.insert("argocd.argoproj.io/secret-type".to_owned(), "repository".to_owned());
            json!({
                "type": "Opaque",
                "data": {"project": encoded(NAME), "url": encoded(&format!("https://git.example/{owner}.git"))},
            })
        }
        Kind::GpgKey | Kind::FleetKeys | Kind::KnownHosts | Kind::TlsCerts | Kind::Settings => {
            json!({"data": {"4AEE18F83AFDEB23": owner}})
        }
    };
    object
}
