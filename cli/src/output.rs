//! Output: data on stdout, messages on stderr, colours only on terminals without `NO_COLOR`.

pub(crate) mod failure;
mod screen;

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use serde::Serialize;
use tiphys_core::text::is_treacherous;
pub(crate) use tiphys_core::text::{counted, joined};

use self::failure::{Failure, OrFail as _};
pub(crate) use self::screen::Screen;

/// Prints data. If the reader closed the pipe, the command ends without an error message.
pub(crate) fn text(text: &str) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::Unheard,
        _ => Failure::because("cannot write to stdout", &error),
    })
}

/// Output format of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// Aligned columns
    #[value(alias = "text")]
    Table,
    /// JSON
    Json,
    /// YAML
    Yaml,
}

/// Output format of a list of agents.
#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum ListFormat {
    /// Aligned columns
    #[value(alias = "text")]
    Table,
    /// All columns, with the state of each agent, and its principal if there are several
    Wide,
    /// JSON
    Json,
    /// YAML
    Yaml,
}

/// Choose the output format.
#[derive(Debug, Clone, Copy, Args)]
pub(crate) struct Output {
    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    pub(crate) output: Format,
}

impl Format {
    pub(crate) fn print<T: Serialize>(self, data: &T, table: impl FnOnce() -> Table) -> Result<(), Failure> {
        match self {
            Self::Table => line(&table().render(colours_on_stdout())),
            Self::Json => line(&serde_json::to_string_pretty(data).or_fail("cannot write JSON")?),
            Self::Yaml => text(&serde_saphyr::to_string(data).or_fail("cannot write YAML")?),
        }
    }

    /// Prints a list, in a table as one row for each item.
    pub(crate) fn print_rows<'a, T: Serialize, Cell: Into<String>, const N: usize>(
        self,
        items: &'a [T],
        header: [&str; N],
        cells: impl Fn(&'a T) -> [Cell; N],
    ) -> Result<(), Failure> {
        self.print(&items, || Table::of(header, items, cells))
    }
}

/// Formats a duration in its largest useful unit.
pub(crate) fn span(seconds: f64) -> String {
    if seconds < 0.0 {
        return "over".to_owned();
    }
    let whole = seconds as u64;
    match whole {
        0 => format!("{:.0}ms", seconds * 1000.0),
        1..=9 => format!("{seconds:.1}s"),
        10..=119 => format!("{whole}s"),
        120..=7199 => format!("{}m", whole / 60),
        7200..=172_799 => format!("{}h", whole / 3600),
        _ => format!("{}d", whole / 86400),
    }
}

/// The time since a moment, on a clock that may be a little behind.
pub(crate) fn age(since: Timestamp, now: Timestamp) -> String {
    span(now.duration_since(since).as_secs_f64().max(0.0))
}

pub(crate) fn line(line: &str) -> Result<(), Failure> {
    text(&format!("{line}\n"))
}

/// Prints a message on stderr. Control characters are escaped, except for newlines.
pub(crate) fn say(line: &str) {
    tell("", line);
}

/// Like [`say`], for the last message of a command that did its work.
pub(crate) fn finish(line: &str) -> Result<(), Failure> {
    say(line);
    Ok(())
}

/// Like [`say`], with a prefix that may contain colour codes.
pub(crate) fn tell(mark: &str, text: &str) {
    let lines: Vec<_> = text.split('\n').map(visible).collect();
    // If stderr is closed, there is no other place for messages.
    _ = writeln!(io::stderr().lock(), "{mark}{}", lines.join("\n"));
}

/// A value of JSON as a text, without quotes around a string.
pub(crate) fn plain(value: &serde_json::Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

/// Makes untrusted text safe to print. Escapes characters that could control the terminal, start a new line or change
/// the direction of writing, for example as `\n` or `\u{1b}`.
pub(crate) fn visible(text: &str) -> Cow<'_, str> {
    if !text.chars().any(is_treacherous) {
        return Cow::Borrowed(text);
    }
    let escaped =
        text.chars().map(|c| if is_treacherous(c) { c.escape_default().to_string() } else { c.to_string() });
    Cow::Owned(escaped.collect())
}

