//! Simulated connection between an agent and the principal. It can be slow, stall or break, and the two ends can notice
//! a break at different times.
//!
//! As with TCP, messages keep their order, and a break loses only the last ones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tiphys_agent::fleet::sessions::{Error, Link, OpenStream};
use tiphys_core::process::clock;
use tiphys_core::security::token::Subject;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Event, Mode, Payload};
use tiphys_principal::ControlPlane;
use tiphys_proto::event_stream::Event as WireEvent;
use tiphys_sync::session::codec;
use tiphys_sync::session::features::{Feature, Features};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::journal::Journal;
use super::reachability::Reachability;

/// Messages in flight per direction, in addition to the buffers at both ends.
const HELD: usize = 64;
/// How long an agent waits for an answer to its request for a stream.
const ANSWER_TIME: Duration = Duration::from_secs(10);

pub(crate) type Running = Arc<Mutex<Option<Arc<ControlPlane>>>>;

/// Link of one agent to the principal. Outlives connections and crashes of both ends.
#[derive(Debug)]
pub(crate) struct Wire {
    agent: AgentName,
    features: Option<Features>,
    rng: Mutex<Rng>,
    calm: Mutex<bool>,
    /// While this is true, no connection can be opened.
    is_cut: Mutex<bool>,
    lines: Mutex<Vec<Line>>,
    /// For each sync that has reached the agent, when the principal sent the first message that brought it there.
    delivered_syncs: Mutex<BTreeMap<String, Instant>>,
    pub(crate) reachability: Mutex<Reachability>,
    journal: Arc<Journal>,
}

/// One connection, for injecting faults.
#[derive(Clone, Debug)]
struct Line {
    number: u64,
    /// Index of the principal.
    principal: usize,
    /// The agent has connected under its own name, and not with the certificate of another.
    has_own_name: bool,
    state: Arc<Condition>,
}

/// A message on its way.
struct Packet {
    message: WireEvent,
    sent: Instant,
    /// When it arrives, unless the connection is stuck or breaks.
    due: Instant,
}

/// State of a connection. A watch channel of tokio would wake its receivers in random order.
#[derive(Debug)]
struct Condition {
    state: Mutex<State>,
    changed: Notify,
}

impl Condition {
    fn get(&self) -> State {
        *self.state.lock()
    }

    fn set(&self, state: State) {
        *self.state.lock() = state;
        self.changed.notify_waiters();
    }
}

#[derive(Clone, Copy, Debug)]
enum State {
    Open,
    /// Messages are not delivered at the moment.
    Stuck,
    /// New messages are lost. Each end notices the break after its own delay.
    Broken(Ends),
}

#[derive(Clone, Copy, Debug)]
struct Ends {
    agent: Duration,
    principal: Duration,
    /// Messages in flight are still delivered, late.
    tail: bool,
}

impl Wire {
    pub(crate) fn new(agent: AgentName, features: Option<Features>, rng: Rng, journal: Arc<Journal>) -> Self {
        Self {
            agent,
            features,
            rng: Mutex::new(rng),
            calm: Mutex::new(false),
            is_cut: Mutex::new(false),
            lines: Mutex::default(),
            delivered_syncs: Mutex::default(),
            reachability: Mutex::new(Reachability::new()),
            journal,
        }
    }

    fn draw<T>(&self, draw: impl FnOnce(&mut Rng) -> T) -> T {
        draw(&mut self.rng.lock())
    }

    fn open_lines(&self) -> Vec<Line> {
        let mut lines = self.lines.lock();
        // Both directions of an open connection hold a reference.
        lines.retain(|line| Arc::strong_count(&line.state) > 1);
        lines.clone()
    }

    /// True if the newest connection is under the agent's own name, and delivers messages in both directions.
    pub(crate) fn is_working(&self) -> bool {
        // The list and each direction that has not ended hold a reference.
        self.lines.lock().last().is_some_and(|line| {
            line.has_own_name && matches!(line.state.get(), State::Open) && Arc::strong_count(&line.state) > 2
        })
    }

    /// Returns when the principal sent the first message with this sync that has reached the agent.
    pub(crate) fn first_sent(&self, sync: &str) -> Option<Instant> {
        self.delivered_syncs.lock().get(sync).copied()
    }

