//! The intervals that follow `--liveness-interval`, so that one option suits an agent to a metered link.
//!
//! The visits to a standby and the probes over NATS do not follow it, because the other side relies on their pace.

use std::ops::RangeInclusive;
use std::time::Duration;

use tiphys_model::timing::AGENT_PING_INTERVAL;

/// The default time between two pings if the principal has replicas, so that another one can take over sooner.
const DEFAULT_WITH_REPLICAS: Duration = Duration::from_secs(3);
/// The shortest interval of HTTP/2 keepalive pings that the agent chooses by itself, because principals can limit their rate.
const MIN_KEEPALIVE: Duration = Duration::from_secs(30);

/// How often the agent checks its connections to the principal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Liveness {
    /// The value of `--liveness-interval`, or `None` if it is not set.
    pub interval: Option<Duration>,
}

impl Liveness {
    /// The intervals that users may set.
    pub(crate) const ALLOWED: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_mins(10);

    /// Returns the time between two pings on the event stream's connection to a single principal, and on each WebSocket.
    pub(crate) fn ping_interval(self) -> Duration {
        self.interval.unwrap_or(AGENT_PING_INTERVAL)
    }

    /// Returns the time between two pings on the event stream's connection if the principal has replicas.
    pub(crate) fn ping_interval_with_replicas(self) -> Duration {
        self.interval.unwrap_or(DEFAULT_WITH_REPLICAS)
    }

    /// Returns the time between two pings on the tunnel's connection, which are sent only if the principal has replicas. A load
    /// balancer may have led the tunnel to another replica than the session, and that one may hang.
    pub(crate) fn tunnel_ping_interval(self) -> Duration {
        2 * self.ping_interval()
    }

    /// Returns the interval of HTTP/2 keepalive pings on the connections for the tunnel, pauses and manifests, by which dead ones
    /// are replaced.
    pub(crate) fn keepalive_interval(self) -> Duration {
        MIN_KEEPALIVE.max(6 * self.ping_interval())
    }

    /// Returns the shortest time between two periodic resyncs, and between two reports of Argo CD's statistics. It is zero unless
    /// the option is set. Frequent resyncs would cost more bytes than rare pings save.
    pub(crate) fn min_resync_interval(self) -> Duration {
        5 * self.interval.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_intervals_follow_the_option() {
        let cases =
            [(None, [5, 3, 10, 30, 0]), (Some(1), [1, 1, 2, 30, 5]), (Some(60), [60, 60, 120, 360, 300])];
        for (seconds, expected) in cases {
            let liveness = Liveness { interval: seconds.map(Duration::from_secs) };
            let intervals = [
                liveness.ping_interval(),
                liveness.ping_interval_with_replicas(),
                liveness.tunnel_ping_interval(),
                liveness.keepalive_interval(),
                liveness.min_resync_interval(),
            ];
            assert_eq!(intervals, expected.map(Duration::from_secs), "{seconds:?}");
        }
    }
}
