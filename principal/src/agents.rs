//! The agents that this principal knows, and their sessions.
//!
//! An agent has at most one session here. Each session has a generation number, so that the end of an older session
//! cannot end a newer one.

pub(crate) mod authenticator;
pub mod blocklist;
pub(crate) mod event_recorder;
mod moves;
pub(crate) mod other_principals;
pub(crate) mod pending_requests;
pub(crate) mod recent_errors;
pub(crate) mod remote_sessions;
pub(crate) mod roster;
pub(crate) mod token_key;

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_core::model::cluster::Health;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::cluster_facts::ClusterFacts;
use tiphys_core::model::profile::Profile;
use tiphys_core::model::{AgentName, Kind, Mode};
use tiphys_core::process::clock;
use tiphys_core::security::blocklist::{Blocklist, RevokedCertificate};
use tiphys_core::security::pki::Certificate;
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_net::transport::Peer;
use tiphys_net::transport::tunnel::Requester;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::SharedOutbox;
use tiphys_sync::session::spans::{EventSpans, Traces};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::agents::event_recorder::AgentEventRecorder;
use crate::agents::moves::Moves;
use crate::agents::other_principals::OtherPrincipals;
use crate::agents::recent_errors::RecentErrors;
use crate::agents::remote_sessions::{RemoteSession, RemoteTunnel};
use crate::agents::roster::Delivery;

/// How long a request waits for an agent's tunnel, which opens shortly after the session. A request also waits for an
/// agent that has disconnected less than this long ago.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an agent's gRPC call on a second connection waits until this principal knows of the agent's session.
const SESSION_WAIT: Duration = Duration::from_secs(2);

/// The version that an agent reports is cut off after this many characters, because the agent chooses the text.
const MAX_VERSION_LENGTH: usize = 64;

/// How long the lag of an agent's last change is shown. Without a limit, one slow change would mark an idle agent as
/// slow for ever.
const LAG_SHOWN_FOR: Duration = Duration::from_mins(5);

/// Two processes of one agent may run side by side for this long, as in a rolling update. A longer overlap is reported
/// as an error.
const OVERLAP: Duration = Duration::from_secs(60);
const RUNS_TWICE: &str = "it runs twice: scale it to one replica. If another cluster uses its certificate, give that cluster \
     a name and a certificate of its own";

/// An agent that has connected since this process started. Its outbox is kept between sessions.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) name: AgentName,
    pub(crate) mode: Mode,
    pub(crate) outbox: Arc<SharedOutbox>,
    /// The protocol features of the agent's last session, or `None` if it is an argocd-agent: see `features()`.
    features: Mutex<Option<Features>>,
    /// Notified when a tunnel opens.
    tunnel_opened: Notify,
    lag: Mutex<Lag>,
    /// The properties that the agent last reported of its cluster, such as the version of Kubernetes.
    pub(crate) facts: Mutex<ClusterFacts>,
    /// The role and capabilities that the agent declared in its last session with this principal.
    pub(crate) profile: Mutex<Profile>,
    session: Mutex<Session>,
    /// The state that features keep about this agent, one value for each type: see [`Self::state`].
    state: Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>,
}

/// The time from a change at the control plane to the agent's acknowledgement of it.
#[derive(Debug, Default)]
struct Lag {
    /// The lag of the last acknowledged change, and when the acknowledgement arrived.
    last: Option<(Duration, tokio::time::Instant)>,
    /// The longest lag since the last call of [`Agent::take_slowest_lag`].
    slowest: Duration,
}

impl Lag {
    /// Returns the lag of the last change, or `None` if that was acknowledged more than [`LAG_SHOWN_FOR`] ago.
    fn recent(&self) -> Option<Duration> {
        let (lag, acknowledged_at) = self.last?;
        (acknowledged_at.elapsed() < LAG_SHOWN_FOR).then_some(lag)
    }
}

