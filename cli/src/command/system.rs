//! `system`: prints a runner's reports about itself and its machine.

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::failure::Failure;
use crate::operator::runs::{OneAgent, Remote};
use crate::output::{self, Output, Table};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Show the runner's version, commands, sessions, providers and quotas
    Status(Options),
    /// Show host name, operating system, CPUs, load, memory and disk
    Info(Options),
    /// Check command files, journal and the providers in use; exits with 1 if degraded
    Health(Options),
}

#[derive(Debug, Args)]
pub(super) struct Options {
    #[command(flatten)]
    at: OneAgent,
    #[command(flatten)]
    output: Output,
}

/// Prints one of the runner's reports. `health` exits with 1 unless the runner reports `ok`.
pub(super) async fn run(verb: Verb, remote: &Remote) -> Result<(), Failure> {
    let (Options { at, output }, page) = match verb {
        Verb::Status(options) => (options, "status"),
        Verb::Info(options) => (options, "info"),
        Verb::Health(options) => (options, "health"),
    };
    let agent = remote.agent(at)?;
    let api = remote.connect().await?;
    let report: Value = api.get(&api.at_runner(&agent, &format!("system/{page}"))).await?;
    output.output.print(&report, || {
        let mut table = Table::new(&["NAME", "VALUE"]);
        add_rows(&mut table, "", &report);
        table
    })?;
    if page == "health" && report["status"] != "ok" { Err(Failure::Exit(1)) } else { Ok(()) }
}

/// Adds a row for each scalar in `value`, named by its path with dots below `name`. The report stays untyped JSON, so that
/// the additional fields of a newer runner are shown, too.
fn add_rows(table: &mut Table, name: &str, value: &Value) {
    let below = |key: &str| if name.is_empty() { key.to_owned() } else { format!("{name}.{key}") };
    match value {
        Value::Object(fields) => {
            for (key, field) in fields {
                add_rows(table, &below(key), field);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                add_rows(table, &below(&index.to_string()), item);
            }
        }
        Value::Null => {}
        _ => table.row([name.to_owned(), output::plain(value)]),
    }
}
