//! `session`: workspaces at an agent, which outlive the commands in them.

use std::time::Duration;

use clap::{Args, Subcommand};
use http::{Method, StatusCode};
use tiphys_core::model::AgentName;
use tiphys_core::text::with_cause;
use tiphys_runs::runner::{NewSession, Session, SessionState};
use tiphys_runs::{Name, Request};

use crate::failure::Failure;
use crate::operator::Consent;
use crate::operator::api::Api;
use crate::operator::runs::{OneAgent, Remote, Start, report};
use crate::output::{self, Format, Output, Table};

/// Longest time between two looks at a session that changes its state.
const LOOK: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a session, and wait until it runs
    Create {
        /// Name of the file that describes the session, as `tiphys run --list` shows it
        file: Name,
        /// Name of the session; by default that of the file with a random end
        #[arg(long, value_name = "NAME")]
        name: Option<Name>,
        #[command(flatten)]
        at: OneAgent,
        #[command(flatten)]
        output: Output,
    },
    /// Start a stopped session
    Start(One),
    /// Stop the programs of a session
    Stop(One),
    /// Remove a session with its files
    Destroy(One),
    /// List the sessions at an agent
    List {
        #[command(flatten)]
        at: OneAgent,
        #[command(flatten)]
        output: Output,
    },
    /// Run a program in a session, and end with its exit code
    Exec {
        /// Name of the session
        name: Name,
        /// The program and its arguments
        #[arg(last = true, required = true, value_name = "PROGRAM")]
        args: Vec<String>,
        #[command(flatten)]
        at: OneAgent,
        #[command(flatten)]
        start: Start,
    },
}

#[derive(Debug, Args)]
pub(super) struct One {
    /// Name of the session
    name: Name,
    #[command(flatten)]
    at: OneAgent,
    #[command(flatten)]
    output: Output,
}

pub(super) async fn run(verb: Verb, remote: &Remote) -> Result<(), Failure> {
    let (One { name, at, output }, method, path, file, goal) = match verb {
        Verb::List { at, output } => return remote.until_stopped(list(remote, at, output.output)).await,
        Verb::Exec { name, args, at, start } => {
            let request =
                Request { session: Some(name), args, agents: vec![remote.agent(at)?], ..Request::default() };
            return start.run(request, Consent { yes: true }, remote).await;
        }
        Verb::Create { file, name, at, output } => {
            let name = name.map_or_else(|| new_name(&file), Ok)?;
            (One { name, at, output }, Method::POST, "", Some(file), SessionState::Running)
        }
        Verb::Start(one) => (one, Method::POST, "/start", None, SessionState::Running),
        Verb::Stop(one) => (one, Method::POST, "/stop", None, SessionState::Stopped),
        Verb::Destroy(one) => (one, Method::DELETE, "", None, SessionState::Gone),
    };
    let (agent, is_new) = (remote.agent(at)?, file.is_some());
    let changed = async {
        let api = remote.connect().await?;
        let new = file.map(|command| NewSession { name: name.clone(), command });
        let path = if is_new { "sessions".to_owned() } else { format!("sessions/{name}{path}") };
        let session = api.call(method, &api.at_runner(&agent, &path), new.as_ref()).await?;
        settled(&api, &agent, session, goal).await
    };
    let session = remote.until_stopped(changed).await?;
    let state: &str = session.state.into();
    if output.output != Format::Table {
        output.output.print(&session, Table::default)?;
    }
    if session.state != goal {
        return Err(Failure::new(with_cause(&format!("session {name} is {state}"), &session.message)));
    }
    if output.output == Format::Table {
        if is_new {
            // For `name=$(tiphys session create …)`.
            output::line(name.as_str())?;
        }
        let end = report::time(session.expires, "; it is destroyed on %a %H:%M");
        output::say(&format!(
            "session {name} is {state}{}",
            if goal == SessionState::Gone { "" } else { &end }
        ));
    }
    Ok(())
}

fn new_name(file: &Name) -> Result<Name, Failure> {
    format!("{:.40}-{:.5}", file.as_str(), Name::random().as_str()).try_into().map_err(Failure::usage)
}

/// Waits for a state that does not change by itself.
async fn settled(
    api: &Api,
    agent: &AgentName,
    mut session: Session,
    goal: SessionState,
) -> Result<Session, Failure> {
    let path = api.at_runner(agent, &format!("sessions/{}", session.name));
    let (mut pause, mut step) = (Duration::from_millis(10), String::new());
    loop {
        match session.state {
            // The provider has failed, and the runner tries again later.
            SessionState::Destroying if !session.message.is_empty() => return Ok(session),
            SessionState::Creating
            | SessionState::Created
            | SessionState::Stopping
            | SessionState::Destroying => {}
            SessionState::Running | SessionState::Stopped | SessionState::Gone | SessionState::Failed => {
                return Ok(session);
            }
        }
        if pause == LOOK && !session.message.is_empty() && session.message != step {
            output::say(&format!("session {}: {}", session.name, session.message));
            step.clone_from(&session.message);
        }
        tokio::time::sleep(pause).await;
        pause = LOOK.min(pause * 2);
        match api.get(&path).await {
            Ok(next) => session = next,
            Err(error) if error.is(StatusCode::NOT_FOUND) && goal == SessionState::Gone => {
                session.state = goal
            }
            Err(error) => return Err(error.into()),
        }
    }
}

async fn list(remote: &Remote, at: OneAgent, format: Format) -> Result<(), Failure> {
    let (agent, api) = (remote.agent(at)?, remote.connect().await?);
    let sessions: Vec<Session> = api.get(&api.at_runner(&agent, "sessions")).await?;
    if sessions.is_empty() && format == Format::Table {
        return output::finish(&format!("{agent} has no sessions"));
    }
    format.print_rows(&sessions, ["NAME", "FILE", "PROVIDER", "STATE", "BY", "EXPIRES", "MESSAGE"], |it| {
        let (state, expires): (&str, _) = (it.state.into(), report::time(it.expires, "%F %T"));
        [it.name.as_str(), it.command.as_str(), &it.provider, state, &it.by, &expires, &it.message]
            .map(str::to_owned)
    })
}