    /// Breaks all connections, and allows no new ones until [`Self::mend`].
    pub(crate) fn cut(&self) {
        *self.is_cut.lock() = true;
        self.snap();
    }

    pub(crate) fn mend(&self) {
        *self.is_cut.lock() = false;
    }

    fn is_cut(&self) -> bool {
        *self.is_cut.lock()
    }

    /// Breaks all connections. Each end notices after its own delay.
    pub(crate) fn snap(&self) {
        for line in self.open_lines() {
            self.snap_line(&line);
        }
    }

    fn snap_line(&self, line: &Line) {
        if matches!(line.state.get(), State::Broken(_)) {
            return;
        }
        let ends = self.draw(|rng| {
            let mut late = || match rng.u8(0..3) {
                0 => Duration::ZERO,
                1 => Duration::from_millis(rng.u64(0..500)),
                _ => Duration::from_millis(rng.u64(0..40_000)),
            };
            Ends { agent: late(), principal: late(), tail: rng.bool() }
        });
        self.journal.note(
            self.agent.as_str(),
            format_args!(
                "line {} breaks; agent knows in {:?}, principal in {:?}, tail {}",
                line.number, ends.agent, ends.principal, ends.tail
            ),
        );
        line.state.set(State::Broken(ends));
    }

    pub(crate) fn principal_gone(&self, principal: usize) {
        self.reachability.lock().principal_crashed();
        for line in self.open_lines().into_iter().filter(|line| line.principal == principal) {
            let agent = self.draw(|rng| Duration::from_millis(rng.u64(0..2_000)));
            line.state.set(State::Broken(Ends { agent, principal: Duration::ZERO, tail: false }));
        }
    }

    pub(crate) fn agent_gone(&self) {
        for line in self.open_lines() {
            let principal = self.draw(|rng| Duration::from_millis(rng.u64(0..20_000)));
            let tail = self.draw(Rng::bool);
            line.state.set(State::Broken(Ends { agent: Duration::ZERO, principal, tail }));
        }
    }

    /// Stops delivery on all connections for `time`.
    pub(crate) fn stall(&self, time: Duration) {
        for line in self.open_lines() {
            if !matches!(line.state.get(), State::Open) {
                continue;
            }
            self.journal
                .note(self.agent.as_str(), format_args!("line {} is stuck for {time:?}", line.number));
            line.state.set(State::Stuck);
            let state = Arc::downgrade(&line.state);
            tokio::spawn(async move {
                sleep(time).await;
                if let Some(state) = state.upgrade()
                    && matches!(state.get(), State::Stuck)
                {
                    state.set(State::Open);
                }
            });
        }
    }

    /// Prevents new faults. Broken connections stay broken until their ends notice.
    pub(crate) fn end_trouble(&self) {
        *self.calm.lock() = true;
    }

    fn is_calm(&self) -> bool {
        *self.calm.lock()
    }

    fn latency(&self) -> Duration {
        let calm = self.is_calm();
        self.draw(|rng| match rng.u8(0..20) {
            0 if !calm => Duration::from_millis(rng.u64(0..3_000)),
            0..10 => Duration::ZERO,
            _ => Duration::from_millis(rng.u64(0..30)),
        })
    }
}

/// The agent's end of the connection. Unusable once `dead` is cancelled.
pub(crate) struct SimulatedLink {
    pub(crate) wire: Arc<Wire>,
    /// The name in the agent's certificate.
    pub(crate) certificate: AgentName,
    pub(crate) principals: Vec<Running>,
    pub(crate) dead: CancellationToken,
}

