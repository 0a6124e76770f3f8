//! Starts a run: the options that `run` and `session exec` share, and the steps up to the exit code.

use std::io::{self, IsTerminal as _};

use clap::Args;
use tiphys_runs::{NOT_RUN, Name, Outcome, Request, State, View};

use super::follow::Until;
use super::input::{self, Input};
use super::remote::Remote;
use super::save::Template;
use super::watch::{Shown, Watch};
use super::{requests, terminal};
use crate::failure::Failure;
use crate::operator::Consent;
use crate::operator::api::Api;
use crate::output::{self, Format, Output, Table, counted};
use crate::runtime;

/// Most agents on which a command that changes something starts without a question.
const UNASKED: usize = 10;

// The options that `session exec` has, too.
#[derive(Debug, Args)]
pub(crate) struct Start {
    /// Let agents that are disconnected or paused start within this time, up to 7d
    #[arg(long, value_name = "DURATION")]
    queue_for: Option<String>,
    /// A shorter timeout than that of the command file
    #[arg(long, value_name = "DURATION")]
    timeout: Option<String>,
    /// Reason for the audit log and the list of runs
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Id of the run; the same command with the same id shows the first run, and starts nothing
    #[arg(long, value_name = "ID")]
    id: Option<Name>,
    /// Dry run: only ask the runners whether they would start it
    #[arg(long)]
    check: bool,
    /// Pass your input to the command
    #[arg(long, short = 'i')]
    stdin: bool,
    /// Give the command a terminal, which is recorded; write -it
    #[arg(long, short = 't', requires = "stdin", conflicts_with_all = ["save", "output"])]
    tty: bool,
    /// Write the standard output to this file; {agent} stands for the agent's name
    #[arg(long, value_name = "FILE")]
    save: Option<String>,
    #[command(flatten)]
    pub(crate) output: Output,
}

impl Start {
    /// Adds these options to the request, starts it, and watches it.
    pub(crate) async fn run(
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
            stdin: self.stdin && !self.tty,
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
        let launch = Launch {
            id,
            is_check: self.check,
            has_input: request.stdin,
            asks: may_be_many && !consent.yes,
            is_single,
            save,
            format,
        };
        let send = async |api: &Api, check| requests::start(api, &Request { check, ..request.clone() }).await;
        launch.run(remote, send).await
    }
}

/// The steps from a request to the exit code.
pub(crate) struct Launch {
    pub(crate) id: Name,
    pub(crate) is_check: bool,
    pub(crate) has_input: bool,
    /// The user has to confirm if the run changes something on many agents.
    pub(crate) asks: bool,
    pub(crate) is_single: bool,
    pub(crate) save: Option<Template>,
    pub(crate) format: Format,
}

impl Launch {
    /// `send` sends the request, or only a check of it.
    pub(crate) async fn run(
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
        let Self { id, is_check, has_input, asks, is_single, save, format } = self;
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
        let input =
            if has_input { Some(remote.until_stopped(Input::open(is_single, remote)).await?) } else { None };
        let Some(started) = remote.stop.run_until_cancelled(send(api, false)).await else {
            let runs = remote.runs_command();
            let remedy = match runtime::is_interrupted() && requests::cancel_unanswered(api, &id).await {
                true => format!("run {id} is cancelled; see `{runs} show {id}`"),
                false => format!("the run may have started; `{runs} cancel {id}` ends it"),
            };
            return Err(Failure::interrupted().remedy(remedy));
        };
        let view = started?;
        if !is_single && format.is_table() {
            output::say(&format!("run {id}: {} on {}", view.command, counted(view.total, "agent")));
        }
        let has_terminal = view.order.as_ref().is_some_and(|order| order.terminal.is_some());
        if !has_terminal && !has_input {
            input::warn_if_dropped();
        } else if has_input && view.counts.contains_key(&State::Finished) {
            output::say(&format!("warning: run {id} has taken place already, with its own input"));
        }
        let shown = match (has_terminal && (is_single || io::stdin().is_terminal()), &save, format) {
            (true, None, Format::Table | Format::Wide) => Shown::Terminal,
            (_, None, Format::Json | Format::Yaml) => Shown::Nothing,
            _ => Shown::Output,
        };
        let is_single = is_single || shown == Shown::Terminal;
        // No other process has the input.
        let until = if has_input { Until::Final } else { Until::Parked };
        Watch { remote, api, shown, save, input, format, is_single, until, is_own: true }.run(view).await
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
