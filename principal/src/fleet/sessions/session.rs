//! The sessions of agents with this principal, and their tunnels.
//!
//! An agent has at most one session here. Each session has a generation number, so that the end of an older session
//! cannot end a newer one.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_model::cluster::Health;
use tiphys_model::cluster_claims::ClusterClaims;
use tiphys_model::{AgentName, Mode};
use tiphys_net::transport::tunnel::Requester;
use tiphys_sync::session::features::{Feature, Features};
use tokio_util::sync::CancellationToken;

use super::link_times::LinkTimes;
use super::remote_sessions::{RemoteSession, RemoteTunnel};
use super::{Agent, Agents};

/// How long a request waits for an agent's tunnel, which opens shortly after the session. A request also waits for an
/// agent that has disconnected less than this long ago.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(5);

/// An agent that owes an acknowledgement, and has sent nothing for this long, is silent.
const MAX_SILENCE: Duration = Duration::from_secs(5);

/// Two processes of one agent may run side by side for this long. A rolling update keeps the old pod for `minReadySeconds`,
/// which is a minute in the chart unless users raise it. A longer overlap is reported as an error.
const OVERLAP: Duration = Duration::from_mins(10);
pub(super) const RUNS_TWICE: &str = "it runs twice: scale it to one replica. If another cluster uses its certificate, give that cluster \
     a name and a certificate of its own";

pub(super) fn opens_tunnel(features: &Features) -> bool {
    features.has(Feature::Tunnel) || features.has(Feature::Runner) || features.has(Feature::MessageSink)
}

/// The connection state of one agent, at this principal and at others.
#[derive(Debug, Default)]
pub(super) struct Session {
    /// The number of sessions that were opened here. Only the handle with the newest number may end `active`.
    generation: u64,
    /// The agent's open session with this principal.
    pub(super) active: Option<ActiveSession>,
    /// The agent's session with another principal, as that principal reports it.
    pub(super) remote: Option<RemoteSession>,
    /// The tunnel to the agent's cluster, if it was opened here.
    tunnel: Option<Tunnel>,
    /// The tunnel, if it was opened at another principal.
    pub(super) remote_tunnel: Option<RemoteTunnel>,
    /// The last session was with this principal, which therefore knows everything that the agent has been sent.
    pub(super) is_known: bool,
    /// The last session was with another principal.
    pub(super) is_elsewhere: bool,
    /// The ID of the agent's process that has or had the newest session, with any principal. It is `None` for an agent
    /// that sends no such ID.
    pub(super) instance: Option<String>,
    /// The warning that a second process of the agent waits for this session to end has been logged already.
    is_rival_reported: bool,
    /// When the last session ended.
    pub(super) ended: Option<Timestamp>,
    /// The agent's last cluster Secret has been deleted at some time, which means that it was removed on purpose.
    pub(super) is_removed: bool,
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

