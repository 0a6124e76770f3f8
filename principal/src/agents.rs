//! Connected agents. Each has one session; a generation number keeps an older session from ending a newer one.

pub(crate) mod authenticator;
pub mod blocklist;
pub(crate) mod event_recorder;
mod moves;
pub(crate) mod other_principals;
pub(crate) mod pending_requests;
pub(crate) mod recent_errors;
pub(crate) mod remote_sessions;
pub(crate) mod roster;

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

/// Longest wait for an agent's tunnel, which opens after the session, and for an agent that has just disconnected.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a further call of an agent waits for the agent's session.
const SESSION_WAIT: Duration = Duration::from_secs(2);

/// Longest version text of an agent to keep, in characters.
const MAX_VERSION_LENGTH: usize = 64;

/// Two processes of an agent overlap for this long in a rolling update. Later, they are reported.
const OVERLAP: Duration = Duration::from_secs(60);
const RUNS_TWICE: &str = "it runs twice: scale it to one replica. If another cluster uses its certificate, give that cluster \
     a name and a certificate of its own";

/// An agent that has connected since this process started. Its outbox is kept between sessions.
#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) name: AgentName,
    pub(crate) mode: Mode,
    pub(crate) outbox: Arc<SharedOutbox>,
    /// Features offered at its last connection. `None`: it is an argocd-agent.
    features: Mutex<Option<Features>>,
    /// Notified when a tunnel opens.
    tunnel_opened: Notify,
    lag: Mutex<Lag>,
    /// Its last report about its cluster.
    pub(crate) facts: Mutex<ClusterFacts>,
    /// Of its last session here.
    pub(crate) profile: Mutex<Profile>,
    session: Mutex<Session>,
    state: Mutex<HashMap<TypeId, Arc<dyn Any + Send + Sync>>>,
}

/// Time between a change and its acknowledgement.
#[derive(Debug, Default)]
struct Lag {
    /// Of the last change, with the time of its acknowledgement.
    last: Option<(Duration, tokio::time::Instant)>,
    /// Maximum since [`Agent::take_slowest_lag`].
    slowest: Duration,
}

impl Lag {
    /// Without a limit, one slow change would mark an idle agent as slow for ever.
    fn recent(&self) -> Option<Duration> {
        self.last.filter(|(_, at)| at.elapsed() < Duration::from_mins(5)).map(|(lag, _)| lag)
    }
}

impl Agent {
    pub(crate) fn set_lag(&self, lag: Duration) {
        let mut known = self.lag.lock();
        known.last = Some((lag, tokio::time::Instant::now()));
        known.slowest = known.slowest.max(lag);
    }

    /// Maximum lag since the last call; zero if no change was acknowledged.
    pub(crate) fn take_slowest_lag(&self) -> Duration {
        std::mem::take(&mut self.lag.lock().slowest)
    }

    pub(crate) fn connected_since(&self) -> Option<Timestamp> {
        self.session.lock().active.as_ref().map(|live| live.since)
    }

    /// Start of its session, here or with another principal.
    pub(crate) fn joined(&self) -> Option<Timestamp> {
        self.connected_since().or_else(|| Some(self.remote_session()?.since))
    }

    pub(crate) fn disconnected_since(&self) -> Option<Timestamp> {
        self.session.lock().ended
    }

    /// Why it cannot use its cluster's API server, while it is connected here or to another principal.
    pub(crate) fn cluster_problem(&self) -> Option<String> {
        let session = self.session.lock();
        match &session.active {
            Some(live) => live.health.lock().problem.clone(),
            None => session.remote.as_ref()?.details.cluster_problem.clone(),
        }
    }

    /// Uses a tunnel until the session ends or another tunnel replaces it; the returned token is cancelled then. `None`
    /// without a session. The session may be with another principal, because a balancer chooses one for each connection.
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

    /// Like [`Self::tunnel`], but only if the agent has opened it here.
    pub(crate) async fn own_tunnel(&self) -> Result<Requester, Unavailable> {
        self.wait_for_tunnel(Session::own_tunnel).await
    }

