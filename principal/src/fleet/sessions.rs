//! The agents that this principal knows, and the state that it keeps about each of them.
//!
//! Their connections to this principal are in `session`, and those to other principals in `remote_sessions`.

pub mod blocklist;
pub(crate) mod event_recorder;
mod link_times;
mod moves;
pub(crate) mod other_principals;
pub(crate) mod pending_requests;
pub(crate) mod recent_errors;
pub(crate) mod remote_sessions;
pub(crate) mod roster;
mod session;
pub(crate) mod token_key;

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_core::security::blocklist::{Blocklist, RevokedCertificate};
use tiphys_core::security::pki::Certificate;
use tiphys_kube::event_recorder::EventRecorder;
use tiphys_model::argocd_installation::ArgoCdInstallation;
use tiphys_model::argocd_problem::ArgoCdProblem;
use tiphys_model::cluster_facts::ClusterFacts;
use tiphys_model::profile::Profile;
use tiphys_model::selector::is_label_text;
use tiphys_model::{AgentName, Kind, Mode};
use tiphys_net::transport::Peer;
use tiphys_sync::session::features::{Feature, Features};
use tiphys_sync::session::pump::SharedOutbox;
use tiphys_sync::session::spans::{EventSpans, Traces};
use tokio::sync::{Notify, watch};

use self::link_times::LinkTimes;
use crate::fleet::sessions::event_recorder::AgentEventRecorder;
use crate::fleet::sessions::moves::Moves;
use crate::fleet::sessions::other_principals::OtherPrincipals;
use crate::fleet::sessions::recent_errors::RecentErrors;
use crate::fleet::sessions::roster::Delivery;
use crate::fleet::sessions::session::Session;
pub(crate) use crate::fleet::sessions::session::{SessionHandle, SessionHealth, Unavailable};

/// How long an agent's gRPC call on a second connection waits until this principal knows of the agent's session.
const SESSION_WAIT: Duration = Duration::from_secs(2);

/// The version that an agent reports is cut off after this many characters, because the agent chooses the text.
const MAX_VERSION_LENGTH: usize = 64;

/// How long the lag of an agent's last change is shown. Without a limit, one slow change would mark an idle agent as
/// slow for ever.
const LAG_SHOWN_FOR: Duration = Duration::from_mins(5);

