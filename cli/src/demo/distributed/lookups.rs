//! A stand-in for workloads that look up services of other clusters. It keeps some edges of the topology in use.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use super::http;

/// The pairs of clusters of which the first looks up a service of the second, and sends it messages. These are five of the twelve
/// possible edges; the principals prune the others 95 seconds after the agents have joined.
pub(super) const EDGES: [(&str, &str); 5] = [
    ("sales", "inventory"),
    ("sales", "fraud"),
    ("support", "sales"),
    ("support", "inventory"),
    ("fraud", "sales"),
];
/// How often each lookup is repeated. A lookup adds 0.1 to the weight of its edge, which loses only 0.05 in this time.
pub(super) const INTERVAL: Duration = Duration::from_secs(5);

/// Repeats the lookups of [`EDGES`] for ever. `catalogs` has the HTTP address of each cluster's catalog.
pub(super) async fn run(catalogs: BTreeMap<&str, SocketAddr>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        for (from, to) in EDGES {
            let Some(catalog) = catalogs.get(from) else { continue };
            // A lookup fails until the other cluster's exports have arrived.
            if let Err(error) = http::get(*catalog, &format!("/v1/health/service/web?dc={to}")).await {
                tracing::debug!(from, to, %error, "a lookup failed");
            }
        }
    }
}
