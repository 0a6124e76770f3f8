//! Settings of this cluster's Argo CD on which copies and the resource proxy depend.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::Api;
use tiphys_core::model::argocd::SETTINGS;
use tiphys_kube::reflector::Reflector;
use tiphys_sync::protocol::tracking::Tracking;
use tokio::sync::watch;

use crate::component::{Component, Components, Context, WaitingFor};

/// The settings in the ConfigMap `argocd-cm` that matter to the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ArgoCdSettings {
    /// How Argo CD marks the objects of an Application.
    pub(crate) tracking: Tracking,
    /// True if `cluster.inClusterEnabled` is `false`, so that Argo CD refuses the in-cluster URL as a destination. Copies then
    /// have the destination name `in-cluster`, which a cluster Secret may give to another URL.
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

/// The component that watches Argo CD's settings. While they cannot be read, the last known ones count, or else Argo CD's defaults.
pub(crate) struct SettingsWatch {
    maps: Api<ConfigMap>,
    /// Publishes the settings. Its value is `None` until the first attempt to read them has ended.
    known: watch::Sender<Option<ArgoCdSettings>>,
}

impl SettingsWatch {
    pub(crate) fn new(context: &Context) -> Self {
        Self { maps: context.config_maps(), known: watch::Sender::new(None) }
    }

    /// Returns a channel with the settings. Its value is `None` until the first attempt to read them has ended.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<ArgoCdSettings>> {
        self.known.subscribe()
    }
}

#[tonic::async_trait]
impl Component for SettingsWatch {
    async fn watch(&self, _: &Components) {
        let mut states =
            Reflector::one(self.maps.clone(), SETTINGS).warning("using the last known settings of argo cd");
        loop {
            let settings = match states.next_state().await {
                Ok(map) => ArgoCdSettings::from(map),
                Err(_) => self.known.borrow().clone().unwrap_or_default(),
            };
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
        // This cannot fail, because the sender belongs to `self`.
        let _ = self.known.subscribe().wait_for(Option::is_some).await;
    }
}
