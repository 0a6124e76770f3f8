//! Lists the resource versions of a namespace's Applications at the API server. Agents that connect at the same time
//! share one request.

use std::collections::HashMap;
use std::sync::Arc;

use kube::api::ListParams;
use kube::core::Request;
use parking_lot::Mutex;
use serde::Deserialize;
use tiphys_kube::informer::{number, version};
use tiphys_kube::kinds;
use tiphys_kube::lists::list_fields;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Kind, Object};
use tokio::time::Instant;

/// The resource versions of a namespace's Applications, from one list request.
#[derive(Debug, Default)]
pub(super) struct Versions {
    /// The resource version of the list as a whole.
    listed: u64,
    /// The resource version of each Application, by its UID.
    own: HashMap<String, u64>,
}

impl Versions {
    /// Returns true if the list shows that the Application has changed since the state `known`, or has been deleted.
    pub(super) fn is_outdated(&self, known: &Object) -> bool {
        let known_version = version(known);
        let is_present = self.own.get(known.uid()).is_some_and(|newest| known_version >= *newest);
        // Applications that were created after the list are not in it.
        known_version <= self.listed && !is_present
    }
}

/// The last list of a namespace, and when its request began. The lock is held during a request, so other callers wait
/// for it.
type LastList = tokio::sync::Mutex<Option<(Instant, Arc<Versions>)>>;

/// The list requests that are under way, by namespace.
#[derive(Debug, Default)]
pub(in crate::app) struct ApplicationVersions(Mutex<HashMap<String, Arc<LastList>>>);

impl ApplicationVersions {
    /// Returns the versions from a list request that began after this call. If another caller's request did, its result
    /// is shared; otherwise this makes a request of its own.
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
        // The namespace's entry is removed once no caller uses it, so that no list stays in memory.
        drop(last);
        self.0.lock().retain(|_, last| Arc::strong_count(last) > 1);
        outcome
    }
}

/// The only fields of a listed Application that are parsed. Its annotations and managed fields can be much larger.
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
