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
use crate::operator::client::ApiClient;
use crate::operator::confirm::Consent;
use crate::output::{self, Format, Output, Table, counted};
use crate::runtime;

/// The most agents on which a command that is not read-only starts without a confirmation.
const MAX_UNCONFIRMED: usize = 10;

// The options that `run` and `session exec` share. No doc comment here: clap would use it as their description.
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
    /// Adds these options to the request, starts the run, and shows it until it ends or only waits for something that can take
    /// days. With `--check`, this only prints whether each agent would start it.
    pub(crate) async fn run(
        self,
        request: Request,
        consent: Consent,
        remote: &Remote,
    ) -> Result<(), Failure> {
        let id = self.id.unwrap_or_else(Name::random);
        let request = Request {
            id: Some(id.clone()),
            queue_for: self.queue_for,
            timeout: self.timeout,
            reason: self.reason.unwrap_or_default(),
            terminal: (self.stdin && self.tty).then(terminal::size),
            stdin: self.stdin && !self.tty,
            ..request
        };

        // The request is validated before it is sent. In a session, only the runner knows the command, so the session's name
        // takes its place for this check.
        let named = Request {
            command: request.command.clone().or_else(|| request.session.clone()),
            ..request.clone()
        };
        named.plan().map_err(Failure::usage)?;

        let is_single = request.agents.len() == 1;
        let save = self.save.map(|text| Template::new(text, is_single)).transpose()?;
        // A request without names has a selector, which can match any number of agents.
        let may_be_many = request.agents.is_empty() || request.agents.len() > MAX_UNCONFIRMED;
        let launch = Launch {
            id,
            is_check: self.check,
            has_input: request.stdin,
            asks: may_be_many && !consent.yes,
            is_single,
            save,
            format: self.output.output,
        };
        let send =
            async |api: &ApiClient, check| requests::start(api, &Request { check, ..request.clone() }).await;
        launch.run(remote, send).await
    }
}

/// A run that is about to start, with the options that decide how it is confirmed and shown.
pub(crate) struct Launch {
    pub(crate) id: Name,
    /// Whether this is a dry run, which only asks the runners whether they would start the command.
    pub(crate) is_check: bool,
    /// Whether the command gets this process' stdin, without a terminal.
    pub(crate) has_input: bool,
    /// Whether a dry run comes first, after which the user has to confirm if the command is not known to be read-only and would
    /// run on more than `MAX_UNCONFIRMED` agents. It is false with `--yes`.
    pub(crate) asks: bool,
    /// Whether the user has named exactly one agent.
    pub(crate) is_single: bool,
    pub(crate) save: Option<Template>,
    pub(crate) format: Format,
}

impl Launch {
    /// Starts the run, shows it, and ends with its exit code. Other failures have the exit code [`NOT_RUN`] in the place of 1.
    /// With `is_check`, this only prints whether each agent would start the run.
    ///
    /// `send` sends the request. If its second argument is true, it sends a dry run.
    pub(crate) async fn run(
        self,
        remote: &Remote,
        send: impl AsyncFn(&ApiClient, bool) -> Result<View, Failure>,
    ) -> Result<(), Failure> {
        self.start_and_watch(remote, send).await.map_err(|failure| failure.with_code(NOT_RUN))
    }

    /// Starts the run and shows it. With `asks`, a dry run first finds out whether the user has to confirm. With `is_check`, the
    /// dry run's verdicts are printed, and nothing starts.
    async fn start_and_watch(
        self,
        remote: &Remote,
        send: impl AsyncFn(&ApiClient, bool) -> Result<View, Failure>,
    ) -> Result<(), Failure> {
        let api = &remote.until_stopped(remote.connect()).await?;
        if self.is_check || self.asks {
            let dry_run = remote.until_stopped(send(api, true)).await?;
            if self.is_check {
                return show_check(&dry_run, self.format);
            }
            confirm_if_many(&dry_run, remote).await?;
        }

        // Problems with the directory of --save or with the input must show before anything starts.
        if let Some(template) = &self.save {
            template.prepare()?;
        }
        let mut input = None;
        if self.has_input {
            input = Some(remote.until_stopped(Input::open(self.is_single, remote)).await?);
        }

        let Some(started) = remote.stop.run_until_cancelled(send(api, false)).await else {
            return Err(interrupted_start(remote, api, &self.id).await);
        };
        let view = started?;
        self.announce(&view);

        let shown = self.shown(&view);
        let watch = Watch {
            remote,
            api,
            shown,
            save: self.save,
            input,
            format: self.format,
            is_single: self.is_single || shown == Shown::Terminal,
            // Only this process has the input, so it has to stay for the agents that start late.
            until: if self.has_input { Until::Final } else { Until::Parked },
            is_own: true,
        };
        watch.run(view).await
    }

    /// Tells the user that a run for several agents has started, unless the format is JSON or YAML. Warns of input that the
    /// command does not get.
    fn announce(&self, view: &View) {
        let id = &self.id;
        if !self.is_single && self.format.is_table() {
            output::say(&format!("run {id}: {} on {}", view.command, counted(view.total, "agent")));
        }
        if !has_terminal(view) && !self.has_input {
            input::warn_if_dropped();
        } else if self.has_input && view.counts.contains_key(&State::Finished) {
            output::say(&format!("warning: run {id} has taken place already, with its own input"));
        }
    }

    /// Decides whether the user sees the command's terminal, its output, or only the outcome as JSON or YAML.
    fn shown(&self, view: &View) -> Shown {
        let can_attach = has_terminal(view) && (self.is_single || io::stdin().is_terminal());
        match (&self.save, self.format) {
            (None, Format::Table | Format::Wide) if can_attach => Shown::Terminal,
            (None, Format::Json | Format::Yaml) => Shown::Nothing,
            _ => Shown::Output,
        }
    }
}

fn has_terminal(view: &View) -> bool {
    view.order.as_ref().is_some_and(|order| order.terminal.is_some())
}

/// Asks for confirmation if the dry run shows more than `MAX_UNCONFIRMED` agents, and a command that is not known to be
/// read-only. Fails if the user declines, or has no terminal.
async fn confirm_if_many(dry_run: &View, remote: &Remote) -> Result<(), Failure> {
    if dry_run.total <= MAX_UNCONFIRMED || dry_run.read_only == Some(true) {
        return Ok(());
    }
    let what =
        format!("{} is not known to be readOnly, and would run on {} agents", dry_run.command, dry_run.total);
    remote.until_stopped(Consent { yes: false }.obtain(&what)).await
}

/// Returns the error for a signal that arrived before the start was answered. After Ctrl-C, it tries to cancel the run first.
async fn interrupted_start(remote: &Remote, api: &ApiClient, id: &Name) -> Failure {
    let runs = remote.runs_command();
    let is_cancelled = runtime::is_interrupted() && requests::cancel_unanswered(api, id).await;
    let remedy = if is_cancelled {
        format!("run {id} is cancelled; see `{runs} show {id}`")
    } else {
        format!("the run may have started; `{runs} cancel {id}` ends it")
    };
    Failure::interrupted().remedy(remedy)
}

/// Prints each agent's verdict from a dry run. The exit code is 0 only if the command would start at once on all agents.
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
