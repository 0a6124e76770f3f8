//! Decides whether a request may start, and makes a process of it and its file.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;

use tiphys_keeper::Launch;
use tiphys_model::text::with_cause;
use tiphys_runs::runner::{Caller, StartError};
use tiphys_runs::{CommandRequest, Name, Wait};

use crate::account::{self, Account};
use crate::command_directory::{CommandDirectory, read_env_file};
use crate::command_file::{self, CommandFile, allows};
use crate::providers::{Provider, exec};
use crate::reply::ApiError;
use crate::sessions::Sessions;

/// Variables of the runner that every command gets: tools need them to find programs, the cluster and the network.
const INHERITED: [&str; 15] = [
    "PATH",
    "LANG",
    "LC_ALL",
    "TZ",
    "HOSTNAME",
    "KUBERNETES_SERVICE_HOST",
    "KUBERNETES_SERVICE_PORT",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "NO_PROXY",
    "http_proxy",
    "https_proxy",
    "no_proxy",
];
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("the file of {command} does not allow {user}; see its key `allow`")]
    NotAllowed { command: Name, user: String },
    #[error("the file of {0} allows no terminal; leave out -it")]
    Terminal(Name),
    #[error("the file of {0} takes no input; it needs `stdin: true`")]
    Stdin(Name),
    #[error("the file of {command} allows a timeout of 1 to {most} s")]
    Timeout { command: Name, most: u64 },
    #[error("{0} describes a session; use tiphys session create")]
    NeedsSession(Name),
    #[error("the file of {0} has no session")]
    NoSession(Name),
    #[error(transparent)]
    Session(#[from] ApiError),
    #[error(transparent)]
    Exec(#[from] exec::Error),
    #[error(transparent)]
    Arguments(#[from] command_file::Error),
    #[error("user: {0}")]
    FindUser(#[from] account::Error),
    #[error("user: the runner runs as {own}, and only root can change to {user}")]
    ChangeUser { own: String, user: String },
    #[error("passEnv: the runner has no variable {0}")]
    PassEnv(String),
    #[error("envFile {}: {source}", path.display())]
    EnvFile { path: PathBuf, source: io::Error },
}

/// The answer of the command files to a request.
pub(crate) struct Decision {
    /// `None` if the file cannot be used.
    pub(crate) file: Option<CommandFile>,
    pub(crate) launch: Result<Launch, StartError>,
}

/// Reads files, so it blocks.
pub(crate) fn decide(
    commands: &CommandDirectory,
    sessions: &Sessions,
    order: &CommandRequest,
    caller: &Caller,
) -> Decision {
    let refusal = |error: &dyn std::error::Error| StartError { waits_for: None, message: error.to_string() };
    let file = match commands.get(&order.command) {
        Ok(file) => file,
        Err(error) => return Decision { file: None, launch: Err(refusal(&error)) },
    };
    let launch = permit(&file, order, caller).and_then(|()| launch(&file, sessions, order, caller));
    let launch = launch
        .map_err(|error| refusal(&error))
        .and_then(|launch| wait(&file, caller).map_or(Ok(launch), Err));
    Decision { file: Some(file), launch }
}

fn permit(file: &CommandFile, order: &CommandRequest, caller: &Caller) -> Result<(), Error> {
    let (command, most) = (&order.command, file.timeout.as_secs());
    if !allows(&file.allow, caller) {
        return Err(Error::NotAllowed { command: command.clone(), user: caller.user.clone() });
    }
    if order.terminal.is_some() && !file.terminal {
        return Err(Error::Terminal(command.clone()));
    }
    if order.stdin && !file.stdin {
        return Err(Error::Stdin(command.clone()));
    }
    if order.timeout_seconds.is_some_and(|seconds| !(1..=most).contains(&seconds)) {
        return Err(Error::Timeout { command: command.clone(), most });
    }
    Ok(())
}

/// The obstacle that time or another person removes.
fn wait(file: &CommandFile, caller: &Caller) -> Option<StartError> {
    let is_approved = caller.approver.as_ref().is_some_and(|name| !name.is_empty() && *name != caller.user);
    let (wait, message) = match &caller.pause {
        Some(reason) if !file.read_only => (Wait::Pause, with_cause("the fleet is paused", reason)),
        _ if file.approval && !is_approved => (Wait::Approval, "another person has to approve it".to_owned()),
        _ => return None,
    };
    Some(StartError { waits_for: Some(wait), message })
}

/// The one place where a request becomes a process.
fn launch(
    file: &CommandFile,
    sessions: &Sessions,
    order: &CommandRequest,
    caller: &Caller,
) -> Result<Launch, Error> {
    let timeout_seconds = order.timeout_seconds.unwrap_or(file.timeout.as_secs());
    let command = &order.command;
    let instance = match (&order.session, &file.session) {
        (None, None) => None,
        (Some(name), Some(_)) => Some(sessions.running(name, command)?),
        (None, Some(_)) => return Err(Error::NeedsSession(command.clone())),
        (Some(_), None) => return Err(Error::NoSession(command.clone())),
    };
    let argv = match &instance {
        Some(instance) => exec::argv(instance, &sessions.program, order, timeout_seconds, file.leftovers)?,
        None => file.argv(order)?,
    };
    let account = account(file)?;
    let (mut env, mut directory) = (environment(file, &account, &file.pass_env)?, file.directory.clone());
    let mut account = account::is_root().then_some((account.uid, account.gid));
    if let Some(instance) = instance {
        account = instance.account;
        if instance.provider == Provider::Process {
            env.extend(instance.variables().map(|(name, value)| (name.to_owned(), value)));
            directory.get_or_insert(instance.directory);
        } else {
            // The provider's binary is the runner's tool, and passes no variable on.
            env = std::env::vars_os()
                .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()))
                .collect();
            directory = std::env::current_dir().ok();
        }
    }
    env.insert("TIPHYS_RUN_BY".to_owned(), caller.user.clone());
    if order.terminal.is_some() {
        env.entry("TERM".to_owned()).or_insert_with(|| "xterm-256color".to_owned());
    }
    Ok(Launch {
        argv,
        env,
        directory: directory.unwrap_or_else(|| "/".into()),
        account,
        timeout_seconds,
        output_limit: file.output,
        redact: file.redact.clone(),
        terminal: order.terminal,
        stdin: order.stdin,
        leftovers: file.leftovers,
    })
}

pub(crate) fn account(file: &CommandFile) -> Result<Account, Error> {
    let own = Account::own();
    let Some(user) = file.user.as_deref().or_else(|| account::is_root().then_some("nobody")) else {
        return Ok(own);
    };
    match Account::find(user)? {
        account if account::is_root() => Ok(account),
        account if account.uid == own.uid && (!user.contains(':') || account.gid == own.gid) => Ok(own),
        _ => Err(Error::ChangeUser { own: own.name, user: user.to_owned() }),
    }
}

pub(crate) fn environment(
    file: &CommandFile,
    account: &Account,
    passed: &[String],
) -> Result<BTreeMap<String, String>, Error> {
    let basics =
        [("PATH", PATH), ("HOME", &account.home), ("USER", &account.name), ("LOGNAME", &account.name)];
    let mut env = BTreeMap::from(basics.map(|(name, value)| (name.to_owned(), value.to_owned())));
    env.extend(INHERITED.iter().filter_map(|name| Some(((*name).to_owned(), std::env::var(name).ok()?))));
    for name in passed {
        let value = std::env::var(name).map_err(|_| Error::PassEnv(name.clone()))?;
        env.insert(name.clone(), value);
    }
    if let Some(path) = &file.env_file {
        let failed = |source| Error::EnvFile { path: path.clone(), source };
        env.extend(read_env_file(path).map_err(failed)?);
    }
    env.extend(file.env.clone());
    Ok(env)
}
