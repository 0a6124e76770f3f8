//! Sessions of agents with other principals of the same control plane. Requests for such an agent are forwarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_core::process::clock;
use tiphys_model::{AgentName, Mode};
use tiphys_net::transport::tunnel::Requester;
use tiphys_rules::pause::Details;
use tiphys_sync::session::features::Features;
use tokio_util::sync::CancellationToken;

use super::roster::Delivery;
use super::session::opens_tunnel;
use super::{Agent, Agents};
use crate::fleet::sessions::roster::{AgentState, Dormant};

/// One line of the stream in which a principal tells the others about its agents: about a session, a tunnel, or an agent that has
/// shut down and waits for the end of the shutdown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Report {
    Session(Box<SessionReport>),
    Tunnel(TunnelReport),
    /// This line is sent only to principals that ask for it, because earlier releases close the connection at an
    /// unknown line.
    Dormant(DormantReport),
}

/// Reports whether an agent waits at the sending principal for the end of a shutdown. Such an agent has no session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DormantReport {
    pub(crate) agent: AgentName,
    pub(crate) is_dormant: bool,
    /// The agent could not keep all Applications of its cluster from syncing, so they may still deploy during the shutdown.
    pub(crate) may_deploy: bool,
}

/// Reports whether an agent has a tunnel to the sending principal. This is separate from the session, because a load
/// balancer may lead the two connections to different principals.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TunnelReport {
    pub(crate) agent: AgentName,
    pub(crate) mode: Mode,
    pub(crate) is_open: bool,
}

/// Reports that an agent's session with the sending principal has begun, changed or ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionReport {
    pub(crate) agent: AgentName,
    pub(crate) mode: Mode,
    /// The protocol features of the session, or `None` if the agent is an argocd-agent.
    pub(crate) features: Option<String>,
    /// The [number of the session](tiphys_model::cluster_claims::ClusterClaims::session), or `None` if the
    /// session has ended.
    pub(crate) number: Option<u64>,
    pub(crate) since: Timestamp,
    /// The version of the agent's software.
    pub(crate) version: String,
    /// How far the agent has carried out its pauses.
    pub(crate) state: AgentState,
    /// The versions of the pauses that `state` refers to. Principals of earlier releases do not send them.
    #[serde(default)]
    pub(crate) pauses: Option<Vec<u64>>,
    #[serde(default)]
    pub(crate) details: Details,
    /// The [ID of the agent's process](tiphys_model::cluster_claims::ClusterClaims::instance). Principals of
    /// earlier releases do not send it.
    #[serde(default)]
    pub(crate) instance: Option<String>,
    /// Whether the agent keeps up with its changes. Principals of earlier releases do not send this.
    #[serde(default)]
    pub(crate) delivery: Delivery,
}

#[derive(Clone, Debug)]
pub(super) struct RemoteTunnel {
    /// Address of the other principal.
    principal: Arc<str>,
    pub(super) requester: Requester,
}

/// An agent's session with another principal, as this principal knows it from reports.
#[derive(Clone, Debug)]
pub(crate) struct RemoteSession {
    /// The address of the other principal. Each connection to that principal has an `Arc` of its own, which is compared
    /// by pointer, so that the end of an earlier connection does not end this session.
    pub(crate) principal: Arc<str>,
    pub(super) number: u64,
    pub(super) since: Timestamp,
    pub(super) version: String,
    /// How far the agent has carried out its pauses.
    pub(crate) state: AgentState,
    /// The versions of the pauses that `state` refers to, or `None` if the other principal is of an earlier release.
    pub(crate) pauses: Option<Vec<u64>>,
    pub(super) delivery: Delivery,
    pub(crate) details: Details,
    /// The agent is one that opens a tunnel. An argocd-agent does not.
    pub(super) has_tunnel: bool,
    /// Sends requests for the agent to the other principal.
    pub(crate) requester: Requester,
    /// Cancelled when the session or the connection to the other principal ends.
    pub(crate) cancel: CancellationToken,
}

