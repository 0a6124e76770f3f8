//! `apps`: lists Applications across clusters.

use clap::Args;
use jiff::Timestamp;
use tiphys_admin::applications::{ApplicationList, ApplicationRow, RevisionUse, short_revision};
use tiphys_core::process::clock;
use tiphys_model::argocd::SyncStatus;
use tiphys_model::text::abridged;

use crate::failure::Failure;
use crate::operator::selection::Labels;
use crate::operator::standby::warn_of_standby;
use crate::operator::{ApiClient, Targets, with_query};
use crate::output::{self, Format, Output, Table, counted};

/// The name of the column that says which revision has replaced which, by whom and when.
const DEPLOYED: &str = "DEPLOYED";
/// The columns that every table has.
const COLUMNS: [&str; 7] = ["NAME", "AGENT", "SYNC", "HEALTH", "REVISION", "FOR", DEPLOYED];

/// List Applications across clusters, problems first
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # which clusters run a broken guestbook, why, and since when?
  tiphys apps guestbook --problems
  # one Application across its clusters, and on one of them
  tiphys apps --group guestbook
  tiphys apps edge-1/guestbook
  # where does this commit or image run?
  tiphys apps 4f2a9c1
  tiphys apps nginx:1.25
  tiphys apps -l region=eu -o wide")]
pub(super) struct Options {
    /// Words that must all match: AGENT/NAME, a status, the start of a commit or chart version, or a part of a name, namespace,
    /// project, agent, ApplicationSet, chart or image
    #[arg(value_name = "SEARCH")]
    search: Vec<String>,
    /// List only Applications that are broken, or will not deploy by themselves
    #[arg(long)]
    problems: bool,
    /// List only the Applications of the ApplicationSet with this name, and those without one that have exactly this name
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    #[command(flatten)]
    labels: Labels,
    #[command(flatten)]
    output: Output,
}

/// Asks a principal for the Applications that match the search and the selected agents, and prints them. Fails if the selector
/// or the search matches nothing. Applications with problems are no failure.
pub(super) async fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    let Options { search, problems, group, labels, output: Output { output: format } } = options;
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
        if let Some(group) = &group {
            query.push(("group", group.clone()));
        }
        principals.get::<ApplicationList>(&with_query("/api/applications", query)).await
    };
    // A limit of 0 means all Applications.
    let list = fetch(problems, "0").await?;

    // A mistyped search must not look healthy either, so with --problems it is repeated among all Applications.
    let wanted: Vec<&str> = group.iter().chain(&search).map(String::as_str).collect();
    if list.total == 0 && !wanted.is_empty() && (!problems || fetch(false, "1").await?.total == 0) {
        let failure = Failure::new(format!("no Application matches {:?}", wanted.join(" ")));
        return Err(failure.remedy("`tiphys apps` lists all"));
    }

    if !format.is_table() {
        return format.print(&list.items, Table::default);
    }
    if list.items.is_empty() {
        return output::finish(if problems { "no problems" } else { "no Applications" });
    }
    let now = clock::now();
    if format == Format::Table && output::is_interactive() {
        print_on_terminal(&list.items, now)?;
    } else {
        format.print(&list.items, || table(&list.items, format, now))?;
    }
    output::finish(&summary(&list))
}

/// Returns a table with one line for each Application. The wide format adds namespace, project and images, and has the full
/// revision.
fn table(rows: &[ApplicationRow], format: Format, now: Timestamp) -> Table {
    let is_wide = format == Format::Wide;
    let mut header = COLUMNS.to_vec();
    if is_wide {
        header.extend(["NAMESPACE", "PROJECT", "IMAGES"]);
    }
    header.push("MESSAGE");

    let mut table = Table::new(&header);
    for row in rows {
        let mut cells = cells(row, format, now).to_vec();
        if is_wide {
            cells.extend([row.namespace.clone(), abridged(&row.project), abridged(&row.images.join(","))]);
        }
        cells.push(messages(row, format).join("; "));
        table.row(cells);
    }
    table
}

