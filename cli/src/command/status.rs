//! `status` and `top`: show the agents of all principals of a control plane, once or live.

mod screen;

use std::time::Duration;

use clap::Args;
use tiphys_admin::timeline::Timeline;
use tiphys_core::process::clock;
use tiphys_model::value;
use tokio::time::{MissedTickBehavior, interval};

use self::screen::frame;
use crate::failure::Failure;
use crate::operator::agent_states::{stalled, unreachable};
use crate::operator::selection::{Labels, no_such_agent};
use crate::operator::status::{Fleet, Row, read_fleet, table};
use crate::operator::{ApiClient, Site, Targets, timeline};
use crate::output::{self, Format, QuitKey, Screen, Table, counted};

/// Time between two refreshes of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// A table with more rows than this may not fit the terminal, so a note below it counts the problems at its top.
const MANY_ROWS: usize = 20;
/// The number of entries of its timeline that the view of one agent shows.
const RECENT_ENTRIES: usize = 5;

// The agents to show, and the principals to ask. No doc comment here: clap would use it as a description.
#[derive(Debug, Args)]
struct Scope {
    /// Show only these agents
    #[arg(value_name = "NAME")]
    agents: Vec<String>,
    #[command(flatten)]
    labels: Labels,
    /// URL of a principal's metrics; by default, all principals of the control plane are found and asked
    #[arg(long, value_name = "URL")]
    metrics_url: Option<String>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # ask all principals of the control plane
  tiphys status
  # list only the agents that need attention
  tiphys status --problems
  # show one agent with its labels and its last events
  tiphys status edge-1
  # follow the state of one agent
  tiphys status edge-1 --watch
  # read the metrics from a URL
  tiphys status --metrics-url http://127.0.0.1:8000
  tiphys status -o json | jq '.agents[] | select(.connected | not)'")]
pub(super) struct StatusOptions {
    #[command(flatten)]
    scope: Scope,
    /// List only agents with a bad state, a warning, held deletions or an overdue certificate
    #[arg(long)]
    problems: bool,
    /// Keep watching, and print an agent again when its state changes
    #[arg(long, short)]
    pub(super) watch: bool,
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

#[derive(Debug, Args)]
pub(super) struct TopOptions {
    #[command(flatten)]
    scope: Scope,
    /// Time between two refreshes; q or Ctrl-C leaves the view
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = refresh_interval)]
    interval: Duration,
}

fn refresh_interval(text: &str) -> Result<Duration, String> {
    let interval = value::duration(text).map_err(|mistake| mistake.to_string())?;
    if !(Duration::from_secs(1)..=Duration::from_hours(1)).contains(&interval) {
        return Err("write a time from 1s to 1h".to_owned());
    }
    Ok(interval)
}

/// Runs `status`: prints the fleet once, and with `--watch` goes on to print the agents whose state changes. Disconnected or
/// refused agents are no failure, and neither is a later refresh that fails.
pub(super) async fn run_status(options: StatusOptions, targets: &Targets) -> Result<(), Failure> {
    let StatusOptions { scope, problems: only_problems, watch, output: format } = options;
    let mut view = FleetView::open(scope, targets).await?;
    let mut first_rows = view.fleet.problems_first();
    first_rows.retain(|row| !only_problems || row.has_problem());
    let mut previous: Option<Fleet> = None;
    let mut reported_problems = Vec::new();
    loop {
        for problem in view.problems.iter().filter(|problem| !reported_problems.contains(*problem)) {
            output::say(problem);
        }
        reported_problems.clone_from(&view.problems);
        print(&view.fleet, previous.as_ref(), &first_rows, format, only_problems)?;
        if !watch {
            if format.is_table()
                && let ([_], [row]) = (view.scope.agents.as_slice(), first_rows.as_slice())
            {
                say_details(row, &view.principals).await;
            }
            return Ok(());
        }

        previous = Some(view.fleet.clone());
        tokio::time::sleep(WATCH_INTERVAL).await;
        view.refresh(targets).await;
    }
}

