//! Keeps the fleet's pauses in a ConfigMap on the agent's cluster, so that they survive a restart while no principal can be
//! reached.

use std::time::Duration;

use jiff::SignedDuration;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use tiphys_core::process::backoff::Schedule;
use tiphys_core::process::clock;
use tiphys_core::process::retry::{FOREVER, retry_with};
use tiphys_kube::client::is_transient;
use tiphys_kube::config_map;
use tiphys_rules::pause::{Record, STORED_PAUSES};

/// The ConfigMap's key for the list of pauses, in JSON.
const KEY: &str = "pauses";
/// The ConfigMap's key for the time of the last write.
const CHANGED: &str = "changed";
/// If the agent starts within this time after a change of the stored pauses, and none is active, it assumes that a pause has just
/// ended, and refreshes the waiting Applications. After this time, Argo CD has looked at all of them by itself.
const RECENT: SignedDuration = SignedDuration::from_mins(10);
/// The delays between attempts to read the ConfigMap at the start.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(500), Duration::from_secs(2));
/// The timeout of requests to the API server while pauses are applied, so that a slow request does not hold up the next pause.
pub(super) const TIMEOUT: Duration = Duration::from_secs(5);
/// The ConfigMap is read this often while it has pauses, or should have. Agents have no permission to watch it.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The fleet's pauses as an earlier process of this agent has stored them in a ConfigMap, read at the agent's start.
pub(super) struct StoredPauses {
    /// The stored pauses, or `None` if the agent has never been paused, or the ConfigMap is lost, damaged or may not be read.
    pub(super) pauses: Option<Vec<Record>>,
    /// The pauses have changed within the last ten minutes.
    pub(super) is_recent: bool,
}

/// Reads the ConfigMap, and retries for as long as the API server is unavailable.
pub(super) async fn read(maps: &Api<ConfigMap>) -> StoredPauses {
    let warn = |error: &kube::Error, _| tracing::warn!(%error, "cannot read {STORED_PAUSES}; retrying");
    let found = retry_with(BACKOFF, FOREVER, is_transient, warn, || maps.get_opt(STORED_PAUSES)).await;
    let map = found.inspect_err(explain).unwrap_or_default();
    let changed = map.as_ref().and_then(|map| map.data.as_ref()?.get(CHANGED)?.parse().ok());
    StoredPauses {
        pauses: map.and_then(parse),
        is_recent: changed.is_some_and(|changed| clock::now().duration_since(changed) < RECENT),
    }
}

fn parse(map: ConfigMap) -> Option<Vec<Record>> {
    serde_json::from_str(&map.data?.remove(KEY)?).inspect_err(explain).ok()
}

/// Reads the stored pauses with a single attempt. Returns `None` if it fails, and an empty list if the ConfigMap is missing or
/// damaged.
pub(super) async fn check(maps: &Api<ConfigMap>) -> Option<Vec<Record>> {
    let found = tokio::time::timeout(TIMEOUT, maps.get_opt(STORED_PAUSES)).await.ok()?.ok()?;
    Some(found.and_then(parse).unwrap_or_default())
}

/// The result of one attempt to write the ConfigMap with the stored pauses: it is written, the API server has refused it, or it
/// has failed for a transient reason.
#[derive(Clone, Copy, Debug)]
pub(super) enum WriteOutcome {
    Done,
    /// The API server has answered with a 4xx status other than 429, usually because the agent lacks the permission, for now or
    /// for good.
    Refused,
    /// The API server is unavailable or has not answered in time, or the write is left to another replica of this agent.
    Failed,
}

/// Makes one attempt to write `pauses` and the current time into the ConfigMap, and logs a failure.
pub(super) async fn write(maps: &Api<ConfigMap>, pauses: &[Record]) -> WriteOutcome {
    let attempt = async {
        let text = serde_json::to_string(pauses).map_err(kube::Error::SerdeError)?;
        let data = [(KEY.to_owned(), text), (CHANGED.to_owned(), clock::now().to_string())];
        config_map::put(maps, STORED_PAUSES, data.into()).await
    };
    match tokio::time::timeout(TIMEOUT, attempt).await {
        Ok(Ok(())) => WriteOutcome::Done,
        Ok(Err(error)) => {
            explain(&error);
            if is_transient(&error) { WriteOutcome::Failed } else { WriteOutcome::Refused }
        }
        Err(error) => {
            explain(&error);
            WriteOutcome::Failed
        }
    }
}

fn explain(error: &impl std::fmt::Display) {
    tracing::warn!(
        %error,
        "cannot use the ConfigMap {STORED_PAUSES}, so a restart without a principal keeps only pauses with sync windows; the agent needs the \
         permission to get, create and update it"
    );
}
