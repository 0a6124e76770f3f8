//! An agent replaces a connection that worked at once, and a silent one soon, but does not flood a principal that closes each one.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use tiphys_agent::fleet::sessions::{Error, Link, Liveness, OpenStream, Ping};
use tiphys_model::Mode;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_net::transport;
use tiphys_sync::session::features::Features;
use tiphys_test::installation::{Agent, Builder, figure};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::harness::fleet::{Cluster, create_namespace};

const OBSERVED: Duration = Duration::from_secs(600);

/// The fate of each connection to a single principal.
#[derive(Clone, Copy)]
enum Fate {
    ClosedAfter(Duration),
    /// From then on, its packets vanish.
    ForgottenAfter(Duration),
    /// Nothing listens on the port.
    Refused,
}

struct Path {
    fate: Fate,
    attempts: Arc<Mutex<Vec<Instant>>>,
}

impl Link for Path {
    async fn open(&self, _: Mode, _: Features, _: ClusterClaims) -> Result<OpenStream, Error> {
        let opened = Instant::now();
        self.attempts.lock().push(opened);
        let (closed, forgotten) = match self.fate {
            Fate::ClosedAfter(time) => (time, OBSERVED),
            Fate::ForgottenAfter(time) => (OBSERVED, time),
            Fate::Refused => return Err(transport::Error::Refused { target: "principal".to_owned() }.into()),
        };
        let (outgoing, mut from_agent) = mpsc::channel(32);
        tokio::spawn(async move { while from_agent.recv().await.is_some() {} });
        let ping: Ping = Arc::new(move || {
            Box::pin(sleep(if opened.elapsed() < forgotten { Duration::ZERO } else { OBSERVED }))
        });
        Ok(OpenStream {
            incoming: futures::stream::once(sleep(closed)).filter_map(async |()| None).boxed(),
            outgoing,
            features: watch::channel(Some(Features::default())).1,
            agent: "edge".to_owned(),
            principal_namespace: "argocd".to_owned(),
            max_message_size: 1 << 20,
            ping: Some(ping),
        })
    }
}

/// The times between an agent's attempts to connect in ten minutes, and how many it has reported as stalled.
async fn observe(fate: Fate) -> (Vec<Duration>, usize) {
    observe_with(fate, Liveness::default()).await
}

async fn observe_with(fate: Fate, liveness: Liveness) -> (Vec<Duration>, usize) {
    let cluster = Cluster::embedded();
    create_namespace(&cluster.client(), "argocd").await;
    let attempts = Arc::default();
    let link = Path { fate, attempts: Arc::clone(&attempts) };
    let builder =
        Builder { resync_interval: Some(Duration::from_secs(2)), ..Builder::new("argocd").unwrap() };
    let mut config = builder.agent_config(Mode::Managed, cluster.client());
    config.liveness = liveness;
    let registry = config.registry.clone();
    let agent = Agent::start(config, link, CancellationToken::new());
    sleep(OBSERVED).await;
    agent.task.stop().await.unwrap();
    let gaps = attempts.lock().windows(2).map(|pair| pair[1] - pair[0]).collect();
    (gaps, figure(&registry, "tiphys_agent_connection_failures_total", &[("cause", "stalled")]) as usize)
}

#[tokio::test(start_paused = true)]
async fn closed_connection_is_replaced_at_once() {
    let (gaps, _) = observe(Fate::ClosedAfter(Duration::from_secs(3))).await;
    assert!(gaps.len() as u64 >= OBSERVED.as_secs() * 10 / 35, "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn immediately_closed_connection_is_retried_slowly() {
    let (gaps, _) = observe(Fate::ClosedAfter(Duration::ZERO)).await;
    assert!((20..=45).contains(&gaps.len()), "{gaps:?}");
    assert!(gaps.iter().all(|gap| gap.as_secs() <= 30), "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn absent_principal_is_tried_every_five_seconds() {
    let (gaps, _) = observe(Fate::Refused).await;
    assert!((120..300).contains(&gaps.len()) && gaps.iter().all(|gap| gap.as_secs() < 5), "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn forgotten_connection_is_replaced_within_13_seconds() {
    // Right after an answer, and between two calls.
    for lives in [60_100, 62_500, 64_900].map(Duration::from_millis) {
        let (gaps, stalled) = observe(Fate::ForgottenAfter(lives)).await;
        let in_time = lives..lives + Duration::from_secs(13);
        assert!(gaps.len() >= 8 && gaps.iter().all(|gap| in_time.contains(gap)), "{gaps:?}");
        assert_eq!(stalled, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn liveness_interval_decides_when_a_loss_is_noticed() {
    let liveness = Liveness { interval: Some(Duration::from_secs(60)) };
    let (gaps, _) = observe_with(Fate::ForgottenAfter(Duration::from_secs(70)), liveness).await;
    // The second call gets no answer within its seven seconds.
    let in_time = Duration::from_secs(127)..Duration::from_secs(129);
    assert!(gaps.len() >= 3 && gaps.iter().all(|gap| in_time.contains(gap)), "{gaps:?}");
}

#[tokio::test(start_paused = true)]
async fn stalled_connections_are_named_and_get_more_time() {
    let (gaps, stalled) = observe(Fate::ForgottenAfter(Duration::ZERO)).await;
    assert!(stalled >= gaps.len(), "{stalled} of {gaps:?}");
    let seconds: Vec<u64> = gaps.iter().map(Duration::as_secs).collect();
    assert_eq!(seconds[..6], [7, 14, 28, 56, 60, 60].map(|patience| 5 + patience));
}