impl Agent {
    pub(crate) fn set_lag(&self, lag: Duration) {
        let mut known = self.lag.lock();
        known.last = Some((lag, tokio::time::Instant::now()));
        known.slowest = known.slowest.max(lag);
    }

    /// Returns the longest lag since the last call, or zero if the agent has acknowledged no change since then.
    pub(crate) fn take_slowest_lag(&self) -> Duration {
        std::mem::take(&mut self.lag.lock().slowest)
    }

    /// Returns when the agent's session with this principal began, or `None` if it is not connected here.
    pub(crate) fn connected_since(&self) -> Option<Timestamp> {
        self.session.lock().active.as_ref().map(|live| live.since)
    }

    /// Returns when the agent's session began, with this principal or with another one, or `None` if it has none.
    pub(crate) fn joined(&self) -> Option<Timestamp> {
        self.connected_since().or_else(|| Some(self.remote_session()?.since))
    }

    /// Returns when a session of the agent last ended, even if it has connected again since, or `None` if none has ended.
    pub(crate) fn disconnected_since(&self) -> Option<Timestamp> {
        self.session.lock().ended
    }

    /// Returns the agent's explanation of why it cannot use its cluster's API server. Returns `None` if it reports no
    /// problem, or is connected to no principal.
    pub(crate) fn cluster_problem(&self) -> Option<String> {
        let session = self.session.lock();
        match &session.active {
            Some(live) => live.health.lock().problem.clone(),
            None => session.remote.as_ref()?.details.cluster_problem.clone(),
        }
    }

    /// Registers a tunnel that the agent has opened to this principal, and closes its previous one.
    ///
    /// Returns a token that is cancelled when the session ends or another tunnel replaces this one, or `None` if the
    /// agent has no session. The session may be with another principal, because a load balancer chooses one for each
    /// connection.
    pub(crate) fn attach_tunnel(&self, requester: Requester) -> Option<CancellationToken> {
        let cancel = self.session_token()?.child_token();
        let mut session = self.session.lock();
        if let Some(older) = session.tunnel.replace(Tunnel { requester, cancel: cancel.clone() }) {
            older.cancel.cancel();
        }
        self.tunnel_opened.notify_waiters();
        Some(cancel)
    }

    /// Returns the tunnel to the agent's cluster, or to the principal that has one. Waits for a tunnel that is about
    /// to open, and also for an agent that has just disconnected: agents reconnect at once to use a renewed certificate.
    pub(crate) async fn tunnel(&self) -> Result<Requester, Unavailable> {
        self.wait_for_tunnel(Session::tunnel).await
    }

    /// Like [`Self::tunnel`], but returns only a tunnel that the agent has opened to this principal.
    pub(crate) async fn own_tunnel(&self) -> Result<Requester, Unavailable> {
        self.wait_for_tunnel(Session::own_tunnel).await
    }

    /// Calls `find` again each time a tunnel opens, until it succeeds or [`TUNNEL_TIMEOUT`] has passed. Fails at once
    /// if no tunnel is to be expected: the agent opens none, or has been disconnected for a while.
    async fn wait_for_tunnel(
        &self,
        find: impl Fn(&Session) -> Result<Requester, Unavailable>,
    ) -> Result<Requester, Unavailable> {
        let deadline = tokio::time::Instant::now() + TUNNEL_TIMEOUT;
        loop {
            // Subscribing before the look-up ensures that a tunnel which opens in between is not missed.
            let mut attached = std::pin::pin!(self.tunnel_opened.notified());
            attached.as_mut().enable();

            let found = find(&self.session.lock());
            let may_open_soon = match &found {
                Ok(_) => false,
                Err(Unavailable::NoTunnel) => true,
                Err(Unavailable::Disconnected { since }) => since
                    .is_some_and(|since| clock::now().duration_since(since).unsigned_abs() < TUNNEL_TIMEOUT),
            };
            let should_wait = may_open_soon && self.features.lock().as_ref().is_some_and(opens_tunnel);
            if !should_wait || tokio::time::timeout_at(deadline, attached).await.is_err() {
                return found;
            }
        }
    }

