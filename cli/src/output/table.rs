//! Formats tables with aligned columns, and makes them fit a terminal.

use jiff::Timestamp;

use super::{span, visible};

/// The names of the columns whose cells are states, and get a colour.
const STATE_COLUMNS: [&str; 6] = ["STATE", "SYNC", "HEALTH", "PHASE", "RUNNER", "SEVERITY"];
/// The smallest width to which a column of sentences is wrapped.
const NARROWEST_TEXT: usize = 20;

/// Space between two columns.
const GAP: &str = "  ";

/// A table with aligned columns. Numbers are aligned to the right.
#[derive(Debug, Default)]
pub(crate) struct Table {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(header: &[&str]) -> Self {
        Self { header: header.iter().map(ToString::to_string).collect(), rows: Vec::new() }
    }

    /// Builds a table with one row for each item. `cells` returns the row of an item.
    pub(crate) fn of<T, Cell: Into<String>, const N: usize>(
        header: [&str; N],
        items: impl IntoIterator<Item = T>,
        cells: impl Fn(T) -> [Cell; N],
    ) -> Self {
        let mut table = Self::new(&header);
        for item in items {
            table.row(cells(item).map(Into::into));
        }
        table
    }

    /// Adds a row. Control characters in cells are escaped.
    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        self.rows.push(cells.into_iter().map(|cell| visible(&cell).into_owned()).collect());
    }

    /// Returns the width of a column's longest cell, or of its name if that is longer.
    fn width(&self, column: usize) -> usize {
        self.cells(column)
            .chain(self.header.get(column).map(String::as_str))
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or_default()
    }

    /// Removes the last columns until the lines have at most `width` characters. The first column stays. Returns the
    /// names of the removed ones.
    pub(crate) fn fit(&mut self, width: usize) -> Vec<String> {
        let widths = self.widths();
        let mut kept = widths.len();
        while kept > 1 && line_width(&widths[..kept]) > width {
            kept -= 1;
        }
        for row in &mut self.rows {
            row.truncate(kept);
        }
        self.header.split_off(kept)
    }

    /// Makes the table fit into `width` characters, and gives up as little as it can. It first removes empty columns, then makes
    /// times relative to `now`, then wraps sentences, and removes further columns only if wrapping is not enough. Returns the
    /// names of those columns.
    pub(crate) fn squeeze(&mut self, width: usize, now: Timestamp) -> Vec<String> {
        if line_width(&self.widths()) <= width {
            return Vec::new();
        }
        self.remove_empty_columns();
        if line_width(&self.widths()) > width {
            self.make_times_relative(now);
        }
        let removed = self.remove_until_wrapping_suffices(width);
        self.wrap(width);
        removed
    }

    /// Removes the columns without content, except the first.
    fn remove_empty_columns(&mut self) {
        for column in (1..self.header.len()).rev() {
            if self.cells(column).all(str::is_empty) {
                self.remove(column);
            }
        }
    }

    /// Replaces each timestamp by a shorter text such as `3h ago` or `in 5m`.
    fn make_times_relative(&mut self, now: Timestamp) {
        for cell in self.rows.iter_mut().flatten() {
            let Ok(time) = cell.parse::<Timestamp>() else { continue };
            let seconds = time.duration_since(now).as_secs_f64();
            *cell = if seconds > 0.0 {
                format!("in {}", span(seconds))
            } else {
                format!("{} ago", span(-seconds))
            };
        }
    }

    /// Removes columns that cannot be wrapped, from the right, until the wrapped table would fit into `width`. The first two
    /// columns stay. Returns the names of the removed ones, from left to right.
    fn remove_until_wrapping_suffices(&mut self, width: usize) -> Vec<String> {
        let mut removed = Vec::new();
        while line_width(&self.narrowest_widths()) > width {
            let cannot_wrap = |column: &usize| self.narrowest(*column) == self.width(*column);
            let Some(column) = (2..self.header.len()).rfind(cannot_wrap) else { break };
            removed.insert(0, self.remove(column));
        }
        removed
    }

    /// Narrows the widest column that can be wrapped, one character at a time, until the table fits into `width` or none can.
    /// Then it breaks each row into as many lines as its cells need.
    fn wrap(&mut self, width: usize) {
        let narrowest = self.narrowest_widths();
        let mut widths = self.widths();
        while line_width(&widths) > width {
            let can_narrow = (0..widths.len()).filter(|column| widths[*column] > narrowest[*column]);
            let Some(widest) = can_narrow.max_by_key(|column| widths[*column]) else { break };
            widths[widest] -= 1;
        }
        self.rows = self.rows.iter().flat_map(|row| wrapped_row(row, &widths)).collect();
    }

    fn widths(&self) -> Vec<usize> {
        (0..self.header.len()).map(|column| self.width(column)).collect()
    }

    fn narrowest_widths(&self) -> Vec<usize> {
        (0..self.header.len()).map(|column| self.narrowest(column)).collect()
    }

    fn cells(&self, column: usize) -> impl Iterator<Item = &str> {
        self.rows.iter().filter_map(move |row| row.get(column)).map(String::as_str)
    }

    /// Returns the smallest width to which a column can be wrapped. Words stay whole, so that names and URLs can be copied.
    fn narrowest(&self, column: usize) -> usize {
        let words = self.cells(column).flat_map(|cell| cell.split(' ')).chain([self.header[column].as_str()]);
        let longest = words.map(|word| word.chars().count()).max().unwrap_or_default();
        longest.max(NARROWEST_TEXT).min(self.width(column))
    }

    /// Removes a column, and returns its name.
    fn remove(&mut self, column: usize) -> String {
        for row in self.rows.iter_mut().filter(|row| column < row.len()) {
            row.remove(column);
        }
        self.header.remove(column)
    }

    /// Formats the table. With `colours`, the header is bold and states are coloured.
    pub(crate) fn render(&self, colours: bool) -> String {
        let styles: Vec<ColumnStyle> = (0..self.header.len())
            .map(|column| ColumnStyle {
                width: self.width(column),
                aligns_right: self.has_only_numbers(column),
                is_coloured: colours && STATE_COLUMNS.contains(&self.header[column].as_str()),
            })
            .collect();

        let header = render_row(&self.header, &styles);
        let mut lines = vec![if colours { format!("\u{1b}[1m{header}\u{1b}[0m") } else { header }];
        lines.extend(self.rows.iter().map(|row| render_row(row, &styles)));
        lines.join("\n")
    }

    /// Returns true if a column has content, and all of it is numbers, with or without a unit, or dashes.
    fn has_only_numbers(&self, column: usize) -> bool {
        // Neither times such as 2026-12-01T10:00:00Z nor addresses such as 10.1.0.4:8005 are numbers.
        let is_number = |cell: &str| {
            cell.starts_with(|first: char| first.is_ascii_digit() || first == '-')
                && !cell.contains(['T', ':', ' '])
        };
        let mut cells = self.cells(column).filter(|cell| !cell.is_empty()).peekable();
        cells.peek().is_some() && cells.all(is_number)
    }
}

