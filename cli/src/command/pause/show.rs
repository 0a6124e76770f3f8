//! Prints pauses and the states of agents.

use std::collections::BTreeMap;

use tiphys_core::model::selector::describe_agents;
use tiphys_core::process::clock;
use tiphys_sync::pause::{Command, ListedPause, Record, Unfinished, Unlogged, in_force, relevant};

use super::log::log;
use crate::failure::Failure;
use crate::operator::Site;
use crate::operator::agent_states::{AgentRow, agents_if_known, state_word, unreachable};
use crate::operator::selection::Selected;
use crate::output::{self, Format, Table};

/// Version of a pause that was set at the agent itself.
const LOCAL: u64 = 0;

/// Prints the pauses in force, schedules, Applications that pass, and the states of the agents.
pub(super) async fn state(site: &Site, format: Format, selected: &Selected) -> Result<(), Failure> {
    let now = clock::now();
    let (resumes, mut records): (Vec<Record>, Vec<Record>) =
        relevant(&log(site).await?, now).into_iter().partition(|record| record.command == Command::Running);
    // A pause of some agents may leave an Application exempt, because a pass does not name its agent.
    let of_all: Vec<Record> =
        in_force(&records, now).into_iter().filter(|it| it.selector.is_empty()).collect();
    records.retain(|record| !of_all.iter().any(|pause| pause.ends_exemption(record)));
    let mut agents = agents_if_known(site).await;
    if let Some(agents) = agents.as_mut().filter(|_| selected.names().is_some()) {
        agents.retain(|agent| selected.has(&agent.name));
        records
            .retain(|it| !it.is_paused(now) || agents.iter().any(|agent| agent.pauses.contains(&it.version)));
    }
    if !format.is_table() {
        let details = agents.iter().flatten().map(|agent| (agent.name.as_str(), &agent.details));
        return format.print(&ListedPause::all(in_force(&records, now), details), Table::default);
    }
    let is_any_paused = agents.iter().flatten().any(|agent| !agent.pauses.is_empty());
    if !records.iter().any(|record| record.is_paused(now)) {
        output::say(match (is_any_paused, selected.names()) {
            (true, _) => "there is no fleet-wide pause",
            (false, Some(_)) => "the selected agents are not paused",
            (false, None) => "the fleet is not paused",
        });
    }
    if !records.is_empty() {
        format.print(&records, || table(&records.iter().collect::<Vec<_>>(), &resumes))?;
    }
    let is_notable = |agent: &AgentRow| agent.state != "running" || agent.details.cluster_problem.is_some();
    match agents {
        Some(agents) if format == Format::Wide => {
            output::line(&summary(&agents))?;
            print_rows(format, &agents)
        }
        // Agents can also have pauses of their own.
        Some(agents) if !records.is_empty() || agents.iter().any(is_notable) => {
            output::line(&summary(&agents))
        }
        _ => Ok(()),
    }
}

