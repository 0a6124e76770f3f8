//! `system`: a runner's reports about itself and its machine.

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

pub(super) async fn run(verb: Verb, remote: &Remote) -> Result<(), Failure> {
    let (Options { at, output }, page) = match verb {
        Verb::Status(options) => (options, "status"),
        Verb::Info(options) => (options, "info"),
        Verb::Health(options) => (options, "health"),
    };
    let (agent, api) = (remote.agent(at)?, remote.connect().await?);
    let report: Value = api.get(&api.at_runner(&agent, &format!("system/{page}"))).await?;
    output.output.print(&report, || {
        let mut table = Table::new(&["NAME", "VALUE"]);
        add_rows(&mut table, "", &report);
        table
    })?;
    if page == "health" && report["status"] != "ok" { Err(Failure::Exit(1)) } else { Ok(()) }
}

/// A newer runner can report more, so the fields are not named here.
fn add_rows(table: &mut Table, name: &str, value: &Value) {
    let below = |key: &str| if name.is_empty() { key.to_owned() } else { format!("{name}.{key}") };
    match value {
        Value::Object(fields) => fields.iter().for_each(|(key, field)| add_rows(table, &below(key), field)),
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(at, item)| add_rows(table, &below(&at.to_string()), item));
        }
        Value::Null => {}
        _ => table.row([name.to_owned(), output::plain(value)]),
    }
}
