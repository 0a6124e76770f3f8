//! `run`: starts a command at agents, and shows its output and outcome.

mod download;
mod follow;
mod remote;
pub(super) mod report;
pub(super) mod requests;
mod save;
mod terminal;
mod watch;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _};

use clap::Args;
use tiphys_shared::model::AgentName;
use tiphys_shared::model::agent::some_of;
use tiphys_shared::protocol::runs::{NOT_RUN, Name, Outcome, Request, State, View};

pub(super) use self::follow::Until;
pub(super) use self::remote::{OneAgent, Remote};
pub(super) use self::save::Template;
pub(super) use self::watch::{Shown, Watch};
use crate::failure::Failure;
use crate::operator::Consent;
use crate::operator::api::Api;
use crate::output::{self, Format, Output, Table, counted};

/// Most agents on which a command that changes something starts without a question.
const UNASKED: usize = 10;

/// Run a command that the owners of the clusters have listed
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tiphys run --list                      list the commands, and which agents have them
  tiphys run uptime --agent edge-1       print its output, and end with its exit code
  tiphys run shell --agent edge-1 -it    open a terminal
  tiphys run diagnostics since=2h --selector tier=edge --queue-for 3d --save 'diag/{agent}.tar.gz'

Exit codes:
  several agents   0: exit 0 everywhere; 1: failed somewhere; 125: did not run everywhere
  one agent        that of the command; 124: timed out; 125: did not run, or the outcome is unknown")]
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
    /// Most agents that run it at the same time; by default 50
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

