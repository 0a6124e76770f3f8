use std::fmt::{self, Write as _};

use jiff::Timestamp;
use serde_json::Value;
use tiphys_model::text::is_treacherous;
use tracing::Level;
use tracing::field::{Field, Visit};

/// Fields of an event or span, in the order in which they were recorded.
#[derive(Debug, Default)]
pub(super) struct Fields {
    message: String,
    component: Option<String>,
    rest: Vec<(&'static str, Value)>,
}

impl Fields {
    /// Adds the fields of an enclosing span. Fields that are set already take precedence.
    pub(super) fn add_outer(&mut self, outer: &Self) {
        if self.component.is_none() {
            self.component.clone_from(&outer.component);
        }
        for (name, value) in &outer.rest {
            if self.rest.iter().all(|(known, _)| known != name) {
                self.rest.push((name, value.clone()));
            }
        }
    }

    /// Stores the value of a field, in the place of an earlier one of the same name.
    fn put(&mut self, field: &Field, value: Value) {
        // Lines of the audit log have no message of their own, so their field `stage` serves as one.
        if field.name() == "stage"
            && self.message.is_empty()
            && let Some(stage) = value.as_str()
        {
            stage.clone_into(&mut self.message);
        }
        match (field.name(), value) {
            ("message", Value::String(text)) => self.message = text,
            ("component", Value::String(text)) => self.component = Some(text),
            (name, value) => match self.rest.iter_mut().find(|(known, _)| *known == name) {
                Some((_, old)) => *old = value,
                None => self.rest.push((name, value)),
            },
        }
    }
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.put(field, Value::String(format!("{value:?}")));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.put(field, Value::String(value.to_owned()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field, Value::Bool(value));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.put(field, value.into());
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field, value.into());
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        for cause in std::iter::successors(value.source(), |cause| (*cause).source()) {
            let cause = cause.to_string();
            // Many errors repeat their cause in their own text.
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        self.put(field, text.into());
    }
}

/// One log line, which can be formatted as JSON, as plain text, or with colours for a terminal.
pub(super) struct Line<'a> {
    pub(super) timestamp: Timestamp,
    pub(super) level: &'a Level,
    pub(super) target: &'a str,
    pub(super) fields: Fields,
}

impl Line<'_> {
    fn level_name(&self) -> &'static str {
        match *self.level {
            Level::ERROR => "error",
            Level::WARN => "warning",
            Level::INFO => "info",
            Level::DEBUG => "debug",
            Level::TRACE => "trace",
        }
    }

    /// Returns the ANSI escape sequence for the colour of the level.
    fn level_colour(&self) -> &'static str {
        match *self.level {
            Level::ERROR => "\x1b[31m",
            Level::WARN => "\x1b[33m",
            Level::INFO => "\x1b[32m",
            Level::DEBUG => "\x1b[34m",
            Level::TRACE => "\x1b[35m",
        }
    }

    /// Returns the field `component`, or else a short form of the module that logs: `tiphys_net::http` becomes `http`,
    /// and `tiphys_agent::sync` becomes `agent.sync`.
    fn component(&self) -> String {
        if let Some(component) = &self.fields.component {
            return component.clone();
        }
        let path = self.target.strip_prefix("tiphys_").unwrap_or(self.target);
        let short = ["core::", "net::", "sync::"].into_iter().find_map(|name| path.strip_prefix(name));
        short.unwrap_or(path).replace("::", ".")
    }

    fn timestamp(&self) -> String {
        format!("{:.3}", self.timestamp)
    }

    /// Formats the line as one JSON object: the four standard fields first, and then those of the event and its spans.
    pub(super) fn json(&self) -> String {
        let mut line = String::with_capacity(256);
        let mut put = |name: &str, value: Value| {
            line.push(if line.is_empty() { '{' } else { ',' });
            // Writing to a String cannot fail.
            let _ = write!(line, "{}:{}", Value::from(name), escape(&value.to_string()));
        };
        put("timestamp", self.timestamp().into());
        put("level", self.level_name().into());
        put("component", self.component().into());
        put("message", self.fields.message.as_str().into());
        for (name, value) in &self.fields.rest {
            // Fields of events must not replace the standard fields.
            match *name {
                "timestamp" | "level" => put(&format!("field_{name}"), value.clone()),
                name => put(name, value.clone()),
            }
        }
        line.push_str("}\n");
        line
    }

    pub(super) fn text(&self) -> String {
        let mut line = format!(
            "time={} level={} component={} msg={}",
            quote(&self.timestamp()),
            self.level_name(),
            quote(&self.component()),
            quote_always(&self.fields.message),
        );
        self.push_fields(&mut line, "", "");
        line.push('\n');
        line
    }

    pub(super) fn coloured(&self) -> String {
        let colour = self.level_colour();
        let mut line = format!(
            "\x1b[2m{}\x1b[0m {colour}{:5}\x1b[0m \x1b[2m{}\x1b[0m {}",
            self.timestamp.strftime("%H:%M:%S%.3f"),
            self.level.as_str(),
            self.component(),
            without_control_characters(&self.fields.message),
        );
        self.push_fields(&mut line, "\x1b[2m", "\x1b[0m");
        line.push('\n');
        line
    }

    /// Appends each field as `name=value`. `before` and `after` enclose the name, to give it a colour.
    fn push_fields(&self, line: &mut String, before: &str, after: &str) {
        for (name, value) in &self.fields.rest {
            let text = match value {
                Value::String(text) => quote(text),
                other => other.to_string(),
            };
            // Writing to a String cannot fail.
            let _ = write!(line, " {before}{name}={after}{text}");
        }
    }
}

/// Adds quotes unless the text reads as one word.
fn quote(text: &str) -> String {
    let word = !text.is_empty()
        && text.chars().all(|c| {
            c.is_alphanumeric()
                || matches!(c, '-' | '.' | '_' | '/' | '@' | '^' | '+' | ':' | ',' | '[' | ']')
        });
    if word { text.to_owned() } else { quote_always(text) }
}

fn quote_always(text: &str) -> String {
    escape(&Value::from(text).to_string())
}

/// Replaces control characters, which could manipulate the terminal.
fn without_control_characters(text: &str) -> String {
    text.chars().map(|c| if is_treacherous(c) { ' ' } else { c }).collect()
}

/// Escapes those control characters in a JSON text that JSON itself allows in strings.
fn escape(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        if is_treacherous(c) {
            // Writing to a String cannot fail.
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}