/// Prints the fleet. With a `previous` state, it prints only if an agent has changed, and a table then has only the
/// changed rows, aligned with the `first_rows` that were printed under its header. With `only_problems`, a change counts
/// only if the agent has a problem before or after it.
fn print(
    fleet: &Fleet,
    previous: Option<&Fleet>,
    first_rows: &[Row],
    format: Format,
    only_problems: bool,
) -> Result<(), Failure> {
    let changed = previous.map(|previous| {
        let had_problem = |row: &Row| previous.row(&row.agent).is_some_and(Row::has_problem);
        let mut rows = fleet.changed_since(previous);
        rows.retain(|row| !only_problems || row.has_problem() || had_problem(row));
        rows
    });
    if changed.as_ref().is_some_and(Vec::is_empty) {
        return Ok(());
    }
    if !format.is_table() {
        if format == Format::Yaml && changed.is_some() {
            output::line("---")?;
        }
        let mut shown = fleet.clone();
        shown.agents.retain(|row| !only_problems || row.has_problem());
        return format.print(&shown, Table::default);
    }

    let is_wide = format == Format::Wide;
    let mut table = table(first_rows.iter().chain(changed.iter().flatten()), is_wide);
    let width =
        if output::is_interactive() && !is_wide { output::terminal_size().columns } else { usize::MAX };
    let left_out = table.fit(width);
    let table = table.render(output::colours_on_stdout());
    if changed.is_some() {
        // The header and the first rows are on the screen already.
        return table.lines().skip(1 + first_rows.len()).try_for_each(output::line);
    }
    output::line(&format!("{}\n{table}", fleet.headline()))?;
    output::say_not_shown(&left_out);
    say_problems(fleet);

    let problems = fleet.agents.iter().filter(|row| row.has_problem()).count();
    if only_problems && problems == 0 {
        output::say("no agent has a problem; `tiphys apps --problems` lists those of Applications");
    } else if !only_problems && problems > 0 && first_rows.len() > MANY_ROWS {
        let agents = counted(problems, "agent");
        output::say(&format!(
            "{agents} with problems, at the top: `tiphys status --problems` lists only those"
        ));
    }
    Ok(())
}

/// Describes one agent below its row: its labels, since when it is disconnected, and the newest entries of its timeline.
async fn say_details(row: &Row, principals: &ApiClient) {
    let agent = &row.agent;
    let labels = row.label_text();
    if !labels.is_empty() {
        output::say(&format!("labels: {labels}"));
    }
    if let Some(since) = row.disconnected_since {
        output::say(&format!("{agent} has been disconnected since {since:.0}"));
    }

    // Principals of earlier releases and of argocd-agent have no timeline, which is no failure of `status`.
    let path = format!("/api/agents/{agent}/timeline?limit={RECENT_ENTRIES}");
    let Timeline { total, mut items, .. } = principals.get(&path).await.unwrap_or_default();
    if items.is_empty() {
        return;
    }
    items.reverse();
    let mut table = timeline::table(&items, false);
    if output::is_interactive() {
        table.squeeze(output::terminal_size().columns, clock::now());
    }
    output::say(&format!("\n{}", table.render(false)));
    if total > items.len() {
        output::say(&format!("`tiphys timeline --agent {agent}` lists earlier events"));
    }
}

/// Reports the problems of the first few clusters' Argo CD. An upgrade of the control plane's gives one to each cluster.
fn say_argocd_problems(fleet: &Fleet) {
    const SHOWN: usize = 5;
    let mut rows = fleet.agents.iter().filter(|row| !row.argocd_problems.is_empty());
    for line in rows.by_ref().take(SHOWN).flat_map(Row::argocd_problem_lines) {
        output::say(&line);
    }
    let rest = rows.count();
    if rest > 0 {
        let clusters = counted(rest, "more cluster");
        output::say(&format!("warning: the Argo CD of {clusters} has problems: see `tiphys status NAME`"));
    }
}

/// Reports unreachable and stalled clusters, refused agents, warnings, overdue certificates and held deletions below the table.
fn say_problems(fleet: &Fleet) {
    say_argocd_problems(fleet);
    let candidates: Vec<&str> =
        fleet.agents.iter().filter(|row| row.is_candidate).map(|row| row.agent.as_str()).collect();
    if !candidates.is_empty() {
        output::say(&format!(
            "candidates, which get no Applications before `tiphys agent handover`: {}",
            candidates.join(", ")
        ));
    }
    for row in &fleet.agents {
        if let Some(problem) = &row.cluster_problem {
            output::say(&unreachable(&row.agent, problem));
        }
        if let Some(stall) = &row.stall {
            output::say(&stalled(&row.agent, stall));
        }
        if let Some(offset) = row.clock_offset_seconds {
            let direction = if offset < 0 { "behind" } else { "ahead" };
            output::say(&format!(
                "the clock of {} is {} s {direction}: set it, or progressive syncs and sync windows go wrong",
                row.agent,
                offset.abs()
            ));
        }
        if let Some(reason) = &row.refusal {
            output::say(&format!("{} is refused: {reason}", row.agent));
        }
        if let Some(warning) = &row.warning {
            output::say(&format!("warning: {warning}"));
        }
        if row.is_certificate_due {
            output::say(&format!("warning: the certificate of {} has not been renewed", row.agent));
        }
    }
    let held = fleet.held_deletions() as usize;
    if held > 0 {
        let held = counted(held, "held deletion");
        output::say(&format!("{held} on clusters to confirm: see `tiphys deletions`"));
    }
}