    async fn wait_for_tunnel(
        &self,
        find: impl Fn(&Session) -> Result<Requester, Unavailable>,
    ) -> Result<Requester, Unavailable> {
        let deadline = tokio::time::Instant::now() + TUNNEL_TIMEOUT;
        loop {
            let mut attached = std::pin::pin!(self.tunnel_opened.notified());
            attached.as_mut().enable();
            let found = find(&self.session.lock());
            let may_come = match &found {
                Ok(_) => false,
                Err(Unavailable::NoTunnel) => true,
                Err(Unavailable::Disconnected { since }) => since
                    .is_some_and(|since| clock::now().duration_since(since).unsigned_abs() < TUNNEL_TIMEOUT),
            };
            let waits = may_come && self.features.lock().as_ref().is_some_and(opens_tunnel);
            if !waits || tokio::time::timeout_at(deadline, attached).await.is_err() {
                return found;
            }
        }
    }

    /// Cancelled when the current session ends, here or at another principal. `None` if the agent is not connected.
    pub(crate) fn session_token(&self) -> Option<CancellationToken> {
        let session = self.session.lock();
        let own = session.active.as_ref().map(|live| live.cancel.clone());
        own.or_else(|| session.remote.as_ref().map(|remote| remote.cancel.clone()))
    }

    /// Its last session was with another principal, which is responsible for it.
    pub(crate) fn is_elsewhere(&self) -> bool {
        self.session.lock().is_elsewhere
    }

    /// The agent's session with another principal, if it is not connected here.
    pub(crate) fn remote_session(&self) -> Option<RemoteSession> {
        let session = self.session.lock();
        session.remote.clone().filter(|_| session.active.is_none())
    }

    /// `None` for an argocd-agent.
    pub(crate) fn set_features(&self, features: Option<Features>) {
        *self.features.lock() = features;
    }

    /// State that a feature keeps about this agent between its connections, by its type.
    pub(crate) fn state<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let mut state = self.state.lock();
        let entry = state.entry(TypeId::of::<T>()).or_insert_with(|| Arc::new(T::default()));
        Arc::clone(entry).downcast().unwrap_or_default()
    }

    /// Empty for an argocd-agent.
    pub(crate) fn features(&self) -> Features {
        self.features.lock().clone().unwrap_or_default()
    }

    pub(crate) fn is_tiphys(&self) -> bool {
        self.features.lock().is_some()
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.lock().as_ref().is_some_and(|features| features.has(feature))
    }

    /// False if the agent must not hear of this kind.
    pub(crate) fn knows(&self, kind: Kind) -> bool {
        let none = Features::default();
        self.features.lock().as_ref().unwrap_or(&none).knows(kind)
    }

    /// True if its cluster has copies of this kind.
    pub(crate) fn gets(&self, kind: Kind) -> bool {
        kind.mode_at(self.mode) == Mode::Managed && self.knows(kind)
    }
}

fn opens_tunnel(features: &Features) -> bool {
    features.has(Feature::Tunnel) || features.has(Feature::Runner)
}

#[derive(Debug, Default)]
struct Session {
    generation: u64,
    active: Option<ActiveSession>,
    /// Session with another principal.
    remote: Option<RemoteSession>,
    /// The tunnel to the agent's cluster, if it was opened here.
    tunnel: Option<Tunnel>,
    /// The tunnel, if it was opened at another principal.
    remote_tunnel: Option<RemoteTunnel>,
    /// The last session was with this principal, so it knows what the agent has been told.
    is_known: bool,
    /// The last session was with another principal.
    is_elsewhere: bool,
    /// The agent's process that has or had the newest session, here or elsewhere. `None` if it does not identify itself.
    instance: Option<String>,
    /// Another process that waits for the end of the session was reported.
    is_rival_reported: bool,
    /// End of the last session.
    ended: Option<Timestamp>,
    /// Its last cluster Secret was deleted at some time.
    is_removed: bool,
}

impl Session {
    fn set_instance(&mut self, instance: Option<&str>) {
        if self.instance.as_deref() != instance {
            self.instance = instance.map(str::to_owned);
            self.is_rival_reported = false;
        }
    }

    fn own_tunnel(&self) -> Result<Requester, Unavailable> {
        let is_open = |tunnel: &&Tunnel| !tunnel.requester.is_closed() && !tunnel.cancel.is_cancelled();
        match self.tunnel.as_ref().filter(is_open) {
            Some(tunnel) => Ok(tunnel.requester.clone()),
            None if self.active.is_none() => Err(Unavailable::Disconnected { since: self.ended }),
            None => Err(Unavailable::NoTunnel),
        }
    }

