//! Sessions of agents with other principals of the same control plane. Requests for such an agent are forwarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_core::model::{AgentName, Mode};
use tiphys_core::process::clock;
use tiphys_net::transport::tunnel::Requester;
use tiphys_sync::pause::Details;
use tiphys_sync::session::features::Features;
use tokio_util::sync::CancellationToken;

use super::roster::Delivery;
use super::{Agent, Agents};
use crate::agents::roster::{AgentState, Dormant};

/// A line of the list that a principal sends to the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Report {
    Session(Box<SessionReport>),
    Tunnel(TunnelReport),
    /// Only for principals that ask for it: earlier releases end the connection at an unknown line.
    Dormant(DormantReport),
}

/// An agent that waits for the end of a shutdown. It has no session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DormantReport {
    pub(crate) agent: AgentName,
    pub(crate) is_dormant: bool,
    /// It has not stopped all of its Argo CD.
    pub(crate) may_deploy: bool,
}

/// The tunnel to an agent's cluster. A balancer may lead it to another principal than the session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TunnelReport {
    pub(crate) agent: AgentName,
    pub(crate) mode: Mode,
    pub(crate) is_open: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SessionReport {
    pub(crate) agent: AgentName,
    pub(crate) mode: Mode,
    /// `None`: it is an argocd-agent.
    pub(crate) features: Option<String>,
    /// See [`ClusterClaims::session`](tiphys_core::model::cluster_claims::ClusterClaims::session). `None`: the session
    /// has ended.
    pub(crate) number: Option<u64>,
    pub(crate) since: Timestamp,
    /// Of the agent's software.
    pub(crate) version: String,
    pub(crate) state: AgentState,
    /// Versions of the pauses that `state` is about. Missing in reports of older releases.
    #[serde(default)]
    pub(crate) pauses: Option<Vec<u64>>,
    #[serde(default)]
    pub(crate) details: Details,
    /// See [`ClusterClaims::instance`](tiphys_core::model::cluster_claims::ClusterClaims::instance). Missing in reports
    /// of older releases.
    #[serde(default)]
    pub(crate) instance: Option<String>,
    /// Missing in reports of older releases.
    #[serde(default)]
    pub(crate) delivery: Delivery,
}

#[derive(Clone, Debug)]
pub(super) struct RemoteTunnel {
    /// Address of the other principal.
    principal: Arc<str>,
    pub(super) requester: Requester,
}

#[derive(Clone, Debug)]
pub(crate) struct RemoteSession {
    /// Address of the other principal. Each connection to it has its own pointer, so that the end of an earlier one changes
    /// nothing.
    pub(crate) principal: Arc<str>,
    pub(super) number: u64,
    pub(super) since: Timestamp,
    pub(super) version: String,
    /// Its part in a pause.
    pub(crate) state: AgentState,
    /// See [`SessionReport::pauses`].
    pub(crate) pauses: Option<Vec<u64>>,
    pub(super) delivery: Delivery,
    pub(crate) details: Details,
    /// False for an argocd-agent.
    pub(super) has_tunnel: bool,
    /// Sends requests for the agent to the other principal.
    pub(crate) requester: Requester,
    /// Cancelled when the session or the connection to the other principal ends.
    pub(crate) cancel: CancellationToken,
}

impl Agent {
    fn end_remote_tunnel(&self, principal: &Arc<str>) {
        self.session.lock().remote_tunnel.take_if(|tunnel| Arc::ptr_eq(&tunnel.principal, principal));
    }

    /// Forgets the agent's session with this principal. Returns false if there is none.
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

/// The versions of an agent's pauses, and its part in them.
pub(crate) type PauseReport = (Vec<u64>, AgentState, Details);

/// Numbers of connected agents.
pub(crate) struct Load {
    pub(crate) own: usize,
    /// Including those of the other principals.
    pub(crate) all: usize,
    /// Number of other principals.
    pub(crate) others: usize,
}

impl Agents {
    pub(crate) fn load(&self) -> Load {
        let agents = self.all();
        let remote = agents.iter().filter(|agent| agent.remote_session().is_some()).count();
        let own = self.connected();
        Load { own, all: own + remote, others: self.principals.len() }
    }

    /// Ends the sessions of up to `number` agents that are connected here, and returns their names. The agents connect
    /// again.
    pub(crate) fn end_sessions(&self, number: usize, may_end: impl Fn(&AgentName) -> bool) -> Vec<AgentName> {
        let end = |agent: Arc<Agent>| {
            agent.session.lock().active.as_ref()?.cancel.cancel();
            Some(agent.name.clone())
        };
        self.all().into_iter().filter(|agent| may_end(&agent.name)).filter_map(end).take(number).collect()
    }

    /// The tunnels that were opened here.
    pub(crate) fn tunnels(&self) -> BTreeMap<AgentName, TunnelReport> {
        let report = |agent: &Arc<Agent>| {
            let is_open = agent.session.lock().own_tunnel().is_ok();
            is_open.then(|| {
                let report = TunnelReport { agent: agent.name.clone(), mode: agent.mode, is_open };
                (agent.name.clone(), report)
            })
        };
        self.all().iter().filter_map(report).collect()
    }

