//! Output: data on stdout, messages on stderr, colours only on terminals without `NO_COLOR`.

pub(crate) mod failure;
mod quit_key;
mod screen;
mod table;

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use serde::Serialize;
use tiphys_core::process::clock;
use tiphys_model::text::is_treacherous;
pub(crate) use tiphys_model::text::{counted, joined};

use self::failure::{Failure, OrFail as _};
pub(crate) use self::quit_key::QuitKey;
pub(crate) use self::screen::Screen;
pub(crate) use self::table::Table;

/// Prints data on stdout unchanged, without a newline and without escaping. If the reader has closed the pipe, this returns
/// `Failure::StdoutClosed`, which ends the command with a failure but no message.
pub(crate) fn text(text: &str) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::StdoutClosed,
        _ => Failure::because("cannot write to stdout", &error),
    })
}

/// Output format of a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    #[value(alias = "text")]
    Table,
    // This table has all columns, however narrow the terminal is. A doc comment here would change the help.
    Wide,
    Json,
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
    /// Returns true if the output is a table for people, and false for JSON and YAML.
    pub(crate) fn is_table(self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }

    /// Prints `data` as JSON or YAML, or else the table that `table` builds. On a terminal, a table that is not wide is made to
    /// fit.
    pub(crate) fn print<T: Serialize>(self, data: &T, table: impl FnOnce() -> Table) -> Result<(), Failure> {
        match self {
            Self::Table if is_interactive() => {
                let mut table = table();
                let removed = table.squeeze(terminal_size().columns, clock::now());
                line(&table.render(colours_on_stdout()))?;
                say_not_shown(&removed);
                Ok(())
            }
            Self::Table | Self::Wide => line(&table().render(colours_on_stdout())),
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

/// Tells the user which columns did not fit the terminal, if any.
pub(crate) fn say_not_shown(columns: &[String]) {
    if !columns.is_empty() {
        say(&format!("-o wide also shows {}", columns.join(", ")));
    }
}

/// Formats a duration in its largest useful unit, such as `250ms` or `3h`. A negative one is `over`.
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

/// Formats the time that has passed since a moment. It is never negative, even if this machine's clock is a little behind.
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

/// Prints the last message of a successful command like [`say`], and returns `Ok`, so that the command can end with this call.
pub(crate) fn finish(line: &str) -> Result<(), Failure> {
    say(line);
    Ok(())
}

/// Prints a message like [`say`], after the prefix `mark`. The prefix is not escaped, so it may contain colour codes.
pub(crate) fn tell(mark: &str, text: &str) {
    let lines: Vec<_> = text.split('\n').map(visible).collect();
    // If stderr is closed, there is no other place for messages.
    let _ = writeln!(io::stderr().lock(), "{mark}{}", lines.join("\n"));
}

/// Formats a JSON value as text, without quotes around a string.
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

/// Returns true if stdout is a terminal that can be redrawn.
pub(crate) fn is_interactive() -> bool {
    io::stdout().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

/// Returns true if stdout and stderr are the same terminal or file.
pub(crate) fn is_one_stream() -> bool {
    let device_and_inode = |descriptor: BorrowedFd<'_>| {
        let metadata = File::from(descriptor.try_clone_to_owned().ok()?).metadata().ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    let stdout = device_and_inode(io::stdout().as_fd());
    stdout.is_some() && stdout == device_and_inode(io::stderr().as_fd())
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

/// Returns the terminal's size, or 24 lines of 80 characters if it does not tell.
pub(crate) fn terminal_size() -> TerminalSize {
    let (rows, columns) =
        rustix::termios::tcgetwinsize(io::stdout()).map_or((0, 0), |size| (size.ws_row, size.ws_col));
    TerminalSize {
        rows: if rows == 0 { 24 } else { rows.into() },
        columns: if columns == 0 { 80 } else { columns.into() },
    }
}

fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
}
