//! `service`: lists, checks, starts and stops services. A service is a port with a health check in a session, which here is a
//! workspace at an agent's runner.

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

/// The reason why an argument is not the name of a service.
#[derive(Debug, thiserror::Error)]
enum NameError {
    #[error("write SESSION.NAME, as `tiphys service list` shows it")]
    NoDot,
    #[error("{0}")]
    InvalidPart(String),
}

/// Checks that `text` has the form SESSION.NAME, and returns it unchanged.
fn name(text: &str) -> Result<String, NameError> {
    let (session, service) = text.split_once('.').ok_or(NameError::NoDot)?;
    for part in [session, service] {
        part.parse::<Name>().map_err(NameError::InvalidPart)?;
    }
    Ok(text.to_owned())
}

pub(super) async fn run(verb: Verb, remote: &Remote) -> Result<(), Failure> {
    match verb {
        Verb::List { at, output } => list(remote, at, output.output).await,
        Verb::Status(one) => {
            let service = request(remote, one, Method::GET, "").await?;
            if service.state == "healthy" { Ok(()) } else { Err(Failure::Exit(1)) }
        }
        Verb::Start(one) => request(remote, one, Method::POST, "/start").await.map(drop),
        Verb::Stop(one) => request(remote, one, Method::POST, "/stop").await.map(drop),
        Verb::Update(one) => request(remote, one, Method::POST, "/update").await.map(drop),
    }
}

/// Sends a request about one service to the agent's runner; `suffix` is the action, such as `/start`, or empty to read it.
/// Prints the service's state, and returns it. An unhealthy service is no failure here.
async fn request(remote: &Remote, one: One, method: Method, suffix: &str) -> Result<Service, Failure> {
    let One { name, at, output } = one;
    let agent = remote.agent(at)?;
    let api = remote.connect().await?;
    let path = api.at_runner(&agent, &format!("services/{name}{suffix}"));
    let service: Service = api.call(method, &path, None::<&()>).await?;
    output.output.print(&service, || table([&service]))?;
    Ok(service)
}

async fn list(remote: &Remote, at: OneAgent, format: Format) -> Result<(), Failure> {
    let agent = remote.agent(at)?;
    let api = remote.connect().await?;
    let services: Vec<Service> = api.get(&api.at_runner(&agent, "services")).await?;
    if services.is_empty() && format.is_table() {
        return output::finish(&format!("{agent} has no services"));
    }
    format.print(&services, || table(&services))
}

fn table<'a>(services: impl IntoIterator<Item = &'a Service>) -> Table {
    Table::of(["NAME", "PORT", "STATE", "MESSAGE"], services, |service| {
        [service.name.clone(), service.port.to_string(), service.state.clone(), service.message.clone()]
    })
}
