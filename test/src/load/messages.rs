//! Measures messages between clusters. The two principals are processes; agents, workloads and sinks are in this one.

pub mod workload;

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use self::workload::{Behaviour, Tally, Workload};
use crate::brokers::Nats;
use crate::chaos::proxy::{Climate, Order, Proxy};
use crate::installation::{ControlPlane, Servers, figure};
use crate::load::changes::Changes;
use crate::load::latency::{Latencies, Summary, round, show};
use crate::load::principals::process::Principal;
use crate::load::procfs::{self, Cost};

/// The delay between two messages whose latency is measured.
const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const CHANGES_PER_SECOND: f64 = 50.0;

pub struct Plan {
    pub tiphys: PathBuf,
    /// The number of senders in the measurement of throughput, each with a receiver of its own.
    pub pairs: usize,
    /// The duration of each measurement.
    pub duration: Duration,
    pub seed: u64,
}

#[derive(Serialize)]
pub struct Report {
    /// The times from a workload's request until the other cluster's sink has the message.
    pub one_principal: Option<Summary>,
    pub two_principals: Option<Summary>,
    pub through_nats: Option<Summary>,
    pub throughput: Throughput,
    pub flood: Flood,
    /// The result of a broken link, a slow sink and a move of both agents, one after the other.
    pub faults: Tally,
}

#[derive(Serialize)]
pub struct Throughput {
    pub per_second: f64,
    pub principal: Cost,
    /// The cost of agents, workloads and sinks together.
    pub rest: Cost,
    pub is_complete: bool,
}

#[derive(Serialize)]
pub struct Flood {
    /// The latency of changes to Applications at two clusters, while they exchange no messages.
    pub specs_before: Option<Summary>,
    /// The same at the flooding cluster and its receiver.
    pub specs: Option<Summary>,
    /// The latency of another sender's messages to the flooded sink.
    pub other_sender: Option<Summary>,
    pub largest_queue_mb: f64,
    pub principal: Cost,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { one_principal, two_principals, through_nats, throughput, flood, faults } = self;
        writeln!(f, "one principal:           {}", show(one_principal.as_ref()))?;
        writeln!(f, "two principals:          {}", show(two_principals.as_ref()))?;
        writeln!(f, "through NATS:            {}", show(through_nats.as_ref()))?;
        writeln!(f, "throughput:              {:.0} messages of 1 kB a second", throughput.per_second)?;
        writeln!(f, "  principal:             {}", throughput.principal)?;
        writeln!(f, "  agents and workloads:  {}", throughput.rest)?;
        writeln!(f, "specs without a flood:   {}", show(flood.specs_before.as_ref()))?;
        writeln!(f, "specs during a flood:    {}", show(flood.specs.as_ref()))?;
        writeln!(f, "  another sender:        {}", show(flood.other_sender.as_ref()))?;
        writeln!(f, "  the flooder's queue:   at most {:.1} MB", flood.largest_queue_mb)?;
        writeln!(f, "  principal:             {}", flood.principal)?;
        let Tally { lost, reordered, duplicates } = faults;
        write!(f, "broken link, slow sink, move: {lost} lost, {reordered} reordered, {duplicates} duplicates")
    }
}

impl Report {
    pub fn is_good(&self) -> bool {
        self.throughput.is_complete && self.faults.is_good()
    }
}

struct Pair {
    sender: Workload,
    receiver: Workload,
}

impl Pair {
    /// Starts two agents with these additional options, which connect to `addresses`, the sender to the first.
    async fn start(
        control: &mut ControlPlane,
        name: &str,
        addresses: [SocketAddr; 2],
        extra: &[&str],
    ) -> anyhow::Result<Self> {
        control.address = addresses[0];
        let sender = Workload::start(control, &format!("{name}-sender"), extra).await?;
        control.address = addresses[1];
        let receiver = Workload::start(control, &format!("{name}-receiver"), extra).await?;
        sender.until_reaches(&receiver).await?;
        Ok(Self { sender, receiver })
    }

    /// Sends one message after the other until `end`, with `interval` between them, and then waits for the last.
    async fn stream(&self, end: Instant, interval: Duration) -> anyhow::Result<Streamed> {
        let mut sent = 0;
        while Instant::now() < end {
            sent += 1;
            self.sender.send(self.receiver.name(), sent).await?;
            if !interval.is_zero() {
                sleep(interval).await;
            }
        }
        self.receiver.sink.until_received(self.sender.name(), sent).await?;
        Ok(Streamed { sent, tally: Tally::of(sent, &self.receiver.sink.take(self.sender.name())) })
    }

    fn change_specs(&self, control: &ControlPlane, seed: u64) -> anyhow::Result<Changes> {
        let realms = vec![control.realm(&self.sender.edge), control.realm(&self.receiver.edge)];
        Changes::begin(realms, CHANGES_PER_SECOND, seed)
    }
}

struct Streamed {
    sent: u64,
    tally: Tally,
}

