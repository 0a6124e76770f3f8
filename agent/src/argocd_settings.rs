//! Settings of this cluster's Argo CD on which copies, the resource proxy and the check of its controller depend.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::Api;
use tiphys_core::process::options::non_zero;
use tiphys_kube::reflector::Reflector;
use tiphys_model::argocd::SETTINGS;
use tiphys_model::value::go_duration;
use tiphys_rules::sync::tracking::Tracking;
use tokio::sync::watch;

use crate::component::{Component, Components, Context, WaitingFor};

/// The settings in the ConfigMap `argocd-cm` that matter to the agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ArgoCdSettings {
    /// How Argo CD marks the objects of an Application.
    pub(crate) tracking: Tracking,
    pub(crate) polling: Polling,
    /// True if `cluster.inClusterEnabled` is `false`, so that Argo CD refuses the in-cluster URL as a destination. Copies then
    /// have the destination name `in-cluster`, which a cluster Secret may give to another URL.
    pub(crate) refuses_own_url: bool,
}

impl From<Option<ConfigMap>> for ArgoCdSettings {
    fn from(map: Option<ConfigMap>) -> Self {
        let settings: BTreeMap<String, String> = map.and_then(|map| map.data).unwrap_or_default();
        Self {
            tracking: Tracking::read(&settings),
            polling: Polling::read(&settings),
            refuses_own_url: settings.get("cluster.inClusterEnabled").is_some_and(|value| value == "false"),
        }
    }
}

/// How often Argo CD's application controller compares each Application without being asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Polling {
    /// The longest time between two comparisons, or `None` if polling is turned off or its settings cannot be read.
    pub(crate) longest_gap: Option<Duration>,
}

impl Polling {
    const DEFAULT_INTERVAL: Duration = Duration::from_mins(2);
    const DEFAULT_JITTER: Duration = Duration::from_mins(1);
    pub(crate) const DEFAULT: Self = Self::every(Self::DEFAULT_INTERVAL, Self::DEFAULT_JITTER);

    /// The controller looks at an Application once in each `interval`, after a random delay of up to `jitter`. It skips the
    /// Application if the last comparison is not yet `interval` old, so it may compare only every other time.
    const fn every(interval: Duration, jitter: Duration) -> Self {
        Self { longest_gap: Some(interval.saturating_mul(2).saturating_add(jitter)) }
    }

    fn read(settings: &BTreeMap<String, String>) -> Self {
        let read = |key: &str, default: Duration| match settings.get(key).map(String::as_str) {
            None | Some("") => Some(default),
            Some(text) => go_duration(text).ok(),
        };
        let interval = read("timeout.reconciliation", Self::DEFAULT_INTERVAL).and_then(non_zero);
        let jitter = read("timeout.reconciliation.jitter", Self::DEFAULT_JITTER);
        match interval.zip(jitter) {
            Some((interval, jitter)) => Self::every(interval, jitter),
            None => Self { longest_gap: None },
        }
    }
}

impl Default for Polling {
    fn default() -> Self {
        Self::DEFAULT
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polling_can_take_two_intervals_and_the_jitter() {
        let cases = [
            ("", "", Some(300)),
            ("10m", "0s", Some(1200)),
            ("0", "", None),
            ("0s", "30s", None),
            ("1d", "", None),
        ];
        for (interval, jitter, seconds) in cases {
            let entries = [("timeout.reconciliation", interval), ("timeout.reconciliation.jitter", jitter)];
            let settings = BTreeMap::from(entries.map(|(key, value)| (key.to_owned(), value.to_owned())));
            assert_eq!(Polling::read(&settings).longest_gap, seconds.map(Duration::from_secs), "{interval}");
        }
        assert_eq!(Polling::read(&BTreeMap::new()), Polling::DEFAULT);
    }
}