impl Link for SimulatedLink {
    async fn open(&self, mode: Mode, offer: Features, claims: ClusterClaims) -> Result<OpenStream, Error> {
        let wire = &self.wire;
        sleep(wire.latency()).await;
        if wire.is_cut() || (!wire.is_calm() && wire.draw(|rng| rng.u8(0..12)) == 0) {
            return Err(Error::TimedOut);
        }
        if self.dead.is_cancelled() {
            return std::future::pending().await;
        }
        let unavailable = || Error::Refused(Box::new(Status::unavailable("simulated")));
        // A balancer chooses one of those that run.
        let running = self.principals.iter().enumerate();
        let mut running: Vec<_> =
            running.filter_map(|(index, principal)| Some((index, principal.lock().clone()?))).collect();
        if running.is_empty() {
            return Err(unavailable());
        }
        let chosen = if running.len() > 1 { wire.draw(|rng| rng.usize(0..running.len())) } else { 0 };
        let (index, principal) = running.swap_remove(chosen);
        let number = wire.draw(|rng| rng.u64(..) % 10_000);
        let state = Condition { state: Mutex::new(State::Open), changed: Notify::new() };
        let has_own_name = self.certificate == wire.agent;
        let line = Line { number, principal: index, has_own_name, state: Arc::new(state) };
        let (outgoing, from_agent) = mpsc::channel(32);
        let (to_principal, mut at_principal) = mpsc::channel(4);
        let (to_agent, mut at_agent) = mpsc::channel(4);
        let offered = wire.features.as_ref().map(|known| intersection(&offer, known));
        let subject = Subject { agent: self.certificate.clone(), mode };
        wire.journal.note(wire.agent.as_str(), format_args!("line {number} opens to principal {index}"));
        let incoming = futures::stream::poll_fn(move |context| at_principal.poll_recv(context));
        let sends_claims = offered.as_ref().is_some_and(|known| known.has(Feature::OriginalFinalizers));
        let claims = sends_claims.then_some(&claims);
        // A principal that crashes meanwhile does not answer.
        match timeout(ANSWER_TIME, principal.catch_up(&subject, claims)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) | Err(_) => return Err(unavailable()),
        }
        if self.dead.is_cancelled() {
            return std::future::pending().await;
        }
        if wire.is_cut() {
            return Err(Error::TimedOut);
        }
        let from_principal =
            principal.connect(&subject, offered.clone(), claims, incoming).map_err(|mismatch| {
                Error::Refused(Box::new(Status::failed_precondition(mismatch.to_string())))
            })?;
        if has_own_name {
            wire.reachability.lock().connected();
        }
        // The other principals learn of the session late.
        let session = claims.and_then(|claims| claims.session);
        let session = session.unwrap_or_else(|| clock::now().as_millisecond().unsigned_abs());
        for (_, other) in running {
            let (agent, late) =
                (subject.agent.clone(), wire.draw(|rng| Duration::from_millis(rng.u64(0..5_000))));
            tokio::spawn(async move {
                sleep(late).await;
                other.hand_over(&agent, mode, session);
            });
        }
        let up = Way { wire: Arc::clone(wire), line: line.clone(), up: true };
        let down = Way { wire: Arc::clone(wire), line: line.clone(), up: false };
        wire.lines.lock().push(line);
        tokio::spawn(up.carry(from_agent, to_principal));
        tokio::spawn(down.carry(from_principal, to_agent));

        // The real link waits for the response metadata of a Tiphys principal. That of an argocd-agent arrives later.
        let (confirm, features) = watch::channel(offered.clone());
        let late = wire.latency() * 3;
        tokio::spawn(async move {
            sleep(late).await;
            confirm.send_replace(Some(offered.unwrap_or_default()));
            // Keep the sender until all receivers are gone.
            confirm.closed().await;
        });
        Ok(OpenStream {
            incoming: futures::stream::poll_fn(move |context| at_agent.poll_recv(context)).boxed(),
            outgoing,
            features,
            agent: self.certificate.to_string(),
            principal_namespace: super::world::NAMESPACE.to_owned(),
            max_message_size: super::world::LARGEST,
            ping: None,
        })
    }
}

fn intersection(offer: &Features, known: &Features) -> Features {
    let offer = offer.to_metadata();
    let names: Vec<&str> = offer.split(',').collect();
    let known = known.to_metadata();
    let both: Vec<&str> = known.split(',').filter(|name| names.contains(name)).collect();
    Features::parse(&both.join(","))
}

/// One direction of a connection.
struct Way {
    wire: Arc<Wire>,
    line: Line,
    /// From the agent to the principal.
    up: bool,
}