/// Prints the table with the messages below their rows, because a reason is too long for a column of a terminal.
fn print_on_terminal(rows: &[ApplicationRow], now: Timestamp) -> Result<(), Failure> {
    let mut table = Table::of(COLUMNS, rows, |row| cells(row, Format::Table, now));
    let removed = table.fit(output::terminal_size().columns);
    output::line(&with_messages(&table.render(output::colours_on_stdout()), rows, now))?;
    output::say_not_shown(&removed);
    Ok(())
}

/// Inserts the messages of each of `rows` into their rendered `table`. If that has had no room for the column [`DEPLOYED`], a row
/// that has a message or is not Synced also gets that cell below it.
fn with_messages(table: &str, rows: &[ApplicationRow], now: Timestamp) -> String {
    let mut table = table.split('\n');
    let header = table.next().unwrap_or_default();
    let mut lines = vec![header.to_owned()];
    for (line, row) in table.zip(rows) {
        lines.push(line.to_owned());
        let mut below = messages(row, Format::Table);
        let needs_change = !below.is_empty() || row.sync != SyncStatus::Synced.as_str();
        if needs_change && !header.contains(DEPLOYED) {
            below.extend(deployed(row, now).map(|cell| format!("deployed: {cell}")));
        }
        lines.extend(below.iter().map(|message| format!("  {}", output::visible(message))));
    }
    lines.join("\n")
}

/// Returns a row's cells for the [`COLUMNS`]. They are shortened, because one long cell widens all rows.
fn cells(row: &ApplicationRow, format: Format, now: Timestamp) -> [String; 7] {
    [
        row.name.clone(),
        row.agent.to_string(),
        row.sync.clone(),
        row.health.clone(),
        if format == Format::Wide { row.revision.clone() } else { row.short_revision() },
        row.since.map_or_else(|| "-".to_owned(), |since| output::age(since, now)),
        deployed(row, now).unwrap_or_else(|| "-".to_owned()),
    ]
    .map(|cell| abridged(&cell))
}

/// Describes the last change, as in `9be04d7 → 4f2a9c1 by alice, 14m ago`.
fn deployed(row: &ApplicationRow, now: Timestamp) -> Option<String> {
    let deployed = row.deployed.as_ref()?;
    let revision = short_revision(&deployed.revision);
    let change = match &deployed.previous {
        Some(previous) if *previous == deployed.revision => format!("new parameters for {revision}"),
        Some(previous) => format!("{} → {revision}", short_revision(previous)),
        None => revision,
    };
    let initiator = match deployed.initiator() {
        "" => String::new(),
        name => format!(" by {name}"),
    };
    let age = deployed.time.map(|time| format!(", {} ago", output::age(time, now))).unwrap_or_default();
    let result = if deployed.succeeded { "" } else { " (incomplete)" };
    Some(format!("{change}{initiator}{age}{result}"))
}

/// Returns the sentences about an Application: why it needs attention, and by which image or revision the search has found it.
fn messages(row: &ApplicationRow, format: Format) -> Vec<String> {
    let mut messages = row.waiting.clone();
    let others = if !row.connected {
        // Principals up to b02cfb56 give no reasons.
        if messages.is_empty() {
            messages.push("cluster is disconnected".to_owned());
        }
        if format == Format::Wide { [row.error.as_ref(), None] } else { [None, None] }
    } else if row.error.is_some() {
        [row.error.as_ref(), row.reason.as_ref()]
    } else {
        [row.dependencies.as_ref().or(row.reason.as_ref()), None]
    };
    for other in others.into_iter().flatten() {
        if !messages.iter().any(|message| message.contains(other)) {
            messages.push(other.clone());
        }
    }
    if !row.matches.is_empty() {
        let matches: Vec<String> = row.matches.iter().map(|found| short_revision(found)).collect();
        messages.push(format!("runs {}", matches.join(", ")));
    }
    messages
}