    pub(super) fn set_instance(&mut self, instance: Option<&str>) {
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
    pub(super) fn own_tunnel(&self) -> Result<Requester, Unavailable> {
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
pub(super) struct ActiveSession {
    /// The agent's own number for this session. If two principals claim an agent, the higher number wins.
    pub(super) number: u64,
    pub(super) cancel: CancellationToken,
    pub(super) since: Timestamp,
    health: SessionHealth,
}

/// The health of its cluster, as an agent last reported it in one session. Clones share the value. Each session has its own, so
/// a late report on an old stream does not change the health in a newer session.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionHealth(Arc<Mutex<Health>>);

impl SessionHealth {
    /// Records the agent's newest report, and returns the former one.
    pub(crate) fn replace(&self, health: Health) -> Health {
        std::mem::replace(&mut *self.0.lock(), health)
    }

    fn problem(&self) -> Option<String> {
        self.0.lock().problem.clone()
    }

    fn stall(&self) -> Option<String> {
        self.0.lock().stalled.clone()
    }
}

#[derive(Debug)]
struct Tunnel {
    requester: Requester,
    cancel: CancellationToken,
}

/// Why there is no tunnel to an agent's cluster: the agent is disconnected, or is connected but has opened none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unavailable {
    Disconnected {
        /// When the agent's last session ended, or `None` if it has not connected since this process started.
        since: Option<Timestamp>,
    },
    /// The agent is connected, but has not opened a tunnel.
    NoTunnel,
}

/// One open session, held by the task that serves the agent's event stream. `cancel` is cancelled when a newer session, here or
/// at another principal, replaces this one, when the agent is to move to another principal, and when this principal stops.
#[derive(Debug)]
pub(crate) struct SessionHandle {
    pub(crate) agent: Arc<Agent>,
    pub(crate) cancel: CancellationToken,
    pub(crate) since: Timestamp,
    /// This is the agent's first session here since this process started, or since the agent was connected to another
    /// principal. So this principal does not know yet which resources the agent has.
    pub(crate) is_first: bool,
    health: SessionHealth,
    generation: u64,
}

impl SessionHandle {
    /// Returns the place in which the agent's reports about its cluster's health are recorded during this session.
    pub(crate) fn health(&self) -> SessionHealth {
        self.health.clone()
    }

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

impl Agent {
    /// Ends the agent's session with this principal and its tunnel to it, as far as it has them.
    pub(crate) fn disconnect(&self) {
        let session = self.session.lock();
        if let Some(live) = &session.active {
            live.cancel.cancel();
        }
        if let Some(tunnel) = &session.tunnel {
            tunnel.cancel.cancel();
        }
    }

    /// Returns when the agent's session with this principal began, or `None` if it is not connected here.
    pub(crate) fn connected_since(&self) -> Option<Timestamp> {
        self.session.lock().active.as_ref().map(|live| live.since)
    }

    /// Returns when the agent's session began, with this principal or with another one, or `None` if it has none.
    pub(crate) fn joined(&self) -> Option<Timestamp> {
        self.connected_since().or_else(|| Some(self.remote_session()?.since))
    }

    /// Returns true if the agent is connected to this principal, but has been silent for [`MAX_SILENCE`]. Its cluster has
    /// probably lost its power or its link, and the connection has yet to time out.
    pub(crate) fn is_silent(&self) -> bool {
        self.connected_since().is_some() && self.outbox.silence() >= MAX_SILENCE
    }

    /// Returns when a session of the agent last ended, even if it has connected again since, or `None` if none has ended.
    pub(crate) fn disconnected_since(&self) -> Option<Timestamp> {
        self.session.lock().ended
    }

    /// Returns the agent's explanation of why it cannot use its cluster's API server or, on a machine without Kubernetes, its
    /// runner. Returns `None` if it reports no problem, or is connected to no principal.
    pub(crate) fn cluster_problem(&self) -> Option<String> {
        let session = self.session.lock();
        match &session.active {
            Some(live) => live.health.problem(),
            None => session.remote.as_ref()?.details.cluster_problem.clone(),
        }
    }

    /// Returns why the agent takes its cluster's application controller for stalled, as a clause without the agent's name.
    /// Returns `None` if it reports no stall, or is connected to no principal.
    pub(crate) fn stall(&self) -> Option<String> {
        let session = self.session.lock();
        match &session.active {
            Some(live) => live.health.stall(),
            None => session.remote.as_ref()?.details.stall.clone(),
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

    /// Returns true if the agent's last session was with another principal, which is then responsible for the agent. It stays
    /// true after that session has ended, until the agent connects here.
    pub(crate) fn is_elsewhere(&self) -> bool {
        self.session.lock().is_elsewhere
    }

    /// Returns the agent's session with another principal, or `None` if it has none or is connected here.
    pub(crate) fn remote_session(&self) -> Option<RemoteSession> {
        self.session.lock().remote_unless_active().cloned()
    }
}

impl Agents {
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
        *agent.link_times.lock() = LinkTimes::default();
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

        let health = SessionHealth::default();
        let live = ActiveSession { number, cancel: cancel.clone(), since: now, health: health.clone() };
        let older = session.active.replace(live);
        if let Some(older) = older.filter(|older| !older.cancel.is_cancelled()) {
            tracing::info!(agent = %name, since = %older.since, "a new connection replaced an open one");
            older.cancel.cancel();
        }
        if is_first {
            agent.outbox.set_unused(false);
        }
        drop(session);

        self.note_change(name);
        self.notify_routing_change();
        SessionHandle { agent, cancel, since: now, is_first, health, generation }
    }
}
