//! Config maps in which a process keeps its own state.

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::PostParams;

/// A config map that was created this much later than its content says comes from a backup.
pub const RESTORED_AFTER: SignedDuration = SignedDuration::from_mins(15);
/// Others may create or delete the config map between two requests.
const ATTEMPTS: usize = 4;

/// Creates or replaces a config map; the last writer wins. Pass one that was read with its new data: it keeps its labels and
/// annotations, and only the right to update it is needed.
///
/// # Errors
/// If the API server is unavailable or refuses.
pub async fn put(maps: &Api<ConfigMap>, name: &str, mut map: ConfigMap) -> Result<(), kube::Error> {
    let mut exists = map.metadata.resource_version.take().is_some();
    (map.metadata.name, map.metadata.uid) = (Some(name.to_owned()), None);
    let (params, mut left) = (PostParams::default(), ATTEMPTS);
    loop {
        let written =
            if exists { maps.replace(name, &params, &map).await } else { maps.create(&params, &map).await };
        left -= 1;
        match written {
            Err(kube::Error::Api(status)) if left > 0 && [404, 409].contains(&status.code) => {
                exists = status.code == 409;
            }
            written => return written.map(drop),
        }
    }
}
