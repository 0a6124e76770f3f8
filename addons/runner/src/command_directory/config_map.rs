//! The ConfigMap behind the directory of a runner in a pod. The kubelet needs up to a minute to copy a change into the
//! directory.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use parking_lot::Mutex;
use tiphys_kube::reflector::Reflector;

use crate::providers::cluster_client;

/// Content by file name.
pub(super) type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct WatchedFiles(Arc<Mutex<Option<Arc<Files>>>>);

impl WatchedFiles {
    /// `None` while the ConfigMap cannot be read. The directory then has the newest files that are known.
    pub(super) fn get(&self) -> Option<Arc<Files>> {
        self.0.lock().clone()
    }

    pub(crate) async fn follow(self, name: String) {
        const CONSEQUENCE: &str = "cannot watch the commands; the kubelet delays their changes";
        let client = match cluster_client().await {
            Ok(client) => client.clone(),
            Err(error) => return tracing::warn!(config_map = name, %error, "{CONSEQUENCE}"),
        };
        let mut states = Reflector::one(Api::default_namespaced(client), &name).warning(CONSEQUENCE);
        loop {
            let state = states.next_state().await;
            *self.0.lock() = state.ok().map(|map| Arc::new(files(map.unwrap_or_default())));
        }
    }
}

fn files(map: ConfigMap) -> Files {
    let texts = map.data.into_iter().flatten().map(|(name, text)| (name, text.into_bytes()));
    texts.chain(map.binary_data.into_iter().flatten().map(|(name, bytes)| (name, bytes.0))).collect()
}