impl RemoteSession {
    fn new(report: &SessionReport, number: u64, principal: &Arc<str>, requester: &Requester) -> Self {
        let features = report.features.as_deref().map(Features::parse);
        Self {
            principal: Arc::clone(principal),
            number,
            since: report.since,
            version: report.version.clone(),
            state: report.state,
            pauses: report.pauses.clone(),
            delivery: report.delivery,
            details: report.details.clone(),
            has_tunnel: features.as_ref().is_some_and(opens_tunnel),
            requester: requester.for_agent(&report.agent),
            cancel: CancellationToken::new(),
        }
    }
}

impl Agent {
    fn end_remote_tunnel(&self, principal: &Arc<str>) {
        self.session.lock().remote_tunnel.take_if(|tunnel| Arc::ptr_eq(&tunnel.principal, principal));
    }

    /// Forgets the agent's session with the other principal at the address `principal`. Returns false if it has none
    /// there.
    fn end_remote(&self, principal: &Arc<str>) -> bool {
        let mut session = self.session.lock();
        let Some(ended) = session.remote.take_if(|remote| Arc::ptr_eq(&remote.principal, principal)) else {
            return false;
        };
        ended.cancel.cancel();
        if session.active.is_none() {
            session.ended = Some(clock::now());
        }
        true
    }
}

/// How far an agent has carried out its pauses, as that goes into a [`SessionReport`].
pub(crate) struct PauseReport {
    /// The versions of the pauses that are in force for the agent.
    pub(crate) versions: Vec<u64>,
    pub(crate) state: AgentState,
    pub(crate) details: Details,
}

/// How the connected agents are distributed among the principals.
pub(crate) struct Load {
    /// The number of agents that are connected to this principal.
    pub(crate) own: usize,
    /// The number of agents that are connected to any principal, including this one.
    pub(crate) all: usize,
    /// The number of other principals that this one is connected to.
    pub(crate) others: usize,
}

impl Agents {
    pub(crate) fn load(&self) -> Load {
        let agents = self.all();
        let remote = agents.iter().filter(|agent| agent.remote_session().is_some()).count();
        let own = self.connected();
        Load { own, all: own + remote, others: self.principals.len() }
    }

    /// Ends the sessions of up to `number` agents that are connected here and for which `may_end` returns true, and returns
    /// their names. The agents connect again.
    pub(crate) fn end_sessions(&self, number: usize, may_end: impl Fn(&AgentName) -> bool) -> Vec<AgentName> {
        let end = |agent: Arc<Agent>| {
            agent.session.lock().active.as_ref()?.cancel.cancel();
            Some(agent.name.clone())
        };
        self.all().into_iter().filter(|agent| may_end(&agent.name)).filter_map(end).take(number).collect()
    }

    /// Returns a report for each agent that has an open tunnel to this principal.
    pub(crate) fn tunnels(&self) -> BTreeMap<AgentName, TunnelReport> {
        let mut reports = BTreeMap::new();
        for agent in self.all() {
            if agent.session.lock().own_tunnel().is_ok() {
                let report = TunnelReport { agent: agent.name.clone(), mode: agent.mode, is_open: true };
                reports.insert(agent.name.clone(), report);
            }
        }
        reports
    }

    /// Counts a long poll in which an agent waits for the end of a shutdown. The agent is dormant while it has any.
    pub(crate) fn begin_dormant(&self, agent: AgentName, may_deploy: bool) {
        let mut dormant = self.dormant.lock();
        let entry = dormant.entry(agent).or_default();
        *entry = Dormant { requests: entry.requests + 1, may_deploy };
    }

    /// Ends one of the long polls that [`Self::begin_dormant`] has counted.
    pub(crate) fn end_dormant(&self, agent: &AgentName) {
        let mut dormant = self.dormant.lock();
        match dormant.get_mut(agent) {
            Some(entry) if entry.requests > 1 => entry.requests -= 1,
            _ => {
                dormant.remove(agent);
            }
        }
    }

