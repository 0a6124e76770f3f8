//! Times on which more than one process depends: the principal, its replicas, the agent and the CLI.
//!
//! A time belongs here if it is only right because of a time in another process. Where one follows from another, it is
//! written as an expression. Where one only has to be longer, an assertion says so. All other times stay in their modules.
//!
//! Agents and principals of different versions work together, so a new value must also suit the old values of the peer.

use std::time::Duration;

// Connecting and reconnecting

/// How long a client may take to open a connection to a principal, unless it sets another limit.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an agent waits for the response to a login, and for the response that begins the tunnel or a Tiphys principal's
/// event stream. It does not limit open streams, nor requests for pauses or manifests.
pub const AGENT_RPC_TIMEOUT: Duration = Duration::from_secs(30);

/// The longest delay between two attempts of an agent to connect. The principal's waits after its own start follow from it.
pub const AGENT_MAX_BACKOFF: Duration = Duration::from_secs(30);

/// The longest such delay after an attempt that has cost no principal any work, or that a standby has refused. The standby
/// relies on it to count the agents that have lost the active site.
pub const AGENT_SHORT_BACKOFF: Duration = Duration::from_secs(5);

/// The time that agents get to connect after a principal has started or has recovered from an outage of its own. An agent may
/// just have begun its longest backoff, and gets the same time again to connect and log in. Only then does the grace period of
/// its Applications begin, and does the registry record it as disconnected.
pub const FLEET_RECONNECT_TIME: Duration = AGENT_MAX_BACKOFF.saturating_mul(2);

/// How long the other principals refuse an agent that is to move to a chosen one, and so how long `tiphys agent move` waits.
/// Afterwards the agent is accepted everywhere, because the load balancer may always choose the same principal for it.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

const _: () = assert!(is_shorter(AGENT_SHORT_BACKOFF, AGENT_MAX_BACKOFF));
const _: () = assert!(is_shorter(AGENT_MAX_BACKOFF.saturating_add(CONNECT_TIMEOUT), FLEET_RECONNECT_TIME));

// Noticing that a peer is gone

/// The default of the agent's `--liveness-interval`, the time between two of its pings. Together with the ping's timeout and a
/// new connection, it replaces a lost connection within 15 seconds. It is no shorter, because each ping of each agent costs the
/// principal CPU time.
pub const AGENT_PING_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout of an agent's ping, after which it gives up the connection. It is the minimum: pings get more time after a slow
/// answer, or after a connection whose first ping got no answer.
pub const AGENT_PING_TIMEOUT: Duration = Duration::from_secs(7);

/// A peer that owes an acknowledgement, and has sent nothing for this long, is sent a heartbeat. Both sides do that. A healthy
/// cluster thus answers before its Applications become `Unknown`.
pub const HEARTBEAT_AFTER: Duration = Duration::from_secs(20);

/// The default of the principal's `--disconnect-grace-period`: how long a cluster may be unreachable before its Applications
/// become `Unknown`. An agent that needs its longest backoff once must be back by then.
pub const DISCONNECT_GRACE_PERIOD: Duration = Duration::from_secs(60);

const _: () = assert!(is_shorter(HEARTBEAT_AFTER, DISCONNECT_GRACE_PERIOD));
const _: () = assert!(is_shorter(AGENT_MAX_BACKOFF.saturating_add(CONNECT_TIMEOUT), DISCONNECT_GRACE_PERIOD));

// Failover to a standby

/// How long a standby counts a Tiphys agent's attempt to connect. The next attempt comes within this time, even if the active
/// site keeps the agent waiting, first for the connection and then for the login.
pub const STANDBY_ATTEMPT_LIFETIME: Duration =
    AGENT_SHORT_BACKOFF.saturating_add(CONNECT_TIMEOUT).saturating_add(AGENT_RPC_TIMEOUT);

/// The longest time that an agent is assumed to need to notice that the active site has failed, and to try the standby. It also
/// has to cover argocd-agent. A Tiphys agent with a long `--liveness-interval` can need more.
pub const FAILOVER_NOTICE_TIME: Duration = Duration::from_secs(150);

const _: () = assert!(is_shorter(
    AGENT_PING_INTERVAL.saturating_add(AGENT_PING_TIMEOUT).saturating_add(STANDBY_ATTEMPT_LIFETIME),
    FAILOVER_NOTICE_TIME,
));

// Access tokens

/// How long an access token is valid after a principal has issued it.
pub const ACCESS_TOKEN_LIFETIME: Duration = Duration::from_secs(5 * 60);

/// How long an agent uses an access token for new requests. The last minute is a margin for slow requests, and for replicas of
/// the principal whose clocks differ.
pub const ACCESS_TOKEN_REUSE_TIME: Duration = ACCESS_TOKEN_LIFETIME.saturating_sub(Duration::from_secs(60));

const _: () =
    assert!(is_shorter(ACCESS_TOKEN_REUSE_TIME.saturating_add(AGENT_RPC_TIMEOUT), ACCESS_TOKEN_LIFETIME));

// Pauses

/// The principal answers an agent's long poll for pauses after this time even if nothing has changed, because proxies close
/// silent connections.
pub const PAUSE_LONG_POLL: Duration = Duration::from_secs(240);

/// The timeout of an agent's request for pauses. It outlasts the long poll, so that only a lost connection reaches it.
pub const PAUSE_REQUEST_TIMEOUT: Duration = PAUSE_LONG_POLL.saturating_add(Duration::from_secs(60));

// The Redis proxy and the resource proxy

/// How long the principal waits for an agent to answer a request on the event stream, or to open a stream for it. The agent
/// drops a response that it could not send within this time, because nobody waits for it. argocd-agent's principal waits as long,
/// and its agent waits 5 s for the API server.
pub const AGENT_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// How often the principal renews its subscriptions to a cluster's Redis.
pub const REDIS_SUBSCRIPTION_RENEWAL: Duration = Duration::from_secs(60);

/// The agent ends the subscriptions of one of the principal's Redis client connections this long after that connection's last
/// renewal or new subscription. So several lost renewals do no harm.
pub const REDIS_SUBSCRIPTION_TTL: Duration = REDIS_SUBSCRIPTION_RENEWAL.saturating_mul(10);

// The CLI and the operator API

/// How long the CLI waits for a request that changes something, for a long answer, and for a GET that may be slow. The
/// principal's own waits are shorter, so that the user gets its answer and not a timeout.
pub const CLI_LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a principal waits for another one, which it has to ask in order to answer a request to the operator API.
pub const PEER_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a request for a rollout's diff waits for comparisons. Its client asks again for those that take longer.
pub const ROLLOUT_DIFF_WAIT: Duration = Duration::from_secs(5);

const _: () = assert!(is_shorter(PEER_REQUEST_TIMEOUT, CLI_LONG_TIMEOUT));
const _: () = assert!(is_shorter(ROLLOUT_DIFF_WAIT, CLI_LONG_TIMEOUT));

/// Compares two times, because `<` on `Duration` is not available in constants.
const fn is_shorter(time: Duration, other: Duration) -> bool {
    time.as_nanos() < other.as_nanos()
}
