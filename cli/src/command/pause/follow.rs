//! Watches how the agents follow a pause, a shutdown or a resume. An agent follows a command once it has applied it.

use std::time::Duration;

use clap::Args;
use serde::Deserialize;
use tiphys_admin::agent_state::AgentState;
use tiphys_core::process::{clock, options};
use tiphys_rules::pause::{Depth, Record};
use tokio::time::Instant;

use super::log::{in_force, read_log};
use super::show::summary;
use crate::failure::Failure;
use crate::operator::agent_states::{AgentRow, agents_if_known, say_unknown};
use crate::operator::selection::{AGENTS, Selected};
use crate::operator::{ApiClient, Site};
use crate::output;

/// How long a command without `--wait` watches the agents before it reports their states as they are.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(15);
/// Time between two requests for the agents' states.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time between two lines of progress while a command waits.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time that principals take to tell each other the states of their agents.
const PEER_REPORT_DELAY: Duration = Duration::from_secs(3);
/// The most names of agents that one message lists.
const MAX_NAMES: usize = 20;
const UNDELIVERED: &str =
    "warning: the command is stored, but the clusters keep deploying until a principal delivers it.
If none runs, pause each cluster locally, in the namespace of its agent:
  kubectl --context CLUSTER -n argocd create configmap tiphys-control --from-literal command=pause";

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
    /// Returns true if `command` applies to this agent. A resume counts for every agent, because the principal reports
    /// only which pauses select an agent.
    fn is_selected(&self, command: &Record) -> bool {
        !command.is_pause()
            || self.pauses.contains(&command.version)
            || self.ignored_pauses.contains(&command.version)
    }

    /// Returns true if `command` applies to this agent, and the agent has not applied it yet. A disconnected agent counts as
    /// late, and after a resume so does one that cannot reach its API server, unless `ignore_away` is set.
    fn is_late(&self, command: &Record, ignore_away: bool) -> bool {
        // An agent that cannot reach its API server cannot remove the sync windows after a resume.
        let is_disconnected =
            self.state == AgentState::Away || (!command.is_pause() && self.details.cluster_problem.is_some());
        self.is_selected(command) && (self.state == AgentState::Pausing || (is_disconnected && !ignore_away))
    }

    /// Returns true if the agent still reports a pause from the fleet's log that `resume` would end, so that its report may be
    /// outdated. Whether the resume selects this agent is not checked. Pauses that were set at the agent itself, with version
    /// 0, do not count.
    fn may_be_resumed(&self, resume: &Record) -> bool {
        self.details.agent_pauses.iter().any(|pause| pause.version > 0 && resume.is_end_of(pause))
    }

    /// Returns true if `pause` selects this agent, but the cluster's Argo CD may keep deploying, as when the agent has
    /// opted out of pauses.
    fn may_deploy_during(&self, pause: &Record) -> bool {
        let goes_on =
            (self.state == AgentState::Advisory || self.details.may_deploy) && pause.depth == Depth::Syncs;
        pause.is_pause() && self.is_selected(pause) && (goes_on || self.state == AgentState::OptedOut)
    }
}