    /// Returns a token that is cancelled when the agent's current session ends, here or at another principal. Returns
    /// `None` if the agent is not connected.
    pub(crate) fn session_token(&self) -> Option<CancellationToken> {
        let session = self.session.lock();
        let own = session.active.as_ref().map(|live| live.cancel.clone());
        own.or_else(|| session.remote.as_ref().map(|remote| remote.cancel.clone()))
    }

    /// Returns true if the agent's last session was with another principal, which is then responsible for the agent.
    pub(crate) fn is_elsewhere(&self) -> bool {
        self.session.lock().is_elsewhere
    }

    /// Returns the agent's session with another principal, or `None` if it has none or is connected here.
    pub(crate) fn remote_session(&self) -> Option<RemoteSession> {
        self.session.lock().remote_unless_active().cloned()
    }

    /// Records the protocol features of the agent's new session. Pass `None` for an argocd-agent, which negotiates none.
    pub(crate) fn set_features(&self, features: Option<Features>) {
        *self.features.lock() = features;
    }

    /// Returns the value of type `T` that a feature keeps about this agent across its connections. The first call for a
    /// type creates the default value.
    pub(crate) fn state<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut state = self.state.lock();
        let entry = state.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(T::default()));
        Arc::clone(entry).downcast().unwrap_or_default()
    }

    /// Returns the protocol features of the agent's last session: those that both it and the principal offered, without
    /// `Settings` if the principal does not send Argo CD's settings. An argocd-agent has none.
    pub(crate) fn features(&self) -> Features {
        self.features.lock().clone().unwrap_or_default()
    }

    pub(crate) fn is_tiphys(&self) -> bool {
        self.features.lock().is_some()
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.lock().as_ref().is_some_and(|features| features.has(feature))
    }

    /// Returns true if the agent understands resources of this kind. Otherwise it must be sent no event about them.
    pub(crate) fn knows(&self, kind: Kind) -> bool {
        let none = Features::default();
        self.features.lock().as_ref().unwrap_or(&none).knows(kind)
    }

    /// Returns true if the agent's cluster receives copies of the control plane's resources of this kind.
    pub(crate) fn gets(&self, kind: Kind) -> bool {
        kind.mode_at(self.mode) == Mode::Managed && self.knows(kind)
    }

    /// Returns a snapshot of this agent. If it is connected to another principal, the version, the start of the session
    /// and the state of delivery are those that the other principal reports.
    fn status(&self, login: Login) -> AgentStatus {
        let Login { mut version, certificate } = login;
        let session = self.session.lock();
        let mut connected_since = session.active.as_ref().map(|live| live.since);
        let ended = session.ended;
        drop(session);

        let remote = self.remote_session();
        let behind = self.outbox.oldest_unacked();
        let mut delivery = Delivery::of(behind);
        if let Some(remote) = &remote {
            version = remote.version.clone();
            connected_since = Some(remote.since);
            delivery = remote.delivery;
        }

        let long_lived = certificate.as_deref().filter(|certificate| !is_short_svid(certificate));
        AgentStatus {
            name: self.name.clone(),
            mode: self.mode,
            principal: remote.map(|remote| remote.principal),
            connected_since,
            disconnected_since: if connected_since.is_none() { ended } else { None },
            outbox: self.outbox.read(|outbox| outbox.len()),
            behind,
            delivery,
            cluster_problem: self.cluster_problem(),
            lag: self.lag.lock().recent(),
            version,
            certificate_due: long_lived.map(Certificate::due),
            certificate_expiry: certificate.map(|certificate| certificate.not_after),
        }
    }
}

fn opens_tunnel(features: &Features) -> bool {
    features.has(Feature::Tunnel) || features.has(Feature::Runner)
}

