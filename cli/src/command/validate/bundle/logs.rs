//! Reduces a log of Tiphys, in either format, to lines of JSON with the listed fields.

use serde_json::{Deserializer, Map, Value, json};
use tiphys_model::causes::{known_causes, outline};
use tiphys_model::text::{abridged, without_credentials};

use super::excerpt::{excerpt, name};
use super::fields::LOG_LINE;

/// The fields in which log lines have errors.
const ERRORS: [&str; 7] = ["cause", "end", "error", "failure", "problem", "reason", "why"];

pub(super) fn excerpt_of_log(log: &str) -> String {
    log.lines().map(|line| excerpt_of_line(line).to_string() + "\n").collect()
}

/// Of a line that the logger has not written, such as a panic, only the known causes remain.
fn excerpt_of_line(line: &str) -> Value {
    let Some(fields) = serde_json::from_str(line).ok().or_else(|| parse_text(line)) else {
        return json!({"causes": known_causes(line)});
    };
    let text = |key: &str| fields.get(key).and_then(Value::as_str);
    let mut kept = excerpt(&json!(fields), LOG_LINE);
    if let Some(message) = text("message") {
        kept["message"] = own_words(message).into();
    }
    // A key is a kind and a name, with a space between them.
    if let Some(key) = text("key") {
        kept["key"] = key.splitn(2, ' ').map(name).collect::<Vec<_>>().join(" ").into();
    }
    let errors: Vec<&str> = ERRORS.into_iter().filter_map(text).collect();
    if !errors.is_empty() {
        kept["causes"] = json!(known_causes(&errors.join("\n")));
    }
    kept
}

/// Returns the outline of a message, up to the first value that it quotes.
fn own_words(message: &str) -> String {
    let outline = outline(&without_credentials(message));
    abridged(outline.split(['"', '{']).next().unwrap_or_default())
}

/// Parses a line of `--log-format text`, and gives its fields the names that they have in JSON.
fn parse_text(line: &str) -> Option<Map<String, Value>> {
    let mut fields = Map::new();
    let mut rest = line.starts_with("time=").then_some(line)?;
    while !rest.is_empty() {
        let (key, after) = rest.split_once('=')?;
        let (value, length) = if after.starts_with('"') {
            let mut strings = Deserializer::from_str(after).into_iter::<String>();
            (strings.next()?.ok()?, strings.byte_offset())
        } else {
            let word = after.split(' ').next()?;
            (word.to_owned(), word.len())
        };
        let key = match key {
            "time" => "timestamp",
            "msg" => "message",
            other => other,
        };
        fields.entry(key).or_insert(value.into());
        rest = after[length..].trim_start();
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_of_either_format_has_only_listed_fields() {
        let text = r#"time=2026-01-01T00:00:00.000Z level=warning component=agent.sync msg="cannot write" key="Application argocd/shop" error="\"hunter2\" agent=hunter2 is forbidden" argv=hunter2"#;
        let mut line = json!({
            "timestamp": "2026-01-01T00:00:00.000Z", "level": "warning", "component": "agent.sync",
            "message": "cannot write", "key": "Application argocd/shop",
        });
        let mut expected = line.clone();
        expected["causes"] = json!(["forbidden"]);
        line["error"] = json!("hunter2 is forbidden");
        line["argv"] = json!("hunter2");
        assert_eq!(excerpt_of_line(text), expected);
        assert_eq!(excerpt_of_line(&line.to_string()), expected);
    }

    #[test]
    fn message_loses_what_it_quotes() {
        assert_eq!(
            own_words("change 2 is rejected: edge-1: hunter2 is invalid"),
            "change 2 is rejected (is invalid)"
        );
        assert_eq!(own_words("it has the command \"hunter2\""), "it has the command ");
    }

    #[test]
    fn line_of_another_form_has_only_causes() {
        let log = "thread 'main' panicked at hunter2\ntime=1 msg=\"hunter2\n";
        assert_eq!(excerpt_of_log(log), "{\"causes\":[\"panicked\"]}\n{\"causes\":[]}\n");
    }
}