/// Waits briefly until no agent that `pause` selects is still applying it, and prints the states of all agents. It fails only if
/// the fleet has agents and the pause selects none: late agents and unknown states are no failure, because the pause is stored.
pub(super) async fn follow(site: &Site, pause: &Record) -> Result<(), Failure> {
    let began = Instant::now();
    loop {
        let Some(agents) = agents_if_known(site).await else {
            output::say(UNDELIVERED);
            return Ok(());
        };
        let selected: Vec<&AgentRow> = agents.iter().filter(|agent| agent.is_selected(pause)).collect();
        let is_complete =
            !selected.is_empty() && selected.iter().all(|agent| agent.state != AgentState::Pausing);
        if is_complete || agents.is_empty() || began.elapsed() > FOLLOW_TIMEOUT {
            output::say(&format!("after {:.1} s, {}", began.elapsed().as_secs_f64(), summary(&agents)));
            if selected.is_empty() && !agents.is_empty() {
                return Err(unselected());
            }
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits up to `FOLLOW_TIMEOUT` for a principal to read the resume, and then names the agents that still have any pause.
/// Unknown states are no failure, because the command is stored.
pub(super) async fn say_paused(site: &Site, resume: &Record) {
    let agents = match tokio::time::timeout(FOLLOW_TIMEOUT, agents_after(site, resume)).await {
        Ok(Ok(agents)) => agents,
        Ok(Err(failure)) => return say_unknown(&failure),
        Err(_) => return say_unknown(&Failure::new("the principal has not read the command")),
    };
    let total = agents.len();
    let paused: Vec<AgentRow> = agents.into_iter().filter(|agent| !agent.pauses.is_empty()).collect();
    if paused.is_empty() {
        output::say(&format!("{}, none of them paused", output::counted(total, "agent")));
    } else {
        let names: Vec<String> = paused.iter().map(|agent| agent.name.clone()).collect();
        output::say(&format!("still paused: {}\n{}", some_names(&names), summary(&paused)));
    }
}

/// Returns the states of all agents once a principal has read `resume`, for which this waits without a timeout. While agents
/// still report a pause that the resume ends, it asks again for up to `PEER_REPORT_DELAY`.
async fn agents_after(site: &Site, resume: &Record) -> Result<Vec<AgentRow>, Failure> {
    let principal = ApiClient::of_principals(site).await?;
    while !has_read(&principal, resume.version).await? {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // The state of an agent that is connected to another principal arrives a little later.
    let began = Instant::now();
    loop {
        let agents: Vec<AgentRow> = principal.get(AGENTS).await?;
        if began.elapsed() > PEER_REPORT_DELAY || !agents.iter().any(|agent| agent.may_be_resumed(resume)) {
            return Ok(agents);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Joins the first [`MAX_NAMES`] names with commas, and says where to find the others.
pub(super) fn some_names(names: &[String]) -> String {
    let more = if names.len() > MAX_NAMES { ", … (tiphys fleet status -o wide)" } else { "" };
    format!("{}{more}", names[..names.len().min(MAX_NAMES)].join(", "))
}

/// The part of a principal's answer at `/api/cluster/stats` that tells how far it has read the fleet's log.
#[derive(Deserialize)]
struct LogPosition {
    current_version: Option<u64>,
}

/// Returns true if the principal has read the fleet's log up to `version`.
async fn has_read(principal: &ApiClient, version: u64) -> Result<bool, Failure> {
    let position: LogPosition = principal.get("/api/cluster/stats").await?;
    Ok(position.current_version.is_some_and(|known| known >= version))
}

fn unselected() -> Failure {
    Failure::new("no agent follows this pause, which stays in force").remedy(
        "`tiphys fleet undo`; then check --selector against the labels of the agents' cluster Secrets",
    )
}

/// Waits until the `selected` agents have applied all `commands`. After a success, nothing deploys on the clusters that a pause
/// among the commands selects, except on those that `--ignore-away` and `--ignore-advisory` leave out.
///
/// # Errors
/// An agent has not applied a command in time or may keep deploying, or the newest command is a pause that has ended meanwhile
/// or does not select the agents.
pub(super) async fn wait(
    site: &Site,
    commands: &[Record],
    waiting: WaitOptions,
    selected: &Selected,
) -> Result<(), Failure> {
    // Only the newest command has to stay in force. Older pauses may end meanwhile, as by a ramp.
    let newest = newest_version(commands);
    let pause = commands.iter().find(|command| command.version == newest && command.is_paused(clock::now()));

    let Progress { agents, awaited } = poll_agents(site, commands, waiting, selected).await?;

    let in_force = in_force(&read_log(site).await?);
    if let Some(pause) = pause
        && in_force.iter().all(|other| other.version != pause.version)
    {
        return Err(Failure::new(format!("the pause of version {} has ended meanwhile", pause.version))
            .remedy("`tiphys fleet history` shows whether its time was over, or who resumed"));
    }
    if !awaited.is_empty() {
        return Err(Failure::new(format!(
            "not all agents follow the command, which stays in force: {awaited}"
        ))
        .remedy("`tiphys fleet status -o wide` shows their states; --ignore-away leaves out those not connected, and after a resume unreachable clusters"));
    }
    if let Some(pause) = pause {
        check_selection(pause, commands, &agents, selected)?;
    }

    let deploying = names_where(&agents, commands, AgentRow::may_deploy_during);
    if deploying.is_empty() || waiting.ignore_advisory {
        return Ok(());
    }
    Err(Failure::new(format!("the pause is in force, but Argo CD may keep deploying on {deploying}")).remedy(
        "autonomous agents take part with --fleet-control freeze, opted-out ones with --distributed-control true; \
         --ignore-advisory leaves these clusters out",
    ))
}

fn newest_version(commands: &[Record]) -> u64 {
    commands.iter().map(|command| command.version).max().unwrap_or_default()
}

/// How far the agents had come when the waiting ended.
struct Progress {
    /// The last known states of the selected agents.
    agents: Vec<AgentRow>,
    /// The names of the late agents, or another reason to wait, as text for the user. It is empty if all agents follow.
    awaited: String,
}

/// Asks for the states of the `selected` agents until they have applied all `commands`, and prints their states now and then.
/// The end of the timeout is no error here: the result's `awaited` is then not empty. A failed request is an error at once.
async fn poll_agents(
    site: &Site,
    commands: &[Record],
    waiting: WaitOptions,
    selected: &Selected,
) -> Result<Progress, Failure> {
    let began = Instant::now();
    let mut last_printed = began;
    loop {
        let principal = ApiClient::of_principals(site).await?;
        let is_read = has_read(&principal, newest_version(commands)).await?;
        let mut agents: Vec<AgentRow> = principal.get(AGENTS).await?;
        agents.retain(|agent| selected.has(&agent.name));

        let awaited = if commands.iter().any(|command| !command.is_complete(clock::now())) {
            "the ramp goes on".to_owned()
        } else if !is_read {
            "the principal has not read it".to_owned()
        } else {
            names_where(&agents, commands, |agent, command| agent.is_late(command, waiting.ignore_away))
        };

        let is_over = awaited.is_empty() || began.elapsed() > waiting.timeout;
        if is_over || last_printed.elapsed() > PROGRESS_INTERVAL {
            last_printed = Instant::now();
            output::say(&summary(&agents));
        }
        if is_over {
            return Ok(Progress { agents, awaited });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the names of the agents that meet `condition` for at least one of the commands, joined with commas.
fn names_where(
    agents: &[AgentRow],
    commands: &[Record],
    condition: impl Fn(&AgentRow, &Record) -> bool,
) -> String {
    let found = agents.iter().filter(|agent| commands.iter().any(|command| condition(agent, command)));
    found.map(|agent| agent.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Fails if the agents that the user waits for are not paused at all. If the user has selected agents, a pause among
/// `commands` must select each of them. Otherwise the `newest` pause must select at least one agent of the fleet.
fn check_selection(
    newest: &Record,
    commands: &[Record],
    agents: &[AgentRow],
    selected: &Selected,
) -> Result<(), Failure> {
    if selected.names().is_none() {
        let is_followed = agents.is_empty() || agents.iter().any(|agent| agent.is_selected(newest));
        return if is_followed { Ok(()) } else { Err(unselected()) };
    }
    for agent in agents {
        if !commands.iter().any(|command| command.is_pause() && agent.is_selected(command)) {
            return Err(Failure::new(format!("no pause selects {}", agent.name))
                .remedy("`tiphys fleet status` lists the pauses with their selectors"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};
    use tiphys_rules::pause::Command;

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