/// The connection state of one agent, at this principal and at others.
#[derive(Debug, Default)]
struct Session {
    /// The number of sessions that were opened here. Only the handle with the newest number may end `active`.
    generation: u64,
    /// The agent's open session with this principal.
    active: Option<ActiveSession>,
    /// The agent's session with another principal, as that principal reports it.
    remote: Option<RemoteSession>,
    /// The tunnel to the agent's cluster, if it was opened here.
    tunnel: Option<Tunnel>,
    /// The tunnel, if it was opened at another principal.
    remote_tunnel: Option<RemoteTunnel>,
    /// The last session was with this principal, which therefore knows everything that the agent has been sent.
    is_known: bool,
    /// The last session was with another principal.
    is_elsewhere: bool,
    /// The ID of the agent's process that has or had the newest session, with any principal. It is `None` for an agent
    /// that sends no such ID.
    instance: Option<String>,
    /// The warning that a second process of the agent waits for this session to end has been logged already.
    is_rival_reported: bool,
    /// When the last session ended.
    ended: Option<Timestamp>,
    /// The agent's last cluster Secret has been deleted at some time, which means that it was removed on purpose.
    is_removed: bool,
}

impl Session {
    /// Returns the number for a new session: `claimed`, or a higher one if a known session has at least that number.
    /// The claimed number comes from a clock, which may have been set back.
    fn next_number(&self, claimed: u64) -> u64 {
        let own = self.active.as_ref().map(|live| live.number);
        let remote = self.remote.as_ref().map(|remote| remote.number);
        match own.max(remote) {
            Some(highest) => claimed.max(highest.saturating_add(1)),
            None => claimed,
        }
    }

    fn set_instance(&mut self, instance: Option<&str>) {
        if self.instance.as_deref() != instance {
            self.instance = instance.map(str::to_owned);
            self.is_rival_reported = false;
        }
    }

    /// Returns the session with another principal, unless the agent is connected here.
    fn remote_unless_active(&self) -> Option<&RemoteSession> {
        if self.active.is_some() {
            return None;
        }
        self.remote.as_ref()
    }

    /// Returns the tunnel that the agent has opened to this principal, or why there is none.
    fn own_tunnel(&self) -> Result<Requester, Unavailable> {
        let is_open = |tunnel: &&Tunnel| !tunnel.requester.is_closed() && !tunnel.cancel.is_cancelled();
        match self.tunnel.as_ref().filter(is_open) {
            Some(tunnel) => Ok(tunnel.requester.clone()),
            None if self.active.is_none() => Err(Unavailable::Disconnected { since: self.ended }),
            None => Err(Unavailable::NoTunnel),
        }
    }

    /// Returns the best way to the agent's cluster: its tunnel to this principal, or else through another principal.
    fn tunnel(&self) -> Result<Requester, Unavailable> {
        let unavailable = match self.own_tunnel() {
            Ok(tunnel) => return Ok(tunnel),
            Err(unavailable) => unavailable,
        };
        if let Some(tunnel) = &self.remote_tunnel
            && !tunnel.requester.is_closed()
        {
            return Ok(tunnel.requester.clone());
        }
        match self.remote_unless_active() {
            // An argocd-agent opens no tunnel. The principal that has its session sends it requests as events.
            Some(remote) if !remote.has_tunnel => Ok(remote.requester.clone()),
            Some(_) => Err(Unavailable::NoTunnel),
            None => Err(unavailable),
        }
    }
}

#[derive(Debug)]
struct ActiveSession {
    /// The agent's own number for this session. If two principals claim an agent, the higher number wins.
    number: u64,
    cancel: CancellationToken,
    since: Timestamp,
    health: Arc<Mutex<Health>>,
}

#[derive(Debug)]
struct Tunnel {
    requester: Requester,
    cancel: CancellationToken,
}

/// Why an agent's cluster cannot be reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unavailable {
    Disconnected {
        /// When the agent's last session ended, or `None` if it has not connected since this process started.
        since: Option<Timestamp>,
    },
    /// The agent is connected, but has not opened a tunnel.
    NoTunnel,
}

