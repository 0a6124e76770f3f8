//! Runs the commands `tiphys` and `argocd`. Their failures are a part of the history, and no errors of the test.

use std::time::Duration;

use anyhow::Context as _;
use serde_json::Value;
use tiphys_histories::history::Outcome;
use tokio::process::Command;
use tokio::time::timeout;

/// A command is killed after this time, as by a person's Ctrl-C. Those of Argo CD can hang despite their `--timeout`.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The most characters of an error message that a history keeps.
const MESSAGE_LENGTH: usize = 160;

pub(super) struct Exit {
    pub(super) outcome: Outcome,
    pub(super) stdout: String,
    pub(super) stderr: String,
}

impl Exit {
    /// Returns the value of the last line `NAME: VALUE` in the output, or an empty text.
    pub(super) fn field(&self, name: &str) -> &str {
        let value = self.stdout.lines().rev().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_default().trim()
    }
}

pub(super) async fn run(mut command: Command) -> anyhow::Result<Exit> {
    let Ok(output) = timeout(TIMEOUT, command.output()).await else {
        return Ok(Exit {
            outcome: Outcome::Failed("it hangs".to_owned()),
            stdout: String::new(),
            stderr: String::new(),
        });
    };
    let output = output.with_context(|| format!("cannot run {:?}", command.as_std()))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(!stderr.contains("panicked at"), "{:?}: {stderr}", command.as_std());
    let outcome = if output.status.success() { Outcome::Done } else { Outcome::Failed(message(&stderr)) };
    Ok(Exit {
        outcome,
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: stderr.into_owned(),
    })
}

/// Finds the error in what a command has printed. Tiphys begins it with `error:`, and Argo CD logs it last, in JSON.
fn message(stderr: &str) -> String {
    let last = stderr.lines().last().unwrap_or_default();
    let logged: Value = serde_json::from_str(last).unwrap_or_default();
    let of_tiphys = stderr.lines().find_map(|line| line.strip_prefix("error: "));
    of_tiphys.or_else(|| logged["msg"].as_str()).unwrap_or(last).chars().take(MESSAGE_LENGTH).collect()
}
