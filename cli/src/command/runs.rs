//! `runs`: lists, shows, cancels, approves and repeats the runs of remote commands, and reads their output.

use clap::{Args, Subcommand};
use http::Method;
use tiphys_model::AgentName;
use tiphys_runs::{Again, NOT_RUN, Name, View};

use crate::failure::Failure;
use crate::operator::Consent;
use crate::operator::client::ApiClient;
use crate::operator::runs::{Launch, Remote, Shown, Template, Until, Watch, report, requests};
use crate::output::{self, Format, Output, Table, counted};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the newest runs
    List {
        /// Maximum number of runs to list
        #[arg(long, value_name = "N", default_value_t = 20)]
        limit: usize,
        #[command(flatten)]
        output: Output,
    },
    /// Show the outcome at each agent
    Show(One),
    /// Cancel a run: running commands get SIGTERM, and SIGKILL after 10 s
    Cancel(One),
    /// Approve another user's run at once; review it first with `runs show`
    Approve(One),
    /// Start a new run on the agents where this one never started
    Again {
        #[command(flatten)]
        run: One,
        /// Also where it has failed, or its outcome is unknown
        #[arg(long)]
        failed: bool,
        /// Only where it was missed, not where it was refused or cancelled
        #[arg(long)]
        missed: bool,
        /// Let agents that are disconnected or paused start within this time; by default as in the first run
        #[arg(long, value_name = "DURATION")]
        queue_for: Option<String>,
        /// Id of the new run; needed to repeat a run more than once
        #[arg(long = "id", value_name = "ID")]
        new_id: Option<Name>,
        /// Dry run: only ask the runners whether they would start it
        #[arg(long)]
        check: bool,
        /// Write the standard output to this file; {agent} stands for the agent's name
        #[arg(long, value_name = "FILE")]
        save: Option<String>,
        #[command(flatten)]
        consent: Consent,
    },
    /// Print or save the output of a run, and exit with its exit code
    Output(Read),
    /// Reattach to the terminal of a run; Ctrl-] detaches
    Attach {
        /// Id of the run
        id: Name,
    },
}

#[derive(Debug, Args)]
pub(super) struct One {
    /// Id of the run
    id: Name,
    #[command(flatten)]
    output: Output,
}

#[derive(Debug, Args)]
pub(super) struct Read {
    /// Id of the run
    id: Name,
    /// Only these agents, separated by commas
    #[arg(long = "agent", value_name = "NAMES", value_delimiter = ',')]
    agents: Vec<AgentName>,
    /// Follow the output until the run has ended on all of them
    #[arg(long, short)]
    follow: bool,
    /// Write the standard output to this file; {agent} stands for the agent's name
    #[arg(long, value_name = "FILE")]
    save: Option<String>,
    /// The recording of the terminal, for asciinema
    #[arg(long)]
    cast: bool,
}

/// Runs a verb of `runs`, through a principal or with `--local` at the runner of this machine.
pub(super) async fn run(verb: Verb, remote: &Remote) -> Result<(), Failure> {
    if remote.is_local() && matches!(verb, Verb::Approve(_) | Verb::Again { .. }) {
        return Err(Failure::usage("only a principal approves and repeats runs").remedy("leave out --local"));
    }
    match verb {
        Verb::List { limit, output } => remote.until_stopped(list(remote, limit, output.output)).await,
        Verb::Show(One { id, output }) => {
            let (_, view) = request_run(remote, Method::GET, &id).await?;
            show(&view, output.output)
        }
        Verb::Cancel(One { id, output }) => cancel(remote, &id, output.output).await,
        Verb::Approve(One { id, output }) => remote.until_stopped(approve(remote, &id, output.output)).await,
        Verb::Again { run, failed, missed, queue_for, new_id, check, save, consent } => {
            let id = new_id.unwrap_or_else(|| run.id.again());
            let path = format!("/api/runs/{}/again", run.id);
            let send = async |api: &ApiClient, check| {
                let again =
                    Again { id: Some(id.clone()), failed, missed, queue_for: queue_for.clone(), check };
                api.call(Method::POST, &path, Some(&again))
                    .await
                    .map_err(|error| requests::unanswered(error, &id))
            };
            let save = save.map(|text| Template::new(text, false)).transpose()?;
            let format = run.output.output;
            let launch = Launch {
                id: id.clone(),
                is_check: check,
                has_input: false,
                asks: !consent.yes,
                is_single: false,
                save,
                format,
            };
            launch.run(remote, send).await
        }
        Verb::Output(options) => read(remote, options).await.map_err(|failure| failure.with_code(NOT_RUN)),
        Verb::Attach { id } => attach(remote, &id).await.map_err(|failure| failure.with_code(NOT_RUN)),
    }
}

/// Connects, and sends one request for the run `id`: GET reads it, and DELETE cancels it. Returns the connection and the
/// run's state.
async fn request_run(remote: &Remote, method: Method, id: &Name) -> Result<(ApiClient, View), Failure> {
    let fetched = async {
        let api = remote.connect().await?;
        requests::one(&api, method, id).await.map(|view| (api, view))
    };
    remote.until_stopped(fetched).await
}

/// Returns a `Watch` that shows a run which this process has not started, so it sends no input, saves nothing, and Ctrl-C does
/// not cancel the run. `shown` says which output it prints, and `until` how long it follows the run.
fn onlooker<'a>(remote: &'a Remote, api: &'a ApiClient, shown: Shown, until: Until) -> Watch<'a> {
    Watch {
        remote,
        api,
        shown,
        save: None,
        input: None,
        format: Format::Table,
        is_single: false,
        until,
        is_own: false,
    }
}

