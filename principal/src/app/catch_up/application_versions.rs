//! Lists the present Applications of a namespace. Agents that connect at the same time share a list.

use std::collections::HashMap;
use std::sync::Arc;

use kube::api::ListParams;
use kube::core::Request;
use parking_lot::Mutex;
use serde::Deserialize;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{Kind, Object};
use tiphys_kube::informer::{number, version};
use tiphys_kube::kinds;
use tiphys_kube::lists::list_fields;
use tokio::time::Instant;

/// The present Applications of a namespace.
#[derive(Debug, Default)]
pub(super) struct Versions {
    /// Resource version of the list.
    listed: u64,
    /// Their own, by UID.
    own: HashMap<String, u64>,
}

impl Versions {
    /// True if the Application has changed or is gone.
    pub(super) fn is_outdated(&self, known: &Object) -> bool {
        let known_version = version(known);
        let is_present = self.own.get(known.uid()).is_some_and(|newest| known_version >= *newest);
        // Applications that were created after the list are not in it.
        known_version <= self.listed && !is_present
    }
}

/// The last list, and when it began.
type Last = tokio::sync::Mutex<Option<(Instant, Arc<Versions>)>>;

/// Lists that are under way, by namespace.
#[derive(Debug, Default)]
pub(in crate::app) struct ApplicationVersions(Mutex<HashMap<String, Arc<Last>>>);

impl ApplicationVersions {
    /// Returns a list that began after this call.
    pub(super) async fn list(
        &self,
        client: &kube::Client,
        namespace: &str,
    ) -> Result<Arc<Versions>, kube::Error> {
        let asked = Instant::now();
        let last = Arc::clone(self.0.lock().entry(namespace.to_owned()).or_default());
        let outcome = {
            let mut last = last.lock().await;
            match &*last {
                Some((began, versions)) if *began > asked => Ok(Arc::clone(versions)),
                _ => {
                    let began = Instant::now();
                    let listed = read(client, namespace).await.map(Arc::new);
                    *last = listed.as_ref().ok().map(|versions| (began, Arc::clone(versions)));
                    listed
                }
            }
        };
        drop(last);
        self.0.lock().retain(|_, last| Arc::strong_count(last) > 1);
        outcome
    }
}

/// The only fields that are read. Annotations and managed fields can be much larger.
#[derive(Deserialize)]
struct Item {
    metadata: Identity,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Identity {
    uid: String,
    resource_version: String,
}

async fn read(client: &kube::Client, namespace: &str) -> Result<Versions, kube::Error> {
    let api = kinds::api(client, Kind::Application, Some(namespace));
    let (items, listed) = list_fields(&api, ListParams::default(), Request::list_metadata).await?;
    let own = items.into_iter().map(|Item { metadata }| (metadata.uid, number(&metadata.resource_version)));
    Ok(Versions { listed, own: own.collect() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changed_or_deleted_application_is_outdated() {
        let versions = Versions { listed: 20, own: HashMap::from([("a".to_owned(), 10)]) };
        let known = |uid, version: &str| {
            let application = json!({"metadata": {"name": "app", "uid": uid, "resourceVersion": version}});
            versions.is_outdated(&serde_json::from_value(application).unwrap())
        };
        assert!(!known("a", "10") && !known("a", "21"));
        assert!(known("a", "9"), "it has changed");
        assert!(known("b", "12"), "it is gone");
        assert!(!known("b", "21"), "it was created later");
    }
}
