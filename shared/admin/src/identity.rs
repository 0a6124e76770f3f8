//! The control plane's UUID, by which clusters tell control planes apart. It is created once and kept in a ConfigMap.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use tiphys_kube::compare_and_swap;
use tiphys_model::argocd::PRINCIPAL_IDENTITY;

const KEY: &str = "principal-uid";

/// Returns the control plane's UUID. If its ConfigMap is missing, this creates it with the UUID `known`, or else with a new
/// one. If the ConfigMap exists without a UUID, that same value is returned, but not stored.
///
/// # Errors
/// If the ConfigMap cannot be read or created.
pub async fn ensure(client: &Client, namespace: &str, known: Option<&str>) -> Result<String, kube::Error> {
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), namespace);
    let uid = known.map_or_else(|| uuid::Uuid::new_v4().to_string(), str::to_owned);
    let data = Some(BTreeMap::from([(KEY.to_owned(), uid.clone())]));
    let create = |map: Option<ConfigMap>| {
        map.is_none().then(|| ConfigMap { data: data.clone(), ..ConfigMap::default() })
    };
    let stored = compare_and_swap::update(&maps, PRINCIPAL_IDENTITY, create).await?;
    Ok(stored.and_then(read).unwrap_or(uid))
}

fn read(map: ConfigMap) -> Option<String> {
    map.data?.remove(KEY).filter(|uid| !uid.is_empty())
}