/// Prints the newest runs, at most `limit` of them.
async fn list(remote: &Remote, limit: usize, format: Format) -> Result<(), Failure> {
    let runs = requests::list(&remote.connect().await?, limit).await?;
    if runs.is_empty() && format.is_table() {
        return output::finish("no runs are recorded");
    }
    format.print_rows(&runs, ["ID", "CREATED", "BY", "COMMAND", "AGENTS", "REASON"], |run| {
        let created = report::time(run.created, "%F %T");
        [
            run.id.to_string(),
            created,
            if run.invalid_signature { format!("{} (invalid signature)", run.by) } else { run.by.clone() },
            run.command.to_string(),
            report::totals(run),
            run.reason.clone(),
        ]
    })
}

/// Describes a run in one line, with everything that an approver has to know: command line, agents, author and reason.
fn headline(view: &View) -> String {
    let mut words = vec![view.command.to_string()];
    let mut facts = vec![format!("by {} at {}", view.by, report::time(view.created, "%F %T"))];
    if let Some(order) = &view.order {
        words.extend(order.parameters.iter().map(|(name, value)| format!("{name}={value}")));
        if !order.args.is_empty() {
            words.push("--".to_owned());
            words.extend(order.args.iter().cloned());
        }
        if let Some(session) = &order.session {
            facts.push(format!("in session {session}"));
        }
        if order.terminal.is_some() {
            facts.push("with a terminal".to_owned());
        }
        if order.stdin {
            facts.push("with input that only its author knows".to_owned());
        }
    }
    if let Some(user) = &view.approved_by {
        facts.push(format!("approved by {user}"));
    }
    if let Some(user) = &view.cancelled_by {
        facts.push(format!("cancelled by {user}"));
    }
    if !view.reason.is_empty() {
        facts.push(format!("reason: {}", view.reason));
    }

    // Quotes show the approver where each argument ends.
    let is_plain = |word: &str| !word.is_empty() && !word.contains(|c: char| c.is_whitespace() || c == '"');
    let words: Vec<_> =
        words.into_iter().map(|word| if is_plain(&word) { word } else { format!("{word:?}") }).collect();
    let line = format!(
        "run {}: {} on {}, {}",
        view.id,
        words.join(" "),
        counted(view.total, "agent"),
        facts.join(", ")
    );
    output::visible(&line).into_owned()
}

/// Prints a run with its outcome at each agent.
fn show(view: &View, format: Format) -> Result<(), Failure> {
    if !format.is_table() {
        return format.print(view, Table::default);
    }
    let table = Table::of(["AGENT", "STATE", "OUTPUT", "DETAILS"], &view.agents, |(agent, outcome)| {
        let size = outcome.bytes.map_or_else(|| "-".to_owned(), report::size);
        [agent.to_string(), outcome.word().to_owned(), size, report::details(outcome)]
    });
    let mut lines = vec![headline(view), table.render(output::colours_on_stdout()), report::totals(view)];
    if view.invalid_signature {
        lines.push(format!("warning: {}", report::INVALID_SIGNATURE));
    }
    output::line(&lines.join("\n"))
}

/// Cancels a run, and waits for its end. It fails if the run continues on disconnected agents.
async fn cancel(remote: &Remote, id: &Name, format: Format) -> Result<(), Failure> {
    let (api, view) = request_run(remote, Method::DELETE, id).await?;
    let view =
        Watch { format, ..onlooker(remote, &api, Shown::Nothing, Until::Parked) }.last_view(view).await?;
    if view.is_final() {
        return Ok(());
    }
    Err(Failure::new(format!(
        "run {id} still runs on agents that are disconnected; it is ended there when they are back"
    )))
}

async fn approve(remote: &Remote, id: &Name, format: Format) -> Result<(), Failure> {
    let view =
        remote.connect().await?.call(Method::POST, &format!("/api/runs/{id}/approve"), None::<&()>).await?;
    if format.is_table() { output::finish(&headline(&view)) } else { show(&view, format) }
}

/// Prints or saves the output of a run, from the chosen agents or from all, and ends with the run's exit code. Only with
/// `--follow` does it wait for the run's end, and with `--cast` it gives the recording of the terminal instead.
async fn read(remote: &Remote, Read { id, agents, follow, save, cast }: Read) -> Result<(), Failure> {
    let (api, mut view) = request_run(remote, Method::GET, &id).await?;
    if let Some(stranger) = agents.iter().find(|agent| !view.agents.contains_key(agent)) {
        return Err(Failure::usage(format!("run {id} has no agent {stranger}"))
            .remedy(format!("`{} show {id}` lists its agents", remote.runs_command())));
    }
    if cast {
        require_terminal(remote, &view)?;
    }

    view.agents.retain(|agent, _| agents.is_empty() || agents.contains(agent));
    requests::recount(&mut view);
    let is_single = view.total == 1;
    let save = save.map(|text| Template::new(text, is_single)).transpose()?;
    if let Some(template) = &save {
        template.prepare()?;
    }
    let shown = if cast { Shown::Cast } else { Shown::Output };
    let until = if follow { Until::Final } else { Until::Now };
    Watch { save, is_single, ..onlooker(remote, &api, shown, until) }.run(view).await
}

async fn attach(remote: &Remote, id: &Name) -> Result<(), Failure> {
    let (api, view) = request_run(remote, Method::GET, id).await?;
    require_terminal(remote, &view)?;
    Watch { is_single: true, ..onlooker(remote, &api, Shown::Terminal, Until::Final) }.run(view).await
}

fn require_terminal(remote: &Remote, View { id, order, .. }: &View) -> Result<(), Failure> {
    if order.as_ref().is_some_and(|order| order.terminal.is_some()) {
        return Ok(());
    }
    Err(Failure::usage(format!("run {id} has no terminal"))
        .remedy(format!("`{} output {id} --follow` shows its output", remote.runs_command())))
}