/// How the cells of one column are printed.
struct ColumnStyle {
    width: usize,
    aligns_right: bool,
    is_coloured: bool,
}

/// Formats one line of a table. A row that is too short is filled with empty cells.
fn render_row(row: &[String], styles: &[ColumnStyle]) -> String {
    let mut cells = Vec::new();
    for (column, style) in styles.iter().enumerate() {
        let cell = row.get(column).map_or("", String::as_str);
        let padding = " ".repeat(style.width - cell.chars().count());
        let colour = if style.is_coloured { colour(cell) } else { None };
        cells.push(match colour {
            Some(code) => format!("\u{1b}[{code}m{cell}\u{1b}[0m{padding}"),
            None if style.aligns_right => format!("{padding}{cell}"),
            None => format!("{cell}{padding}"),
        });
    }
    cells.join(GAP).trim_end().to_owned()
}

/// Returns the width of a line whose columns have these widths, with the gaps between them.
fn line_width(widths: &[usize]) -> usize {
    widths.iter().sum::<usize>() + GAP.len() * widths.len().saturating_sub(1)
}

/// Returns the ANSI colour code for a state, or `None` for words that keep the terminal's own colour.
fn colour(state: &str) -> Option<u8> {
    const GREEN: &str = "connected running active healthy synced succeeded accepted good";
    const YELLOW: &str = "paused pausing partly-paused dormant sleeping slow advisory opted-out unknown progressing suspended outofsync warning";
    const RED: &str = "disconnected refused unreachable stalled stuck unhealthy degraded missing failed rejected expired lost error";
    let has = |words: &str| words.split(' ').any(|word| word.eq_ignore_ascii_case(state));
    [(GREEN, 32), (YELLOW, 33), (RED, 31)].into_iter().find(|(words, _)| has(words)).map(|(_, code)| code)
}

