//! A principal freezes with events of an agent in its socket. The agent connects to another principal, and then the
//! first one handles the old events.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::StreamExt as _;
use kube::api::PostParams;
use kube::core::DynamicObject;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::event::Payload;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{Event, EventId, Mode};
use tiphys_sync::session::codec;
use tiphys_sync::session::features::Features;
use tiphys_test::installation::Agent;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{Places, until_at};
use crate::harness::fleet::{Cluster, Fleet, application, delete, merge, revision};

const LATE: &str = "Progressing";
const NEWEST: &str = "Healthy";

/// State of a connection whose principal end outlives the agent.
#[derive(Default)]
struct Connection {
    /// From then on, the principal receives nothing.
    frozen: CancellationToken,
    thawed: CancellationToken,
    /// Events that wait in the principal's socket.
    held: Mutex<Vec<Event>>,
    acknowledged: Mutex<BTreeSet<EventId>>,
}

impl Connection {
    /// Waits until events with this health have been sent for all these Applications.
    async fn until_held(&self, names: &[String], health: &str) {
        let is_about = |event: &Event, name: &String| match &event.payload {
            Payload::Object(object) => object.name() == name && health_of(&json!(object)) == health,
            _ => false,
        };
        Fleet::until("events in the socket", async || {
            let held = self.held.lock();
            names.iter().all(|name| held.iter().any(|event| is_about(event, name))).then_some(())
        })
        .await;
    }

    /// Delivers the held events, and waits until the principal has handled those about resources.
    async fn thaw(&self) {
        self.thawed.cancel();
        Fleet::until("acknowledgements of the late events", async || {
            let (held, acknowledged) = (self.held.lock(), self.acknowledged.lock());
            let mut late = held.iter().filter(|event| matches!(event.payload, Payload::Object(_)));
            late.all(|event| acknowledged.contains(&event.id)).then_some(())
        })
        .await;
    }
}

struct FreezableLink {
    inner: Grpc,
    connection: Arc<Connection>,
}

impl Link for FreezableLink {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let mut opened = self.inner.open(mode, offer, claims).await?;
        let (outgoing, mut from_agent) = mpsc::channel(32);
        let to_principal = std::mem::replace(&mut opened.outgoing, outgoing);
        let (to_agent, mut incoming) = mpsc::unbounded_channel();
        let incoming = futures::stream::poll_fn(move |context| incoming.poll_recv(context)).boxed();
        let mut from_principal = std::mem::replace(&mut opened.incoming, incoming);
        let connection = Arc::clone(&self.connection);
        tokio::spawn(async move {
            while let Some(message) = from_principal.next().await {
                if let Ok(event) = codec::decode(message.clone().unwrap())
                    && event.is_ack()
                {
                    connection.acknowledged.lock().insert(event.id);
                }
                // Fails once the agent has left.
                _ = to_agent.send(message);
            }
        });
        let connection = Arc::clone(&self.connection);
        tokio::spawn(async move {
            let mut late = Vec::new();
            while let Some(message) = from_agent.recv().await {
                if connection.frozen.is_cancelled() {
                    connection.held.lock().push(codec::decode(message.clone()).unwrap());
                    late.push(message);
                } else {
                    to_principal.send(message).await.unwrap();
                }
            }
            connection.thawed.cancelled().await;
            for message in late {
                to_principal.send(message).await.unwrap();
            }
            // The principal does not learn that the agent has left.
            std::future::pending::<()>().await;
        });
        Ok(opened)
    }
}

/// An agent whose connection can freeze.
struct FreezableAgent {
    connection: Arc<Connection>,
    agent: Agent,
}

impl FreezableAgent {
    /// Replaces an agent of the fleet.
    fn start(fleet: &mut Fleet, name: &str, mode: Mode) -> Self {
        fleet.kill_agent(name);
        let connection = Arc::new(Connection::default());
        let link = FreezableLink { inner: fleet.link(fleet.dial(name)), connection: Arc::clone(&connection) };
        let config = fleet.agent_config(mode, fleet.cluster(name).client());
        Self { connection, agent: Agent::start(config, link, CancellationToken::new()) }
    }

    async fn stop(self) -> Arc<Connection> {
        self.agent.task.stop().await.unwrap();
        self.connection
    }
}

fn health_of(application: &Value) -> &str {
    application["status"]["health"]["status"].as_str().unwrap_or_default()
}