// The options that `session exec` has, too.
#[derive(Debug, Args)]
pub(super) struct Start {
    /// Let agents that are away or paused start within this time, up to 7d
    #[arg(long, value_name = "DURATION")]
    queue_for: Option<String>,
    /// End the command earlier than its file says
    #[arg(long, value_name = "DURATION")]
    timeout: Option<String>,
    /// Reason for the audit log and the list of runs
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Id of the run; the same command with the same id shows the first run, and starts nothing
    #[arg(long, value_name = "ID")]
    id: Option<Name>,
    /// Only ask the runners whether they would start it
    #[arg(long)]
    check: bool,
    /// Pass your input to the command; write -it
    #[arg(long, short = 'i', requires = "tty")]
    stdin: bool,
    /// Give the command a terminal, which is recorded; write -it
    #[arg(long, short = 't', requires = "stdin", conflicts_with_all = ["save", "output"])]
    tty: bool,
    /// Write the standard output to this file; {agent} stands for the agent's name
    #[arg(long, value_name = "FILE")]
    save: Option<String>,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(options: Options, remote: &Remote) -> Result<(), Failure> {
    let Options { command, args, mut agents, selector, all, max_parallel, stop_after, .. } = options;
    if options.list {
        return remote.until_stopped(list(remote, &agents, options.start.output.output)).await;
    }
    match (remote.is_local(), !agents.is_empty() || selector.is_some() || all) {
        (true, false) => agents.push(requests::local_agent()?),
        (true, true) => {
            return Err(
                Failure::usage("--local reaches no agents").remedy("leave out --agent, --selector and --all")
            );
        }
        (false, false) => {
            return Err(
                Failure::usage("no agent is chosen").remedy("give --agent NAMES, --selector LABELS or --all")
            );
        }
        (false, true) => {}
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

impl Start {
    /// Adds these options to the request, starts it, and watches it.
    pub(super) async fn run(
        self,
        request: Request,
        consent: Consent,
        remote: &Remote,
    ) -> Result<(), Failure> {
        let (id, format) = (self.id.unwrap_or_else(Name::random), self.output.output);
        let request = Request {
            id: Some(id.clone()),
            queue_for: self.queue_for,
            timeout: self.timeout,
            reason: self.reason.unwrap_or_default(),
            terminal: (self.stdin && self.tty).then(terminal::size),
            ..request
        };
        // The runner knows the command of a session.
        let named = Request {
            command: request.command.clone().or_else(|| request.session.clone()),
            ..request.clone()
        };
        named.plan().map_err(Failure::usage)?;
        let is_single = request.agents.len() == 1;
        let save = self.save.map(|text| Template::new(text, is_single)).transpose()?;
        let may_be_many = request.agents.is_empty() || request.agents.len() > UNASKED;
        let launch =
            Launch { id, is_check: self.check, asks: may_be_many && !consent.yes, is_single, save, format };
        let send = async |api: &Api, check| requests::start(api, &Request { check, ..request.clone() }).await;
        launch.run(remote, send).await
    }
}

/// The steps from a request to the exit code.
pub(super) struct Launch {
    pub(super) id: Name,
    pub(super) is_check: bool,
    /// The user has to confirm if the run changes something on many agents.
    pub(super) asks: bool,
    pub(super) is_single: bool,
    pub(super) save: Option<Template>,
    pub(super) format: Format,
}

impl Launch {
    /// `send` sends the request, or only a check of it.
    pub(super) async fn run(
        self,
        remote: &Remote,
        send: impl AsyncFn(&Api, bool) -> Result<View, Failure>,
    ) -> Result<(), Failure> {
        self.steps(remote, send).await.map_err(|failure| failure.with_code(NOT_RUN))
    }

    async fn steps(
        self,
        remote: &Remote,
        send: impl AsyncFn(&Api, bool) -> Result<View, Failure>,
    ) -> Result<(), Failure> {
        let Self { id, is_check, asks, is_single, save, format } = self;
        let api = &remote.until_stopped(remote.connect()).await?;
        if is_check || asks {
            let checked = remote.until_stopped(send(api, true)).await?;
            if is_check {
                return show_check(&checked, format);
            }
            if checked.total > UNASKED && checked.read_only != Some(true) {
                let what = format!(
                    "{} is not known to be readOnly, and would run on {} agents",
                    checked.command, checked.total
                );
                remote.until_stopped(Consent { yes: false }.obtain(&what)).await?;
            }
        }
        save.as_ref().map(Template::prepare).transpose()?;
        let Some(started) = remote.stop.run_until_cancelled(send(api, false)).await else {
            let runs = remote.runs_command();
            return Err(Failure::interrupted()
                .remedy(format!("the run may have started; `{runs} cancel {id}` ends it")));
        };
        let view = started?;
        if !is_single && format == Format::Table {
            output::say(&format!("run {id}: {} on {}", view.command, counted(view.total, "agent")));
        }
        let has_terminal = view.order.as_ref().is_some_and(|order| order.terminal.is_some());
        let shown = match (has_terminal && (is_single || io::stdin().is_terminal()), &save, format) {
            (true, None, Format::Table) => Shown::Terminal,
            (_, None, Format::Json | Format::Yaml) => Shown::Nothing,
            _ => Shown::Output,
        };
        let is_single = is_single || shown == Shown::Terminal;
        Watch { remote, api, shown, save, format, is_single, until: Until::Parked, is_own: true }
            .run(view)
            .await
    }
}

fn show_check(view: &View, format: Format) -> Result<(), Failure> {
    let would_start = |outcome: &Outcome| outcome.state == State::Waiting && outcome.waits_for.is_none();
    format.print(view, || {
        Table::of(["AGENT", "VERDICT", "BECAUSE"], &view.agents, |(agent, outcome)| {
            let verdict = match outcome.state {
                _ if would_start(outcome) => "would start",
                State::Waiting => "would wait",
                state => state.as_str(),
            };
            [agent.as_str(), verdict, &outcome.message]
        })
    })?;
    if view.agents.values().all(would_start) { Ok(()) } else { Err(Failure::Exit(NOT_RUN)) }
}

async fn list(remote: &Remote, agents: &[AgentName], format: Format) -> Result<(), Failure> {
    let mut offered = requests::commands(&remote.connect().await?).await?;
    if !agents.is_empty() {
        offered.iter_mut().for_each(|row| row.agents.retain(|agent| agents.contains(agent)));
        offered.retain(|row| !row.agents.is_empty());
    }
    if offered.is_empty() && format == Format::Table {
        return output::finish(
            "no commands are offered: a command is a file that the owner of a cluster gives to its runner",
        );
    }
    format.print_rows(&offered, ["COMMAND", "AGENTS", "ABOUT"], |row| {
        [row.command.clone().unwrap_or_else(|| "-".to_owned()), some_of(&row.agents), row.about.clone()]
    })
}
