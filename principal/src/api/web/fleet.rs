//! The data about all agents, which the web page and `tiphys status` get as JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use http::Uri;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tiphys_admin::agent_summary::{AgentSummary, Session};
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_rules::pause::{Command, Record};
use tiphys_rules::rollouts::report::Report;
use tiphys_runs::View;

use super::Page;
use super::applications::{self, ApplicationCounts};
use super::history::Samples;
use crate::addons::catalog::Catalog;
use crate::delivery::pause::PauseController;
use crate::delivery::pause::agent_pauses::details;
use crate::delivery::rollouts::Rollouts;
use crate::earlier_releases;
use crate::endpoint::Parts;
use crate::fleet::sessions::Agents;
use crate::fleet::sessions::recent_errors::RecentError;
use crate::fleet::sessions::roster::{AgentState, ListedAgent};
use crate::metrics::Counters;
use crate::servers::Principal;

/// Time limit for the answers of the other principals, so that one which hangs does not hold up the page.
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, schemars::JsonSchema)]
pub(in crate::api) struct Fleet {
    now: Timestamp,
    principal: PrincipalInfo,
    agents: Vec<Agent>,
    /// The number of Applications that have a problem and belong to none of the `agents`, as with a mistyped destination.
    strays: usize,
    /// The number of held deletions, by the name of each agent that has any. That can be an agent which is no longer listed.
    held_deletions: BTreeMap<String, u64>,
    certificates: Vec<Certificate>,
    /// The pauses that are in force for at least one agent.
    pauses: Vec<Record>,
    rollouts: Vec<Report>,
    /// True if the principal runs with `--catalog`. Only then can `/api/topology` have edges that were used.
    has_catalog: bool,
    /// True if this control plane is one of two sites. Only then does `/api/site` answer.
    has_site: bool,
    /// The newest runs of remote commands. The list is empty except on the port of the web page.
    runs: Vec<View>,
    /// The recent errors of the principal and its agents, newest first, and then the ignored cluster Secrets.
    problems: Vec<RecentError>,
    history: Samples,
}

#[derive(Debug, Serialize, schemars::JsonSchema)]
pub(super) struct PrincipalInfo {
    version: &'static str,
    namespace: String,
    argocd_url: Option<String>,
}

impl PrincipalInfo {
    pub(super) fn new(principal: &Principal, page: &Page) -> Self {
        Self {
            version: env!("CARGO_PKG_VERSION"),
            namespace: principal.namespace.clone(),
            argocd_url: page.argocd_url.clone(),
        }
    }
}

/// One agent of the fleet: its connection, its changes and its pauses.
#[derive(Debug, Serialize, schemars::JsonSchema)]
pub(super) struct Agent {
    #[serde(flatten)]
    pub(super) summary: AgentSummary,
    /// How far the agent has carried out the pauses of the fleet.
    pause: AgentState,
    /// The strictest command to the fleet that is in force for the agent.
    command: Command,
    applications: ApplicationCounts,
}

/// One agent in another principal's answer to `/api/fleet` or `/api/agents/NAME`, reduced to whether it is connected there, and
/// to its queue, counters and certificate.
#[derive(Debug, Deserialize)]
pub(super) struct Reported {
    name: AgentName,
    connected_since: Option<Timestamp>,
    /// True if the agent is not connected to that principal either. Older releases do not send this field.
    is_elsewhere: Option<bool>,
    #[serde(flatten)]
    session: Session,
}

impl Reported {
    /// Returns the agent's name and session, or `None` unless the agent is connected to the principal that has answered.
    pub(super) fn into_session(self) -> Option<(AgentName, Session)> {
        let is_connected_there =
            self.connected_since.is_some() && !earlier_releases::is_reported_elsewhere(self.is_elsewhere);
        is_connected_there.then_some((self.name, self.session))
    }
}

/// Sends the request `uri` to all other principals, and returns their answers. If one fails or is too slow, this returns none
/// at all, and puts a note about that at the top of `problems`.
pub(super) async fn ask_others<T: DeserializeOwned>(
    agents: &Agents,
    uri: &Uri,
    problems: &mut Vec<RecentError>,
) -> Vec<T> {
    let error = match tokio::time::timeout(TIMEOUT, agents.ask_principals(uri)).await {
        Ok(Ok(answers)) => return answers,
        Ok(Err(error)) => error.to_string(),
        Err(_) => "a principal does not answer in time".to_owned(),
    };
    let what = format!("queues and certificates of agents at other principals are not shown: {error}");
    problems.insert(0, RecentError::new(None, &what));
    Vec::new()
}

impl Fleet {
    /// Asks the other principals for the sessions and held deletions of their agents, and fills them in.
    pub(super) async fn add_remote_sessions(&mut self, agents: &Agents, uri: &Uri) {
        #[derive(Deserialize)]
        struct PeerFleet {
            agents: Vec<Reported>,
            #[serde(default)]
            held_deletions: BTreeMap<String, u64>,
        }
        let answers: Vec<PeerFleet> = ask_others(agents, uri, &mut self.problems).await;
        let mut sessions = BTreeMap::<AgentName, Session>::new();
        for answer in answers {
            sessions.extend(answer.agents.into_iter().filter_map(Reported::into_session));
            for (agent, there) in answer.held_deletions {
                // All principals that have not seen an agent since their start count the same stored deletions.
                let held = self.held_deletions.entry(agent).or_default();
                *held = there.max(*held);
            }
        }
        let summaries = self.agents.iter_mut().map(|agent| &mut agent.summary);
        for agent in summaries.filter(|agent| agent.is_elsewhere) {
            if let Some(session) = sessions.remove(&agent.name) {
                agent.session = session;
            }
        }
    }
}

