//! The ConfigMap with revoked client certificates.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use prometheus::Registry;
use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register};
use tiphys_core::process::options::Problem;
use tiphys_core::process::retry::retry;
use tiphys_core::process::tasks;
use tiphys_core::security::auth_rule::AuthRule;
use tiphys_core::security::blocklist::{Blocklist, Entries, Revoked};
use tiphys_kube::client;
use tiphys_kube::reflector::Reflector;
use tokio_util::sync::CancellationToken;

/// The name of the blocklist's ConfigMap, which is the same as in argocd-agent. Each key names a [`Revoked`]
/// certificate or agent, and its value may give a reason. argocd-agent reads only the keys that are fingerprints, and
/// ignores the others.
pub const NAME: &str = "argocd-agent-tls-blocklist";
/// How long the first read of the blocklist is retried before the principal refuses to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);

metrics_table! {
    struct BlocklistMetrics {
        /// Number of client certificates and agents on the blocklist
        blocked: IntGauge = "tiphys_principal_blocked_certificates",
        /// Number of open connections that ended because their certificate was put on the blocklist
        closed_connections: IntCounter = "tiphys_principal_revoked_connections_total",
    }
}

impl BlocklistMetrics {
    /// Replaces the blocklist with the entries in the ConfigMap's `data`, closes the connections that it now blocks,
    /// and updates the metrics.
    fn apply(&self, blocklist: &Blocklist, data: BTreeMap<String, String>) {
        let mut blocked = Entries::new();
        for (key, reason) in data {
            match Revoked::parse(&key) {
                Some(revoked) => {
                    blocked.insert(revoked, reason);
                }
                None => tracing::warn!(
                    config_map = NAME,
                    key,
                    "entry ignored: a key is the SHA-256 of a certificate, 64 hexadecimal digits, or AGENT.removed, or AGENT.TIME"
                ),
            }
        }
        let cut = blocklist.replace(blocked);
        self.blocked.set(i64::try_from(blocklist.len()).unwrap_or(i64::MAX));
        self.closed_connections.inc_by(u64::try_from(cut).unwrap_or(u64::MAX));
        tracing::info!(entries = blocklist.len(), connections_cut = cut, "blocklist read");
    }
}

/// Registers the blocklist's metrics, for the reference page.
pub(crate) fn describe(registry: &impl Register) -> Result<(), Error> {
    BlocklistMetrics::register(registry).map(drop)
}

/// Reads the blocklist and watches it until `cancel`. Its certificates are refused as soon as this returns. While the
/// API server is unavailable, the last known blocklist is used. `rule` is `--auth`, which names the agent of a certificate.
///
/// # Errors
/// The blocklist cannot be read. No agent may connect without it. A missing ConfigMap is no error, but an empty blocklist.
pub async fn follow(
    client: Client,
    namespace: &str,
    rule: AuthRule,
    registry: &Registry,
    cancel: &CancellationToken,
) -> Result<Blocklist, Problem> {
    let metrics = BlocklistMetrics::register(registry).map_err(|error| {
        Problem::new(error.to_string(), "give every principal of a process a registry of its own")
    })?;
    let api: Api<ConfigMap> = Api::namespaced(client, namespace);
    let first = retry(START_TIMEOUT, client::is_transient, || api.get_opt(NAME)).await.map_err(|error| {
        let remedy = match &error {
            kube::Error::Api(status) if status.code == 401 => {
                client::CHECK_CREDENTIALS
            }
            error if client::is_forbidden(error) => {
                "allow this process to get, list and watch ConfigMaps there; the blocklist itself may be missing"
            }
            _ => "check that the cluster runs, and the address in --kubeconfig",
        };
        Problem::new(format!("cannot read ConfigMap {namespace}/{NAME}: {}", client::api_message(&error)), remedy)
    })?;
    let blocklist = Blocklist::new(rule);
    metrics.apply(&blocklist, first.and_then(|map| map.data).unwrap_or_default());
    let followed = watch(api, blocklist.clone(), metrics);
    tasks::spawn(cancel.clone().run_until_cancelled_owned(followed));
    Ok(blocklist)
}

async fn watch(api: Api<ConfigMap>, blocklist: Blocklist, metrics: BlocklistMetrics) {
    let mut states = Reflector::one(api, NAME).warning("using the last known blocklist");
    loop {
        if let Ok(map) = states.next_state().await {
            metrics.apply(&blocklist, map.and_then(|map| map.data).unwrap_or_default());
        }
    }
}