fn with_health(health: &str) -> Value {
    json!({"status": {"health": {"status": health}}})
}

/// The same, and a spec that names it, too.
fn with_spec(health: &str) -> Value {
    json!({"spec": {"source": {"targetRevision": health}}, "status": {"health": {"status": health}}})
}

async fn set(places: &Places, names: &[String], state: Value) {
    for name in names {
        merge(&places.cluster, name, state.clone()).await;
    }
}

async fn until_shown(places: &Places, names: &[String], state: Value) {
    let is_so = |app: &DynamicObject| {
        health_of(&app.data) == health_of(&state)
            && state["spec"]["source"]["targetRevision"].as_str().is_none_or(|wanted| revision(app) == wanted)
    };
    for name in names {
        Fleet::until_is(&places.control, name, health_of(&state), is_so).await;
    }
}

/// One agent in a fleet that compares only at connect, so that no periodic comparison repairs anything.
async fn fleet_with(agent: &str, autonomous: &[&str]) -> Fleet {
    let clusters = [(agent.to_owned(), Cluster::embedded())].into();
    let mut fleet = Fleet::prepare(Cluster::embedded(), clusters, autonomous, 16 << 20).await;
    fleet.resync_interval = None;
    fleet.start_all().await;
    fleet
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_statuses_of_frozen_principal_are_corrected() {
    let mut fleet = fleet_with("edge", &[]).await;
    let places = Places::of(&fleet, "edge");
    let agent = FreezableAgent::start(&mut fleet, "edge", Mode::Managed);
    let names: Vec<String> = (0..5).map(|n| format!("app-{n}")).collect();
    for name in &names {
        fleet.create("edge", name).await;
        until_at(&places.cluster, name, "main").await;
    }
    set(&places, &names, with_health("Missing")).await;
    until_shown(&places, &names, with_health("Missing")).await;

    agent.connection.frozen.cancel();
    set(&places, &names, with_health(LATE)).await;
    agent.connection.until_held(&names, LATE).await;
    let old = fleet.start_next_principal().await;
    let connection = agent.stop().await;
    fleet.start_agent("edge");
    set(&places, &names, with_health(NEWEST)).await;
    until_shown(&places, &names, with_health(NEWEST)).await;

    connection.thaw().await;
    until_shown(&places, &names, with_health(NEWEST)).await;
    drop(old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_copies_of_frozen_principal_are_corrected() {
    let mut fleet = fleet_with("own", &["own"]).await;
    let places = Places::of(&fleet, "own");
    let agent = FreezableAgent::start(&mut fleet, "own", Mode::Autonomous);
    let names: Vec<String> = (0..5).map(|n| format!("app-{n}")).collect();
    for name in &names {
        places.cluster.create(&PostParams::default(), &application(name, "main")).await.unwrap();
        until_at(&places.control, name, "main").await;
    }

    agent.connection.frozen.cancel();
    set(&places, &names, with_spec(LATE)).await;
    agent.connection.until_held(&names, LATE).await;
    let old = fleet.start_next_principal().await;
    let connection = agent.stop().await;
    fleet.start_agent("own");
    let (deleted, kept) = names.split_first().unwrap();
    delete(&places.cluster, deleted).await;
    set(&places, kept, with_spec(NEWEST)).await;
    until_shown(&places, kept, with_spec(NEWEST)).await;
    Fleet::until_gone(&places.control, deleted).await;

    connection.thaw().await;
    until_shown(&places, kept, with_spec(NEWEST)).await;
    Fleet::until_gone(&places.control, deleted).await;
    // The old principal still regards the agent as connected.
    places.check_peace("frozen").await;
    until_shown(&places, kept, with_spec(NEWEST)).await;
    drop(old);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn principal_sends_no_request_for_its_own_writes() {
    let fleet = fleet_with("edge", &[]).await;
    let places = Places::of(&fleet, "edge");
    let names = ["app".to_owned()];
    fleet.create("edge", "app").await;
    until_at(&places.cluster, "app", "main").await;
    set(&places, &names, with_health("Missing")).await;
    until_shown(&places, &names, with_health("Missing")).await;
    fleet.until_quiet().await;
    let received = || fleet.figure("principal_events_received");
    let before = received();
    for n in 1..=100 {
        let state = with_health(&format!("state {n}"));
        set(&places, &names, state.clone()).await;
        until_shown(&places, &names, state).await;
        fleet.until_quiet().await;
        assert_eq!(received(), before + n);
    }
}
