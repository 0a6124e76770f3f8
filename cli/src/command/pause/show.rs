//! Prints pauses and the states of agents.

use std::collections::BTreeMap;

use tiphys_admin::agent_state::AgentState;
use tiphys_core::process::clock;
use tiphys_model::selector::describe_agents;
use tiphys_rules::pause::{Command, ListedPause, Record, Unfinished, Unlogged, in_force, relevant};

use super::log::read_log;
use crate::failure::Failure;
use crate::operator::Site;
use crate::operator::agent_states::{AgentRow, agents_if_known, stalled, state_word, unreachable};
use crate::operator::selection::Selected;
use crate::output::{self, Format, Table};

/// The number that stands in for the version of a pause that was set at the agent itself, and so has none in the fleet's log.
const LOCAL: u64 = 0;

/// Prints the pauses in force, the schedules, the exempt Applications, and the states of the `selected` agents. JSON and YAML
/// have only the pauses in force.
pub(super) async fn print_status(site: &Site, format: Format, selected: &Selected) -> Result<(), Failure> {
    let now = clock::now();
    let (resumes, mut records): (Vec<Record>, Vec<Record>) = relevant(&read_log(site).await?, now)
        .into_iter()
        .partition(|record| record.command == Command::Running);
    // Only a pause of all agents surely ends an exemption, because an exemption does not name its Application's agent.
    let fleet_wide: Vec<Record> =
        in_force(&records, now).into_iter().filter(|pause| pause.selector.is_empty()).collect();
    records.retain(|record| !fleet_wide.iter().any(|pause| pause.ends_exemption(record)));

    // With a selection, only the selected agents and their pauses are shown.
    let mut agents = agents_if_known(site).await;
    if selected.names().is_some()
        && let Some(agents) = &mut agents
    {
        agents.retain(|agent| selected.has(&agent.name));
        let is_followed = |pause: &Record| agents.iter().any(|agent| agent.pauses.contains(&pause.version));
        records.retain(|record| !record.is_paused(now) || is_followed(record));
    }

    if !format.is_table() {
        let details = agents.iter().flatten().map(|agent| (agent.name.as_str(), &agent.details));
        return format.print(&ListedPause::all(in_force(&records, now), details), Table::default);
    }
    if !records.iter().any(|record| record.is_paused(now)) {
        output::say(no_pause_message(agents.as_deref().unwrap_or_default(), selected));
    }
    if !records.is_empty() {
        format.print(&records, || table(&records.iter().collect::<Vec<_>>(), &resumes))?;
    }

    let Some(agents) = agents else { return Ok(()) };
    let is_wide = format == Format::Wide;
    // Even without a record in the log, an agent may have a pause of its own, or be disconnected.
    let is_notable =
        |agent: &AgentRow| agent.state != AgentState::Running || agent.details.cluster_problem.is_some();
    if is_wide || !records.is_empty() || agents.iter().any(is_notable) {
        output::line(&summary(&agents))?;
    }
    if is_wide {
        print_rows(format, &agents)?;
    }
    Ok(())
}

/// Returns the sentence for a log without a pause in force. It says only that no pause is fleet-wide if one of the `agents` has
/// a pause all the same, such as one of its own.
fn no_pause_message(agents: &[AgentRow], selected: &Selected) -> &'static str {
    if agents.iter().any(|agent| !agent.pauses.is_empty()) {
        "there is no fleet-wide pause"
    } else if selected.names().is_some() {
        "the selected agents are not paused"
    } else {
        "the fleet is not paused"
    }
}

/// Describes the agents for the user: a line with their number in each state, then a line for each cluster that still
/// deploys, is unreachable or is stalled, and advice for each pause that the log has lost.
pub(super) fn summary(agents: &[AgentRow]) -> String {
    let mut lines = vec![format!("{}: {}", output::counted(agents.len(), "agent"), count_states(agents))];
    let mut unlogged: BTreeMap<&Unlogged, usize> = BTreeMap::new();
    for agent in agents {
        let reasons = reasons_for_deploying(agent);
        if !reasons.is_empty() {
            lines.push(format!("  {}: {}", agent.name, output::visible(&reasons)));
        }
        if let Some(problem) = &agent.details.cluster_problem {
            lines.push(format!("  {}", unreachable(&agent.name, problem)));
        }
        // A stalled controller does not end its syncs, so this can be the reason why the agent stays `pausing`.
        if let Some(stall) = &agent.details.stall {
            lines.push(format!("  {}", stalled(&agent.name, stall)));
        }
        for pause in &agent.details.unlogged_pauses {
            *unlogged.entry(pause).or_default() += 1;
        }
    }

    for (Unlogged { version, name }, number) in unlogged {
        let agents = output::counted(number, "agent");
        let name = output::visible(name);
        let name = shlex::try_quote(&name).unwrap_or_default();
        lines.push(format!("  the log has lost the pause of version {version}, which goes on for {agents}"));
        lines
            .push(format!("  pause again to reach all agents, or end it: tiphys fleet resume --name {name}"));
    }
    lines.join("\n")
}

