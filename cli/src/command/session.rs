//! `session`: manages sessions, which here are workspaces at an agent's runner that outlive the commands that run in them. They
//! have nothing to do with an agent's connection to the principal.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::{Args, Subcommand};
use http::{Method, StatusCode};
use tiphys_model::AgentName;
use tiphys_model::agent::some_of;
use tiphys_model::text::with_cause;
use tiphys_runs::runner::{NewSession, Session, SessionState};
use tiphys_runs::{AgentSessions, Name, Request, length};

use crate::failure::Failure;
use crate::operator::Consent;
use crate::operator::client::ApiClient;
use crate::operator::runs::{OneAgent, Remote, Start, report};
use crate::output::{self, Format, Output, Table};

/// The longest time between two requests for the state of a session that is changing.
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);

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

/// A change that the user asks for in a session, which is a workspace at an agent's runner: to create, start, stop or destroy
/// it.
enum Transition {
    Create { file: Name },
    Start,
    Stop,
    Destroy { ignore_not_found: bool },
}

impl Transition {
    /// Returns the state that the session has when the transition has succeeded.
    fn goal(&self) -> SessionState {
        match self {
            Self::Create { .. } | Self::Start => SessionState::Running,
            Self::Stop => SessionState::Stopped,
            Self::Destroy { .. } => SessionState::Gone,
        }
    }

    /// Asks the agent's runner to begin the transition of the session `name`, and returns the session as the runner answers,
    /// without waiting for the transition to end.
    async fn begin(&self, api: &ApiClient, agent: &AgentName, name: &Name) -> Result<Session, Failure> {
        let (method, path, body) = match self {
            Self::Create { file } => {
                let body = NewSession { name: name.clone(), command: file.clone() };
                (Method::POST, "sessions".to_owned(), Some(body))
            }
            Self::Start => (Method::POST, format!("sessions/{name}/start"), None),
            Self::Stop => (Method::POST, format!("sessions/{name}/stop"), None),
            Self::Destroy { .. } => (Method::DELETE, format!("sessions/{name}"), None),
        };
        Ok(api.call(method, &api.at_runner(agent, &path), body.as_ref()).await?)
    }
}

/// Runs a verb of `session`. Verbs that change the state of a session wait until the change has ended.
pub(super) async fn run(verb: Verb, remote: &Remote) -> Result<(), Failure> {
    match verb {
        Verb::List { at, output } => remote.until_stopped(list(remote, at, output.output)).await,
        Verb::Extend { one, ttl } => remote.until_stopped(extend(remote, one, ttl)).await,
        Verb::Exec { name, args, at, start } => {
            let request =
                Request { session: Some(name), args, agents: vec![remote.agent(at)?], ..Request::default() };
            start.run(request, Consent { yes: true }, remote).await
        }
        Verb::Create { file, name, at, output } => {
            let name = match name {
                Some(name) => name,
                None => new_name(&file)?,
            };
            change(remote, One { name, at, output }, Transition::Create { file }).await
        }
        Verb::Start(one) => change(remote, one, Transition::Start).await,
        Verb::Stop(one) => change(remote, one, Transition::Stop).await,
        Verb::Destroy { one, ignore_not_found } => {
            change(remote, one, Transition::Destroy { ignore_not_found }).await
        }
    }
}

/// Creates, starts, stops or destroys one workspace session, waits for the result, and prints the session. Fails unless it has
/// reached the requested state. An unknown name fails, too, except in `destroy --ignore-not-found`.
async fn change(remote: &Remote, one: One, transition: Transition) -> Result<(), Failure> {
    let One { name, at, output: Output { output: format } } = one;
    let agent = remote.agent(at)?;
    let goal = transition.goal();
    let changed = async {
        let api = remote.connect().await?;
        let session = transition.begin(&api, &agent, &name).await?;
        until_settled(&api, &agent, session, goal).await
    };
    let session = remote.until_stopped(changed).await?;

    // For a name that it does not know, the runner answers with a session that has no provider.
    let may_be_missing = matches!(transition, Transition::Destroy { ignore_not_found: true });
    if session.provider.is_empty() && !may_be_missing {
        return Err(Failure::new(format!("{agent} has no session {name}"))
            .remedy("`tiphys session list` shows the names"));
    }

    if !format.is_table() {
        format.print(&session, Table::default)?;
    }
    if session.state != goal {
        let state: &str = session.state.into();
        return Err(Failure::new(with_cause(&format!("session {name} is {state}"), &session.message)));
    }
    if format.is_table() {
        // Only the name goes to stdout, so that scripts can write `name=$(tiphys session create …)`.
        if matches!(transition, Transition::Create { .. }) {
            output::line(name.as_str())?;
        }
        say_state(&session);
    }
    Ok(())
}