/// An agent that has connected since this process started, to this principal or to another one that has reported it. It stays
/// after the agent has disconnected, and its outbox is kept between sessions.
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
    link_times: Mutex<LinkTimes>,
    /// The properties that the agent last reported of its cluster, such as the version of Kubernetes.
    facts: Mutex<ClusterFacts>,
    /// How the Argo CD in `facts` differs from the control plane's.
    argocd_differences: Mutex<Vec<ArgoCdProblem>>,
    /// The role and capabilities that the agent declared in its last session with this principal.
    profile: Mutex<Profile>,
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

    /// Notes the time from queuing any message to its acknowledgement.
    pub(crate) fn note_round_trip(&self, time: Duration) {
        self.link_times.lock().note_round_trip(time);
    }

    /// Returns true if the round trip to the agent is long enough for users to notice.
    pub(crate) fn is_far(&self) -> bool {
        self.link_times.lock().is_far()
    }

    /// Notes the time at which the agent, by its own clock, has sent the event that is being handled.
    pub(crate) fn note_clock(&self, sent_at: Timestamp) {
        self.link_times.lock().note_clock(sent_at.duration_since(clock::now()), tokio::time::Instant::now());
    }

    /// Returns by how many seconds the clock of a connected agent is ahead, or `None` if it is right.
    pub(crate) fn clock_offset(&self) -> Option<i64> {
        match self.remote_session() {
            Some(remote) => remote.details.clock_offset_seconds,
            None => self.connected_since().and_then(|_| self.link_times.lock().clock_offset()),
        }
    }

    /// Returns the longest lag since the last call, or zero if the agent has acknowledged no change since then.
    pub(crate) fn take_slowest_lag(&self) -> Duration {
        std::mem::take(&mut self.lag.lock().slowest)
    }

    /// Returns the properties that the agent last reported of its cluster. They are empty before its first report.
    pub(crate) fn facts(&self) -> ClusterFacts {
        self.facts.lock().clone()
    }

    pub(crate) fn set_facts(&self, facts: ClusterFacts) {
        *self.facts.lock() = facts;
    }

    /// Returns the cluster's Argo CD from [`Self::facts`], without copying the others.
    pub(crate) fn argocd_installation(&self) -> Option<ArgoCdInstallation> {
        self.facts.lock().argocd.clone()
    }

    /// Returns the namespace that the agent has reported for its Argo CD, if that text is safe in a command.
    pub(crate) fn argocd_namespace(&self) -> Option<String> {
        let namespace = self.facts.lock().argocd.as_ref()?.namespace.clone();
        is_label_text(&namespace).then_some(namespace)
    }

    /// Returns true if the agent has reported that its chart has installed the cluster's Argo CD.
    pub(crate) fn has_argocd_in_chart(&self) -> bool {
        self.facts.lock().argocd.as_ref().is_some_and(|argocd| argocd.is_in_chart)
    }

    /// Returns true if the agent reports a problem with the object of its Argo CD that has this name.
    pub(crate) fn reports_problem_with(&self, name: &str) -> bool {
        self.facts.lock().argocd_problems.iter().any(|problem| problem.name == name)
    }

    pub(crate) fn set_argocd_differences(&self, differences: Vec<ArgoCdProblem>) {
        *self.argocd_differences.lock() = differences;
    }

    /// Returns the problems from [`Self::facts`] and the differences, while the agent is connected here and can report their end.
    pub(crate) fn argocd_problems(&self) -> Vec<ArgoCdProblem> {
        if self.connected_since().is_none() || !self.has(Feature::ClusterFacts) {
            return Vec::new();
        }
        let mut problems = self.facts.lock().argocd_problems.clone();
        problems.extend_from_slice(&self.argocd_differences.lock());
        problems
    }

    /// Returns the version of Kubernetes from [`Self::facts`], without copying the others.
    pub(crate) fn kubernetes_version(&self) -> Option<String> {
        self.facts.lock().kubernetes_version.clone()
    }

    /// Returns the role and capabilities that the agent declared in its last session with this principal.
    pub(crate) fn profile(&self) -> Profile {
        self.profile.lock().clone()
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

    /// Returns true if the features of the agent's last session cover this kind. Otherwise it must be sent no event about it.
    pub(crate) fn knows(&self, kind: Kind) -> bool {
        let none = Features::default();
        self.features.lock().as_ref().unwrap_or(&none).knows(kind)
    }

    /// Returns true if the agent's cluster receives copies of the control plane's resources of this kind. The agent must support
    /// the kind. An autonomous agent receives only fleet maps.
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

        // The agent may have renewed its certificate at the other principal, which reports the newer one.
        let is_outdated = connected_since.is_none() && self.is_elsewhere();
        let certificate = if is_outdated { None } else { certificate };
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
            stall: self.stall(),
            lag: self.lag.lock().recent(),
            version,
            certificate_due: long_lived.map(Certificate::due),
            certificate_expiry: certificate.map(|certificate| certificate.not_after),
        }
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
    /// The number of changes in this principal's outbox that the agent has not acknowledged yet, including unsent ones.
    pub outbox: usize,
    /// The age of the oldest change in this principal's outbox that the agent has not acknowledged, or zero if there is none.
    pub behind: Duration,
    /// How long the agent took to acknowledge its last change, or `None` if it has acknowledged none here within five minutes.
    pub lag: Option<Duration>,
    /// The version of the agent's software. It is empty if the agent has not logged in since this process started.
    pub version: String,
    /// When the client certificate of the agent's last login here expires, or `None` if it had none or has not logged in here.
    /// It is also `None` for a disconnected agent whose last session was with another principal.
    pub certificate_expiry: Option<Timestamp>,
    /// When the client certificate of the agent's last login [should be renewed](Certificate::due). It is `None` without one, and
    /// also for a short-lived one from SPIRE, which needs no alert.
    pub certificate_due: Option<Timestamp>,
    /// Whether the agent acknowledges changes promptly. If it is connected to another principal, that one reports this.
    pub(crate) delivery: Delivery,
    /// The agent's explanation of why it cannot use its cluster's API server or, on a machine without Kubernetes, its runner. It
    /// is `None` if the agent reports no problem, or is disconnected.
    pub cluster_problem: Option<String>,
    /// Why the agent takes its cluster's application controller for stalled. It is `None` if the agent reports no stall, or is
    /// disconnected.
    pub stall: Option<String>,
}