#[derive(Debug, Serialize, schemars::JsonSchema)]
struct Certificate {
    name: String,
    expiry: Timestamp,
    /// The time by which the certificate should have been replaced. After it, that is reported as a problem.
    due: Timestamp,
}

/// Returns the overview of the fleet as this principal knows it. `runs` are the runs of remote commands to show.
pub(super) fn snapshot(parts: &Parts, controller: &PauseController, page: &Page, runs: Vec<View>) -> Fleet {
    let principal = &parts.principal;
    let mut applications = applications::count(principal);
    let certificates = principal.certificates.iter().flat_map(|(name, tls)| tls.validity().named(name));
    let roster = controller.roster();
    let pauses = distinct_pauses(&principal.agents, &roster);

    let counters = principal.metrics.counters();
    let mut agents = Vec::new();
    for entry in roster {
        let counts = applications.remove(&entry.name).unwrap_or_default();
        agents.push(Agent::new(entry, counts, &counters, principal));
    }
    let rollouts = parts.components.get::<Rollouts>().map(|rollouts| rollouts.reports().to_vec());
    Fleet {
        now: clock::now(),
        principal: PrincipalInfo::new(principal, page),
        agents,
        strays: applications.values().map(|counts| counts.problems).sum(),
        held_deletions: principal.metrics.held_deletions(),
        certificates: certificates.map(|(name, expiry, due)| Certificate { name, expiry, due }).collect(),
        pauses,
        rollouts: rollouts.unwrap_or_default(),
        has_catalog: parts.components.get::<Catalog>().is_some(),
        has_site: principal.has_site,
        runs,
        problems: problems(principal),
        history: page.history.samples(),
    }
}

/// Returns the recent errors. The ignored cluster Secrets follow them, so that they hide no other error of an agent.
fn problems(principal: &Principal) -> Vec<RecentError> {
    let mut problems = principal.agents.recent_errors.recent();
    for (agent, why) in principal.applications.mapping.clusters.ignored() {
        problems.push(RecentError { needs_action: true, ..RecentError::new(Some(&agent), &why) });
    }
    problems
}

/// Returns each pause that is in force for any agent once, including those that other principals report for their agents.
fn distinct_pauses(agents: &Agents, roster: &[ListedAgent]) -> Vec<Record> {
    let elsewhere = agents.all().into_iter().filter(|agent| agent.remote_session().is_some());
    let reported = elsewhere.flat_map(|agent| details(&agent).agent_pauses);
    let known_here = roster.iter().flat_map(|entry| entry.pauses.clone());

    let mut distinct = BTreeMap::new();
    for pause in reported.chain(known_here) {
        // The version alone does not identify a pause, because those of single agents all have the version 0.
        distinct.insert((pause.version, pause.timestamp, pause.shortened().reason), pause);
    }
    distinct.into_values().collect()
}

impl Agent {
    /// Builds the page's view of an agent from its entry in the roster, the list of all known agents. The fields about its
    /// session are empty if it has not connected since this process started.
    pub(super) fn new(
        entry: ListedAgent,
        applications: ApplicationCounts,
        counters: &Counters,
        principal: &Principal,
    ) -> Self {
        let status = entry.status.as_ref();
        let counters = counters.of(&entry.name);
        let connected = status.filter(|status| status.connected_since.is_some());
        let address =
            connected.and_then(|status| status.principal.clone().or_else(|| principal.agents.own_address()));
        let known = principal.agents.get(&entry.name);
        let clusters = &principal.applications.mapping.clusters;
        let mut argocd_problems = Vec::from_iter(clusters.unfinished_handover(&entry.name));
        argocd_problems.extend(known.iter().flat_map(|agent| agent.argocd_problems()));
        let summary = AgentSummary {
            name: entry.name.clone(),
            state: entry.state().to_owned(),
            refusal: entry.refusal.clone(),
            is_sleeping: entry.is_sleeping(),
            cluster_problem: status.and_then(|status| status.cluster_problem.clone()),
            stall: status.and_then(|status| status.stall.clone()),
            clock_offset_seconds: status
                .and_then(|status| principal.agents.get(&status.name)?.clock_offset()),
            mode: status.map_or("", |status| status.mode.as_str()).to_owned(),
            connected_since: status.and_then(|status| status.connected_since),
            disconnected_since: if connected.is_some() { None } else { entry.disconnected_since },
            version: entry.versions.agent.clone(),
            argocd_version: entry.versions.argocd.clone(),
            kubernetes_version: entry.versions.kubernetes.clone(),
            is_elsewhere: status.is_some_and(|status| status.principal.is_some()),
            principal: address.as_deref().map(str::to_owned),
            is_candidate: clusters.is_candidate(&entry.name),
            labels: clusters.user_labels(&entry.name),
            session: Session {
                lag_seconds: status.and_then(|status| status.lag).map(|lag| lag.as_secs_f64()),
                outbox: status.map_or(0, |status| status.outbox),
                behind_seconds: status.map_or(0.0, |status| status.behind.as_secs_f64()),
                repaired: counters.repaired.unwrap_or_default(),
                resyncs: counters.resyncs.unwrap_or_default(),
                events_sent: counters.events_sent,
                events_received: counters.events_received,
                proxy_requests: counters.proxy_requests,
                certificate_expiry: status.and_then(|status| status.certificate_expiry),
                certificate_due: status.and_then(|status| status.certificate_due),
                argocd_namespace: known.as_ref().and_then(|agent| agent.argocd_namespace()),
                argocd_in_chart: known.as_ref().is_some_and(|agent| agent.has_argocd_in_chart()),
                argocd_problems,
            },
        };
        Self { summary, command: entry.command(), pause: entry.part, applications }
    }
}
