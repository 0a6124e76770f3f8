//! One simulated agent.

use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use futures::stream;
use jiff::Timestamp;
use tiphys_model::agent::Mode;
use tiphys_model::cluster_claims::{self, ClusterClaims};
use tiphys_net::transport::{Channel, DialOptions, dial};
use tiphys_proto::auth::AuthRequest;
use tiphys_proto::auth::authentication_client::AuthenticationClient;
use tiphys_proto::event_stream::Event;
use tiphys_proto::event_stream::event_stream_client::EventStreamClient;
use tiphys_sync::session::features;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue};
use tonic::{Request, Response, Status, Streaming};

use super::identity::Identity;
use super::message::{Copy, Received, nothing_here, pauses_known};
use super::{Plan, Shared, control, count};

/// Maximum number of events that wait to be sent. An agent reads no further events while the queue is full.
const OUTGOING: usize = 32;
/// HTTP/2 window in bytes. Small, because one run has many agents.
const WINDOW: u32 = 64 * 1024;

type Opening = Pin<Box<dyn Future<Output = Result<Response<Streaming<Event>>, Status>> + Send>>;

/// Kept by an agent for its next connection, as Tiphys' agents do.
#[derive(Clone, Default)]
pub(super) struct Known {
    token: Option<AsciiMetadataValue>,
    /// Newest change to Applications that a principal had seen.
    newest_change: Option<u64>,
}

impl Known {
    /// Call after a refusal, because the token may have expired.
    pub(super) fn log_in_again(&mut self) {
        self.token = None;
    }
}

/// An agent that has logged in and requested its stream.
pub(super) struct Session {
    index: usize,
    known: Known,
    outgoing: mpsc::Sender<Event>,
    incoming: Incoming,
    asked: Instant,
    /// Number of ids used so far.
    asked_for: u32,
    copy: Option<Copy>,
    /// The status update that has not been acknowledged yet. Agents send one at a time.
    unacknowledged: Option<(String, Instant)>,
    /// Id and version of the last confirmation of pauses, until it is acknowledged, and the time of the pauses.
    unconfirmed: Option<(String, u64, Instant)>,
}

enum Incoming {
    /// Some principals respond only when they have an event to send.
    Opening(Opening),
    Open(Box<Streaming<Event>>),
}

pub(super) async fn connect(
    shared: &Shared,
    identity: &Identity,
    index: usize,
    known: Known,
) -> anyhow::Result<Session> {
    let plan = &shared.plan;
    let began = Instant::now();
    let channel = reach(plan, identity).await?;
    shared.tally.dial.lock().record(began.elapsed());

    let is_known = known.token.is_some();
    let token = match known.token {
        Some(token) => token,
        None => log_in(shared, identity, channel.clone()).await?,
    };
    let (outgoing, mut queue) = mpsc::channel(OUTGOING);
    let mut request = Request::new(stream::poll_fn(move |cx| queue.poll_recv(cx)));
    request.metadata_mut().insert("authorization", token.clone());
    let offered = match (&plan.control, &plan.reconnects) {
        (Some(_), _) => Some("control"),
        // The principal then tells the agent which changes it has seen.
        (None, Some(_)) => Some("pings"),
        (None, None) => None,
    };
    if let Some(offered) = offered {
        request.metadata_mut().insert(features::METADATA_KEY, AsciiMetadataValue::from_static(offered));
    }
    let claims = ClusterClaims {
        // As long as a UID, so that the registry of agents has its real size.
        cluster: Some(format!("00000000-0000-4000-8000-{index:012x}")),
        version: is_known.then(|| plan.version.clone()),
        newest_change: known.newest_change,
        ..ClusterClaims::default()
    };
    request.metadata_mut().insert(cluster_claims::METADATA_KEY, claims.to_metadata().parse()?);
    let mut client = EventStreamClient::new(channel);
    let mut opening: Opening = Box::pin(async move { client.subscribe(request).await });
    let asked = Instant::now();
    // A refusal arrives at once; a positive response may be delayed until the first event.
    let incoming = match timeout(Duration::from_millis(50), &mut opening).await {
        Err(_) => Incoming::Opening(opening),
        Ok(Ok(response)) => open(shared, asked, response),
        Ok(Err(status)) => return Err(refused("Subscribe", &status)),
    };
    Ok(Session {
        index,
        known: Known { token: Some(token), ..known },
        outgoing,
        incoming,
        asked,
        asked_for: 0,
        copy: None,
        unacknowledged: None,
        unconfirmed: None,
    })
}

