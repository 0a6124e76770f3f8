//! `session`: workspaces at an agent, which outlive the commands in them.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use http::{Method, StatusCode};
use tiphys_core::model::AgentName;
use tiphys_core::model::agent::some_of;
use tiphys_core::text::with_cause;
use tiphys_runs::runner::{NewSession, Session, SessionState};
use tiphys_runs::{AgentSessions, Name, Request, length};

use crate::failure::Failure;
use crate::operator::Consent;
use crate::operator::api::Api;
use crate::operator::runs::{OneAgent, Remote, Start, report};
use crate::output::{self, Format, Output, Table};

/// Longest time between two looks at a session that changes its state.
const LOOK: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// Create a session and wait until it runs; one of the same name and file is reused
    Create {
        /// Name of the file that describes the session, as `tiphys run --list` shows it
        file: Name,
        /// Name of the session; by default that of the file with a random suffix
        #[arg(long, value_name = "NAME")]
        name: Option<Name>,
        #[command(flatten)]
        at: OneAgent,
        #[command(flatten)]
        output: Output,
    },
    /// Start a stopped session, or a failed one that had been created
    Start(One),
    /// Stop the programs of a session, and keep its files
    Stop(One),
    /// Remove a session with its files, in any state
    Destroy {
        #[command(flatten)]
        one: One,
        /// Succeed if no session has this name
        #[arg(long)]
        ignore_not_found: bool,
    },
    /// Extend the lifetime of a session; this never shortens it
    Extend {
        #[command(flatten)]
        one: One,
        /// New lifetime from now; by default, and at most, the ttl of its file
        #[arg(long, value_name = "DURATION", value_parser = length)]
        ttl: Option<Duration>,
    },
    /// List the sessions of all agents, or of one
    List {
        #[command(flatten)]
        at: OneAgent,
        #[command(flatten)]
        output: Output,
    },
    /// Run a program in a running session, and exit with its exit code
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
    let may_be_missing = matches!(verb, Verb::Destroy { ignore_not_found: true, .. });
    let (One { name, at, output }, method, path, file, goal) = match verb {
        Verb::List { at, output } => return remote.until_stopped(list(remote, at, output.output)).await,
        Verb::Extend { one, ttl } => return remote.until_stopped(extend(remote, one, ttl)).await,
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
        Verb::Destroy { one, .. } => (one, Method::DELETE, "", None, SessionState::Gone),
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
    // The runner makes up a session for a name that it does not know.
    if session.provider.is_empty() && !may_be_missing {
        return Err(Failure::new(format!("{agent} has no session {name}"))
            .remedy("`tiphys session list` shows the names"));
    }
    let state: &str = session.state.into();
    if !output.output.is_table() {
        output.output.print(&session, Table::default)?;
    }
    if session.state != goal {
        return Err(Failure::new(with_cause(&format!("session {name} is {state}"), &session.message)));
    }
    if output.output.is_table() {
        if is_new {
            // For `name=$(tiphys session create …)`.
            output::line(name.as_str())?;
        }
        say_state(&session);
    }
    Ok(())
}

fn say_state(Session { name, state, expires, .. }: &Session) {
    let end = if *state == SessionState::Gone {
        String::new()
    } else {
        report::time(*expires, "; it is destroyed on %F at %H:%M")
    };
    output::say(&format!("session {name} is {}{end}", <&str>::from(state)));
}

async fn extend(
    remote: &Remote,
    One { name, at, output }: One,
    ttl: Option<Duration>,
) -> Result<(), Failure> {
    let (agent, api) = (remote.agent(at)?, remote.connect().await?);
    let query = ttl.map(|ttl| format!("?ttl={}s", ttl.as_secs())).unwrap_or_default();
    let session = api
        .call(Method::POST, &api.at_runner(&agent, &format!("sessions/{name}/extend{query}")), None::<&()>)
        .await?;
    if !output.output.is_table() {
        return output.output.print(&session, Table::default);
    }
    say_state(&session);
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
    if !at.is_given() && !remote.is_local() {
        return list_all(&remote.connect().await?.get::<Vec<_>>("/api/sessions").await?, format);
    }
    let (agent, api) = (remote.agent(at)?, remote.connect().await?);
    let sessions: Vec<Session> = api.get(&api.at_runner(&agent, "sessions")).await?;
    if sessions.is_empty() && format.is_table() {
        return output::finish(&format!("{agent} has no sessions"));
    }
    format.print_rows(&sessions, ["NAME", "FILE", "PROVIDER", "STATE", "BY", "EXPIRES", "MESSAGE"], row)
}

fn list_all(all: &[AgentSessions], format: Format) -> Result<(), Failure> {
    let mut unknown = BTreeMap::<_, Vec<_>>::new();
    for AgentSessions { agent, problem, .. } in all {
        problem.iter().for_each(|problem| unknown.entry(problem).or_default().push(agent));
    }
    for (problem, agents) in unknown {
        output::say(&format!("the sessions of {} are not known: {problem}", some_of(agents)));
    }
    let rows: Vec<_> =
        all.iter().flat_map(|it| it.sessions.iter().map(move |session| (&it.agent, session))).collect();
    if rows.is_empty() && format.is_table() {
        return output::finish("no sessions are known");
    }
    format.print(&all, || {
        Table::of(
            ["AGENT", "NAME", "FILE", "PROVIDER", "STATE", "BY", "EXPIRES", "MESSAGE"],
            &rows,
            |(agent, session)| {
                let [name, file, provider, state, by, expires, message] = row(session);
                [agent.to_string(), name, file, provider, state, by, expires, message]
            },
        )
    })
}

fn row(it: &Session) -> [String; 7] {
    let (state, expires): (&str, _) = (it.state.into(), report::time(it.expires, "%F %T"));
    [it.name.as_str(), it.command.as_str(), &it.provider, state, &it.by, &expires, &it.message]
        .map(str::to_owned)
}
