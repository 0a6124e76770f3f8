//! `service`: the ports of sessions, with their checks.

use clap::{Args, Subcommand};
use http::Method;
use tiphys_runs::Name;
use tiphys_runs::runner::Service;

use crate::failure::Failure;
use crate::operator::runs::{OneAgent, Remote};
use crate::output::{self, Format, Output, Table};

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the services at an agent
    List {
        #[command(flatten)]
        at: OneAgent,
        #[command(flatten)]
        output: Output,
    },
    /// Check a service; the exit code is 0 only if it is healthy
    Status(One),
    /// Start a service
    Start(One),
    /// Stop a service
    Stop(One),
    /// Reload a service from its session's file, and restart it
    Update(One),
}

#[derive(Debug, Args)]
pub(super) struct One {
    /// Name of the service
    #[arg(value_name = "SESSION.NAME", value_parser = name)]
    name: String,
    #[command(flatten)]
    at: OneAgent,
    #[command(flatten)]
    output: Output,
}

fn name(text: &str) -> Result<String, String> {
    let (session, service) =
        text.split_once('.').ok_or("write SESSION.NAME, as `tiphys service list` shows it")?;
    session.parse::<Name>().and_then(|_| service.parse::<Name>()).map(|_| text.to_owned())
}

pub(super) async fn run(verb: Verb, remote: &Remote) -> Result<(), Failure> {
    let (One { name, at, output }, method, change) = match verb {
        Verb::List { at, output } => return list(remote, at, output.output).await,
        Verb::Status(one) => (one, Method::GET, ""),
        Verb::Start(one) => (one, Method::POST, "/start"),
        Verb::Stop(one) => (one, Method::POST, "/stop"),
        Verb::Update(one) => (one, Method::POST, "/update"),
    };
    let (agent, api) = (remote.agent(at)?, remote.connect().await?);
    let path = api.at_runner(&agent, &format!("services/{name}{change}"));
    let service: Service = api.call(method, &path, None::<&()>).await?;
    output.output.print(&service, || table([&service]))?;
    if change.is_empty() && service.state != "healthy" { Err(Failure::Exit(1)) } else { Ok(()) }
}

async fn list(remote: &Remote, at: OneAgent, format: Format) -> Result<(), Failure> {
    let (agent, api) = (remote.agent(at)?, remote.connect().await?);
    let services: Vec<Service> = api.get(&api.at_runner(&agent, "services")).await?;
    if services.is_empty() && format.is_table() {
        return output::finish(&format!("{agent} has no services"));
    }
    format.print(&services, || table(&services))
}

fn table<'a>(services: impl IntoIterator<Item = &'a Service>) -> Table {
    Table::of(["NAME", "PORT", "STATE", "MESSAGE"], services, |it| {
        [it.name.clone(), it.port.to_string(), it.state.clone(), it.message.clone()]
    })
}
