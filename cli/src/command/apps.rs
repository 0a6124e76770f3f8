//! `apps`: lists Applications across clusters.

use clap::Args;
use tiphys_admin::applications::{ApplicationList, ApplicationRow};

use crate::failure::Failure;
use crate::operator::selection::Labels;
use crate::operator::standby::warn_of_standby;
use crate::operator::{ApiClient, Targets, with_query};
use crate::output::{self, Format, Output, Table, counted};

/// List Applications across clusters, problems first
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # which clusters run a broken guestbook?
  tiphys apps guestbook --problems
  # where is this commit deployed?
  tiphys apps 4f2a9c1
  tiphys apps -l region=eu -o wide")]
pub(super) struct Options {
    /// Words that all occur in the Application's name, namespace, project or agent, name its status or begin its revision
    #[arg(value_name = "SEARCH")]
    search: Vec<String>,
    /// List only Applications that are Degraded, Missing or OutOfSync, or have an error, stale manifests or a broken child
    #[arg(long)]
    problems: bool,
    #[command(flatten)]
    labels: Labels,
    #[command(flatten)]
    output: Output,
}

/// Asks a principal for the Applications that match the search and the selected agents, and prints them. Fails if the selector
/// or the search matches nothing. Applications with problems are no failure.
pub(super) async fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    let Options { search, problems, labels, output: Output { output: format } } = options;
    let selection = labels.and_names(targets)?;
    let site = targets.control_plane().await?;
    selection.check_names(&site).await?;
    // This fails if the selector matches no agent: a mistyped one must not look like a healthy fleet.
    selection.find(&site).await?;
    warn_of_standby(&site).await;

    let principals = ApiClient::of_principals(&site).await?.with_long_timeout();
    let search_text = search.join(" ");
    let fetch = async |only_problems: bool, limit: &str| {
        let mut query = vec![
            ("search", search_text.clone()),
            ("problems", only_problems.to_string()),
            ("limit", limit.to_owned()),
        ];
        if let Some(selector) = selection.selector() {
            query.push(("selector", selector));
        }
        principals.get::<ApplicationList>(&with_query("/api/applications", query)).await
    };
    // A limit of 0 means all Applications.
    let list = fetch(problems, "0").await?;

    // A mistyped search must not look healthy either, so with --problems it is repeated among all Applications.
    if list.total == 0 && !search.is_empty() && (!problems || fetch(false, "1").await?.total == 0) {
        return Err(
            Failure::new(format!("no Application matches {search_text:?}")).remedy("`tiphys apps` lists all")
        );
    }

    if !format.is_table() {
        return format.print(&list.items, Table::default);
    }
    if list.items.is_empty() {
        return output::finish(if problems { "no problems" } else { "no Applications" });
    }
    format.print(&list.items, || table(&list.items, format))?;
    let applications = counted(list.total, "Application");
    let clusters = counted(list.clusters, "cluster");
    output::finish(&format!("{applications} on {clusters}, {} with problems", list.problems))
}

/// Returns a table of Applications. The wide format adds namespace and project, and has the full revision.
fn table(rows: &[ApplicationRow], format: Format) -> Table {
    let is_wide = format == Format::Wide;
    let mut header = vec!["NAME", "AGENT", "SYNC", "HEALTH", "REVISION"];
    if is_wide {
        header.extend(["NAMESPACE", "PROJECT"]);
    }
    header.push("MESSAGE");

    let mut table = Table::new(&header);
    for row in rows {
        let revision = if is_wide { row.revision.clone() } else { row.short_revision() };
        let message = match (&row.error, row.connected) {
            (Some(error), false) if is_wide => format!("cluster is disconnected; {error}"),
            (_, false) => "cluster is disconnected".to_owned(),
            (error, true) => {
                let messages = [error, &row.dependencies, &row.hold];
                messages.into_iter().flatten().next().cloned().unwrap_or_default()
            }
        };
        let mut cells =
            vec![row.name.clone(), row.agent.to_string(), row.sync.clone(), row.health.clone(), revision];
        if is_wide {
            cells.extend([row.namespace.clone(), row.project.clone()]);
        }
        cells.push(message);
        table.row(cells);
    }
    table
}