/// Tells the user the state of a session, and when it will be destroyed.
fn say_state(Session { name, state, expires, .. }: &Session) {
    let end = if *state == SessionState::Gone {
        String::new()
    } else {
        report::time(*expires, "; it is destroyed on %F at %H:%M")
    };
    output::say(&format!("session {name} is {}{end}", <&str>::from(state)));
}

/// Asks the runner to keep a session for `ttl` from now, or for the lifetime in its file, and prints the session.
async fn extend(
    remote: &Remote,
    One { name, at, output }: One,
    ttl: Option<Duration>,
) -> Result<(), Failure> {
    let agent = remote.agent(at)?;
    let api = remote.connect().await?;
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

/// Returns a name for a new session: at most 40 characters of its file's name, and 5 random ones.
fn new_name(file: &Name) -> Result<Name, Failure> {
    format!("{:.40}-{:.5}", file.as_str(), Name::random().as_str()).try_into().map_err(Failure::usage)
}

/// Polls a session until it is in a state that does not change by itself, or until an attempt to destroy it has failed, and
/// returns it. Its state may differ from `goal`. The wait has no timeout, and if it is long, the runner's messages about its
/// progress are printed.
async fn until_settled(
    api: &ApiClient,
    agent: &AgentName,
    mut session: Session,
    goal: SessionState,
) -> Result<Session, Failure> {
    let path = api.at_runner(agent, &format!("sessions/{}", session.name));
    let mut delay = Duration::from_millis(10);
    let mut last_message = String::new();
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

        let is_slow = delay == MAX_POLL_DELAY;
        if is_slow && !session.message.is_empty() && session.message != last_message {
            output::say(&format!("session {}: {}", session.name, session.message));
            last_message.clone_from(&session.message);
        }
        tokio::time::sleep(delay).await;
        delay = MAX_POLL_DELAY.min(delay * 2);
        match api.get(&path).await {
            Ok(next) => session = next,
            Err(error) if error.is(StatusCode::NOT_FOUND) && goal == SessionState::Gone => {
                session.state = goal;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Prints the sessions of the chosen agent, or with `--local` those of this host's runner, or else those of all agents.
async fn list(remote: &Remote, at: OneAgent, format: Format) -> Result<(), Failure> {
    if !at.is_given() && !remote.is_local() {
        return list_all(&remote.connect().await?.get::<Vec<_>>("/api/sessions").await?, format);
    }
    let agent = remote.agent(at)?;
    let api = remote.connect().await?;
    let sessions: Vec<Session> = api.get(&api.at_runner(&agent, "sessions")).await?;
    if sessions.is_empty() && format.is_table() {
        return output::finish(&format!("{agent} has no sessions"));
    }
    format.print_rows(&sessions, ["NAME", "FILE", "PROVIDER", "STATE", "BY", "EXPIRES", "MESSAGE"], row)
}

/// Prints the sessions of all agents, after a note on the agents whose sessions are not known.
fn list_all(all: &[AgentSessions], format: Format) -> Result<(), Failure> {
    let mut unknown = BTreeMap::<_, Vec<_>>::new();
    for AgentSessions { agent, problem, .. } in all {
        if let Some(problem) = problem {
            unknown.entry(problem).or_default().push(agent);
        }
    }
    for (problem, agents) in unknown {
        output::say(&format!("the sessions of {} are not known: {problem}", some_of(agents)));
    }

    let mut rows = Vec::new();
    for AgentSessions { agent, sessions, .. } in all {
        rows.extend(sessions.iter().map(|session| (agent, session)));
    }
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

fn row(session: &Session) -> [String; 7] {
    let Session { name, command, provider, by, message, .. } = session;
    let state: &str = session.state.into();
    let expires = report::time(session.expires, "%F %T");
    [name.as_str(), command.as_str(), provider, state, by, &expires, message].map(str::to_owned)
}