/// Counts the Applications. If they are one Application on several clusters, a second line counts its revisions.
fn summary(list: &ApplicationList) -> String {
    let applications = counted(list.total, "Application");
    let clusters = counted(list.clusters, "cluster");
    let mut summary = format!("{applications} on {clusters}, {} with problems", list.problems);
    if list.unknown > 0 {
        summary.push_str(&format!(" ({} of them on offline or stalled clusters)", list.unknown));
    }
    if let [group] = &list.groups[..]
        && group.total_revisions > 1
    {
        let mut revisions: Vec<String> = group.revisions.iter().map(describe_use).collect();
        if group.total_revisions > revisions.len() {
            revisions.push(format!("and {} more", group.total_revisions - revisions.len()));
        }
        summary.push_str(&format!("\nrevisions: {}", revisions.join(", ")));
    }
    summary
}

fn describe_use(used: &RevisionUse) -> String {
    let count = format!("{} × {}", output::visible(&short_revision(&used.revision)), used.total);
    if used.problems == 0 { count } else { format!("{count} ({} with problems)", used.problems) }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_admin::applications::ApplicationGroup;

    use super::*;

    const OLD: &str = "0123456789abcdef0123456789abcdef01234567";

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_second(60 * minute).unwrap()
    }

    /// Returns a row as an earlier release sends it, with these further fields.
    fn row(fields: &Value) -> ApplicationRow {
        let mut row = json!({
            "agent": "edge", "connected": true, "namespace": "edge", "name": "shop", "project": "default",
            "sync": "Synced", "health": "Degraded", "revision": "v2", "error": null,
        });
        json_patch::merge(&mut row, fields);
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn narrow_terminal_has_reason_and_change_below_the_row() {
        let change = json!({
            "revision": "v2", "previous": OLD, "time": at(6), "user": "alice", "automated": false, "succeeded": true,
        });
        let broken =
            json!({"error": "no\nimage", "reason": "no\nimage", "since": at(16), "deployed": change});
        let unsynced = json!({"sync": "Unknown", "health": "Healthy", "deployed": change});
        let rows = [row(&broken), row(&unsynced), row(&json!({"health": "Healthy", "deployed": change}))];
        let mut table = Table::of(COLUMNS, &rows, |row| cells(row, Format::Table, at(20)));
        assert_eq!(table.fit(60), [DEPLOYED]);
        let expected = [
            "NAME  AGENT  SYNC     HEALTH    REVISION  FOR",
            "shop  edge   Synced   Degraded  v2         4m",
            "  no\\nimage",
            "  deployed: 0123456 → v2 by alice, 14m ago",
            "shop  edge   Unknown  Healthy   v2          -",
            "  deployed: 0123456 → v2 by alice, 14m ago",
            "shop  edge   Synced   Healthy   v2          -",
        ];
        assert_eq!(with_messages(&table.render(false), &rows, at(20)), expected.join("\n"));
    }

    #[test]
    fn messages_name_the_cause_and_the_match() {
        for (fields, expected) in [
            (json!({"error": "hook failed", "reason": "no image"}), "hook failed; no image"),
            (json!({"reason": "not ready", "hold": "held"}), "not ready"),
            (json!({"hold": "pinned"}), ""),
            (
                json!({"waiting": ["paused", "no project: mend it"], "error": "no project"}),
                "paused; no project: mend it",
            ),
            (json!({"reason": "not there", "dependencies": "waits"}), "waits"),
            (
                json!({"connected": false, "error": "off", "matches": ["nginx:1", OLD]}),
                "cluster is disconnected; runs nginx:1, 0123456",
            ),
        ] {
            assert_eq!(messages(&row(&fields), Format::Table).join("; "), expected);
        }
    }

    #[test]
    fn summary_counts_offline_clusters_and_revisions() {
        let used =
            |revision: &str, total, problems| RevisionUse { revision: revision.to_owned(), total, problems };
        let revisions = vec![used("v2\n", 3, 3), used(OLD, 2, 0)];
        let groups = vec![ApplicationGroup { revisions, total_revisions: 2, ..ApplicationGroup::default() }];
        let list = ApplicationList {
            total: 5,
            problems: 3,
            unknown: 1,
            clusters: 5,
            groups,
            ..ApplicationList::default()
        };
        let expected = "5 Applications on 5 clusters, 3 with problems (1 of them on offline or stalled clusters)\n\
                        revisions: v2\\n × 3 (3 with problems), 0123456 × 2";
        assert_eq!(summary(&list), expected);
    }
}