/// Stdout is a terminal that can be redrawn.
pub(crate) fn is_interactive() -> bool {
    io::stdout().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Stdout and stderr are the same terminal or file.
pub(crate) fn is_one_stream() -> bool {
    let file = |descriptor: BorrowedFd<'_>| {
        let metadata = File::from(descriptor.try_clone_to_owned()?).metadata()?;
        Ok::<_, io::Error>((metadata.dev(), metadata.ino()))
    };
    matches!((file(io::stdout().as_fd()), file(io::stderr().as_fd())), (Ok(out), Ok(err)) if out == err)
}

pub(crate) fn colours_on_stderr() -> bool {
    io::stderr().is_terminal() && !no_color()
}

pub(crate) fn colours_on_stdout() -> bool {
    is_interactive() && !no_color()
}

/// Size of the terminal in characters.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TerminalSize {
    pub(crate) rows: usize,
    pub(crate) columns: usize,
}

/// The terminal's size, or 24 lines of 80 characters if it does not tell.
pub(crate) fn terminal_size() -> TerminalSize {
    let (rows, columns) =
        rustix::termios::tcgetwinsize(io::stdout()).map_or((0, 0), |size| (size.ws_row, size.ws_col));
    let or = |size: u16, default| if size == 0 { default } else { usize::from(size) };
    TerminalSize { rows: or(rows, 24), columns: or(columns, 80) }
}

fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}

/// Space between two columns.
const GAP: &str = "  ";

/// A table with aligned columns. Numbers are aligned to the permission.
#[derive(Debug, Default)]
pub(crate) struct Table {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(header: &[&str]) -> Self {
        Self { header: header.iter().map(ToString::to_string).collect(), rows: Vec::new() }
    }

    /// A table with one row for each item.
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

    /// Width of a column.
    fn width(&self, column: usize) -> usize {
        let cells = self.rows.iter().filter_map(|row| row.get(column));
        cells.chain(self.header.get(column)).map(|cell| cell.chars().count()).max().unwrap_or_default()
    }

    /// Removes the last columns until the lines have at most `width` characters. The first column stays. Returns the
    /// names of the removed ones.
    pub(crate) fn fit(&mut self, width: usize) -> Vec<String> {
        let mut end = 0;
        let fits = |column: &usize| {
            end += self.width(*column) + if *column == 0 { 0 } else { GAP.len() };
            end <= width
        };
        let columns = (0..self.header.len()).take_while(fits).count().max(1).min(self.header.len());
        for row in &mut self.rows {
            row.truncate(columns);
        }
        self.header.split_off(columns)
    }

    /// Formats the table, with a bold header if `colours` is set.
    pub(crate) fn render(&self, colours: bool) -> String {
        let columns = self.header.len();
        // Neither times such as 2026-12-01T10:00:00Z nor addresses such as 10.1.0.4:8005 are numbers.
        let is_number = |column: usize| {
            !self.rows.is_empty()
                && self.rows.iter().filter_map(|row| row.get(column)).all(|cell| {
                    cell.starts_with(|c: char| c.is_ascii_digit() || c == '-') && !cell.contains(['T', ':'])
                })
        };
        let layout: Vec<(usize, bool)> =
            (0..columns).map(|column| (self.width(column), is_number(column))).collect();
        let render_row = |row: &[String]| {
            let cells = layout.iter().enumerate().map(|(column, (width, right))| {
                let cell = row.get(column).map_or("", String::as_str);
                if *right { format!("{cell:>width$}") } else { format!("{cell:<width$}") }
            });
            cells.collect::<Vec<_>>().join(GAP).trim_end().to_owned()
        };
        let mut lines = vec![render_row(&self.header)];
        if colours {
            lines[0] = format!("\u{1b}[1m{}\u{1b}[0m", lines[0]);
        }
        lines.extend(self.rows.iter().map(|row| render_row(row)));
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