/// Connects to one of the principals.
async fn reach(plan: &Plan, identity: &Identity) -> anyhow::Result<Channel> {
    let mut ports = plan.ports.clone();
    fastrand::shuffle(&mut ports);
    let mut outcome = Err(anyhow!("there is no principal"));
    for port in ports {
        let options = DialOptions {
            connect_timeout: plan.connect_timeout,
            attempts: 1,
            stream_window: Some(WINDOW),
            connection_window: Some(WINDOW),
            queue: 4,
            bus: plan.bus.clone(),
            ..DialOptions::new(plan.host.as_str(), port, identity.tls.clone())
        };
        outcome = dial(&options).await.map_err(Into::into);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

/// Returns the access token.
async fn log_in(
    shared: &Shared,
    identity: &Identity,
    channel: Channel,
) -> anyhow::Result<AsciiMetadataValue> {
    let plan = &shared.plan;
    let began = Instant::now();
    let mut request = Request::new(AuthRequest {
        method: identity.method.to_owned(),
        credentials: identity.credentials.clone(),
        mode: plan.mode.as_str().to_owned(),
        version: plan.version.clone(),
        agent_namespace: plan.namespace.clone(),
    });
    // As Tiphys' agents do, so that the principal need not sign their tokens with RSA.
    request.metadata_mut().insert(features::METADATA_KEY, AsciiMetadataValue::from_static(""));
    if let Some(header) = &identity.header {
        let name = AsciiMetadataKey::from_bytes(header.as_bytes()).context("not the name of a header")?;
        request.metadata_mut().insert(name, identity.name.parse().context("not the value of a header")?);
    }
    let mut client = AuthenticationClient::new(channel);
    let answer = timeout(plan.connect_timeout, client.authenticate(request))
        .await
        .context("no answer to Authenticate")?;
    let token = answer.map_err(|status| refused("Authenticate", &status))?.into_inner().access_token;
    shared.tally.authenticate.lock().record(began.elapsed());
    // Without the prefix `Bearer`: the principal of argocd-agent takes the whole value as the token.
    token.parse().context("the access token cannot be put into a header")
}

fn open(shared: &Shared, asked: Instant, response: Response<Streaming<Event>>) -> Incoming {
    shared.tally.open.lock().record(asked.elapsed());
    shared.tally.streams_open.fetch_add(1, Relaxed);
    Incoming::Open(Box::new(response.into_inner()))
}

fn refused(call: &str, status: &Status) -> anyhow::Error {
    anyhow!("{call}: {:?}: {}", status.code(), status.message())
}

impl Session {
    pub(super) fn index(&self) -> usize {
        self.index
    }

    /// Acknowledges events and sends status updates until the agents must disconnect.
    pub(super) async fn stay(mut self, shared: &Shared) -> Known {
        if let Err(reason) = self.serve(shared).await {
            count(&shared.tally.lost, format!("{reason:#}"));
        }
        self.known
    }

    async fn serve(&mut self, shared: &Shared) -> anyhow::Result<()> {
        let mut leave = shared.leave.subscribe();
        let mut next_update = self.first_update(shared);
        if shared.plan.mode == Mode::Managed {
            let id = self.new_id();
            self.send(shared, nothing_here(id, Timestamp::now())).await?;
        }
        loop {
            tokio::select! {
                biased;
                () = told_to(&mut leave) => return Ok(()),
                event = self.incoming.next(shared, self.asked) => match event? {
                    Some(event) => self.receive(shared, event).await?,
                    None => return Err(anyhow!("the principal ended the stream")),
                },
                () = at(next_update) => {
                    self.update(shared).await?;
                    next_update = next_update.map(|at| at + interval(shared));
                }
            }
        }
    }

    async fn receive(&mut self, shared: &Shared, event: Event) -> anyhow::Result<()> {
        if let Some(control) = &shared.plan.control {
            control.count(&event);
        }
        let Some(event) = Received::new(event) else { return Ok(()) };
        let tally = &shared.tally;
        *tally.received.lock().entry(format!("{} {}", event.target(), event.kind())).or_default() += 1;
        self.known.newest_change = event.newest_change().or(self.known.newest_change);
        if event.kind() == "processed" {
            if let Some((id, sent)) = self.unacknowledged.take_if(|(id, _)| id == event.id()) {
                tally.acknowledged.lock().record(sent.elapsed());
                drop(id);
            }
            if let Some((_, version, received)) = self.unconfirmed.take_if(|(id, ..)| id == event.id())
                && let Some(control) = &shared.plan.control
            {
                control.confirmed(self.index, version, received);
            }
            return Ok(());
        }
        if let Some(age) = event.age(Timestamp::now()) {
            tally.delivery.lock().record(age);
        }
        let brings = matches!(event.kind(), "create" | "spec-update") && event.target() == "application";
        if let Some(arrivals) = shared.plan.arrivals.as_ref().filter(|_| brings) {
            arrivals.received(self.index, &event.data().context("an application could not be read")?);
        }
        if brings && self.copy.is_none() && shared.plan.status_rate > 0.0 {
            let application = event.data().context("an application could not be read")?;
            self.copy = Copy::new(application, &shared.plan.namespace, self.index);
        }
        if let Some(deployments) = shared.plan.deployments.as_ref().filter(|_| brings) {
            let application = event.data().context("an application could not be read")?;
            let status = deployments.deploy(self.index, &application["spec"]);
            let copy = Copy::new(application, &shared.plan.namespace, self.index);
            let mut copy = copy.context("an application has no name")?.after(self.copy.take());
            self.send(shared, copy.report(status, Timestamp::now()).1).await?;
            self.copy = Some(copy);
        }
        if event.kind() == "response-synced-resource" {
            let id = self.new_id();
            let request =
                event.request_for_it(id, Timestamp::now()).context("a resource could not be read")?;
            self.send(shared, request).await?;
        }
        if event.kind() == "control-set" {
            let version = control::newest(&event.data().context("pauses could not be read")?);
            let id = self.new_id();
            self.unconfirmed = Some((id.clone(), version, Instant::now()));
            self.send(shared, pauses_known(id, version, Timestamp::now())).await?;
        }
        self.send(shared, event.acknowledgement()).await?;
        tally.acks_sent.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Returns an id that is unique within this run.
    fn new_id(&mut self) -> String {
        self.asked_for += 1;
        format!("{:08x}-0000-4000-8000-{:012x}", self.asked_for, self.index)
    }

    async fn update(&mut self, shared: &Shared) -> anyhow::Result<()> {
        let Some(copy) = self.copy.as_mut().filter(|_| self.unacknowledged.is_none()) else {
            shared.tally.updates_held_back.fetch_add(1, Relaxed);
            return Ok(());
        };
        let (id, event) = copy.status_update(Timestamp::now());
        self.unacknowledged = Some((id, Instant::now()));
        self.send(shared, event).await?;
        shared.tally.updates_sent.fetch_add(1, Relaxed);
        Ok(())
    }

    async fn send(&mut self, shared: &Shared, event: Event) -> anyhow::Result<()> {
        if let Some(control) = &shared.plan.control {
            control.count(&event);
        }
        self.outgoing.send(event).await.map_err(|_| anyhow!("the stream is closed for sending"))
    }

    /// Spreads the updates of all agents evenly over one interval.
    fn first_update(&self, shared: &Shared) -> Option<Instant> {
        (shared.plan.status_rate > 0.0).then(|| {
            let phase = self.index as f64 / shared.plan.count as f64;
            Instant::now() + interval(shared).mul_f64(phase)
        })
    }
}

fn interval(shared: &Shared) -> Duration {
    Duration::from_secs_f64(shared.plan.count as f64 / shared.plan.status_rate)
}

async fn told_to(leave: &mut watch::Receiver<bool>) {
    // The run is also over if the sender is gone.
    let _ = leave.wait_for(|leave| *leave).await;
}

async fn at(when: Option<Instant>) {
    match when {
        Some(when) => tokio::time::sleep_until(when).await,
        None => std::future::pending().await,
    }
}

impl Incoming {
    /// Returns the next event. Cancelling the call loses no event.
    async fn next(&mut self, shared: &Shared, asked: Instant) -> anyhow::Result<Option<Event>> {
        if let Self::Opening(opening) = self {
            let response = opening.await.map_err(|status| refused("Subscribe", &status))?;
            *self = open(shared, asked, response);
        }
        match self {
            Self::Open(stream) => stream.message().await.map_err(|status| refused("Subscribe", &status)),
            Self::Opening(_) => Err(anyhow!("the stream is not open")),
        }
    }
}
