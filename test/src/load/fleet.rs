//! Many simulated agents of one principal.

mod agent;
mod arrivals;
mod control;
mod deployments;
mod identity;
mod message;
mod report;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use parking_lot::Mutex;
use tiphys_model::agent::Mode;
use tiphys_net::transport::bus::Bus;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

pub use self::arrivals::Arrivals;
pub use self::control::{Confirmation, Control};
pub use self::deployments::Deployments;
pub use self::identity::{Authority, Identities, Login, htpasswd};
pub use self::report::Report;
use super::latency::{Latencies, Summary};
use super::pace::{MOST, Pace};
use super::procfs::{self, Cost, Sample};
use crate::installation::DAY;
use crate::installation::realm::ARGOCD;
use crate::program;

/// Longest pause before an agent connects again.
const LONGEST_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone)]
pub struct Plan {
    pub host: String,
    /// Ports of the principals. Each agent chooses one at random, and tries the others if it cannot connect.
    pub ports: Vec<u16>,
    /// Takes the place of the ports.
    pub bus: Option<Bus>,
    pub count: usize,
    /// Mode that the agents declare.
    pub mode: Mode,
    /// Version that the agents declare. Some principals accept only their own.
    pub version: String,
    /// Namespace that the agents declare as their own.
    pub namespace: String,
    pub pace: Pace,
    /// Time for which the agents stay once all are connected.
    pub hold: Duration,
    /// Status updates per second, over all agents.
    pub status_rate: f64,
    /// Time limit for each step of connecting.
    pub connect_timeout: Duration,
    /// Process id of the principal, if it runs on this machine.
    pub pid: Option<u32>,
    /// Observes the agents' part in pauses of the fleet; `None` for agents that take none.
    pub control: Option<Arc<Control>>,
    /// The agents connect again when they lose their stream, and this measures how long that takes. `None`: they stay away.
    pub reconnects: Option<Arc<Reconnects>>,
    /// Observes changes to Applications.
    pub arrivals: Option<Arc<Arrivals>>,
    /// The agents answer each Application with a status.
    pub deployments: Option<Arc<Deployments>>,
}

impl Plan {
    /// Managed agents of principals on this machine. They stay until they are interrupted.
    pub fn on_loopback(ports: Vec<u16>, count: usize) -> Self {
        Self {
            host: "127.0.0.1".to_owned(),
            ports,
            bus: None,
            count,
            mode: Mode::Managed,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            namespace: ARGOCD.to_owned(),
            pace: Pace::Burst { concurrency: 32 },
            hold: DAY,
            status_rate: 0.0,
            connect_timeout: Duration::from_secs(30),
            pid: None,
            control: None,
            reconnects: None,
            arrivals: None,
            deployments: None,
        }
    }
}

/// Times that agents needed for another stream.
pub struct Reconnects {
    back: Mutex<Latencies>,
    present: AtomicUsize,
}

impl Reconnects {
    pub fn new() -> anyhow::Result<Self> {
        Ok(Self { back: Mutex::new(Latencies::new()?), present: AtomicUsize::new(0) })
    }

    /// Number of agents that have a stream.
    pub fn present(&self) -> usize {
        self.present.load(Ordering::Relaxed)
    }

    /// `None` if no agent has lost its stream.
    pub fn summary(&self) -> Option<Summary> {
        self.back.lock().summary()
    }
}

/// Measurements of all agents.
struct Tally {
    dial: Mutex<Latencies>,
    authenticate: Mutex<Latencies>,
    open: Mutex<Latencies>,
    delivery: Mutex<Latencies>,
    acknowledged: Mutex<Latencies>,
    failures: Mutex<BTreeMap<String, u64>>,
    lost: Mutex<BTreeMap<String, u64>>,
    received: Mutex<BTreeMap<String, u64>>,
    acks_sent: AtomicU64,
    updates_sent: AtomicU64,
    updates_held_back: AtomicU64,
    streams_open: AtomicU64,
    present: AtomicU64,
}

impl Tally {
    fn new() -> anyhow::Result<Self> {
        let latencies = || Latencies::new().map(Mutex::new);
        Ok(Self {
            dial: latencies()?,
            authenticate: latencies()?,
            open: latencies()?,
            delivery: latencies()?,
            acknowledged: latencies()?,
            failures: Mutex::default(),
            lost: Mutex::default(),
            received: Mutex::default(),
            acks_sent: AtomicU64::new(0),
            updates_sent: AtomicU64::new(0),
            updates_held_back: AtomicU64::new(0),
            streams_open: AtomicU64::new(0),
            present: AtomicU64::new(0),
        })
    }

    fn events(&self) -> u64 {
        self.received.lock().values().sum()
    }
}

/// Maximum number of different reasons in the report; others are counted together.
const REASONS: usize = 20;

fn count(reasons: &Mutex<BTreeMap<String, u64>>, reason: String) {
    let mut reasons = reasons.lock();
    let reason =
        if reasons.len() < REASONS || reasons.contains_key(&reason) { reason } else { "others".into() };
    *reasons.entry(reason).or_default() += 1;
}

/// Shared by all agents.
struct Shared {
    plan: Plan,
    tally: Tally,
    /// Agents that connect at the same time. More would only compete for this tool's processor.
    slots: Arc<Semaphore>,
    /// Becomes true when the agents must disconnect.
    leave: watch::Sender<bool>,
}