/// The number of agents in each state, with the names of those that may deploy, and why they do.
pub(super) fn summary(agents: &[AgentRow]) -> String {
    let of = |state: &str| agents.iter().filter(|agent| agent.state == state).collect::<Vec<_>>();
    let states = ["paused", "held", "dormant", "running"];
    let count = |state: &&str| {
        Some(of(state).len()).filter(|count| *count > 0).map(|count| format!("{count} {state}"))
    };
    let mut parts: Vec<String> = states.iter().filter_map(count).collect();
    for (state, word) in [
        ("pausing", "pausing"),
        ("advisory", "advisory"),
        ("opted-out", "opted out"),
        ("away", "disconnected"),
    ] {
        let names: Vec<&str> = of(state).iter().map(|agent| agent.name.as_str()).collect();
        if !names.is_empty() {
            let is_paused = agents.iter().any(|agent| agent.state == "away" && !agent.pauses.is_empty());
            let later = if state == "away" && is_paused { ", paused when back" } else { "" };
            parts.push(format!("{} {word} ({}){later}", names.len(), names.join(", ")));
        }
    }
    let is_own = |agent: &&AgentRow| agent.pauses.contains(&LOCAL);
    let own: Vec<&str> = agents.iter().filter(is_own).map(|agent| agent.name.as_str()).collect();
    if !own.is_empty() {
        parts.push(format!("paused at the agent itself, and to be resumed there: {}", own.join(", ")));
    }
    let mut lines = vec![format!("{}: {}", output::counted(agents.len(), "agent"), parts.join(" · "))];
    let mut unlogged: BTreeMap<&Unlogged, usize> = BTreeMap::new();
    for agent in agents {
        lines.extend(
            Some(deploying(agent))
                .filter(|why| !why.is_empty())
                .map(|why| format!("  {}: {}", agent.name, output::visible(&why))),
        );
        lines.extend(
            agent.details.cluster_problem.as_ref().map(|it| format!("  {}", unreachable(&agent.name, it))),
        );
        agent.details.unlogged_pauses.iter().for_each(|pause| *unlogged.entry(pause).or_default() += 1);
    }
    for (Unlogged { version, name }, number) in unlogged {
        let (agents, name) = (output::counted(number, "agent"), output::visible(name));
        let name = shlex::try_quote(&name).unwrap_or_default();
        lines.push(format!("  the log has lost the pause of version {version}, which goes on for {agents}"));
        lines
            .push(format!("  pause again to reach all agents, or end it: tiphys fleet resume --name {name}"));
    }
    lines.join("\n")
}

/// The reasons for which an agent's cluster still deploys.
fn deploying(agent: &AgentRow) -> String {
    let Unfinished { open_projects, syncs } = &agent.details.unfinished;
    let part = |(what, names): (&str, &Vec<String>)| {
        let more = if names.len() == Unfinished::MAX { ", …" } else { "" };
        (!names.is_empty()).then(|| format!("{what} {}{more}", names.join(", ")))
    };
    let parts = [("no sync window in AppProject", open_projects), ("still syncing:", syncs)];
    let unseen = match agent.state.as_str() {
        "dormant" => "its agent has not stopped all of Argo CD",
        _ => "Applications outside its agent's --label-selector, if there are any",
    };
    let unseen = agent.details.may_deploy.then(|| format!("may deploy: {unseen}"));
    parts.into_iter().filter_map(part).chain(unseen).collect::<Vec<_>>().join("; ")
}

pub(super) fn print_agents(format: Format, agents: &[AgentRow]) -> Result<(), Failure> {
    print_rows(format, agents)?;
    for agent in agents {
        agent.details.cluster_problem.iter().for_each(|it| output::say(&unreachable(&agent.name, it)));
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
            state_word(&agent.state).to_owned(),
            pauses.join(","),
            away.unwrap_or_default(),
            deploying(agent),
        ]
    })
}

/// `resumes` have ended pauses for some agents.
pub(super) fn table(records: &[&Record], resumes: &[Record]) -> Table {
    let header = ["VERSION", "COMMAND", "NAME", "AGENTS", "BY", "SINCE", "UNTIL", "REASON"];
    Table::of(header, records, |record| {
        let Record { updated_by, authenticated_as, .. } = record;
        let by = match authenticated_as.as_str() {
            user if user.is_empty() || user == updated_by => updated_by.clone(),
            user => format!("{updated_by} ({user})"),
        };
        let until = match &record.schedule {
            Some(it) => format!("{} for {} ({})", it.schedule, it.length(), it.time_zone),
            None => record.until.map(|until| format!("{until:.0}")).unwrap_or_default(),
        };
        let mut agents =
            if record.selector.is_empty() { "all".to_owned() } else { describe_agents(&record.selector) };
        for resume in resumes.iter().filter(|it| it.version > record.version && it.is_end_of(record)) {
            let selected = Some(describe_agents(&resume.selector)).filter(|selector| !selector.is_empty());
            agents = format!("{agents} but {}", selected.as_deref().unwrap_or("those of the ramp so far"));
        }
        let is_pass = record.command == Command::Pass;
        [
            record.version.to_string(),
            record.command.as_str().to_owned(),
            if is_pass { &record.application } else { &record.name }.clone(),
            agents,
            by,
            format!("{:.0}", record.timestamp),
            until,
            record.reason.clone(),
        ]
    })
}
