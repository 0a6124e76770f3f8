//! `timeline`: lists the events of the fleet in order, with the users who have caused them.

use std::time::Duration;

use clap::Args;
use clap::builder::PossibleValuesParser;
use tiphys_admin::timeline::{DEFAULT_LIMIT, EntryKind, Timeline};
use tiphys_core::process::{clock, options};

use crate::failure::Failure;
use crate::operator::selection::Labels;
use crate::operator::standby::warn_of_standby;
use crate::operator::timeline::table;
use crate::operator::{ApiClient, Targets, with_query};
use crate::output::{self, Format, Output};

/// List deployments, failures, outages and pauses in order
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # what has changed in the last two hours, and by whom?
  tiphys timeline --since 2h
  # what has happened on one cluster?
  tiphys timeline --agent edge-1
  tiphys timeline guestbook --kind deployment -l env=prod")]
pub(super) struct Options {
    /// Words that all occur in an entry, such as the name of an Application or a user, or a commit
    #[arg(value_name = "SEARCH")]
    search: Vec<String>,
    /// List only entries of this kind
    #[arg(long, value_name = "KIND", value_parser = PossibleValuesParser::new(EntryKind::ALL.map(EntryKind::as_str)))]
    kind: Option<String>,
    /// List only entries that are at most this old, such as 30m or 12h
    #[arg(long, value_name = "DURATION", value_parser = options::duration)]
    since: Option<Duration>,
    /// Number of the newest entries to list, or 0 for all
    #[arg(long, value_name = "NUMBER", default_value_t = DEFAULT_LIMIT)]
    limit: usize,
    #[command(flatten)]
    labels: Labels,
    #[command(flatten)]
    output: Output,
}

/// Asks a principal for the timeline of the selected agents, and prints it with the newest entry last, where the terminal's prompt
/// is. Fails if the selection matches no agent. An empty timeline is no failure.
pub(super) async fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    let Options { search, kind, since, limit, labels, output: Output { output: format } } = options;
    let selection = labels.and_names(targets)?;
    let site = targets.control_plane().await?;
    selection.check_names(&site).await?;
    // This fails if the selector matches no agent: a mistyped one must not look like a quiet night.
    selection.find(&site).await?;
    warn_of_standby(&site).await;

    let mut query = vec![("search", search.join(" ")), ("limit", limit.to_string())];
    query.extend(kind.map(|kind| ("kind", kind)));
    query.extend(selection.selector().map(|selector| ("selector", selector)));
    if let Some(start) = since.and_then(|since| clock::now().checked_sub(since).ok()) {
        query.push(("since", start.to_string()));
    }
    let principals = ApiClient::of_principals(&site).await?.with_long_timeout();
    let Timeline { total, mut items, warnings } = principals.get(&with_query("/api/timeline", query)).await?;
    items.reverse();

    for warning in &warnings {
        output::say(&format!("warning: {warning}"));
    }
    if items.is_empty() && format.is_table() {
        return output::finish("no entries");
    }
    format.print(&items, || table(&items, format == Format::Wide))?;
    if total > items.len() {
        output::say(&format!("these are the newest {} of {total} entries; --limit 0 lists all", items.len()));
    }
    Ok(())
}
