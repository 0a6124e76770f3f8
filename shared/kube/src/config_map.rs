//! ConfigMaps in which a process keeps its own state.

use std::collections::BTreeMap;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;

use super::compare_and_swap;

/// If a ConfigMap's `creationTimestamp` is this much later than the time that its content states, it is assumed to have been
/// restored from a backup.
pub const RESTORED_AFTER: SignedDuration = SignedDuration::from_mins(15);

/// Replaces all data of a ConfigMap, or creates the ConfigMap. Entries that `data` lacks are removed, also those that another
/// writer has just added. Its labels and annotations are kept.
///
/// # Errors
/// Fails if the API server is unavailable or refuses.
pub async fn put(
    maps: &Api<ConfigMap>,
    name: &str,
    data: BTreeMap<String, String>,
) -> Result<(), kube::Error> {
    let fill =
        |map: Option<ConfigMap>| Some(ConfigMap { data: Some(data.clone()), ..map.unwrap_or_default() });
    compare_and_swap::update(maps, name, fill).await.map(drop)
}
