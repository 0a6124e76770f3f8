//! Logging as text or JSON.

mod line;

use std::io::{self, IsTerminal, Write};
use std::sync::Arc;

use parking_lot::Mutex;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;

use self::line::{Fields, Line};
use super::clock;
use super::options::{LogFormat, LogLevels, Logging};

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("invalid log levels: {0}")]
    Levels(String),
    #[error("logging is already set up: {0}")]
    AlreadySetUp(String),
}

/// The standard streams to which log lines are written: stdout or stderr depending on the level, or stderr only.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Destination {
    /// Warnings and errors go to stderr, and the rest to stdout, as in argocd-agent. Servers use this.
    Split,
    /// All lines go to stderr. Commands use this, because their stdout is data.
    Stderr,
}

/// Sets up logging for the process.
///
/// A JSON line has `timestamp` (RFC 3339, UTC), `level`, `component`, `message`, and the fields of the event and of its
/// spans. A text line has the same as `key=value`. On a terminal it is shorter and coloured, unless `NO_COLOR` is set.
pub fn init(logging: &Logging, destination: Destination) -> Result<LevelControl, Error> {
    let (filter, handle) = reload::Layer::new(filter(&logging.levels)?);
    let lines = LogLayer { format: logging.format, output: StandardStreams::new(destination) };
    tracing_subscriber::registry()
        .with(filter)
        .with(lines)
        .try_init()
        .map_err(|e| Error::AlreadySetUp(e.to_string()))?;
    Ok(LevelControl { handle, current: Arc::new(Mutex::new(logging.levels.clone())) })
}

fn filter(levels: &LogLevels) -> Result<Targets, Error> {
    levels.directives().parse::<Targets>().map_err(|e| Error::Levels(e.to_string()))
}

/// Changes log levels at run time. Clones share their state.
#[derive(Clone, Debug)]
pub struct LevelControl {
    handle: reload::Handle<Targets, Registry>,
    current: Arc<Mutex<LogLevels>>,
}

impl LevelControl {
    /// Returns the current levels, in the format of `--log-level`.
    pub fn current(&self) -> String {
        self.current.lock().to_string()
    }

    /// Replaces all levels by those in `text`, such as `info` or `warn,grpc-event=debug`. Components that it does not name
    /// lose their own level, and without a default level that is `info` again. If a level or component is unknown, nothing
    /// changes.
    pub fn set(&self, text: &str) -> Result<(), Error> {
        let levels = LogLevels::new(text.trim().split(',')).map_err(|invalid| {
            Error::Levels(invalid.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))
        })?;
        if let Some(unknown) = levels.unknown_components().next() {
            return Err(Error::Levels(format!("unknown component {unknown:?}")));
        }
        let mut current = self.current.lock();
        self.handle.reload(filter(&levels)?).map_err(|error| Error::Levels(error.to_string()))?;
        tracing::warn!(before = %current, now = %levels, "log levels changed");
        *current = levels;
        Ok(())
    }
}

/// The place to which log lines are written. Tests replace the standard streams by a buffer.
trait Output: Send + Sync + 'static {
    /// Returns true if lines of this level go to a terminal that shows colours.
    fn is_terminal(&self, level: &Level) -> bool;
    /// Writes one line of this level. `line` already ends with a line break.
    fn write(&self, level: &Level, line: &str);
}

struct StandardStreams {
    destination: Destination,
    stdout_terminal: bool,
    stderr_terminal: bool,
}

impl StandardStreams {
    fn new(destination: Destination) -> Self {
        let colours = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self {
            destination,
            stdout_terminal: colours && io::stdout().is_terminal(),
            stderr_terminal: colours && io::stderr().is_terminal(),
        }
    }

    fn is_stderr(&self, level: &Level) -> bool {
        self.destination == Destination::Stderr || *level <= Level::WARN
    }
}

impl Output for StandardStreams {
    fn is_terminal(&self, level: &Level) -> bool {
        if self.is_stderr(level) { self.stderr_terminal } else { self.stdout_terminal }
    }

    fn write(&self, level: &Level, line: &str) {
        // A write error cannot be reported anywhere.
        let _ = if self.is_stderr(level) {
            io::stderr().lock().write_all(line.as_bytes())
        } else {
            io::stdout().lock().write_all(line.as_bytes())
        };
    }
}

struct LogLayer<O> {
    format: LogFormat,
    output: O,
}

impl<S: Subscriber + for<'a> LookupSpan<'a>, O: Output> Layer<S> for LogLayer<O> {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if let Some(span) = context.span(id) {
            let mut fields = Fields::default();
            attributes.record(&mut fields);
            span.extensions_mut().insert(fields);
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        let Some(span) = context.span(id) else { return };
        if let Some(fields) = span.extensions_mut().get_mut::<Fields>() {
            values.record(fields);
        }
    }

    /// Formats an event, together with the fields of all spans that enclose it, and writes it as one line.
    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(outer) = span.extensions().get::<Fields>() {
                fields.add_outer(outer);
            }
        }
        let metadata = event.metadata();
        let level = metadata.level();
        let line = Line { timestamp: clock::now(), level, target: metadata.target(), fields };
        let text = match self.format {
            LogFormat::Json => line.json(),
            LogFormat::Text if self.output.is_terminal(level) => line.coloured(),
            LogFormat::Text => line.text(),
        };
        self.output.write(level, &text);
    }
}

#[cfg(test)]
mod tests;
