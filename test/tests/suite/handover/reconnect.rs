//! An agent replaces a connection that worked at once, but does not flood a principal that closes each one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use tiphys_agent::connection::{Error, Link, OpenStream};
use tiphys_shared::model::Mode;
use tiphys_shared::model::cluster_claims::ClusterClaims;
use tiphys_shared::session::features::Features;
use tiphys_test::installation::{Agent, Builder};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::super::fleet::{Cluster, create_namespace};

const OBSERVED: Duration = Duration::from_secs(600);

/// A principal that accepts every connection and closes it after some time.
struct ClosingLink {
    closes_after: Duration,
    connections: Arc<AtomicU64>,
}

impl Link for ClosingLink {
    async fn open(&self, _: Mode, _: Features, _: ClusterClaims) -> Result<OpenStream, Error> {
        self.connections.fetch_add(1, Ordering::Relaxed);
        let (outgoing, mut from_agent) = mpsc::channel(32);
        let closed = tokio::time::sleep(self.closes_after);
        tokio::spawn(async move { while from_agent.recv().await.is_some() {} });
        Ok(OpenStream {
            incoming: futures::stream::once(closed).filter_map(async |()| None).boxed(),
            outgoing,
            features: watch::channel(Some(Features::default())).1,
            agent: "edge".to_owned(),
            principal_namespace: "argocd".to_owned(),
            max_message_size: 1 << 20,
            ping: None,
        })
    }
}

/// Number of connections that an agent opens in ten minutes.
async fn connections(closes_after: Duration) -> u64 {
    let cluster = Cluster::embedded();
    create_namespace(&cluster.client(), "argocd").await;
    let connections = Arc::default();
    let link = ClosingLink { closes_after, connections: Arc::clone(&connections) };
    let builder =
        Builder { resync_interval: Some(Duration::from_secs(2)), ..Builder::new("argocd").unwrap() };
    let agent =
        Agent::start(builder.agent_config(Mode::Managed, cluster.client()), link, CancellationToken::new());
    tokio::time::sleep(OBSERVED).await;
    agent.task.stop().await.unwrap();
    connections.load(Ordering::Relaxed)
}

#[tokio::test(start_paused = true)]
async fn closed_connection_is_replaced_at_once() {
    let lives = Duration::from_secs(3);
    let connections = connections(lives).await;
    assert!(connections >= OBSERVED.as_secs() * 10 / 35, "{connections} connections");
}

#[tokio::test(start_paused = true)]
async fn immediately_closed_connection_is_retried_slowly() {
    let connections = connections(Duration::ZERO).await;
    assert!((10..=30).contains(&connections), "{connections} connections");
}