/// Wraps each cell of a row to the width of its column, and returns the resulting lines, each as a row of its own.
fn wrapped_row(row: &[String], widths: &[usize]) -> Vec<Vec<String>> {
    let cells: Vec<Vec<String>> = row.iter().zip(widths).map(|(cell, width)| wrapped(cell, *width)).collect();
    let height = cells.iter().map(Vec::len).max().unwrap_or_default();
    (0..height)
        .map(|line| cells.iter().map(|lines| lines.get(line).cloned().unwrap_or_default()).collect())
        .collect()
}

/// Breaks a text at spaces into lines of at most `width` characters. A longer word gets a line of its own.
fn wrapped(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use super::*;

    #[test]
    fn narrow_table_keeps_its_sentences_and_names() {
        let squeezed = |width| {
            let header = ["NAME", "BY", "SINCE", "UNTIL", "REASON"];
            let row =
                ["global", "kubernetes-admin", "1970-01-01T00:00:00Z", "", "the registry serves bad images"];
            let mut table = Table::of(header, [row], |row| row);
            let removed = table.squeeze(width, Timestamp::from_second(300).unwrap());
            (table.render(false).lines().skip(1).collect::<Vec<_>>().join("\n"), removed.join(","))
        };
        for (width, rows, removed) in [
            (85, "global  kubernetes-admin  1970-01-01T00:00:00Z         the registry serves bad images", ""),
            (78, "global  kubernetes-admin  1970-01-01T00:00:00Z  the registry serves bad images", ""),
            (64, "global  kubernetes-admin  5m ago  the registry serves bad images", ""),
            (
                54,
                "global  kubernetes-admin  5m ago  the registry serves\n                                  bad images",
                "",
            ),
            (
                46,
                "global  kubernetes-admin  the registry serves\n                          bad images",
                "SINCE",
            ),
            (
                1,
                "global  kubernetes-admin  the registry serves\n                          bad images",
                "SINCE",
            ),
        ] {
            assert_eq!(squeezed(width), (rows.to_owned(), removed.to_owned()), "{width}");
        }
    }

    #[test]
    fn only_states_are_coloured_and_columns_stay_aligned() {
        let rows = [["failed", "connected", "a"], ["edge-2", "refused", "b"]];
        let table = Table::of(["AGENT", "STATE", "MODE"], rows, |row| row).render(true);
        let rows: Vec<&str> = table.lines().skip(1).collect();
        assert_eq!(
            rows,
            ["failed  \u{1b}[32mconnected\u{1b}[0m  a", "edge-2  \u{1b}[31mrefused\u{1b}[0m    b"]
        );
    }

    #[test]
    fn text_is_left_aligned_and_numbers_right() {
        let mut table = Table::new(&["AGENT", "APPS", "ADDRESS"]);
        table.row(["a", "5", "10.1.0.4:8005"].map(str::to_owned));
        table.row(["agent-2", "100", "10.1.2.19:8005"].map(str::to_owned));
        assert_eq!(
            table.render(false),
            "AGENT    APPS  ADDRESS\na           5  10.1.0.4:8005\nagent-2   100  10.1.2.19:8005"
        );
        assert!(table.render(true).starts_with("\u{1b}[1mAGENT"));
    }

    #[test]
    fn rightmost_columns_are_dropped_if_too_wide() {
        let table = || {
            let mut table = Table::new(&["AGENT", "STATE", "APPS"]);
            table.row(["edge-1", "connected", "5"].map(str::to_owned));
            table
        };
        for (width, removed) in [(23, 0), (22, 1), (17, 1), (16, 2), (1, 2)] {
            let mut table = table();
            assert_eq!(table.fit(width).len(), removed, "{width}");
            let longest = table.render(false).lines().map(str::len).max();
            assert!(longest <= Some(width.max(6)), "{width}: {longest:?}");
        }
        assert_eq!(Table::new(&[]).fit(80), Vec::<String>::new());
    }

    #[test]
    fn control_characters_are_escaped() {
        let mut table = Table::new(&["AGENT", "REASON"]);
        table.row(["a".to_owned(), "lost\nb  \u{1b}[31mfound\r\u{9b}\u{202e}".to_owned()]);
        assert_eq!(
            table.render(false),
            "AGENT  REASON\na      lost\\nb  \\u{1b}[31mfound\\r\\u{9b}\\u{202e}"
        );
        assert!(matches!(visible("grün, 緑, a b"), Cow::Borrowed(_)));
    }
}
