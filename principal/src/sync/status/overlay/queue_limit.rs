//! Says for how long a sync may wait for a cluster that has an outage.

use std::time::Duration;

use tiphys_core::process::options;
use tiphys_model::argocd::{Operation, label};
use tiphys_model::value::go_duration;

/// Argo CD's defaults for `duration`, `factor` and `maxDuration` in the backoff of a sync's retries
/// (`RetryStrategy.NextRetryAt`, 3.4 to 3.6).
const RETRY_DURATION: Duration = Duration::from_secs(5);
const RETRY_FACTOR: u64 = 2;
const RETRY_MAX_DURATION: Duration = Duration::from_mins(3);
/// Each retry counts as at least this long, because the attempt itself takes time.
const MIN_RETRY_TIME: Duration = Duration::from_secs(1);
/// Retries keep a sync queued for at most this long, even if they have no limit.
const MAX_RETRY_TIME: Duration = Duration::from_hours(24);

/// Returns for how long a sync may be queued: as its own `info` says, or else `of_cluster`. In the second case, a sync that has
/// `waited` for less time than its retries would take is queued at least until their end.
///
/// A step of a progressive sync gets no time. Up to Argo CD 3.5 it names no revision (`syncApplication`), so it would deploy
/// whichever commit is the newest when the cluster returns, even one that an earlier step has failed.
pub(super) fn time_limit(
    sync: Operation<'_>,
    of_cluster: Duration,
    waited: Duration,
) -> Result<Duration, options::InvalidValue> {
    if sync.is_progressive_sync() {
        return Ok(Duration::ZERO);
    }
    if let Some((_, value)) = sync.info().find(|(name, _)| *name == label::QUEUE_SYNCS_FOR) {
        return options::duration(value);
    }
    let of_retries = retry_time(sync);
    Ok(if waited < of_retries { of_cluster.max(of_retries) } else { of_cluster })
}

/// Returns for how long Argo CD would retry a sync whose cluster it cannot reach, up to [`MAX_RETRY_TIME`].
fn retry_time(sync: Operation<'_>) -> Duration {
    let Ok(retries) = u64::try_from(sync.retry_limit().unwrap_or_default()) else { return MAX_RETRY_TIME };
    let backoff = sync.retry_backoff();
    let factor = u32::try_from(backoff.factor().unwrap_or(RETRY_FACTOR)).unwrap_or(u32::MAX);
    let longest = go_duration(backoff.max_duration()).unwrap_or(RETRY_MAX_DURATION);

    let mut delay = go_duration(backoff.duration()).unwrap_or(RETRY_DURATION);
    let mut total = Duration::ZERO;
    for _ in 0..retries {
        // Argo CD applies the factor even to the delay before the first retry (`processRequestedAppOperation`, 3.4 to 3.6).
        delay = delay.saturating_mul(factor);
        if !longest.is_zero() {
            delay = delay.min(longest);
        }
        total = total.saturating_add(delay.max(MIN_RETRY_TIME));
        if total >= MAX_RETRY_TIME {
            return MAX_RETRY_TIME;
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn retry_time_follows_backoff_of_argo_cd() {
        for (retry, seconds) in [
            (json!({}), 0),
            (json!({"limit": 5}), 10 + 20 + 40 + 80 + 160),
            (json!({"limit": 7}), 310 + 2 * 180),
            (json!({"limit": 3, "backoff": {"duration": "30", "factor": 1}}), 90),
            (
                json!({"limit": 3, "backoff": {"duration": "1m0s", "factor": 3, "maxDuration": "10m"}}),
                180 + 540 + 600,
            ),
            (json!({"limit": 2, "backoff": {"duration": "1h", "maxDuration": "0"}}), 6 * 3600),
            (json!({"limit": 9, "backoff": {"duration": "0s"}}), 9),
            (json!({"limit": i64::MAX}), 86_400),
            (json!({"limit": -1}), 86_400),
        ] {
            let sync = json!({"retry": retry});
            assert_eq!(retry_time(Operation::new(&sync)), Duration::from_secs(seconds), "{retry}");
        }
    }
}
