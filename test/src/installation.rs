//! The one place where tests and tools build a fleet in their process: API servers ([`Cluster`]), a CA with the
//! configurations that trust it ([`Builder`]), and the running sides ([`Principal`], [`Agent`]).
//!
//! [`Installation`] sets these up like a deployment: configured by options, with certificates and keys in Secrets, and
//! API servers on loopback. It restarts nothing: a side that ends before [`Installation::end`] is an error.

mod builder;
mod cluster;
mod control_plane;
pub mod realm;
pub mod secrets;
mod servers;
mod sides;
pub mod stream;

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use prometheus::Registry;
use tiphys_core::process::clock;
use tiphys_core::security::pki::Ca;
use tiphys_core::security::tls::TlsCredentials;
use tokio::time::Instant;

pub use self::builder::{ANY_PORT, Builder};
pub use self::cluster::{Cluster, create_namespace, resources, with_definitions};
pub use self::control_plane::{ControlPlane, Edge};
pub use self::servers::{ServedCluster, Servers};
pub use self::sides::{Agent, Principal, Task};

/// Lifetime of certificates that must not expire during a test.
pub const DAY: Duration = Duration::from_secs(24 * 3600);
/// Time limit of each wait.
pub const TIMEOUT: Duration = Duration::from_secs(120);
/// Pause between two checks of a condition.
const LOOK: Duration = Duration::from_millis(20);

/// Options of every principal that these programs start.
pub const PRINCIPAL_OPTIONS: [&str; 7] = [
    "--listen-host=127.0.0.1",
    "--listen-port=0",
    "--resource-proxy-listen-port=0",
    "--redis-server-address=none",
    "--allowed-namespaces=*",
    // These programs delete more than people do.
    "--deletion-limit=0",
    "--auth=mtls:subject:CN=([^,]+)",
];

/// A control plane with a principal, and the clusters of its agents.
pub struct Installation {
    pub control: ControlPlane,
    /// Address of the resource proxy.
    pub proxy: SocketAddr,
    pub principal: Principal,
}

impl Installation {
    /// Starts a control plane with a principal that gets these additional options. All API servers are embedded.
    pub async fn start(extra: &[&str]) -> anyhow::Result<Self> {
        Self::start_with(Servers::Embedded, extra, |_| {}).await
    }

    /// Like [`Installation::start`], with other API servers and with changes to the configuration that no option
    /// allows.
    pub async fn start_with(
        servers: Servers,
        extra: &[&str],
        adjust: impl FnOnce(&mut tiphys_principal::Config),
    ) -> anyhow::Result<Self> {
        let mut control = ControlPlane::start(servers).await?;
        let cluster = control.options();
        let line = [&cluster.each_ref().map(String::as_str)[..], &PRINCIPAL_OPTIONS, extra].concat();
        let mut config = Principal::configure(&line, control.stop()).await?;
        adjust(&mut config);
        let principal = Principal::start(config, control.stop().clone()).await?;
        control.address = principal.address;
        principal.handle.ready().await;
        Ok(Self { control, proxy: principal.proxy.context("there is no resource proxy")?, principal })
    }

    /// Fails if the principal or an agent has ended.
    pub fn check_alive(&self, edges: &[Edge]) -> anyhow::Result<()> {
        ensure!(!self.principal.task.has_ended(), "the principal has ended");
        edges.iter().try_for_each(Edge::check_alive)
    }

    /// Waits until all agents are connected and all outboxes are empty.
    pub async fn until_quiet(&self, edges: &[Edge]) -> anyhow::Result<()> {
        until("quiet", async || {
            let told = self.principal.handle.agents().iter().all(|agent| agent.outbox == 0);
            told && edges.iter().all(|edge| edge.handle.is_connected() && edge.handle.outbox() == 0)
        })
        .await
    }

    /// Stops everything. Fails if the principal or an agent ended before, or ends with an error.
    pub async fn end(self, edges: Vec<Edge>) -> anyhow::Result<()> {
        ensure!(!self.principal.task.has_ended(), "the principal has ended");
        // This stops the principal, too.
        self.control.end(edges).await?;
        self.principal.task.join().await
    }
}

pub fn server_certificate(ca: &Ca) -> anyhow::Result<TlsCredentials> {
    Ok(ca.issue_server(&["localhost", "127.0.0.1"], clock::now(), DAY)?)
}

/// Client certificate with less than a tenth of its lifetime left, so that the agent reconnects as soon as it gets a
/// new one. Certificates of a higher `turn` expire later.
pub fn old_certificate(ca: &Ca, name: &str, turn: u32) -> anyhow::Result<TlsCredentials> {
    let left = DAY / 2 + turn * Duration::from_secs(60);
    Ok(ca.issue_client::<&str>(name, &[], clock::now() - 10 * DAY, 10 * DAY + left)?)
}

/// Sum of a metric over all samples with these labels.
pub fn figure(figures: &Registry, name: &str, labels: &[(&str, &str)]) -> f64 {
    let families = figures.gather();
    let samples = families.iter().filter(|family| family.name() == name).flat_map(|it| it.get_metric());
    samples
        .filter(|sample| {
            let has = |(name, value): &(&str, &str)| {
                sample.get_label().iter().any(|label| label.name() == *name && label.value() == *value)
            };
            labels.iter().all(has)
        })
        .map(|sample| sample.get_counter().get_value() + sample.get_gauge().get_value())
        .sum()
}

/// Number of times that certificates or keys of this kind were replaced.
pub fn reloads(figures: &Registry, kind: &str) -> f64 {
    figure(figures, "tiphys_certificate_reloads_total", &[("kind", kind), ("outcome", "replaced")])
}

/// Waits until `is_so` returns true. After two minutes it fails with an error that names `what`.
pub async fn until(what: &str, is_so: impl AsyncFnMut() -> bool) -> anyhow::Result<()> {
    until_with_interval(what, LOOK, is_so).await
}

/// Like [`until`], but pauses for `interval` between two checks.
pub async fn until_with_interval(
    what: &str,
    interval: Duration,
    mut is_so: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    while !is_so().await {
        ensure!(Instant::now() < deadline, "it never came: {what}");
        tokio::time::sleep(interval).await;
    }
    Ok(())
}
