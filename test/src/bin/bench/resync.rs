//! Measures the traffic that two sides need to find out that they agree, or to find a single difference.
//!
//! A principal and an agent are connected with mTLS on loopback; their API servers are embedded. Messages and bytes are
//! counted between the agent and its connection, including acknowledgements. Prints one line per measurement.

use std::fmt::{Display, Formatter};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Args;
use futures::StreamExt as _;
use kube::api::{Api, Patch, PatchParams, PostParams};
use prost::Message as _;
use serde_json::json;
use tiphys_agent::fleet::sessions::{Error, Grpc, Link, OpenStream};
use tiphys_kube::kinds;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{Kind, Mode, Object};
use tiphys_sync::session::features::Features;
use tiphys_test::installation::{
    Agent, Builder, Cluster, Principal, create_namespace, figure, until_with_interval,
};
use tiphys_test::load::application::minimal;
use tiphys_test::program;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

const AGENT: &str = "edge";
const NAMESPACE: &str = "argocd";
/// Pause between two checks of a condition. It is short, because it adds to the measured times.
const LOOK: Duration = Duration::from_millis(1);

/// Measures the traffic and time of comparisons
#[derive(Args)]
pub(crate) struct Options {
    /// Number of Applications that are in sync when a side restarts
    #[arg(long, default_value_t = 1_100)]
    restart: usize,
    /// Number of Applications, one of which changes while both sides are stopped
    #[arg(long, default_value_t = 10_000)]
    change: usize,
    /// Seconds for which idle traffic is counted; 0 to skip this
    #[arg(long, default_value_t = 180)]
    idle: u64,
}

#[derive(Debug, Default)]
struct Traffic {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl Traffic {
    fn count(&self, message: &tiphys_proto::event_stream::Event) {
        self.messages.fetch_add(1, Ordering::Relaxed);
        self.bytes.fetch_add(message.encoded_len() as u64, Ordering::Relaxed);
    }

    fn take(&self) -> (u64, u64) {
        (self.messages.swap(0, Ordering::Relaxed), self.bytes.swap(0, Ordering::Relaxed))
    }
}

struct Counted {
    inner: Grpc,
    /// Port of the principal.
    port: Arc<AtomicU16>,
    traffic: Arc<Traffic>,
}

impl Link for Counted {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let mut link = self.inner.clone();
        link.dial.port = self.port.load(Ordering::Relaxed);
        let mut opened = link.open(mode, offer, claims).await?;
        let traffic = Arc::clone(&self.traffic);
        opened.incoming = opened
            .incoming
            .inspect(move |message| {
                if let Ok(event) = message {
                    traffic.count(event);
                }
            })
            .boxed();
        let (sender, mut said) = mpsc::channel(32);
        let on = std::mem::replace(&mut opened.outgoing, sender);
        let traffic = Arc::clone(&self.traffic);
        tokio::spawn(async move {
            while let Some(message) = said.recv().await {
                traffic.count(&message);
                if on.send(message).await.is_err() {
                    return;
                }
            }
        });
        Ok(opened)
    }
}

struct Pair {
    mode: Mode,
    control: Cluster,
    cluster: Cluster,
    builder: Builder,
    /// Port of the newest principal.
    port: Arc<AtomicU16>,
    /// There can be several principals.
    has_peers: bool,
    traffic: Arc<Traffic>,
}

impl Pair {
    async fn new(mode: Mode, applications: usize, has_peers: bool) -> Result<Self> {
        let pair = Self {
            mode,
            control: Cluster::embedded(),
            cluster: Cluster::embedded(),
            builder: Builder::new(NAMESPACE)?,
            port: Arc::default(),
            has_peers,
            traffic: Arc::default(),
        };
        create_namespace(&pair.control.client(), NAMESPACE).await?;
        create_namespace(&pair.control.client(), AGENT).await?;
        create_namespace(&pair.cluster.client(), NAMESPACE).await?;
        for n in 0..applications {
            let name = format!("app-{n}");
            pair.owned().create(&PostParams::default(), &minimal(&name)?).await?;
        }
        Ok(pair)
    }

    fn owned(&self) -> Api<Object> {
        match self.mode {
            Mode::Managed => kinds::api(&self.control.client(), Kind::Application, Some(AGENT)),
            Mode::Autonomous => kinds::api(&self.cluster.client(), Kind::Application, Some(NAMESPACE)),
        }
    }

    fn held(&self) -> Api<Object> {
        match self.mode {
            Mode::Managed => kinds::api(&self.cluster.client(), Kind::Application, Some(NAMESPACE)),
            Mode::Autonomous => kinds::api(&self.control.client(), Kind::Application, Some(AGENT)),
        }
    }

    async fn principal(&self) -> Result<Principal> {
        let mut config = self.builder.principal_config(self.control.client())?;
        if self.has_peers {
            config.servers.push(Builder::peers(self.control.client())?);
        }
        let principal = Principal::start(config, CancellationToken::new()).await?;
        self.port.store(principal.address.port(), Ordering::Relaxed);
        Ok(principal)
    }

    fn agent(&self) -> Result<Agent> {
        let inner = self.builder.link(self.builder.dial_options(AGENT, 0)?);
        let link = Counted { inner, port: Arc::clone(&self.port), traffic: Arc::clone(&self.traffic) };
        let config = self.builder.agent_config(self.mode, self.cluster.client());
        Ok(Agent::start(config, link, CancellationToken::new()))
    }