pub async fn run(plan: &Plan) -> anyhow::Result<Report> {
    let nats = Nats::start("").await?;
    let mut control = ControlPlane::start(Servers::Embedded).await?;
    let bus = format!("--bus={}", nats.url());
    let rules = "--message-rules=* -> *";
    let first = Principal::start("first", &plan.tiphys, &control, &[rules, &bus]).await?;
    let second = Principal::start("second", &plan.tiphys, &control, &[rules]).await?;
    let pid = first.process.id().context("the principal has ended")?;

    let direct = Pair::start(&mut control, "direct", [first.address; 2], &[]).await?;
    let one_principal = latency(&direct.sender, &direct.receiver, plan.duration).await?;
    let across = Pair::start(&mut control, "across", [first.address, second.address], &[]).await?;
    let two_principals = latency(&across.sender, &across.receiver, plan.duration).await?;
    let on_bus = Pair::start(&mut control, "bus", [first.address; 2], &[&bus]).await?;
    let through_nats = latency(&on_bus.sender, &on_bus.receiver, plan.duration).await?;

    let flooding = Pair::start(&mut control, "flood", [first.address; 2], &[]).await?;
    let flood = flood(plan, &control, &direct, &flooding, pid).await?;

    let mut pairs = Vec::new();
    for number in 0..plan.pairs {
        pairs.push(Pair::start(&mut control, &format!("pair-{number}"), [first.address; 2], &[]).await?);
    }
    let throughput = throughput(&pairs, plan.duration, pid).await?;

    let link = Proxy::open(Some(first.address), Climate::Mild, fastrand::Rng::with_seed(plan.seed)).await?;
    let troubled = Pair::start(&mut control, "faults", [link.address(); 2], &[]).await?;
    let faults = faults(&troubled, &link, [first.address, second.address], plan.duration).await?;

    pairs.extend([direct, across, on_bus, flooding, troubled]);
    control.end(pairs.into_iter().flat_map(|pair| [pair.sender.edge, pair.receiver.edge]).collect()).await?;
    Ok(Report { one_principal, two_principals, through_nats, throughput, flood, faults })
}

/// Sends single messages for `duration`, each after the last one has arrived.
async fn latency(
    sender: &Workload,
    receiver: &Workload,
    duration: Duration,
) -> anyhow::Result<Option<Summary>> {
    let end = Instant::now() + duration;
    let mut latencies = Latencies::new()?;
    let mut number = 0;
    while Instant::now() < end {
        number += 1;
        let began = Instant::now();
        sender.send(receiver.name(), number).await?;
        receiver.sink.until_received(sender.name(), number).await?;
        latencies.record(began.elapsed());
        sleep(PROBE_INTERVAL).await;
    }
    Ok(latencies.summary())
}

async fn throughput(pairs: &[Pair], duration: Duration, principal: u32) -> anyhow::Result<Throughput> {
    let principal_before = procfs::sample(principal)?;
    let rest_before = procfs::sample_self()?;
    let began = Instant::now();
    let streams =
        try_join_all(pairs.iter().map(|pair| pair.stream(began + duration, Duration::ZERO))).await?;
    let elapsed = began.elapsed();
    let sent: u64 = streams.iter().map(|streamed| streamed.sent).sum();
    Ok(Throughput {
        per_second: round(sent as f64 / elapsed.as_secs_f64()),
        principal: Cost::between(&principal_before, &procfs::sample(principal)?, elapsed),
        rest: Cost::between(&rest_before, &procfs::sample_self()?, elapsed),
        is_complete: streams.iter().all(|streamed| streamed.tally.is_good()),
    })
}

/// Changes specs at the `quiet` pair, and then at the `flooding` one while its sender sends as fast as it can.
async fn flood(
    plan: &Plan,
    control: &ControlPlane,
    quiet: &Pair,
    flooding: &Pair,
    principal: u32,
) -> anyhow::Result<Flood> {
    let changes = quiet.change_specs(control, plan.seed)?;
    sleep(plan.duration).await;
    let specs_before = changes.end().await?.arrivals;

    let before = procfs::sample(principal)?;
    let began = Instant::now();
    let end = began + plan.duration;
    let changes = flooding.change_specs(control, plan.seed)?;
    let watch_queue = async {
        let mut largest = 0.0_f64;
        while Instant::now() < end {
            largest =
                largest.max(figure(&flooding.sender.edge.figures, "tiphys_agent_message_queue_bytes", &[]));
            sleep(Duration::from_millis(100)).await;
        }
        anyhow::Ok((largest, changes.end().await?))
    };
    let (_, other_sender, (largest, changed)) = tokio::try_join!(
        flooding.stream(end, Duration::ZERO),
        latency(&quiet.sender, &flooding.receiver, plan.duration),
        watch_queue,
    )?;
    Ok(Flood {
        specs_before,
        specs: changed.arrivals,
        other_sender,
        largest_queue_mb: round(largest / 1e6),
        principal: Cost::between(&before, &procfs::sample(principal)?, began.elapsed()),
    })
}

/// Streams messages while the link of both agents is down, the sink is slow, and both agents move to the second of `principals`.
async fn faults(
    pair: &Pair,
    link: &Proxy,
    principals: [SocketAddr; 2],
    duration: Duration,
) -> anyhow::Result<Tally> {
    let step = duration / 5;
    let trouble = async {
        sleep(step).await;
        link.lead_to(Vec::new());
        link.order(Order::Cut);
        sleep(step).await;
        link.lead_to(vec![principals[0]]);
        pair.receiver.sink.behave(Behaviour { delay: Duration::from_millis(20), ..Behaviour::default() });
        sleep(2 * step).await;
        link.lead_to(vec![principals[1]]);
        link.order(Order::Cut);
        pair.receiver.sink.behave(Behaviour::default());
    };
    let (streamed, ()) =
        tokio::join!(pair.stream(Instant::now() + duration, Duration::from_millis(1)), trouble);
    Ok(streamed?.tally)
}