    /// The agents that wait here for the end of a shutdown.
    pub(crate) fn own_dormant(&self) -> BTreeMap<AgentName, DormantReport> {
        let report = |(agent, dormant): (&AgentName, &Dormant)| {
            (
                agent.clone(),
                DormantReport { agent: agent.clone(), is_dormant: true, may_deploy: dormant.may_deploy },
            )
        };
        self.dormant.lock().iter().map(report).collect()
    }

    /// The sessions with this principal.
    pub(crate) fn sessions(&self, pause: fn(&Agent) -> PauseReport) -> BTreeMap<AgentName, SessionReport> {
        let report = |agent: &Arc<Agent>| {
            let (number, since, instance) = {
                let session = agent.session.lock();
                let live = session.active.as_ref()?;
                (live.number, live.since, session.instance.clone())
            };
            // Not below, where the lock would still be held when the state is read.
            let features = agent.features.lock().as_ref().map(Features::to_metadata);
            let (pauses, state, details) = pause(agent);
            let report = SessionReport {
                agent: agent.name.clone(),
                mode: agent.mode,
                features,
                number: Some(number),
                since,
                version: self.version(&agent.name),
                state,
                pauses: Some(pauses),
                details,
                instance,
                delivery: Delivery::of(agent.outbox.oldest_unacked()),
            };
            Some((agent.name.clone(), report))
        };
        self.all().iter().filter_map(report).collect()
    }

    pub(crate) fn accept_report(&self, report: &Report, principal: &Arc<str>, requester: &Requester) {
        match report {
            Report::Session(report) => self.set_remote(report, principal, requester),
            Report::Dormant(report) => self.set_dormant(principal, report),
            Report::Tunnel(TunnelReport { agent, is_open: false, .. }) => {
                self.get(agent).into_iter().for_each(|agent| agent.end_remote_tunnel(principal));
            }
            Report::Tunnel(TunnelReport { agent, mode, .. }) => {
                // The session in the other mode is newer, or its report is about to arrive.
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

    /// Another principal reports a session, or its end.
    fn set_remote(&self, report: &SessionReport, principal: &Arc<str>, requester: &Requester) {
        let known = self.get(&report.agent);
        let Some(number) = report.number else {
            if known.is_some_and(|agent| agent.end_remote(principal)) {
                self.notify_routing_change();
            }
            return;
        };
        let is_older = |agent: Arc<Agent>| {
            let session = agent.session.lock();
            let other = session.remote.as_ref().filter(|remote| !Arc::ptr_eq(&remote.principal, principal));
            other.is_some_and(|other| other.number >= number)
        };
        if known.is_some_and(is_older) {
            return;
        }
        let instance = report.instance.as_deref();
        let Some(agent) = self.hand_over(&report.agent, report.mode, number, instance) else { return };
        agent.set_features(report.features.as_deref().map(Features::parse));
        let remote = RemoteSession {
            principal: Arc::clone(principal),
            number,
            since: report.since,
            version: report.version.clone(),
            state: report.state,
            pauses: report.pauses.clone(),
            delivery: report.delivery,
            details: report.details.clone(),
            has_tunnel: report
                .features
                .as_deref()
                .is_some_and(|it| super::opens_tunnel(&Features::parse(it))),
            requester: requester.for_agent(&report.agent),
            cancel: CancellationToken::new(),
        };
        let mut session = agent.session.lock();
        match &mut session.remote {
            // Only its state has changed.
            Some(known) if known.number == number => {
                (known.state, known.pauses, known.delivery, known.details) =
                    (remote.state, remote.pauses, remote.delivery, remote.details);
                return;
            }
            known => {
                if let Some(older) = known.replace(remote) {
                    older.cancel.cancel();
                }
            }
        }
        drop(session);
        agent.tunnel_opened.notify_waiters();
        self.notify_routing_change();
    }

    /// Called when an agent has a session with another principal. An older session here is cancelled, and the next one is
    /// like the first, because this principal does not know what the agent was told meanwhile. Returns `None` if the
    /// session here is newer.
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
        (session.is_known, session.is_elsewhere) = (false, true);
        agent.outbox.set_unused(true);
        drop(session);
        Some(agent)
    }

    /// The connection to another principal has ended.
    pub(crate) fn forget_remote(&self, principal: &Arc<str>) {
        self.principals.remove(principal);
        for agent in self.all() {
            agent.end_remote(principal);
            agent.end_remote_tunnel(principal);
        }
        self.notify_routing_change();
    }
}

#[cfg(test)]
mod tests {
    use tiphys_net::transport::tunnel;
    use tiphys_sync::pause::{Command, Depth, Record};

    use super::*;
    use crate::pause::agent_pauses::{self, Pauses};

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
            )
        };
        let pause = |agents: &Agents, versions: &[u64]| {
            let record = |version: &u64| Record {
                version: *version,
                depth: Depth::Agents,
                ..Record::new(Command::Pause, now)
            };
            let pauses = agents.get(&name).unwrap().state::<Pauses>();
            pauses.set(|_| [versions.iter().map(record).collect(), Vec::new()], now);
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