/// One open session, held by the task that serves the agent's event stream. `cancel` is cancelled when a newer session
/// replaces this one.
#[derive(Debug)]
pub(crate) struct SessionHandle {
    pub(crate) agent: Arc<Agent>,
    pub(crate) cancel: CancellationToken,
    pub(crate) since: Timestamp,
    /// This is the agent's first session here since this process started, or since the agent was connected to another
    /// principal. So this principal does not know yet which resources the agent has.
    pub(crate) is_first: bool,
    /// The health of its cluster, as the agent last reported it in this session.
    pub(crate) health: Arc<Mutex<Health>>,
    generation: u64,
}

impl SessionHandle {
    /// Ends the session and marks the agent as disconnected. Returns false, and leaves the agent connected, if a newer
    /// session has replaced this one.
    pub(crate) fn end(self, now: Timestamp) -> bool {
        let mut session = self.agent.session.lock();
        let newest = session.generation == self.generation;
        // Ends requests that still wait for a response on this session.
        self.cancel.cancel();
        if newest {
            session.active = None;
            session.ended = Some(now);
        }
        newest
    }
}

/// A snapshot of one agent's connection, outbox and certificate, for the API and the metrics.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentStatus {
    pub name: AgentName,
    pub mode: Mode,
    /// The address of the principal that the agent is connected to, if that is not this one.
    pub principal: Option<Arc<str>>,
    /// When the agent's session began, or `None` while it is disconnected.
    pub connected_since: Option<Timestamp>,
    /// When the agent's last session ended, or `None` while it is connected.
    pub disconnected_since: Option<Timestamp>,
    /// The number of changes that the agent has not acknowledged yet.
    pub outbox: usize,
    /// The age of the oldest change that the agent has not acknowledged.
    pub behind: Duration,
    /// How long the agent took to acknowledge its last change, or `None` if that was more than five minutes ago.
    pub lag: Option<Duration>,
    /// The version of the agent's software. It is empty if the agent has not logged in since this process started.
    pub version: String,
    /// When the client certificate of the agent's last login expires.
    pub certificate_expiry: Option<Timestamp>,
    /// When the client certificate of the agent's last login [should be renewed](Certificate::due).
    pub certificate_due: Option<Timestamp>,
    /// Whether the agent acknowledges changes promptly. If it is connected to another principal, that one reports this.
    pub(crate) delivery: Delivery,
    /// The agent's explanation of why it cannot use its cluster's API server.
    pub cluster_problem: Option<String>,
}

/// Returns true for a short-lived certificate from SPIRE. Its expiry needs no alert, because SPIRE gives even a
/// disconnected agent a new one.
fn is_short_svid(certificate: &Certificate) -> bool {
    certificate.has_spiffe_id() && certificate.lifetime() <= Duration::from_hours(48)
}

/// Details of an agent's last login.
#[derive(Clone, Debug, Default)]
pub(crate) struct Login {
    pub(crate) version: String,
    /// The client certificate.
    pub(crate) certificate: Option<Arc<Certificate>>,
}

impl Login {
    pub(crate) fn new(version: &str, peer: &Peer) -> Self {
        Self {
            version: version.chars().filter(|c| !c.is_control()).take(MAX_VERSION_LENGTH).collect(),
            certificate: peer.certificate.clone(),
        }
    }
}

/// All agents that have connected since this process started.
#[derive(Debug, Default)]
pub(crate) struct Agents {
    agents: Mutex<BTreeMap<AgentName, Arc<Agent>>>,
    logins: Mutex<BTreeMap<AgentName, Login>>,
    traces: Traces,
    pub(crate) recent_errors: RecentErrors,
    pub(crate) event_recorder: AgentEventRecorder,
    blocklist: Blocklist,
    routing_changes: watch::Sender<u64>,
    principals: OtherPrincipals,
    moves: Moves,
    /// The agents that have shut down, and wait at this principal for the end of the shutdown.
    dormant: Mutex<BTreeMap<AgentName, roster::Dormant>>,
    /// The address at which other principals reach this one. It is not set without `--peer-host`.
    pub(crate) own_address: OnceLock<Arc<str>>,
}

