//! `status` and `top`: show the agents of a principal, once or live.

mod screen;

use std::time::Duration;

use clap::Args;
use tokio::time::{MissedTickBehavior, interval};

use self::screen::frame;
use crate::failure::Failure;
use crate::operator::agent_states::unreachable;
use crate::operator::selection::{Labels, no_such_agent};
use crate::operator::status::{Fleet, Row, look, table};
use crate::operator::{Principals, Site, Targets};
use crate::output::{self, Format, Screen, Table, counted};

/// Time between two looks of `status --watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Where to look, and at which agents.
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
  # follow the state of one agent
  tiphys status edge-1 --watch
  # read the metrics from a URL
  tiphys status --metrics-url http://127.0.0.1:8000
  tiphys status -o json | jq '.agents[] | select(.connected | not)'")]
pub(super) struct StatusOptions {
    #[command(flatten)]
    scope: Scope,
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
    /// Refresh interval in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
}

/// Runs `status`.
pub(super) async fn show_once(options: StatusOptions, targets: &Targets) -> Result<(), Failure> {
    let StatusOptions { scope, watch, output: format } = options;
    let mut view = View::open(scope, targets).await?;
    let (first, mut before, mut told) = (view.fleet.agents.clone(), None::<Fleet>, Vec::new());
    loop {
        for missing in view.missing.iter().filter(|missing| !told.contains(*missing)) {
            output::say(missing);
        }
        told.clone_from(&view.missing);
        print(&view.fleet, before.as_ref(), &first, format)?;
        if !watch {
            return Ok(());
        }
        before = Some(view.fleet.clone());
        tokio::time::sleep(WATCH_INTERVAL).await;
        view.refresh(targets).await;
    }
}

/// Prints the fleet, or its changes since `before` in the columns of the `first` rows.
fn print(fleet: &Fleet, before: Option<&Fleet>, first: &[Row], format: Format) -> Result<(), Failure> {
    let changed = before.map(|before| fleet.changed_since(before));
    if changed.as_ref().is_some_and(Vec::is_empty) {
        return Ok(());
    }
    let is_wide = match format {
        Format::Json => return Format::Json.print(fleet, Table::default),
        Format::Yaml => {
            changed.map_or(Ok(()), |_| output::line("---"))?;
            return Format::Yaml.print(fleet, Table::default);
        }
        Format::Table => false,
        Format::Wide => true,
    };
    let mut table = table(first.iter().chain(changed.iter().flatten()), is_wide);
    let width =
        if output::is_interactive() && !is_wide { output::terminal_size().columns } else { usize::MAX };
    let left_out = table.fit(width);
    let table = table.render(output::colours_on_stdout());
    if changed.is_some() {
        return table.lines().skip(1 + first.len()).try_for_each(output::line);
    }
    output::line(&format!("{}\n{table}", fleet.headline()))?;
    output::say_not_shown(&left_out);
    for row in &fleet.agents {
        row.cluster_problem.iter().for_each(|problem| output::say(&unreachable(&row.agent, problem)));
        row.refusal.iter().for_each(|reason| output::say(&format!("{} is refused: {reason}", row.agent)));
    }
    let held = fleet.held_deletions() as usize;
    if held > 0 {
        let held = counted(held, "held deletion");
        output::say(&format!("{held} on clusters to confirm: see `tiphys deletions`"));
    }
    Ok(())
}

/// Runs `top`: redraws the fleet at each interval.
pub(super) async fn show_live(options: TopOptions, targets: &Targets) -> Result<(), Failure> {
    if !output::is_interactive() {
        return Err(Failure::usage("stdout is not a terminal").remedy("use `status`, or `status --watch`"));
    }
    let mut ticks = interval(Duration::from_secs(options.interval));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut view = View::open(options.scope, targets).await?;
    let mut screen = Screen::default();
    loop {
        let (terminal, trouble) = (output::terminal_size(), view.missing.first().map(String::as_str));
        let frame = frame(&view.fleet, trouble, terminal, output::colours_on_stdout());
        output::text(&screen.draw(&frame, terminal))?;
        ticks.tick().await;
        view.refresh(targets).await;
    }
}

/// The fleet at the last look.
struct View {
    scope: Scope,
    principals: Principals,
    /// `None` with `--metrics-url`.
    site: Option<Site>,
    fleet: Fleet,
    /// Why it is incomplete or outdated.
    missing: Vec<String>,
}

impl View {
    async fn open(mut scope: Scope, targets: &Targets) -> Result<Self, Failure> {
        let selection = scope.labels.clone().and_names(targets)?;
        let (principals, site) = find(&scope, targets).await?;
        scope.agents.extend(selection.names().map(str::to_owned));
        if selection.has_selector() {
            let site = site
                .as_ref()
                .ok_or_else(|| Failure::usage("--selector cannot be used with --metrics-url"))?;
            let selected = selection.find(site).await?;
            match scope.agents.iter().find(|name| !selected.has(name)) {
                Some(name) => return Err(Failure::new(format!("--selector does not match agent {name:?}"))),
                None if scope.agents.is_empty() => {
                    scope.agents = selected.names().unwrap_or_default().to_vec()
                }
                None => {}
            }
        }
        let (fleet, missing) = look(&principals, site.as_ref(), &scope.agents).await?;
        if let Some(name) = scope.agents.iter().find(|name| fleet.row(name).is_none()) {
            return Err(no_such_agent(name));
        }
        Ok(Self { scope, principals, site, fleet, missing })
    }

    async fn refresh(&mut self, targets: &Targets) {
        match look(&self.principals, self.site.as_ref(), &self.scope.agents).await {
            Ok(found) => (self.fleet, self.missing) = found,
            Err(failure) => self.missing = vec![format!("not refreshed since then: {}", failure.what())],
        }
        // A pod may have been replaced.
        if !self.missing.is_empty()
            && let Ok(found) = find(&self.scope, targets).await
        {
            (self.principals, self.site) = found;
        }
    }
}

/// The principals, and the control plane unless `--metrics-url` is given.
async fn find(scope: &Scope, targets: &Targets) -> Result<(Principals, Option<Site>), Failure> {
    if let Some(url) = scope.metrics_url.as_deref().filter(|url| !url.is_empty()) {
        return Ok((Principals::at(url)?, None));
    }
    let site = targets.control_plane().await?;
    let found = Principals::find(&site).await?;
    Ok((found, Some(site)))
}
