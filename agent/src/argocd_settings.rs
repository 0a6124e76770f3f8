//! Settings of this cluster's Argo CD on which copies and the resource proxy depend.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::Api;
use tiphys_core::model::argocd::SETTINGS;
use tiphys_kube::reflector::Reflector;
use tiphys_sync::protocol::tracking::Tracking;
use tokio::sync::watch;

use crate::component::{Component, Components, WaitingFor};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ArgoCdSettings {
    pub(crate) tracking: Tracking,
    /// Argo CD refuses the URL of its own cluster. A cluster Secret may have the name for another URL.
    pub(crate) refuses_own_url: bool,
}

impl From<Option<ConfigMap>> for ArgoCdSettings {
    fn from(map: Option<ConfigMap>) -> Self {
        let settings: BTreeMap<String, String> = map.and_then(|map| map.data).unwrap_or_default();
        Self {
            tracking: Tracking::read(&settings),
            refuses_own_url: settings.get("cluster.inClusterEnabled").is_some_and(|value| value == "false"),
        }
    }
}

/// Watches the settings until `cancel`. `known` is `None` until the first attempt to read them. While they cannot be read, the
/// last known ones count, or Argo CD's defaults.
pub(crate) struct SettingsWatch {
    pub(crate) maps: Api<ConfigMap>,
    pub(crate) known: watch::Sender<Option<ArgoCdSettings>>,
}

#[tonic::async_trait]
impl Component for SettingsWatch {
    async fn watch(&self, _: &Components) {
        let mut states =
            Reflector::one(self.maps.clone(), SETTINGS).warning("using the last known settings of argo cd");
        loop {
            let state = states.next_state().await;
            let settings = state.map_or_else(|_| self.known.borrow().clone().unwrap_or_default(), Into::into);
            self.known.send_if_modified(|known| {
                let is_new = known.as_ref() != Some(&settings);
                if is_new {
                    tracing::info!(?settings, "argo cd's settings");
                    *known = Some(settings);
                }
                is_new
            });
        }
    }

    async fn ready(&self, _: WaitingFor<'_>) {
        // The sender belongs to `self`.
        _ = self.known.subscribe().wait_for(Option::is_some).await;
    }
}
