//! Reads a principal's report from `/api/fleet`, which the web page shows, too.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::Deserialize;
use tiphys_core::process::clock;

use super::{Report, Row, UNKNOWN, is_wanted};
use crate::operator::client::ApiClient;

/// The request for a principal's own view. `status` asks every principal, so none has to ask the others.
pub(super) const OWN_FLEET: &str = "/api/fleet?own=true";

/// The parts of the answer that `status` uses. They are documented in `principal/src/api/web/fleet.rs`.
#[derive(Deserialize)]
pub(super) struct Answer {
    agents: Vec<Agent>,
    /// The number of held deletions by the name of their agent. This field has no default: an answer without it also lacks the
    /// counters, and must not be used.
    held_deletions: BTreeMap<String, u64>,
}

#[derive(Deserialize)]
struct Agent {
    name: String,
    state: String,
    cluster_problem: Option<String>,
    refusal: Option<String>,
    mode: String,
    connected_since: Option<Timestamp>,
    is_elsewhere: bool,
    principal: Option<String>,
    lag_seconds: Option<f64>,
    outbox: u64,
    behind_seconds: f64,
    repaired: u64,
    resyncs: u64,
    events_sent: Option<u64>,
    events_received: Option<u64>,
    proxy_requests: Option<u64>,
    certificate_expiry: Option<Timestamp>,
}

/// Asks a principal's `/api/fleet` for its report about the agents in `only`, or about all if that is empty. Returns `None`
/// after any error, so that the caller reads its metrics instead.
pub(super) async fn ask(principal: &ApiClient, only: &[String]) -> Option<Report> {
    let answer: Answer = principal.get(OWN_FLEET).await.ok()?;
    Some(answer.into_report(only, clock::now()))
}

impl Answer {
    pub(super) fn into_report(self, only: &[String], now: Timestamp) -> Report {
        let Self { mut agents, mut held_deletions } = self;
        agents.retain(|agent| is_wanted(&agent.name, only));
        held_deletions.retain(|agent, _| is_wanted(agent, only));

        let mut report = Report {
            listed: Some(agents.iter().map(|agent| agent.name.clone()).collect()),
            resync_rounds: agents.iter().map(|agent| agent.resyncs).sum(),
            resync_repaired: agents.iter().map(|agent| agent.repaired).sum(),
            ..Report::default()
        };
        for agent in agents {
            let held = held_deletions.remove(&agent.name);
            report.rows.push(Row { held_deletions: held, ..agent.into_row(now) });
        }
        // The remaining deletions belong to agents that are no longer listed. They still wait for a confirmation.
        for (agent, held) in held_deletions {
            report.rows.push(Row { held_deletions: Some(held), ..Row::new(&agent, UNKNOWN) });
        }
        report
    }
}

impl Agent {
    fn into_row(self, now: Timestamp) -> Row {
        let row = Row {
            agent: self.name,
            state: self.state,
            connected: self.connected_since.is_some(),
            principal: self.principal,
            cluster_problem: self.cluster_problem,
            refusal: self.refusal,
            proxy_requests: self.proxy_requests,
            ..Row::default()
        };
        // The principal has no queue for an agent that is connected to another one, or that has no mode because it has never
        // connected.
        if self.is_elsewhere || self.mode.is_empty() {
            return row;
        }

        let now = now.as_second() as f64;
        let seconds = |time: Timestamp| time.as_millisecond() as f64 / 1000.0;
        Row {
            mode: Some(self.mode),
            connected_seconds: self.connected_since.map(|since| (now - seconds(since)).max(0.0)),
            outbox: Some(self.outbox),
            oldest_seconds: Some(self.behind_seconds),
            lag_seconds: self.lag_seconds,
            events_sent: self.events_sent,
            events_received: self.events_received,
            certificate_seconds: self.certificate_expiry.map(|expiry| seconds(expiry) - now),
            ..row
        }
    }
}