/// Connects all agents, keeps them connected for a while, disconnects them and reports the measurements. `interrupted`
/// ends the wait early.
pub async fn run(
    plan: Plan,
    identities: Identities,
    interrupted: impl Future<Output = ()>,
) -> anyhow::Result<Report> {
    ensure!((1..=MOST).contains(&plan.count), "between 1 and {MOST} agents");
    ensure!(plan.status_rate >= 0.0 && plan.status_rate <= 100_000.0, "a status rate between 0 and 100000");
    check_open_files(plan.count)?;
    let before = look(plan.pid)?;
    let slots = Arc::new(Semaphore::new(plan.pace.in_flight()));
    let shared = Arc::new(Shared { plan, tally: Tally::new()?, slots, leave: watch::Sender::new(false) });
    let mut interrupted = std::pin::pin!(interrupted);
    let mut agents = JoinSet::new();

    let began = Instant::now();
    let connecting = connect(&shared, &identities, &mut agents);
    let connected = tokio::select! {
        biased;
        connected = connecting => connected?,
        () = &mut interrupted => bail!("interrupted while connecting"),
    };
    let connect_time = began.elapsed();
    drop(identities);
    if connected == 0 {
        let failures = shared.tally.failures.lock();
        let reasons: Vec<String> =
            failures.iter().map(|(reason, n)| format!("{reason} ({n} times)")).collect();
        bail!("no agent could connect: {}", reasons.join("; "));
    }
    let after_connect = look(shared.plan.pid)?;

    let events_before = shared.tally.events();
    let hold_began = Instant::now();
    tokio::select! {
        () = tokio::time::sleep(shared.plan.hold) => {}
        () = &mut interrupted => {}
    }
    let held = hold_began.elapsed();
    let events_held = shared.tally.events() - events_before;
    let after_hold = look(shared.plan.pid)?;
    let own = procfs::sample_self()?;
    let still = shared.tally.present.load(Ordering::Relaxed);

    shared.leave.send_replace(true);
    let leaving = async { while agents.join_next().await.is_some() {} };
    if tokio::time::timeout(Duration::from_secs(10), leaving).await.is_err() {
        tracing::warn!("some agents did not leave in time");
    }
    let costs = [(&before, &after_connect, connect_time), (&after_connect, &after_hold, held)]
        .map(|(a, b, elapsed)| a.as_ref().zip(b.as_ref()).map(|(a, b)| Cost::between(a, b, elapsed)));
    Ok(Report::new(&shared, connected, still, connect_time, held, events_held, costs, &own))
}

/// Connects agents at their pace, and waits until each has connected or failed. Returns the number of connected agents.
async fn connect(
    shared: &Arc<Shared>,
    identities: &Identities,
    agents: &mut JoinSet<()>,
) -> anyhow::Result<u64> {
    let connected = Arc::new(AtomicU64::new(0));
    let start = Instant::now();
    for index in 0..shared.plan.count {
        if let Some(due) = shared.plan.pace.due(start, index) {
            sleep_until(due).await;
        }
        let slot = Arc::clone(&shared.slots).acquire_owned().await?;
        let identity = identities.get(index)?;
        let (shared, connected) = (Arc::clone(shared), Arc::clone(&connected));
        agents.spawn(async move {
            let session = agent::connect(&shared, &identity, index, agent::Known::default()).await;
            let identity = shared.plan.reconnects.clone().map(|reconnects| (identity, reconnects));
            match session {
                Ok(session) => {
                    connected.fetch_add(1, Ordering::Relaxed);
                    drop(slot);
                    shared.tally.present.fetch_add(1, Ordering::Relaxed);
                    match identity {
                        None => _ = session.stay(&shared).await,
                        Some((identity, reconnects)) => {
                            stay_and_return(&shared, &identity, session, &reconnects).await;
                        }
                    }
                    shared.tally.present.fetch_sub(1, Ordering::Relaxed);
                }
                Err(reason) => {
                    drop(slot);
                    count(&shared.tally.failures, format!("{reason:#}"));
                }
            }
        });
    }
    // All slots are free again when no agent is connecting any more.
    let all = u32::try_from(shared.plan.pace.in_flight()).context("too many at a time")?;
    let _idle = shared.slots.acquire_many(all).await?;
    Ok(connected.load(Ordering::Relaxed))
}

/// Connects an agent again, after a random pause like that of real agents, until the agents must disconnect.
async fn stay_and_return(
    shared: &Shared,
    identity: &identity::Identity,
    mut session: agent::Session,
    reconnects: &Reconnects,
) {
    let index = session.index();
    loop {
        reconnects.present.fetch_add(1, Ordering::Relaxed);
        let mut known = session.stay(shared).await;
        reconnects.present.fetch_sub(1, Ordering::Relaxed);
        let lost = Instant::now();
        session = loop {
            if *shared.leave.borrow() {
                return;
            }
            tokio::time::sleep(LONGEST_DELAY.mul_f64(fastrand::f64())).await;
            let slot = shared.slots.acquire().await;
            let outcome = agent::connect(shared, identity, index, known.clone()).await;
            drop(slot);
            match outcome {
                Ok(session) => break session,
                Err(reason) => {
                    count(&shared.tally.failures, format!("{reason:#}"));
                    known.log_in_again();
                }
            }
        };
        reconnects.back.lock().record(lost.elapsed());
    }
}

fn look(pid: Option<u32>) -> anyhow::Result<Option<Sample>> {
    pid.map(procfs::sample).transpose()
}

fn check_open_files(count: usize) -> anyhow::Result<()> {
    let (limit, needed) = (program::open_files_limit()?, count as u64 + 64);
    if limit < needed {
        return Err(anyhow!(
            "{count} agents need {needed} open files, and this process may have {limit}: raise it with `ulimit -n {needed}`"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