    fn tunnel(&self) -> Result<Requester, Unavailable> {
        let remote = self.remote.as_ref().filter(|_| self.active.is_none());
        match (self.own_tunnel(), &self.remote_tunnel, remote) {
            (Ok(tunnel), ..) => Ok(tunnel),
            (_, Some(tunnel), _) if !tunnel.requester.is_closed() => Ok(tunnel.requester.clone()),
            // The other principal sends requests to an argocd-agent as events.
            (_, _, Some(remote)) if !remote.has_tunnel => Ok(remote.requester.clone()),
            (_, _, Some(_)) => Err(Unavailable::NoTunnel),
            (unavailable, ..) => unavailable,
        }
    }
}

#[derive(Debug)]
struct ActiveSession {
    /// Given by the agent, see `ClusterClaims`.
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
        /// `None`: it has not connected since this process started.
        since: Option<Timestamp>,
    },
    /// The agent is connected, but has not opened a tunnel.
    NoTunnel,
}

/// The stream's handle of its session. `cancel` is cancelled when a newer session replaces this one.
#[derive(Debug)]
pub(crate) struct SessionHandle {
    pub(crate) agent: Arc<Agent>,
    pub(crate) cancel: CancellationToken,
    pub(crate) since: Timestamp,
    /// First session of this agent since this process started, or since it was connected to another principal. Its
    /// resources are not known yet.
    pub(crate) is_first: bool,
    /// The agent's last report in this session.
    pub(crate) health: Arc<Mutex<Health>>,
    generation: u64,
}

impl SessionHandle {
    /// Returns false if a newer session has replaced this one.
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

/// Connection, outbox and certificate of one agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentStatus {
    pub name: AgentName,
    pub mode: Mode,
    /// Address of the other principal that it is connected to.
    pub principal: Option<Arc<str>>,
    /// `None` while it is disconnected.
    pub connected_since: Option<Timestamp>,
    /// `None` while it is connected.
    pub disconnected_since: Option<Timestamp>,
    /// Number of changes that it has not acknowledged yet.
    pub outbox: usize,
    /// Age of the oldest unacknowledged change.
    pub behind: Duration,
    /// Time between the last acknowledged change and its acknowledgement, for five minutes.
    pub lag: Option<Duration>,
    /// Empty if it has not logged in since this process started.
    pub version: String,
    /// Expiry of the client certificate of its last login.
    pub certificate_expiry: Option<Timestamp>,
    /// When that certificate is [due](Certificate::due).
    pub certificate_due: Option<Timestamp>,
    /// Also of a session with another principal.
    pub(crate) delivery: Delivery,
    /// Why it cannot use its cluster's API server.
    pub cluster_problem: Option<String>,
}

/// A disconnected agent gets a new one from SPIRE, so its expiry is no problem.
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
    pub(crate) dormant: Mutex<BTreeMap<AgentName, roster::Dormant>>,
    /// Address of this one for the others.
    pub(crate) own_address: OnceLock<Arc<str>>,
}

impl Agents {
    pub(crate) fn new(traces: Traces, recorder: EventRecorder, blocklist: Blocklist) -> Self {
        Self { traces, event_recorder: AgentEventRecorder::new(recorder), blocklist, ..Self::default() }
    }

    pub(crate) fn get(&self, name: &AgentName) -> Option<Arc<Agent>> {
        self.agents.lock().get(name).cloned()
    }

    /// The agent, if it has a session here or with another principal.
    pub(crate) fn get_connected(&self, name: &AgentName) -> Option<Arc<Agent>> {
        self.get(name).filter(|agent| agent.session_token().is_some())
    }

    /// Like [`Self::get_connected`], for a call on another connection, which may be faster than the news of the session.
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

    /// Changes when an agent connects or disconnects, its cluster Secret changes, or an Application may belong to another
    /// agent than before.
    pub(crate) fn routing_changes(&self) -> watch::Receiver<u64> {
        self.routing_changes.subscribe()
    }

    pub(crate) fn notify_routing_change(&self) {
        self.routing_changes.send_modify(|moves| *moves = moves.wrapping_add(1));
    }

    pub(crate) fn of_mode(&self, mode: Mode) -> impl Iterator<Item = Arc<Agent>> {
        self.all().into_iter().filter(move |agent| agent.mode == mode)
    }

