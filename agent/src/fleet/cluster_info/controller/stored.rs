//! Keeps a stall in a ConfigMap on the cluster, so that a restart of the agent does not make a dead controller look healthy.
//!
//! Without the ConfigMap, a restarted agent needs another timeout to find the stall.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tiphys_kube::client::is_forbidden;
use tiphys_kube::compare_and_swap;
use tokio::time::timeout;

const CONFIG_MAP: &str = "tiphys-agent-stall";
const DESCRIPTION: &str = "stall";
const LAST_COMPARISON: &str = "last-comparison";
/// The timeout of a read or a write, for which the agent's start or its next check of the controller waits.
const TIMEOUT: Duration = Duration::from_secs(4);

/// A stall that the agent has reported.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Stall {
    pub(super) description: String,
    /// The time of the newest comparison on the cluster. If that is another one at the agent's start, the stall is over.
    pub(super) last_comparison: Option<Timestamp>,
}

impl Stall {
    fn from_entries(entries: &BTreeMap<String, String>) -> Option<Self> {
        Some(Self {
            description: entries.get(DESCRIPTION)?.clone(),
            last_comparison: entries.get(LAST_COMPARISON).and_then(|time| time.parse().ok()),
        })
    }

    fn entries(&self) -> BTreeMap<String, String> {
        let mut entries = BTreeMap::from([(DESCRIPTION.to_owned(), self.description.clone())]);
        if let Some(time) = self.last_comparison {
            entries.insert(LAST_COMPARISON.to_owned(), time.to_string());
        }
        entries
    }
}

/// Returns the stored stall, or `None` if the ConfigMap has none or cannot be read.
pub(super) async fn read(maps: &Api<ConfigMap>) -> Option<Stall> {
    match timeout(TIMEOUT, maps.get_opt(CONFIG_MAP)).await {
        Ok(Ok(map)) => Stall::from_entries(&map?.data?),
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot read the ConfigMap {CONFIG_MAP}");
            None
        }
        Err(_elapsed) => None,
    }
}

/// Stores a stall or, with `None`, its end. Returns false if the write has to be repeated.
pub(super) async fn write(maps: &Api<ConfigMap>, stall: Option<&Stall>) -> bool {
    let change = |map: Option<ConfigMap>| with_stall(map, stall);
    match timeout(TIMEOUT, compare_and_swap::update(maps, CONFIG_MAP, change)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) if is_forbidden(&error) => {
            tracing::warn!(
                %error,
                "a restart of this agent would hide a stall for a while; allow it to get, create and update the ConfigMap {CONFIG_MAP}"
            );
            true
        }
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot write the ConfigMap {CONFIG_MAP}; retrying");
            false
        }
        Err(_elapsed) => false,
    }
}

/// Returns the ConfigMap with this stall, or empty without one. It is created only for a stall.
fn with_stall(map: Option<ConfigMap>, stall: Option<&Stall>) -> Option<ConfigMap> {
    if map.is_none() && stall.is_none() {
        return None;
    }
    Some(ConfigMap { data: stall.map(Stall::entries), ..map.unwrap_or_default() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_stored_until_its_end() {
        for last_comparison in [None, Some(Timestamp::UNIX_EPOCH)] {
            let stall = Stall { description: "dead".to_owned(), last_comparison };
            let map = with_stall(None, Some(&stall)).unwrap();
            assert_eq!(Stall::from_entries(map.data.as_ref().unwrap()), Some(stall));
            assert_eq!(with_stall(Some(map), None).unwrap().data, None);
        }
        assert_eq!(with_stall(None, None), None);
    }
}
