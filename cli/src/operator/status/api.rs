//! Reads a principal's report from `/api/fleet`, which the web page shows, too.

use std::collections::BTreeMap;

use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use tiphys_admin::agent_summary::AgentSummary;
use tiphys_core::process::clock;
use tiphys_model::versions::Versions;

use super::{ApplicationCounts, Report, Row, UNKNOWN, is_wanted};
use crate::failure::Failure;
use crate::operator::client::ApiClient;

/// The request for a principal's own view. `status` asks every principal, so none has to ask the others.
pub(super) const OWN_FLEET: &str = "/api/fleet?own=true";
/// How long an error that needs a person is shown after it has last occurred. A refused agent tries again well within this time.
const ERROR_SHOWN_FOR: SignedDuration = SignedDuration::from_mins(5);

/// The parts of the answer that `status` uses. They are documented in `principal/src/api/web/fleet.rs`.
#[derive(Deserialize)]
pub(super) struct FleetResponse {
    agents: Vec<Agent>,
    /// The number of held deletions by the name of their agent. This field has no default: an answer without it also lacks the
    /// counters, and must not be used.
    held_deletions: BTreeMap<String, u64>,
    /// The principal's recent errors, the newest first.
    #[serde(default)]
    problems: Vec<RecentError>,
}

#[derive(Deserialize)]
struct Agent {
    #[serde(flatten)]
    summary: AgentSummary,
    applications: Option<ApplicationCounts>,
}

#[derive(Deserialize)]
struct RecentError {
    last: Timestamp,
    agent: Option<String>,
    what: String,
    #[serde(default)]
    needs_action: bool,
}

/// Asks a principal's `/api/fleet` for its report about the agents in `only`, or about all if that is empty.
pub(super) async fn ask(principal: &ApiClient, only: &[String]) -> Result<Report, Failure> {
    let answer: FleetResponse = principal.get(OWN_FLEET).await?;
    Ok(answer.into_report(only, clock::now()))
}

impl FleetResponse {
    pub(super) fn into_report(self, only: &[String], now: Timestamp) -> Report {
        let Self { mut agents, mut held_deletions, mut problems } = self;
        problems.retain(|error| error.needs_action && now.duration_since(error.last) < ERROR_SHOWN_FOR);
        agents.retain(|agent| is_wanted(agent.summary.name.as_str(), only));
        held_deletions.retain(|agent, _| is_wanted(agent, only));

        let mut report = Report {
            listed: Some(agents.iter().map(|agent| agent.summary.name.to_string()).collect()),
            resync_rounds: agents.iter().map(|agent| agent.summary.session.resyncs).sum(),
            resync_repaired: agents.iter().map(|agent| agent.summary.session.repaired).sum(),
            ..Report::default()
        };
        for Agent { summary: agent, applications } in agents {
            let held = held_deletions.remove(agent.name.as_str());
            let error = problems.iter().find(|error| error.agent.as_deref() == Some(agent.name.as_str()));
            let warning = error.map(RecentError::describe);
            report.rows.push(Row { held_deletions: held, warning, applications, ..row_of(agent, now) });
        }
        // The remaining deletions belong to agents that are no longer listed. They still wait for a confirmation.
        for (agent, held) in held_deletions {
            report.rows.push(Row { held_deletions: Some(held), ..Row::new(&agent, UNKNOWN) });
        }
        report
    }
}

impl RecentError {
    /// Returns the text with the time of the last occurrence, because the error is shown for a while after it has ended.
    fn describe(&self) -> String {
        format!("{} (last noticed at {})", self.what, self.last.strftime("%H:%M:%S"))
    }
}

fn row_of(agent: AgentSummary, now: Timestamp) -> Row {
    let session = agent.session;
    let row = Row {
        agent: agent.name.to_string(),
        state: agent.state,
        connected: agent.connected_since.is_some(),
        principal: agent.principal,
        cluster_problem: agent.cluster_problem,
        stall: agent.stall,
        is_candidate: agent.is_candidate,
        argocd_namespace: session.argocd_namespace,
        argocd_in_chart: session.argocd_in_chart,
        argocd_problems: session.argocd_problems,
        clock_offset_seconds: agent.clock_offset_seconds,
        refusal: agent.refusal,
        sleeping: agent.is_sleeping,
        disconnected_since: agent.disconnected_since,
        disconnected_seconds: agent
            .disconnected_since
            .map(|since| now.duration_since(since).as_secs_f64().max(0.0)),
        labels: agent.labels,
        is_certificate_due: session.certificate_due.is_some_and(|due| due < now),
        versions: Versions {
            agent: agent.version,
            argocd: agent.argocd_version,
            kubernetes: agent.kubernetes_version,
        },
        proxy_requests: session.proxy_requests,
        ..Row::default()
    };
    // The principal has no queue for an agent that is connected to another one, or that has no mode because it has never
    // connected.
    if agent.is_elsewhere || agent.mode.is_empty() {
        return row;
    }

    let now = now.as_second() as f64;
    let seconds = |time: Timestamp| time.as_millisecond() as f64 / 1000.0;
    Row {
        mode: Some(agent.mode),
        connected_seconds: agent.connected_since.map(|since| (now - seconds(since)).max(0.0)),
        outbox: Some(session.outbox as u64),
        oldest_seconds: Some(session.behind_seconds),
        lag_seconds: session.lag_seconds,
        events_sent: session.events_sent,
        events_received: session.events_received,
        certificate_seconds: session.certificate_expiry.map(|expiry| seconds(expiry) - now),
        ..row
    }
}
