//! `run`: starts a command at agents, and shows its output and outcome.

use std::collections::BTreeMap;

use clap::Args;
use tiphys_model::AgentName;
use tiphys_model::agent::some_of;
use tiphys_runs::{Name, Request};

use crate::failure::Failure;
use crate::operator::Consent;
use crate::operator::runs::{Remote, Start, requests};
use crate::output::{self, Format};

/// Run a command that the owners of the clusters have listed
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # list the commands, and which agents have them
  tiphys run --list
  # print its output, and end with its exit code
  tiphys run uptime --agent edge-1
  # open a terminal
  tiphys run shell --agent edge-1 -it
  # send a file as the input
  tiphys run import --all -i <data.csv
  tiphys run diagnostics since=2h --selector tier=edge --queue-for 3d \\
    --save 'diag/{agent}.tar.gz'

Exit codes:
  several agents   0: exit 0 everywhere; 1: failed somewhere;
                   125: did not run everywhere
  one agent        that of the command; 123: left processes behind;
                   124: timed out; 125: did not run, or the outcome is unknown
  after Ctrl-C     130")]
pub(super) struct Options {
    /// Name of the command
    #[arg(value_name = "COMMAND", required_unless_present = "list")]
    command: Option<Name>,
    /// Parameters of the command
    #[arg(value_name = "NAME=VALUE")]
    parameters: Vec<String>,
    /// Arguments, for a command that takes any
    #[arg(last = true, value_name = "ARGS")]
    args: Vec<String>,
    /// List the commands, and which agents have them
    #[arg(long, conflicts_with_all = ["command", "selector"])]
    list: bool,
    /// Run at these agents, separated by commas
    #[arg(long = "agent", value_name = "NAMES", value_delimiter = ',', conflicts_with_all = ["selector", "all"])]
    agents: Vec<AgentName>,
    /// Run at the agents whose cluster Secrets have these labels
    #[arg(long, short = 'l', value_name = "LABELS", conflicts_with = "all")]
    selector: Option<String>,
    /// Run at all agents
    #[arg(long)]
    all: bool,
    /// Maximum number of agents that run it concurrently; by default 50
    #[arg(long, value_name = "N")]
    max_parallel: Option<u32>,
    /// Start no more agents after this number of failures
    #[arg(long, value_name = "N")]
    stop_after: Option<u32>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    start: Start,
}

/// Starts the command at the chosen agents, or with `--local` at this host's runner, and shows its output and outcome. With
/// `--list`, it only prints the commands that the runners offer.
pub(super) async fn run(options: Options, remote: &Remote) -> Result<(), Failure> {
    let Options { command, args, mut agents, selector, all, max_parallel, stop_after, .. } = options;
    if options.list {
        return remote.until_stopped(list(remote, &agents, options.start.output.output)).await;
    }

    let chooses_agents = !agents.is_empty() || selector.is_some() || all;
    if remote.is_local() {
        if chooses_agents {
            return Err(
                Failure::usage("--local reaches no agents").remedy("leave out --agent, --selector and --all")
            );
        }
        agents.push(requests::local_agent()?);
    } else if !chooses_agents {
        return Err(
            Failure::usage("no agent is chosen").remedy("give --agent NAMES, --selector LABELS or --all")
        );
    }

    let parameters = parameters(&options.parameters)?;
    let request = Request {
        command,
        parameters,
        args,
        agents,
        selector,
        all,
        max_parallel,
        stop_after,
        ..Request::default()
    };
    options.start.run(request, options.consent, remote).await
}

/// Parses words of the form NAME=VALUE, and refuses a name that occurs twice.
fn parameters(words: &[String]) -> Result<BTreeMap<String, String>, Failure> {
    let mut parameters = BTreeMap::new();
    for word in words {
        let Some((name, value)) = word.split_once('=').filter(|(name, _)| !name.is_empty()) else {
            return Err(Failure::usage(format!("{word:?} is not a parameter"))
                .remedy("write NAME=VALUE; put arguments after --, and commas between agents"));
        };
        if parameters.insert(name.to_owned(), value.to_owned()).is_some() {
            return Err(
                Failure::usage(format!("the parameter {name} is given twice")).remedy("leave out one")
            );
        }
    }
    Ok(parameters)
}

/// Prints the commands that the given agents offer, or those of all agents if none is given.
async fn list(remote: &Remote, agents: &[AgentName], format: Format) -> Result<(), Failure> {
    let mut offered = requests::commands(&remote.connect().await?).await?;
    if !agents.is_empty() {
        for row in &mut offered {
            row.agents.retain(|agent| agents.contains(agent));
        }
        offered.retain(|row| !row.agents.is_empty());
    }
    if offered.is_empty() && format.is_table() {
        return output::finish(
            "no commands are offered: a command is a file that the owner of a cluster gives to its runner",
        );
    }
    format.print_rows(&offered, ["COMMAND", "AGENTS", "ABOUT"], |row| {
        [row.command.clone().unwrap_or_else(|| "-".to_owned()), some_of(&row.agents), row.about.clone()]
    })
}