impl Agents {
    pub(crate) fn new(traces: Traces, recorder: EventRecorder, blocklist: Blocklist) -> Self {
        Self { traces, event_recorder: AgentEventRecorder::new(recorder), blocklist, ..Self::default() }
    }

    pub(crate) fn get(&self, name: &AgentName) -> Option<Arc<Agent>> {
        self.agents.lock().get(name).cloned()
    }

    /// Returns the agent if it has a session, with this principal or with another one.
    pub(crate) fn get_connected(&self, name: &AgentName) -> Option<Arc<Agent>> {
        self.get(name).filter(|agent| agent.session_token().is_some())
    }

    /// Like [`Self::get_connected`], but waits up to [`SESSION_WAIT`] for the session. An agent's call on a second
    /// connection can arrive before this principal has learned of the session.
    pub(crate) async fn wait_for_session(&self, name: &AgentName) -> Result<Arc<Agent>, tonic::Status> {
        let mut changes = self.routing_changes();
        let find = async {
            loop {
                changes.borrow_and_update();
                match self.get_connected(name) {
                    Some(agent) => return Some(agent),
                    None => changes.changed().await.ok()?,
                }
            }
        };
        let found = tokio::time::timeout(SESSION_WAIT, find).await.ok().flatten();
        found.ok_or_else(|| tonic::Status::failed_precondition("there is no session: call Subscribe first"))
    }

    pub(crate) fn all(&self) -> Vec<Arc<Agent>> {
        self.agents.lock().values().cloned().collect()
    }

    /// Returns a receiver that is notified when an agent connects or disconnects, its cluster Secret changes, or an
    /// Application may belong to another agent than before.
    pub(crate) fn routing_changes(&self) -> watch::Receiver<u64> {
        self.routing_changes.subscribe()
    }

