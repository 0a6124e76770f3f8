//! Builds the table of the timeline for `timeline`, and for the `status` of one agent.

use tiphys_admin::timeline::TimelineEntry;
use tiphys_model::AgentName;
use tiphys_model::text::with_cause;

use crate::output::{self, Table, counted, joined};

/// An entry about more clusters than this shows only their number, except in a wide table.
const MAX_NAMED: usize = 3;
/// A terminal with fewer columns than this is narrow.
const NARROW_BELOW: usize = 120;
/// On a narrow terminal, a word of an entry's detail has at most this many characters. A table wraps only between words, so a URL
/// or a whole commit in one error would leave no room for the column `BY`.
const MAX_WORD_LENGTH: usize = 28;

/// Returns a table with a row for each entry. A wide one also has the kinds and the whole revisions.
pub(crate) fn table(entries: &[TimelineEntry], is_wide: bool) -> Table {
    let mut header = vec!["TIME", "AGENTS", "EVENT", "BY"];
    if is_wide {
        header.extend(["KIND", "REVISION"]);
    }
    let is_narrow = !is_wide && output::is_interactive() && output::terminal_size().columns < NARROW_BELOW;
    let mut table = Table::new(&header);
    for entry in entries {
        let mut cells = vec![
            format!("{:.0}", entry.time),
            agents(entry, is_wide),
            event(entry, is_narrow),
            entry.by.clone(),
        ];
        if is_wide {
            cells.extend([entry.kind.clone(), entry.revision.clone()]);
        }
        table.row(cells);
    }
    table
}

fn agents(entry: &TimelineEntry, is_wide: bool) -> String {
    if entry.clusters > MAX_NAMED && !is_wide {
        return counted(entry.clusters, "cluster");
    }
    let names = joined(entry.agents.iter().map(AgentName::as_str), "");
    match entry.clusters.saturating_sub(entry.agents.len()) {
        0 => names,
        more => format!("{names} and {more} more"),
    }
}

fn cut_word(word: &str) -> String {
    if word.chars().count() <= MAX_WORD_LENGTH {
        return word.to_owned();
    }
    word.chars().take(MAX_WORD_LENGTH - 1).chain(['…']).collect()
}

fn event(entry: &TimelineEntry, is_narrow: bool) -> String {
    let detail = if is_narrow {
        entry.detail.split(' ').map(cut_word).collect::<Vec<_>>().join(" ")
    } else {
        entry.detail.clone()
    };
    let text = with_cause(&entry.message, &detail);
    if entry.subject.is_empty() { text } else { format!("{}: {text}", entry.subject) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_agents_are_counted_unless_the_table_is_wide() {
        let entry = TimelineEntry {
            subject: "shop".to_owned(),
            message: "sync failed".to_owned(),
            detail: "hook\nfailed".to_owned(),
            by: "ada".to_owned(),
            clusters: 4,
            agents: ["a", "b"].map(|name| AgentName::new(name).unwrap()).into(),
            ..TimelineEntry::default()
        };
        assert_eq!(agents(&entry, true), "a, b and 2 more");
        let text = table(&[entry], false).render(false);
        assert!(
            text.ends_with("1970-01-01T00:00:00Z  4 clusters  shop: sync failed: hook\\nfailed  ada"),
            "{text}"
        );
    }

    #[test]
    fn long_word_is_cut_only_on_a_narrow_terminal() {
        let entry = TimelineEntry {
            message: "failed".to_owned(),
            detail: "get https://git.example.com/team/deploy.git now".to_owned(),
            ..TimelineEntry::default()
        };
        assert_eq!(event(&entry, true), "failed: get https://git.example.com/tea… now");
        assert_eq!(event(&entry, false), "failed: get https://git.example.com/team/deploy.git now");
    }
}