    pub(crate) fn connected(&self) -> usize {
        self.all().iter().filter(|agent| agent.session.lock().active.is_some()).count()
    }

    pub(crate) fn record_login(&self, name: &AgentName, login: Login) {
        self.logins.lock().insert(name.clone(), login);
    }

    /// Returns the blocklist entry of the certificate of its last login, if that is blocked now.
    pub(crate) fn revoked(&self, name: &AgentName) -> Option<RevokedCertificate> {
        let logins = self.logins.lock();
        self.blocklist.check(logins.get(name)?.certificate.as_ref()?).err()
    }

    /// Version of its last login, or an empty text.
    pub(crate) fn version(&self, name: &AgentName) -> String {
        self.logins.lock().get(name).map(|login| login.version.clone()).unwrap_or_default()
    }

    pub(crate) fn status(&self) -> Vec<AgentStatus> {
        let agents = self.all();
        let logins = self.logins.lock();
        let status = |agent: Arc<Agent>| {
            let Login { mut version, certificate } = logins.get(&agent.name).cloned().unwrap_or_default();
            let (mut connected_since, ended) = {
                let session = agent.session.lock();
                (session.active.as_ref().map(|live| live.since), session.ended)
            };
            let (remote, behind) = (agent.remote_session(), agent.outbox.oldest_unacked());
            let mut delivery = Delivery::of(behind);
            if let Some(remote) = &remote {
                (version, connected_since, delivery) =
                    (remote.version.clone(), Some(remote.since), remote.delivery);
            }
            AgentStatus {
                name: agent.name.clone(),
                mode: agent.mode,
                principal: remote.map(|remote| remote.principal),
                connected_since,
                disconnected_since: ended.filter(|_| connected_since.is_none()),
                outbox: agent.outbox.read(|outbox| outbox.len()),
                behind,
                delivery,
                cluster_problem: agent.cluster_problem(),
                lag: agent.lag.lock().recent(),
                version,
                certificate_due: certificate.as_deref().filter(|it| !is_short_svid(it)).map(Certificate::due),
                certificate_expiry: certificate.map(|certificate| certificate.not_after),
            }
        };
        agents.into_iter().map(status).collect()
    }

    /// Returns the agent of this name and mode. The first call creates it.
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

    /// True if the agent's last session was certainly with this principal. Others can have had it if this one was frozen.
    pub(crate) fn was_only_here(&self, name: &AgentName) -> bool {
        let is_alone = self.own_address.get().is_none();
        is_alone && self.get(name).is_some_and(|agent| agent.session.lock().is_known)
    }

    /// True if another process than `instance` had the agent's newest session.
    pub(crate) fn is_replaced(&self, name: &AgentName, instance: &str) -> bool {
        let newest = self.get(name).and_then(|agent| agent.session.lock().instance.clone());
        newest.is_some_and(|newest| newest != instance)
    }

    /// True if `instance` was replaced by another process that is still connected, here or elsewhere.
    pub(crate) fn must_wait(&self, name: &AgentName, instance: &str, now: Timestamp) -> bool {
        let Some(agent) = self.get(name).filter(|_| self.is_replaced(name, instance)) else { return false };
        let mut session = agent.session.lock();
        let own = session.active.as_ref().filter(|live| !live.cancel.is_cancelled()).map(|live| live.since);
        let Some(since) = own.or_else(|| session.remote.as_ref().map(|remote| remote.since)) else {
            return false;
        };
        if now.duration_since(since).unsigned_abs() >= OVERLAP
            && !std::mem::replace(&mut session.is_rival_reported, true)
        {
            tracing::warn!(agent = %name, "{RUNS_TWICE}");
            self.recent_errors.record(Some(name), RUNS_TWICE);
        }
        true
    }

    /// Opens a session and cancels the previous one at once. That one may still look alive, because a broken connection
    /// is noticed late.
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
        let number = claims.and_then(|claims| claims.session);
        let number = number.unwrap_or_else(|| now.as_millisecond().unsigned_abs());
        let mut session = agent.session.lock();
        // The clock that gave the number may have been set back.
        let own = session.active.as_ref().map(|live| live.number);
        let known = own.max(session.remote.as_ref().map(|remote| remote.number));
        let number = known.map_or(number, |known| number.max(known.saturating_add(1)));
        session.generation += 1;
        let generation = session.generation;
        let is_first = !std::mem::replace(&mut session.is_known, true);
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