/// Returns true for a short-lived certificate from SPIRE. Its expiry needs no alert, because SPIRE gives even a
/// disconnected agent a new one.
fn is_short_svid(certificate: &Certificate) -> bool {
    certificate.has_spiffe_id() && certificate.lifetime() <= Duration::from_hours(48)
}

/// The software version and the client certificate with which an agent last logged in at this principal.
#[derive(Clone, Debug, Default)]
pub(crate) struct Login {
    pub(crate) version: String,
    /// The client certificate, or `None` if the connection had none.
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

/// All agents that have connected since this process started, to this principal or to another one that has reported them. They
/// stay after they have disconnected.
#[derive(Debug, Default)]
pub(crate) struct Agents {
    agents: Mutex<BTreeMap<AgentName, Arc<Agent>>>,
    logins: Mutex<BTreeMap<AgentName, Login>>,
    traces: Traces,
    pub(crate) recent_errors: RecentErrors,
    pub(crate) event_recorder: AgentEventRecorder,
    blocklist: Blocklist,
    routing_changes: watch::Sender<u64>,
    /// The agents whose session or health has changed since [`Self::take_changed`] was last called.
    changed: Mutex<BTreeSet<AgentName>>,
    principals: OtherPrincipals,
    moves: Moves,
    /// The agents that have shut down, and wait at this principal for the end of the shutdown.
    dormant: Mutex<BTreeMap<AgentName, roster::Dormant>>,
    /// The address at which other principals reach this one. It is not set without `--peer-host`.
    own_address: OnceLock<Arc<str>>,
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

    /// Returns the number of agents in [`Self::all`].
    pub(crate) fn count(&self) -> usize {
        self.agents.lock().len()
    }

    /// Returns a receiver that is notified when an agent connects or disconnects, its cluster Secret changes, or an
    /// Application may belong to another agent than before.
    pub(crate) fn routing_changes(&self) -> watch::Receiver<u64> {
        self.routing_changes.subscribe()
    }

    pub(crate) fn notify_routing_change(&self) {
        self.routing_changes.send_modify(|count| *count = count.wrapping_add(1));
    }

    /// Notes that an agent's session has begun or ended, at any principal, or that its cluster's health has changed.
    pub(crate) fn note_change(&self, agent: &AgentName) {
        self.changed.lock().insert(agent.clone());
    }

    /// Returns the agents of [`Self::note_change`] and forgets them. Only the detection of outages calls this.
    pub(crate) fn take_changed(&self) -> BTreeSet<AgentName> {
        std::mem::take(&mut *self.changed.lock())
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
        self.blocklist.check(&logins.get(name)?.certificate.clone()?.into()).err()
    }

    /// Returns true if the blocklist has this name.
    pub(crate) fn is_removed(&self, name: &AgentName) -> bool {
        self.blocklist.is_removed(name)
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
            link_times: Mutex::default(),
            facts: Mutex::default(),
            argocd_differences: Mutex::default(),
            profile: Mutex::default(),
            session: Mutex::default(),
            state: Mutex::default(),
        });
        agents.insert(name.clone(), Arc::clone(&fresh));
        fresh
    }
}

#[cfg(test)]
mod tests;