    /// Waits until both sides have compared their resources once more than `before`, and all outboxes are empty.
    async fn until_compared(&self, principal: &Principal, agent: &Agent, before: (f64, f64)) -> Result<()> {
        until_with_interval("the comparison", LOOK, async || {
            let now = rounds(principal, agent);
            // In autonomous mode, the cluster has no copies to compare.
            let compared = now.0 > before.0 && (self.mode == Mode::Autonomous || now.1 > before.1);
            compared
                && agent.handle.is_connected()
                && agent.handle.outbox() == 0
                && principal.handle.agents().iter().all(|agent| agent.outbox == 0)
        })
        .await
    }
}

/// Number of comparisons that each side has started.
fn rounds(principal: &Principal, agent: &Agent) -> (f64, f64) {
    (
        figure(&principal.figures, "tiphys_principal_resync_rounds_total", &[]),
        figure(&agent.figures, "tiphys_agent_resync_rounds_total", &[]),
    )
}

/// Starts a principal and an agent, and waits until all Applications are in sync.
async fn in_sync(mode: Mode, applications: usize, has_peers: bool) -> Result<(Pair, Principal, Agent)> {
    let pair = Pair::new(mode, applications, has_peers).await?;
    let principal = pair.principal().await?;
    let agent = pair.agent()?;
    let held = pair.held();
    until_with_interval("everything in sync", LOOK, async || {
        let list = held.list_metadata(&kube::api::ListParams::default()).await;
        list.is_ok_and(|list| list.items.len() == applications)
    })
    .await?;
    pair.until_compared(&principal, &agent, (0.0, 0.0)).await?;
    Ok((pair, principal, agent))
}

/// Occurs while everything is in sync.
#[derive(Clone, Copy, PartialEq)]
enum Event {
    PrincipalRestart,
    AgentRestart,
    /// The agent's principal ends while another one runs.
    Move,
}

impl Display for Event {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::PrincipalRestart => "restart of the principal",
            Self::AgentRestart => "restart of the agent",
            Self::Move => "move to another principal",
        })
    }
}

async fn measure_restarts(mode: Mode, applications: usize) -> Result<()> {
    for event in [Event::PrincipalRestart, Event::AgentRestart, Event::Move] {
        let (pair, mut principal, mut agent) = in_sync(mode, applications, event == Event::Move).await?;
        let mut before = rounds(&principal, &agent);
        match event {
            Event::PrincipalRestart => {
                principal.task.stop().await?;
                pair.traffic.take();
                principal = pair.principal().await?;
                before.0 = 0.0;
            }
            Event::AgentRestart => {
                agent.task.stop().await?;
                pair.traffic.take();
                agent = pair.agent()?;
                before.1 = 0.0;
            }
            Event::Move => {
                let next = pair.principal().await?;
                next.handle.ready().await;
                pair.traffic.take();
                principal.task.stop().await?;
                principal = next;
                before.0 = 0.0;
            }
        }
        until_with_interval("the stream", LOOK, async || agent.handle.is_connected()).await?;
        let began = Instant::now();
        pair.until_compared(&principal, &agent, before).await?;
        let took = began.elapsed();
        let (messages, bytes) = pair.traffic.take();
        println!(
            "{mode}: {event} with {applications} applications in sync: {messages} messages, {bytes} bytes, \
             both know after {} ms",
            took.as_millis()
        );
        agent.task.stop().await?;
        principal.task.stop().await?;
    }
    Ok(())
}

async fn measure_change(mode: Mode, applications: usize, idle: Duration) -> Result<()> {
    let (pair, principal, agent) = in_sync(mode, applications, false).await?;
    let held = pair.held();
    // Both sides are stopped during the change, so only a comparison can find it.
    agent.task.stop().await?;
    principal.task.stop().await?;
    let changed = format!("app-{}", applications / 2);
    let patch = json!({"spec": {"source": {"targetRevision": "v2"}}});
    let object = pair.owned().patch(&changed, &PatchParams::default(), &Patch::Merge(patch)).await?;
    let size = serde_json::to_string(&object)?.len();
    pair.traffic.take();
    let principal = pair.principal().await?;
    let agent = pair.agent()?;
    until_with_interval("the change", LOOK, async || {
        held.get(&changed).await.is_ok_and(|it| it.data["spec"]["source"]["targetRevision"] == "v2")
    })
    .await?;
    pair.until_compared(&principal, &agent, (0.0, 0.0)).await?;
    let (messages, bytes) = pair.traffic.take();
    println!(
        "{mode}: 1 of {applications} applications changed while both were away: {messages} messages, {bytes} bytes, \
         of which the object is {size}"
    );
    if !idle.is_zero() {
        tokio::time::sleep(idle).await;
        let (messages, bytes) = pair.traffic.take();
        println!(
            "{mode}: idle with {applications} applications: {messages} messages and {bytes} bytes in {} s, {:.1} bytes/s",
            idle.as_secs(),
            bytes as f64 / idle.as_secs_f64()
        );
    }
    agent.task.stop().await?;
    principal.task.stop().await
}

pub(crate) fn main(options: Options) -> ExitCode {
    program::run_with_two(options, measure)
}

async fn measure(options: Options) -> Result<()> {
    for mode in [Mode::Managed, Mode::Autonomous] {
        measure_restarts(mode, options.restart).await.with_context(|| format!("{mode}: restarts"))?;
        measure_change(mode, options.change, Duration::from_secs(options.idle))
            .await
            .with_context(|| format!("{mode}: change"))?;
    }
    Ok(())
}
