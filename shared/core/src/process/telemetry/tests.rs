use std::sync::Arc;

use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tracing::level_filters::LevelFilter;

use super::*;
use crate::process::options::LogLevels;

#[derive(Clone, Default)]
struct Captured {
    lines: Arc<Mutex<Vec<String>>>,
    terminal: bool,
}

impl Output for Captured {
    fn is_terminal(&self, _: &Level) -> bool {
        self.terminal
    }

    fn write(&self, _: &Level, line: &str) {
        self.lines.lock().push(line.to_owned());
    }
}

fn capture(format: LogFormat, levels: &str, terminal: bool, log: impl FnOnce()) -> Vec<String> {
    let captured = Captured { terminal, ..Captured::default() };
    let levels = LogLevels::new(levels.split(',')).unwrap();
    let lines = LogLayer { format, output: captured.clone() };
    let subscriber = tracing_subscriber::registry().with(filter(&levels).unwrap()).with(lines);
    tracing::subscriber::with_default(subscriber, log);
    let lines = captured.lines.lock();
    lines.clone()
}

#[test]
fn json_line_has_all_fields() {
    let lines = capture(LogFormat::Json, "info", false, || {
        let _outer = tracing::info_span!("session", agent = "a1", generation = 7).entered();
        tracing::warn!(target: "tiphys_sync::session::pump", attempts = 3, agent = "a2", ok = false, "odd \"thing\"\n");
    });
    let line: Value = serde_json::from_str(&lines[0]).unwrap();
    let time: Timestamp = line["timestamp"].as_str().unwrap().parse().unwrap();
    assert!(line["timestamp"].as_str().unwrap().ends_with('Z'));
    assert!(time > Timestamp::UNIX_EPOCH);
    let mut rest = line;
    rest.as_object_mut().unwrap().remove("timestamp");
    assert_eq!(
        rest,
        json!({
            "level": "warning", "component": "session.pump", "message": "odd \"thing\"\n",
            "attempts": 3, "agent": "a2", "ok": false, "generation": 7,
        })
    );
    assert!(lines[0].ends_with("}\n") && lines[0].matches('\n').count() == 1);
}

#[test]
fn text_line_has_keys_and_values() {
    let lines = capture(LogFormat::Text, "info", false, || {
        tracing::info!(component = "server", address = "127.0.0.1:8443", reason = "a b", "listening");
    });
    let (time, rest) = lines[0].split_once(' ').unwrap();
    assert!(time.starts_with("time=2") && time.ends_with('Z'), "{time}");
    assert_eq!(rest, "level=info component=server msg=\"listening\" address=127.0.0.1:8443 reason=\"a b\"\n");
}

#[test]
fn escape_sequences_are_removed() {
    let lines = capture(LogFormat::Text, "info", true, || tracing::info!("a\x1b[2Jb"));
    assert!(lines[0].contains("a [2Jb"), "{:?}", lines[0]);
}

#[test]
fn invisible_characters_are_escaped() {
    for format in [LogFormat::Json, LogFormat::Text] {
        let lines = capture(format, "info", false, || {
            tracing::info!(name = "a\u{9b}2J\u{202e}b\u{7f}", "c\u{2066}d");
        });
        let shown = |text: &str| lines[0].contains(text);
        assert!(shown(r#""a\u009b2J\u202eb\u007f""#) && shown(r#""c\u2066d""#), "{lines:?}");
    }
}

#[test]
fn levels_apply_by_component() {
    let lines = capture(LogFormat::Text, "warn,grpc-event=debug", false, || {
        tracing::debug!(target: "tiphys_sync::session::pump", "shown");
        tracing::info!(target: "tiphys_kube", "hidden");
        tracing::info!(target: "h2", "hidden");
        tracing::error!(target: "tiphys_kube", "shown too");
    });
    assert_eq!(lines.len(), 2, "{lines:?}");
}

#[test]
fn unparsable_objects_are_never_logged() {
    for levels in ["error", "info", "trace", "trace,informer-event-buffer=trace"] {
        let lines = capture(LogFormat::Json, levels, false, || {
            tracing::error!(target: "kube_client::client", "{}", r#"{"data":{"password":"x"}}"#);
            tracing::error!(target: "kube_client::client::tls", "shown");
            tracing::debug!(target: "kube_client::client::builder", "hidden");
            tracing::trace!(target: "h2::codec", "hidden");
        });
        assert!(lines.len() == 1 && lines[0].contains("shown"), "{levels}: {lines:?}");
    }
}

#[test]
fn errors_are_logged_with_causes() {
    #[derive(Debug, thiserror::Error)]
    #[error("cannot read maps: {0}")]
    struct ReadError(#[source] std::io::Error);

    let error = std::io::Error::other(ReadError(std::io::ErrorKind::NotFound.into()));
    let lines = capture(LogFormat::Text, "info", false, || {
        tracing::error!(error = &error as &(dyn std::error::Error + 'static), "no");
    });
    assert!(lines[0].contains("cannot read maps: "), "{lines:?}");
}

#[test]
fn warnings_go_to_stderr_and_info_to_stdout() {
    let standard = StandardStreams::new(Destination::Split);
    assert!(standard.is_stderr(&Level::ERROR) && standard.is_stderr(&Level::WARN));
    assert!(!standard.is_stderr(&Level::INFO) && !standard.is_stderr(&Level::TRACE));
    assert!(StandardStreams::new(Destination::Stderr).is_stderr(&Level::INFO));
    assert_eq!(LevelFilter::WARN, Level::WARN);
}