    /// Returns a report for each agent that waits at this principal for the end of a shutdown.
    pub(crate) fn own_dormant(&self) -> BTreeMap<AgentName, DormantReport> {
        let mut reports = BTreeMap::new();
        for (agent, &Dormant { may_deploy, .. }) in self.dormant.lock().iter() {
            reports
                .insert(agent.clone(), DormantReport { agent: agent.clone(), is_dormant: true, may_deploy });
        }
        reports
    }

    /// Returns a report for each agent that has a session with this principal. `pause` supplies the part about its
    /// pauses.
    pub(crate) fn sessions(&self, pause: fn(&Agent) -> PauseReport) -> BTreeMap<AgentName, SessionReport> {
        let report = |agent: &Arc<Agent>| {
            let (number, since, instance) = {
                let session = agent.session.lock();
                let live = session.active.as_ref()?;
                (live.number, live.since, session.instance.clone())
            };
            // This is a statement of its own, so that the lock is released before `pause` takes it again.
            let features = agent.features.lock().as_ref().map(Features::to_metadata);
            let PauseReport { versions, state, details } = pause(agent);
            let report = SessionReport {
                agent: agent.name.clone(),
                mode: agent.mode,
                features,
                number: Some(number),
                since,
                version: self.version(&agent.name),
                state,
                pauses: Some(versions),
                details,
                instance,
                delivery: Delivery::of(agent.outbox.oldest_unacked()),
            };
            Some((agent.name.clone(), report))
        };
        self.all().iter().filter_map(report).collect()
    }

    /// Applies one line that the principal at the address `principal` has sent about its agents. `requester` sends
    /// requests to that principal.
    pub(crate) fn accept_report(&self, report: &Report, principal: &Arc<str>, requester: &Requester) {
        match report {
            Report::Session(report) => self.set_remote(report, principal, requester),
            Report::Dormant(report) => self.set_dormant(principal, report),
            Report::Tunnel(TunnelReport { agent, is_open: false, .. }) => {
                if let Some(agent) = self.get(agent) {
                    agent.end_remote_tunnel(principal);
                }
            }
            Report::Tunnel(TunnelReport { agent, mode, .. }) => {
                // If the agent is known in another mode, either the report is outdated, or the report of the session
                // that changes the mode is about to arrive.
                if self.get(agent).is_some_and(|known| known.mode != *mode) {
                    return;
                }
                let requester = requester.for_agent(agent);
                let agent = self.get_or_create(agent, *mode);
                agent.session.lock().remote_tunnel =
                    Some(RemoteTunnel { principal: Arc::clone(principal), requester });
                agent.tunnel_opened.notify_waiters();
            }
        }
    }

    /// Applies another principal's report that a session has begun, changed or ended.
    ///
    /// An ended session is forgotten if it is the one that this connection to `principal` has reported. The report of an open
    /// session is ignored if the agent has one with at least the same number here or with a third principal. Otherwise it
    /// cancels the agent's older session.
    fn set_remote(&self, report: &SessionReport, principal: &Arc<str>, requester: &Requester) {
        self.note_change(&report.agent);
        let known = self.get(&report.agent);
        let Some(number) = report.number else {
            if known.is_some_and(|agent| agent.end_remote(principal)) {
                self.notify_routing_change();
            }
            return;
        };

        let has_newer_session_elsewhere = |agent: Arc<Agent>| {
            let session = agent.session.lock();
            let other = session.remote.as_ref().filter(|remote| !Arc::ptr_eq(&remote.principal, principal));
            other.is_some_and(|other| other.number >= number)
        };
        if known.is_some_and(has_newer_session_elsewhere) {
            return;
        }
        let instance = report.instance.as_deref();
        let Some(agent) = self.hand_over(&report.agent, report.mode, number, instance) else { return };
        agent.set_features(report.features.as_deref().map(Features::parse));

        let remote = RemoteSession::new(report, number, principal, requester);
        let mut session = agent.session.lock();
        if let Some(known) = &mut session.remote
            && known.number == number
        {
            // The session is the same, and only its state has changed.
            known.state = remote.state;
            known.pauses = remote.pauses;
            known.delivery = remote.delivery;
            known.details = remote.details;
            return;
        }
        if let Some(older) = session.remote.replace(remote) {
            older.cancel.cancel();
        }
        drop(session);
        agent.tunnel_opened.notify_waiters();
        self.notify_routing_change();
    }