    pub(crate) fn notify_routing_change(&self) {
        self.routing_changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    pub(crate) fn of_mode(&self, mode: Mode) -> impl Iterator<Item = Arc<Agent>> {
        self.all().into_iter().filter(move |agent| agent.mode == mode)
    }

    /// Returns the number of agents that have a session with this principal.
    pub(crate) fn connected(&self) -> usize {
        self.all().iter().filter(|agent| agent.session.lock().active.is_some()).count()
    }

    pub(crate) fn record_login(&self, name: &AgentName, login: Login) {
        self.logins.lock().insert(name.clone(), login);
    }

    /// Returns the blocklist's entry for the certificate that the agent last logged in with, or `None` if that is not
    /// revoked.
    pub(crate) fn revoked(&self, name: &AgentName) -> Option<RevokedCertificate> {
        let logins = self.logins.lock();
        self.blocklist.check(logins.get(name)?.certificate.as_ref()?).err()
    }

    /// Returns the version that the agent gave at its last login, or an empty string if it has not logged in.
    pub(crate) fn version(&self, name: &AgentName) -> String {
        self.logins.lock().get(name).map(|login| login.version.clone()).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> Vec<AgentStatus> {
        let agents = self.all();
        let logins = self.logins.lock();
        let status = |agent: &Arc<Agent>| {
            let login = logins.get(&agent.name).cloned().unwrap_or_default();
            agent.status(login)
        };
        agents.iter().map(status).collect()
    }

    /// Returns the agent of this name. Creates it if it is unknown, or was known in another mode. In the second case its
    /// session here is cancelled, and its outbox and all other state about it are dropped.
    fn get_or_create(&self, name: &AgentName, mode: Mode) -> Arc<Agent> {
        let mut agents = self.agents.lock();
        let known = agents.get(name);
        if let Some(known) = known.filter(|known| known.mode == mode) {
            return Arc::clone(known);
        }
        // The mode decides who owns the resources, so the pending changes of the old mode are dropped.
        if let Some(live) = known.and_then(|known| known.session.lock().active.take()) {
            live.cancel.cancel();
        }
        let spans = EventSpans::new(self.traces.clone(), name.as_str(), false);
        let fresh = Arc::new(Agent {
            name: name.clone(),
            mode,
            outbox: Arc::new(SharedOutbox::new(spans, "")),
            features: Mutex::default(),
            tunnel_opened: Notify::new(),
            lag: Mutex::default(),
            facts: Mutex::default(),
            profile: Mutex::default(),
            session: Mutex::default(),
            state: Mutex::default(),
        });
        agents.insert(name.clone(), Arc::clone(&fresh));
        fresh
    }

    /// Returns true if the agent's last session was certainly with this principal. With several principals that is
    /// never certain: another one may have served the agent while this one was frozen.
    pub(crate) fn was_only_here(&self, name: &AgentName) -> bool {
        let is_alone = self.own_address.get().is_none();
        is_alone && self.get(name).is_some_and(|agent| agent.session.lock().is_known)
    }

    /// Returns true if the agent's newest session was opened by another process than the one with the ID `instance`.
    pub(crate) fn is_replaced(&self, name: &AgentName, instance: &str) -> bool {
        let newest = self.get(name).and_then(|agent| agent.session.lock().instance.clone());
        newest.is_some_and(|newest| newest != instance)
    }

    /// Returns true if the agent's process with the ID `instance` may not connect now, because another process has
    /// replaced it and is still connected, to any principal. Warns once if that has lasted longer than [`OVERLAP`].
    pub(crate) fn must_wait(&self, name: &AgentName, instance: &str, now: Timestamp) -> bool {
        let Some(agent) = self.get(name) else { return false };
        if !self.is_replaced(name, instance) {
            return false;
        }

        let mut session = agent.session.lock();
        let own = session.active.as_ref().filter(|live| !live.cancel.is_cancelled()).map(|live| live.since);
        let Some(since) = own.or_else(|| session.remote.as_ref().map(|remote| remote.since)) else {
            return false;
        };
        if now.duration_since(since).unsigned_abs() >= OVERLAP && !session.is_rival_reported {
            session.is_rival_reported = true;
            tracing::warn!(agent = %name, "{RUNS_TWICE}");
            self.recent_errors.record(Some(name), RUNS_TWICE);
        }
        true
    }

    /// Opens a session for an agent, and cancels its previous session at once. The previous one may still look alive,
    /// because a broken connection is noticed late.
    pub(crate) fn connect(
        &self,
        name: &AgentName,
        mode: Mode,
        claims: Option<&ClusterClaims>,
        parent: &CancellationToken,
        now: Timestamp,
    ) -> SessionHandle {
        let agent = self.get_or_create(name, mode);
        *agent.profile.lock() = claims.map(|claims| claims.profile.clone()).unwrap_or_default();
        let cancel = parent.child_token();
        let claimed_number = claims.and_then(|claims| claims.session);
        let claimed_number = claimed_number.unwrap_or_else(|| now.as_millisecond().unsigned_abs());

        let mut session = agent.session.lock();
        let number = session.next_number(claimed_number);
        session.generation += 1;
        let generation = session.generation;
        let is_first = !session.is_known;
        session.is_known = true;
        session.is_elsewhere = false;
        session.set_instance(claims.and_then(|claims| claims.instance.as_deref()));

        let health = Arc::default();
        let live = ActiveSession { number, cancel: cancel.clone(), since: now, health: Arc::clone(&health) };
        let older = session.active.replace(live);
        if let Some(older) = older.filter(|older| !older.cancel.is_cancelled()) {
            tracing::info!(agent = %name, since = %older.since, "a new connection replaced an open one");
            older.cancel.cancel();
        }
        if is_first {
            agent.outbox.set_unused(false);
        }
        drop(session);

        self.notify_routing_change();
        SessionHandle { agent, cancel, since: now, is_first, health, generation }
    }
}

#[cfg(test)]
mod tests;
