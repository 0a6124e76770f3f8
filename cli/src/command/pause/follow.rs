//! Watches the agents after a command.

use std::time::Duration;

use clap::Args;
use tiphys_core::process::{clock, options};
use tiphys_sync::pause::{Depth, Record};
use tokio::time::Instant;

use super::log::{in_force, log};
use super::show::summary;
use crate::failure::Failure;
use crate::operator::agent_states::{AgentRow, agents_if_known, say_unknown};
use crate::operator::selection::{AGENTS, Selected};
use crate::operator::{Principals, Site};
use crate::output;

/// Timeout for the agents to confirm after a command that need not wait for them.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(15);
/// Interval between two looks at the agents.
const INTERVAL: Duration = Duration::from_millis(200);
/// Interval between two lines of progress.
const PROGRESS: Duration = Duration::from_secs(5);
/// Principals tell each other the states of their agents within this time.
const REPORTS: Duration = Duration::from_secs(3);
/// Most agents that a resume names as still paused.
const MAX_NAMES: usize = 20;

#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct WaitOptions {
    /// Timeout for the agents to confirm
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = options::duration)]
    timeout: Duration,
    /// Do not wait for agents that are not connected, nor after a resume for unreachable clusters
    #[arg(long)]
    ignore_away: bool,
    /// Succeed even if clusters may keep deploying: advisory or opted-out ones, and those whose agent has a label selector
    #[arg(long)]
    ignore_advisory: bool,
}

impl AgentRow {
    /// True if a command is for this agent. The principal does not say that of a resume.
    fn is_selected(&self, command: &Record) -> bool {
        !command.is_pause() || self.pauses.iter().chain(&self.ignored_pauses).any(|it| *it == command.version)
    }

    /// True if it does not follow a command yet. Without its API server, it cannot open the sync windows.
    fn is_late(&self, command: &Record, ignore_away: bool) -> bool {
        let is_disconnected =
            self.state == "away" || (!command.is_pause() && self.details.cluster_problem.is_some());
        self.is_selected(command) && (self.state == "pausing" || (is_disconnected && !ignore_away))
    }

    /// True if it is said to have a lost pause that this resume ends if it selects the agent.
    fn may_be_resumed(&self, resume: &Record) -> bool {
        self.details.agent_pauses.iter().any(|pause| pause.version > 0 && resume.is_end_of(pause))
    }

    /// True if its Argo CD may go on during this command, which should stop it.
    fn stays_out(&self, pause: &Record) -> bool {
        let goes_on = (self.state == "advisory" || self.details.may_deploy) && pause.depth == Depth::Syncs;
        pause.is_pause() && self.is_selected(pause) && (goes_on || self.state == "opted-out")
    }
}