/// Runs `top`: redraws the fleet at each interval, until the user presses `q`.
pub(super) async fn run_top(options: TopOptions, targets: &Targets) -> Result<(), Failure> {
    if !output::is_interactive() {
        return Err(Failure::usage("stdout is not a terminal").remedy("use `status`, or `status --watch`"));
    }
    let mut ticks = interval(options.interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut view = FleetView::open(options.scope, targets).await?;
    let quit_key = QuitKey::listen();
    let mut screen = Screen::default();
    loop {
        let terminal = output::terminal_size();
        let trouble = view.problems.first().map(String::as_str);
        let frame = frame(&view.fleet, trouble, terminal, output::colours_on_stdout());
        output::text(&screen.draw(&frame, terminal))?;
        let refresh = async {
            ticks.tick().await;
            view.refresh(targets).await;
        };
        if quit_key.unless_pressed(refresh).await.is_none() {
            return Ok(());
        }
    }
}

/// The most recently read state of the fleet, with the means to read it again.
struct FleetView {
    scope: Scope,
    principals: ApiClient,
    /// The control plane, or `None` if `--metrics-url` names a principal directly.
    site: Option<Site>,
    fleet: Fleet,
    /// The reasons why `fleet` is incomplete or outdated, such as a principal that does not answer.
    problems: Vec<String>,
}

impl FleetView {
    /// Finds the principals, turns the selection into names of agents, and reads the state of those.
    ///
    /// # Errors
    /// No principal answers, or a named agent does not exist or does not match `--selector`.
    async fn open(mut scope: Scope, targets: &Targets) -> Result<Self, Failure> {
        let selection = scope.labels.clone().and_names(targets)?;
        let (principals, site) = find_principals(&scope, targets).await?;
        scope.agents.extend(selection.names().map(str::to_owned));
        if selection.has_selector() {
            let Some(site) = &site else {
                return Err(Failure::usage("--selector cannot be used with --metrics-url"));
            };
            let selected = selection.find(site).await?;
            if let Some(name) = scope.agents.iter().find(|name| !selected.has(name)) {
                return Err(Failure::new(format!("--selector does not match agent {name:?}")));
            }
            if scope.agents.is_empty() {
                scope.agents = selected.names().unwrap_or_default().to_vec();
            }
        }

        let (fleet, problems) = read_fleet(&principals, site.as_ref(), &scope.agents).await?;
        if let Some(name) = scope.agents.iter().find(|name| fleet.row(name).is_none()) {
            return Err(no_such_agent(name));
        }
        Ok(Self { scope, principals, site, fleet, problems })
    }

    /// Reads the state again. If that fails, the old state stays, and `problems` says why. After any problem, it looks for the
    /// principals anew. A selector is not evaluated again.
    async fn refresh(&mut self, targets: &Targets) {
        match read_fleet(&self.principals, self.site.as_ref(), &self.scope.agents).await {
            Ok((fleet, problems)) => {
                self.fleet = fleet;
                self.problems = problems;
            }
            Err(failure) => self.problems = vec![format!("not refreshed since then: {}", failure.what())],
        }
        // A principal's pod may have been replaced, so the next refresh needs the present ones.
        if !self.problems.is_empty()
            && let Ok((principals, site)) = find_principals(&self.scope, targets).await
        {
            self.principals = principals;
            self.site = site;
        }
    }
}

/// Returns the principals to ask, and their control plane. With `--metrics-url`, no control plane is contacted.
async fn find_principals(scope: &Scope, targets: &Targets) -> Result<(ApiClient, Option<Site>), Failure> {
    if let Some(url) = scope.metrics_url.as_deref().filter(|url| !url.is_empty()) {
        return Ok((ApiClient::at_metrics_url(url)?, None));
    }
    let site = targets.control_plane().await?;
    let found = ApiClient::of_principals(&site).await?;
    Ok((found, Some(site)))
}
