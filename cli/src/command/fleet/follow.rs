//! Watches the agents after a command.

use std::time::Duration;

use clap::Args;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use tiphys_shared::process::{clock, options};
use tiphys_shared::protocol::fleet::{Command, Record};
use tokio::time::Instant;

use super::log::log;
use super::show::summary;
use crate::failure::Failure;
use crate::operator::{Principals, Site};
use crate::output;

/// Longest wait for the agents after a command that need not wait for them.
const PATIENCE: Duration = Duration::from_secs(15);
/// Interval between two looks at the agents.
const INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Patience {
    /// Longest wait for the agents
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = options::duration)]
    timeout: Duration,
    /// Do not wait for agents that are not connected
    #[arg(long)]
    ignore_away: bool,
}

/// An agent on the principal's page.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct AgentRow {
    pub(crate) name: String,
    pub(crate) state: String,
    /// Versions of its pauses.
    pub(crate) pauses: Vec<u64>,
    pub(super) disconnected_since: Option<Timestamp>,
    /// Address of the principal that it is connected to, if there are several.
    #[serde(default)]
    pub(crate) principal: Option<String>,
}

/// Page with the states of all agents.
pub(crate) const AGENTS: &str = "/api/cluster/agents";

pub(crate) async fn agents(site: &Site) -> Result<Vec<AgentRow>, Failure> {
    Principals::find(site).await?.get(AGENTS).await
}

/// Like [`agents`], but tells the user why the states are unknown.
pub(crate) async fn agents_if_known(site: &Site) -> Option<Vec<AgentRow>> {
    let tell =
        |failure: &Failure| output::say(&format!("the agents' states are unknown: {}", failure.what()));
    agents(site).await.inspect_err(tell).ok()
}

/// Waits until all selected agents hold, and says which do not. An unknown state is no failure, because the command is
/// stored.
pub(super) async fn follow(site: &Site, pause: &Record) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let Some(agents) = agents_if_known(site).await else { return Ok(()) };
        // An agent that has shut down has no session, and no pauses in the list.
        let is_selected = |agent: &&AgentRow| {
            agent.pauses.contains(&pause.version)
                || (pause.command == Command::Shutdown && agent.state == "dormant")
        };
        let selected: Vec<&AgentRow> = agents.iter().filter(is_selected).collect();
        let is_complete = !selected.is_empty() && selected.iter().all(|agent| agent.state != "pausing");
        if is_complete || agents.is_empty() || began.elapsed() > PATIENCE {
            output::say(&format!("{} after {:.1} s", summary(&agents), began.elapsed().as_secs_f64()));
            if selected.is_empty() && !agents.is_empty() {
                return Err(Failure::new("no agent follows this pause, which stays in force").remedy(
                    "`tiphys fleet undo`; then check --selector against the labels of the agents' cluster Secrets",
                ));
            }
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Waits until all agents follow the last command.
///
/// # Errors
/// The agents that do not in time.
pub(super) async fn wait(site: &Site, patience: Patience) -> Result<(), Failure> {
    let began = Instant::now();
    // The principal's watch may not have the command yet.
    let last = log(site).await?.pop();
    let newest = last.as_ref().map_or(0, |record| record.version);
    loop {
        let principal = Principals::find(site).await?;
        let stats: serde_json::Value = principal.get("/api/cluster/stats").await?;
        let agents: Vec<AgentRow> = principal.get(AGENTS).await?;
        let is_late =
            |agent: &&AgentRow| agent.state == "pausing" || (agent.state == "away" && !patience.ignore_away);
        let late: Vec<&str> = agents.iter().filter(is_late).map(|agent| agent.name.as_str()).collect();
        let is_ramped = last.as_ref().is_some_and(|record| !record.is_complete(clock::now()));
        let is_known =
            stats["current_version"].as_u64().is_some_and(|version| version >= newest) && !is_ramped;
        if is_known && late.is_empty() {
            return output::finish(&summary(&agents));
        }
        if began.elapsed() > patience.timeout {
            let late = match (is_ramped, is_known) {
                (true, _) => "the ramp goes on".to_owned(),
                (false, false) => "the principal has not read it".to_owned(),
                (false, true) => late.join(", "),
            };
            return Err(Failure::new(format!("not all agents follow the last command: {late}")).remedy(
                "`tiphys fleet acks` shows their states; --ignore-away leaves out those not connected",
            ));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