    /// Gives up an agent that has opened session `number` with another principal, and returns the agent. Returns
    /// `None`, and changes nothing, if its session here is at least as new.
    ///
    /// An older session here is cancelled. The agent's next session here counts as its first, because this principal
    /// does not see the messages that the agent gets meanwhile.
    pub(crate) fn hand_over(
        &self,
        name: &AgentName,
        mode: Mode,
        number: u64,
        instance: Option<&str>,
    ) -> Option<Arc<Agent>> {
        let known = self.get(name);
        let own = known.and_then(|agent| Some(agent.session.lock().active.as_ref()?.number));
        if own.is_some_and(|own| own >= number) {
            return None;
        }
        let agent = self.get_or_create(name, mode);
        let mut session = agent.session.lock();
        session.set_instance(instance);
        if let Some(live) = session.active.as_ref().filter(|live| !live.cancel.is_cancelled()) {
            tracing::info!(agent = %name, "the agent has a newer session with another principal");
            live.cancel.cancel();
        }
        session.is_known = false;
        session.is_elsewhere = true;
        agent.outbox.set_unused(true);
        drop(session);
        Some(agent)
    }

    /// Forgets all sessions and tunnels that another principal has reported, because the connection to it has ended.
    pub(crate) fn forget_remote(&self, principal: &Arc<str>) {
        self.principals.remove(principal);
        for agent in self.all() {
            if agent.end_remote(principal) {
                self.note_change(&agent.name);
            }
            agent.end_remote_tunnel(principal);
        }
        self.notify_routing_change();
    }
}

#[cfg(test)]
mod tests {
    use tiphys_net::transport::tunnel;
    use tiphys_rules::pause::{Command, Depth, Record};

    use super::*;
    use crate::delivery::pause::agent_pauses::{self, FleetPauses, Pauses};

    #[tokio::test]
    async fn report_about_earlier_pause_is_not_paused() {
        let (here, there, name) = (Agents::default(), Agents::default(), AgentName::new("a").unwrap());
        let (near, _far) = tokio::io::duplex(1 << 16);
        let (requester, _connection) = tunnel::open(Box::new(near), None).await.unwrap();
        let (address, now): (Arc<str>, _) = ("there".into(), clock::now());
        let report = || {
            here.accept_report(
                &Report::Session(Box::new(there.sessions(agent_pauses::report)[&name].clone())),
                &address,
                &requester,
            );
        };
        let pause = |agents: &Agents, versions: &[u64]| {
            let record = |version: &u64| Record {
                version: *version,
                depth: Depth::Agents,
                ..Record::new(Command::Pause, now)
            };
            let pauses = agents.get(&name).unwrap().state::<Pauses>();
            let logged = versions.iter().map(record).collect();
            pauses.set(|_| FleetPauses { logged, unlogged: Vec::new() }, now);
        };
        let state = || agent_pauses::state_of(&here.get(&name).unwrap());
        let _session = there.connect(&name, Mode::Managed, None, &CancellationToken::new(), now);
        pause(&there, &[2]);
        report();
        // The schedule of an older pause can begin later.
        for (versions, expected) in
            [(&[2][..], AgentState::Held), (&[2, 3], AgentState::Pausing), (&[1, 2], AgentState::Pausing)]
        {
            pause(&here, versions);
            assert_eq!(state(), expected, "{versions:?}");
        }
        pause(&there, &[1, 2]);
        report();
        assert_eq!(state(), AgentState::Held);
    }
}