/// Returns the number of agents in each state as one line, with the names of those that need attention.
fn count_states(agents: &[AgentRow]) -> String {
    let mut parts = Vec::new();
    for state in [AgentState::Paused, AgentState::Held, AgentState::Dormant, AgentState::Running] {
        let count = agents.iter().filter(|agent| agent.state == state).count();
        if count > 0 {
            parts.push(format!("{count} {}", state_word(state.name())));
        }
    }

    let is_any_paused_later =
        agents.iter().any(|agent| agent.state == AgentState::Away && !agent.pauses.is_empty());
    for (state, word) in [
        (AgentState::Pausing, "pausing"),
        (AgentState::Advisory, "advisory"),
        (AgentState::OptedOut, "opted out"),
        (AgentState::Away, "disconnected"),
    ] {
        let names = names_where(agents, |agent| agent.state == state);
        if !names.is_empty() {
            let later =
                if state == AgentState::Away && is_any_paused_later { ", paused when back" } else { "" };
            parts.push(format!("{} {word} ({}){later}", names.len(), names.join(", ")));
        }
    }

    let local = names_where(agents, |agent| agent.pauses.contains(&LOCAL));
    if !local.is_empty() {
        parts.push(format!("paused at the agent itself, and to be resumed there: {}", local.join(", ")));
    }
    parts.join(" · ")
}

fn names_where(agents: &[AgentRow], condition: impl Fn(&AgentRow) -> bool) -> Vec<&str> {
    agents.iter().filter(|agent| condition(agent)).map(|agent| agent.name.as_str()).collect()
}

/// Returns the reasons why an agent's cluster may still deploy during a pause, or an empty text if it has none.
fn reasons_for_deploying(agent: &AgentRow) -> String {
    let Unfinished { open_projects, syncs } = &agent.details.unfinished;
    let mut reasons = Vec::new();
    for (reason, names) in [("no sync window in AppProject", open_projects), ("still syncing:", syncs)] {
        if !names.is_empty() {
            // The agent cuts its lists at this length.
            let more = if names.len() == Unfinished::MAX { ", …" } else { "" };
            reasons.push(format!("{reason} {}{more}", names.join(", ")));
        }
    }
    if agent.details.may_deploy {
        let cause = if agent.state == AgentState::Dormant {
            "its agent has not stopped all of Argo CD"
        } else {
            "Applications outside its agent's --label-selector, if there are any, or all if the agent is only a candidate"
        };
        reasons.push(format!("may deploy: {cause}"));
    }
    reasons.join("; ")
}

/// Prints a row for each agent, and then the clusters whose API server is unreachable or whose controller is stalled.
pub(super) fn print_agents(format: Format, agents: &[AgentRow]) -> Result<(), Failure> {
    print_rows(format, agents)?;
    for agent in agents {
        if let Some(problem) = &agent.details.cluster_problem {
            output::say(&unreachable(&agent.name, problem));
        }
        if let Some(stall) = &agent.details.stall {
            output::say(&stalled(&agent.name, stall));
        }
    }
    Ok(())
}

fn print_rows(format: Format, agents: &[AgentRow]) -> Result<(), Failure> {
    format.print_rows(agents, ["AGENT", "STATE", "PAUSES", "DISCONNECTED", "STILL DEPLOYS"], |agent| {
        let text = |pause: &u64| if *pause == LOCAL { "own".to_owned() } else { pause.to_string() };
        let pauses: Vec<String> = agent.pauses.iter().map(text).collect();
        let away = agent.disconnected_since.map(|since| format!("{since:.0}"));
        [
            agent.name.clone(),
            state_word(agent.state.name()).to_owned(),
            pauses.join(","),
            away.unwrap_or_default(),
            reasons_for_deploying(agent),
        ]
    })
}

/// Returns a table of commands from the fleet's log. The column of a pause's agents leaves out those for which one of the
/// `resumes` has ended it.
pub(super) fn table(records: &[&Record], resumes: &[Record]) -> Table {
    let header = ["VERSION", "COMMAND", "NAME", "AGENTS", "BY", "SINCE", "UNTIL", "REASON"];
    Table::of(header, records, |record| {
        let Record { updated_by, authenticated_as, .. } = record;
        let by = match authenticated_as.as_str() {
            user if user.is_empty() || user == updated_by => updated_by.clone(),
            user => format!("{updated_by} ({user})"),
        };
        let until = match &record.schedule {
            Some(times) => format!("{} for {} ({})", times.schedule, times.length(), times.time_zone),
            None => record.until.map(|until| format!("{until:.0}")).unwrap_or_default(),
        };
        let name = if record.command == Command::Pass { &record.application } else { &record.name };
        [
            record.version.to_string(),
            record.command.as_str().to_owned(),
            name.clone(),
            affected_agents(record, resumes),
            by,
            format!("{:.0}", record.timestamp),
            until,
            record.reason.clone(),
        ]
    })
}

/// Describes the agents that a command selects, except those for which one of the later `resumes` has ended it.
fn affected_agents(record: &Record, resumes: &[Record]) -> String {
    let mut agents =
        if record.selector.is_empty() { "all".to_owned() } else { describe_agents(&record.selector) };
    for resume in resumes.iter().filter(|resume| resume.version > record.version && resume.is_end_of(record))
    {
        let resumed = describe_agents(&resume.selector);
        let resumed = if resumed.is_empty() { "those of the ramp so far" } else { &resumed };
        agents = format!("{agents} but {resumed}");
    }
    agents
}
