//! Reads the resources of an API server.

use std::collections::BTreeMap;

use kube::api::ListParams;
use tiphys_kube::kinds;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object, ResourceKey};

/// All objects of an API server that are synchronised, or could be. A kind whose CRD is missing has none.
pub(crate) async fn objects(client: &kube::Client) -> anyhow::Result<BTreeMap<ResourceKey, Object>> {
    let mut objects = BTreeMap::new();
    for kind in Kind::of_argocd() {
        let (label_selector, field_selector) = kinds::selectors(kind, None);
        let selectors = ListParams { label_selector, field_selector, ..ListParams::default() };
        let listed = match kinds::api(client, kind, None).list(&selectors).await {
            Err(kube::Error::Api(status)) if status.code == 404 => continue,
            listed => listed?,
        };
        for object in listed {
            objects.insert(object.key(kind), object);
        }
    }
    Ok(objects)
}
