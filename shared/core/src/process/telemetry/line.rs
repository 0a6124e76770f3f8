use std::fmt::{self, Write as _};

use jiff::Timestamp;
use serde_json::Value;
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

    fn put(&mut self, field: &Field, value: Value) {
        // Lines of the audit log have no text of their own.
        if let ("stage", Some(stage), "") = (field.name(), value.as_str(), self.message.as_str()) {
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
        let causes = std::iter::successors(value.source(), |cause| (*cause).source());
        let text = causes.map(ToString::to_string).fold(value.to_string(), |text, cause| {
            // Many errors repeat their cause in their own text.
            if text.contains(&cause) { text } else { format!("{text}: {cause}") }
        });
        self.put(field, text.into());
    }
}

pub(super) struct Line<'a> {
    pub(super) timestamp: Timestamp,
    pub(super) level: &'a Level,
    pub(super) target: &'a str,
    pub(super) fields: Fields,
}

impl Line<'_> {
    /// Name in logs, and colour on terminals.
    fn level(&self) -> (&'static str, &'static str) {
        match *self.level {
            Level::ERROR => ("error", "\x1b[31m"),
            Level::WARN => ("warning", "\x1b[33m"),
            Level::INFO => ("info", "\x1b[32m"),
            Level::DEBUG => ("debug", "\x1b[34m"),
            Level::TRACE => ("trace", "\x1b[35m"),
        }
    }

    fn component(&self) -> String {
        match &self.fields.component {
            Some(component) => component.clone(),
            // `tiphys_net::http` becomes `http`, `tiphys_agent::sync` becomes `agent.sync`.
            None => {
                let path = self.target.strip_prefix("tiphys_").unwrap_or(self.target);
                let short =
                    ["core::", "net::", "sync::"].into_iter().find_map(|name| path.strip_prefix(name));
                short.unwrap_or(path).replace("::", ".")
            }
        }
    }

    fn timestamp(&self) -> String {
        format!("{:.3}", self.timestamp)
    }

    pub(super) fn json(&self) -> String {
        let mut line = String::with_capacity(256);
        let mut put = |name: &str, value: Value| {
            line.push(if line.is_empty() { '{' } else { ',' });
            // Writing to a String cannot fail.
            let _ = write!(line, "{}:{}", Value::from(name), escape(&value.to_string()));
        };
        put("timestamp", self.timestamp().into());
        put("level", self.level().0.into());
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
            self.level().0,
            quote(&self.component()),
            quote_always(&self.fields.message),
        );
        self.push_fields(&mut line, "", "");
        line.push('\n');
        line
    }

    pub(super) fn coloured(&self) -> String {
        let (_, colour) = self.level();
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
    text.chars().map(|c| if is_control(c) { ' ' } else { c }).collect()
}

/// Escapes the control characters that JSON allows in strings.
fn escape(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for c in json.chars() {
        // Writing to a String cannot fail.
        _ = if is_control(c) { write!(escaped, "\\u{:04x}", u32::from(c)) } else { escaped.write_char(c) };
    }
    escaped
}

/// True for characters that control a terminal, and for invisible ones that change the order of those around them.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