impl Way {
    async fn carry(self, mut from: mpsc::Receiver<WireEvent>, to: mpsc::Sender<Result<WireEvent, Status>>) {
        let mut queue: VecDeque<Packet> = VecDeque::new();
        let mut newest = Instant::now();
        let ends = loop {
            let changed = self.line.state.changed.notified();
            let moving = match self.line.state.get() {
                State::Open => true,
                State::Stuck => false,
                State::Broken(ends) => break Some(ends),
            };
            let due = queue.front().map(|packet| packet.due);
            let arrived = due.is_some_and(|due| due <= Instant::now());
            tokio::select! {
                biased;
                () = changed => {}
                // The receiver closed its stream. Ending here tells the sender.
                () = to.closed() => return,
                permit = to.reserve(), if moving && arrived => {
                    if let (Ok(permit), Some(packet)) = (permit, queue.pop_front()) {
                        self.note(&packet);
                        permit.send(Ok(packet.message));
                    }
                }
                () = wait(due), if moving && due.is_some() && !arrived => {}
                message = from.recv(), if queue.len() < HELD => match message {
                    Some(message) => {
                        newest = newest.max(Instant::now() + self.wire.latency());
                        queue.push_back(Packet { message, sent: Instant::now(), due: newest });
                        if !self.wire.is_calm() && self.wire.draw(|rng| rng.u16(..)) < 150 {
                            self.wire.snap_line(&self.line);
                        }
                    }
                    None => break None,
                },
            }
        };
        let Some(ends) = ends else { return self.finish(queue, to).await };
        let (sender, receiver) =
            if self.up { (ends.agent, ends.principal) } else { (ends.principal, ends.agent) };
        let hears = async {
            sleep(receiver).await;
            if ends.tail {
                for packet in queue {
                    self.note(&packet);
                    if to.send(Ok(packet.message)).await.is_err() {
                        return;
                    }
                }
            }
            // An error means that the receiver is gone already.
            _ = to.send(Err(Status::unavailable("simulated: connection lost"))).await;
        };
        let loses = async {
            let until = Instant::now() + sender;
            // Messages are lost until the sender notices the break or the buffers are full.
            for _ in 0..HELD {
                tokio::select! {
                    biased;
                    () = sleep_until(until) => break,
                    message = from.recv() => if message.is_none() { break },
                }
            }
            sleep_until(until).await;
            drop(from);
        };
        tokio::join!(hears, loses);
    }

    /// Delivers the remaining messages after the sender has closed its stream.
    async fn finish(&self, queue: VecDeque<Packet>, to: mpsc::Sender<Result<WireEvent, Status>>) {
        for packet in queue {
            sleep_until(packet.due).await;
            self.note(&packet);
            if to.send(Ok(packet.message)).await.is_err() {
                return;
            }
        }
    }

    /// Records a message that arrives.
    fn note(&self, packet: &Packet) {
        let arrow = if self.up { "▲" } else { "▼" };
        let agent = self.wire.agent.as_str();
        match codec::decode(packet.message.clone()) {
            Ok(event) => {
                self.tell_checker(&event, packet.sent);
                let id = event.id.0.split('_').map(super::journal::short).collect::<Vec<_>>().join("_");
                let name = event.subject.as_deref().unwrap_or_default();
                self.wire
                    .journal
                    .note(agent, format_args!("{arrow} {} {} {name} {id}", event.target, event.kind));
            }
            Err(_) => self.wire.journal.note(agent, format_args!("{arrow} malformed")),
        }
    }

    fn tell_checker(&self, event: &Event, sent: Instant) {
        if self.up {
            self.wire.reachability.lock().answered();
            return;
        }
        if !event.is_ack() {
            self.wire.reachability.lock().asked(sent);
        }
        if let Payload::Object(object) = &event.payload
            && let Some(sync) = object.at(&["operation", "sync", "revision"]).and_then(|id| id.as_str())
        {
            self.wire.delivered_syncs.lock().entry(sync.to_owned()).or_insert(sent);
        }
    }
}

async fn wait(due: Option<Instant>) {
    if let Some(due) = due {
        sleep_until(due).await;
    }
}