/// Waits until all selected agents hold, and says which do not. An unknown state is no failure, because the command is
/// stored.
pub(super) async fn follow(site: &Site, pause: &Record) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let Some(agents) = agents_if_known(site).await else { return Ok(()) };
        let selected: Vec<&AgentRow> = agents.iter().filter(|agent| agent.is_selected(pause)).collect();
        let is_complete = !selected.is_empty() && selected.iter().all(|agent| agent.state != "pausing");
        if is_complete || agents.is_empty() || began.elapsed() > FOLLOW_TIMEOUT {
            output::say(&format!("after {:.1} s, {}", began.elapsed().as_secs_f64(), summary(&agents)));
            if selected.is_empty() && !agents.is_empty() {
                return Err(unselected());
            }
            return Ok(());
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Names the agents that are still paused after a resume. Unknown states are no failure, because the command is stored.
pub(super) async fn say_paused(site: &Site, resume: &Record) {
    let applied = async {
        let principal = Principals::find(site).await?;
        while !has_read(&principal, resume.version).await? {
            tokio::time::sleep(INTERVAL).await;
        }
        let began = Instant::now();
        loop {
            let agents: Vec<AgentRow> = principal.get(AGENTS).await?;
            if began.elapsed() > REPORTS || !agents.iter().any(|agent| agent.may_be_resumed(resume)) {
                return Ok(agents);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    };
    let unread = |_| Err(Failure::new("the principal has not read the command"));
    let mut agents = match tokio::time::timeout(FOLLOW_TIMEOUT, applied).await.unwrap_or_else(unread) {
        Ok(agents) => agents,
        Err(failure) => return say_unknown(&failure),
    };
    let all = agents.len();
    agents.retain(|agent| !agent.pauses.is_empty());
    let names: Vec<String> = agents.iter().map(|agent| agent.name.clone()).collect();
    match names.is_empty() {
        true => output::say(&format!("{}, none of them paused", output::counted(all, "agent"))),
        false => output::say(&format!("still paused: {}\n{}", some_names(&names), summary(&agents))),
    }
}

pub(super) fn some_names(names: &[String]) -> String {
    let more = if names.len() > MAX_NAMES { ", … (tiphys fleet status -o wide)" } else { "" };
    format!("{}{more}", names[..names.len().min(MAX_NAMES)].join(", "))
}

async fn has_read(principal: &Principals, version: u64) -> Result<bool, Failure> {
    let stats: serde_json::Value = principal.get("/api/cluster/stats").await?;
    Ok(stats["current_version"].as_u64().is_some_and(|known| known >= version))
}

fn unselected() -> Failure {
    Failure::new("no agent follows this pause, which stays in force").remedy(
        "`tiphys fleet undo`; then check --selector against the labels of the agents' cluster Secrets",
    )
}

/// Waits until the agents follow all `commands`. Nothing deploys then on the clusters that a pause among them selects.
///
/// # Errors
/// The agents that do not in time, or take no part; the end of the newest command, if that is a pause.
pub(super) async fn wait(
    site: &Site,
    commands: &[Record],
    waiting: WaitOptions,
    selected: &Selected,
) -> Result<(), Failure> {
    let (began, mut said) = (Instant::now(), Instant::now());
    let newest = commands.iter().map(|command| command.version).max().unwrap_or_default();
    // Older pauses may end meanwhile, as by a ramp.
    let pause = commands.iter().find(|command| command.version == newest && command.is_paused(clock::now()));
    loop {
        let principal = Principals::find(site).await?;
        let is_read = has_read(&principal, newest).await?;
        let mut agents: Vec<AgentRow> = principal.get(AGENTS).await?;
        agents.retain(|agent| selected.has(&agent.name));
        let names = |is_so: &dyn Fn(&AgentRow, &Record) -> bool| {
            let found = agents.iter().filter(|agent| commands.iter().any(|command| is_so(agent, command)));
            found.map(|agent| agent.name.as_str()).collect::<Vec<_>>().join(", ")
        };
        let awaited = if commands.iter().any(|command| !command.is_complete(clock::now())) {
            "the ramp goes on".to_owned()
        } else if !is_read {
            "the principal has not read it".to_owned()
        } else {
            names(&|agent, command| agent.is_late(command, waiting.ignore_away))
        };
        let is_over = awaited.is_empty() || began.elapsed() > waiting.timeout;
        if is_over || said.elapsed() > PROGRESS {
            said = Instant::now();
            output::say(&summary(&agents));
        }
        if !is_over {
            tokio::time::sleep(INTERVAL).await;
            continue;
        }
        let in_force = in_force(&log(site).await?);
        if let Some(ended) = pause.filter(|pause| in_force.iter().all(|it| it.version != pause.version)) {
            return Err(Failure::new(format!("the pause of version {} has ended meanwhile", ended.version))
                .remedy("`tiphys fleet history` shows whether its time was over, or who resumed"));
        }
        if !awaited.is_empty() {
            return Err(Failure::new(format!(
                "not all agents follow the command, which stays in force: {awaited}"
            ))
            .remedy("`tiphys fleet status -o wide` shows their states; --ignore-away leaves out those not connected, and after a resume unreachable clusters"));
        }
        let is_followed =
            |pause: &Record| agents.is_empty() || agents.iter().any(|agent| agent.is_selected(pause));
        if pause.is_some_and(|pause| !is_followed(pause)) && selected.names().is_none() {
            return Err(unselected());
        }
        let is_paused = |agent: &&AgentRow| commands.iter().any(|it| it.is_pause() && agent.is_selected(it));
        let running = agents.iter().find(|agent| !is_paused(agent));
        if let Some(agent) = running.filter(|_| pause.is_some() && selected.names().is_some()) {
            return Err(Failure::new(format!("no pause selects {}", agent.name))
                .remedy("`tiphys fleet status` lists the pauses with their selectors"));
        }
        let outside = names(&|agent, pause| agent.stays_out(pause) && !waiting.ignore_advisory);
        if outside.is_empty() {
            return Ok(());
        }
        return Err(Failure::new(format!("the pause is in force, but Argo CD may keep deploying on {outside}")).remedy(
            "autonomous agents take part with --fleet-control freeze, opted-out ones with --distributed-control true; \
             --ignore-advisory leaves these clusters out",
        ));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use tiphys_sync::pause::Command;

    use super::*;

    #[test]
    fn resume_waits_only_for_lost_pauses_of_its_name() {
        let waits = |version: u64, name: &str| {
            let pause =
                Record { version, name: name.to_owned(), ..Record::new(Command::Pause, clock::now()) };
            let row = json!({"name": "a", "state": "paused", "pauses": [version], "agent_pauses": [pause]});
            from_value::<AgentRow>(row).unwrap().may_be_resumed(&Record::new(Command::Running, clock::now()))
        };
        assert_eq!([waits(1, "global"), waits(0, "global"), waits(1, "other")], [true, false, false]);
    }

    #[test]
    fn unreachable_cluster_is_late_only_for_resume() {
        let row = |state: &str, problem: Option<&str>| -> AgentRow {
            from_value(json!({"name": "a", "state": state, "pauses": [0], "cluster_problem": problem}))
                .unwrap()
        };
        let [pause, resume] = [Command::Pause, Command::Running].map(|it| Record::new(it, clock::now()));
        assert!(row("running", Some("refused")).is_late(&resume, false));
        assert!(!row("running", Some("refused")).is_late(&resume, true));
        assert!(!row("running", None).is_late(&resume, false));
        assert!(!row("paused", Some("refused")).is_late(&pause, false));
    }
}
