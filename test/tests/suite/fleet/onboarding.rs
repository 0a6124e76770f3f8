//! Certificates and keys are replaced, revoked, issued and renewed while both sides run. Both are configured with
//! command line options, and read their credentials from Secrets.

use std::ops::Deref;

use prometheus::Registry;
use tiphys_core::process::metrics;
use tiphys_core::security::tls::TlsCredentials;
use tiphys_test::installation::{Edge, Installation, ServedCluster, Servers, reloads, secrets};

use crate::harness::fleet::Fleet;

mod admission;
mod candidates;
mod declared;
mod joining;
mod revocation;
mod rotation;
mod years;

pub(crate) const NAMESPACE: &str = "argocd";

pub(crate) struct Stage(Installation);

impl Deref for Stage {
    type Target = Installation;

    fn deref(&self) -> &Installation {
        &self.0
    }
}

pub(crate) async fn put(cluster: &ServedCluster, name: &str, data: &[(&str, &[u8])]) {
    secrets::put(&cluster.client(), name, data).await.unwrap();
}

pub(super) async fn put_pair(cluster: &ServedCluster, name: &str, material: &TlsCredentials) {
    secrets::put_pair(&cluster.client(), name, material).await.unwrap();
}

/// Sums a metric over all samples whose labels contain `labels`.
pub(crate) fn figure(figures: &Registry, name: &str, labels: &str) -> f64 {
    let text = metrics::render(figures).unwrap();
    let samples = text.lines().filter(|line| {
        line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])) && line.contains(labels)
    });
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()).sum()
}

impl Stage {
    pub(crate) async fn start(extra: &[&str]) -> Self {
        Self::start_with(extra, |_| {}).await
    }

    /// Like `start`, for settings without a command line option.
    pub(crate) async fn start_with(
        extra: &[&str],
        adjust: impl FnOnce(&mut tiphys_principal::Config),
    ) -> Self {
        tiphys_test::program::log_for_tests();
        Self(Installation::start_with(Servers::Embedded, extra, adjust).await.unwrap())
    }

    /// A cluster for an agent, without credentials.
    pub(crate) async fn cluster(&self, name: &str) -> ServedCluster {
        self.0.control.new_cluster(name).await.unwrap()
    }

    /// A cluster with a client certificate for its agent.
    pub(crate) async fn known_cluster(&self, name: &str, material: &TlsCredentials) -> ServedCluster {
        let cluster = self.cluster(name).await;
        self.control.store_for_agent(&cluster.client(), material).await.unwrap();
        cluster
    }

    pub(crate) async fn agent(&self, cluster: ServedCluster) -> Edge {
        let edge = self.0.control.agent(cluster, &[]).await.unwrap();
        Fleet::until("the connection", async || edge.handle.is_connected().then_some(())).await;
        edge
    }

    /// Waits until certificates or keys of this kind have been reloaded `times` times.
    pub(super) async fn until_reloaded(figures: &Registry, kind: &str, times: f64) {
        Fleet::until(&format!("{times} new certificates or keys for {kind}"), async || {
            (reloads(figures, kind) >= times).then_some(())
        })
        .await;
    }

    pub(crate) async fn end(self) {
        self.0.end(Vec::new()).await.unwrap();
    }
}
