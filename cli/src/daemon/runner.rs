//! `runner`: starts the commands that the owner of a cluster or machine has written down.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{ArgMatches, Args, Command};
use tiphys_core::process::options::{self, LogFormat, Logging};
use tiphys_core::process::telemetry::{self, Destination};
use tiphys_runner::{Address, CommandDirectory, Config, EXEC_COMMAND, KEEPER_BINARY, MAX_COMMANDS, Policy};
use tiphys_runs::runner::SOCKET;
use tokio_util::sync::CancellationToken;

use super::{Server, load, log_settings};
use crate::failure::{Failure, OrFail as _};
use crate::operator::command_with;
use crate::output::{self, counted};
use crate::runtime;

const COMMANDS: &str = "/etc/tiphys/commands";

const EXAMPLES: &str = "\
Examples:
  # on a machine, beside an agent with that account
  tiphys runner --agent-user tiphys
  # in a pod, for an agent's port-forward
  tiphys runner --listen 127.0.0.1:8505
  # validate command files
  tiphys runner check ./commands";

#[derive(Debug, Args)]
#[command(next_help_heading = "Runner")]
struct Options {
    /// Directory of the command files
    #[arg(long, env = "TIPHYS_RUNNER_COMMANDS", value_name = "DIR", default_value = COMMANDS)]
    commands: PathBuf,
    /// ConfigMap that is mounted as that directory; the runner watches it, so that changes apply at once
    #[arg(long, env = "TIPHYS_RUNNER_COMMANDS_CONFIGMAP", value_name = "NAME")]
    commands_configmap: Option<String>,
    /// Directory of the journal and the output
    #[arg(long, env = "TIPHYS_RUNNER_DATA", value_name = "DIR", default_value = "/var/lib/tiphys/runner")]
    data: PathBuf,
    /// unix:PATH, or a port on loopback such as 127.0.0.1:8505
    #[arg(long, env = "TIPHYS_RUNNER_LISTEN", value_name = "ADDRESS", default_value = format!("unix:{SOCKET}"))]
    listen: Address,
    /// Account of the agent, which may use the socket and name the user of a request
    #[arg(long, env = "TIPHYS_RUNNER_AGENT_USER", value_name = "NAME")]
    agent_user: Option<String>,
    /// Group whose members may use the socket, each as local:ACCOUNT
    #[arg(long, env = "TIPHYS_RUNNER_SOCKET_GROUP", value_name = "NAME")]
    socket_group: Option<String>,
    /// Maximum number of concurrent commands, up to 500
    #[arg(long, env = "TIPHYS_RUNNER_MAX_COMMANDS", value_name = "NUMBER", default_value_t = MAX_COMMANDS)]
    #[arg(value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..=500))]
    max_commands: usize,
    /// Output that is kept of all runs together
    #[arg(long, env = "TIPHYS_RUNNER_KEEP_OUTPUT", value_name = "SIZE", default_value = "1Gi")]
    #[arg(value_parser = tiphys_runner::size)]
    keep_output: u64,
    /// Timeout of commands whose file names none; by default 5m
    #[arg(long, env = "TIPHYS_RUNNER_COMMAND_TIMEOUT", value_name = "DURATION", value_parser = tiphys_runner::timeout)]
    command_timeout: Option<Duration>,
    /// Time to end the commands when the runner stops, such as its pod's grace period; 0 leaves them running
    #[arg(long, env = "TIPHYS_RUNNER_SHUTDOWN_TIMEOUT", value_name = "DURATION", default_value = "0s")]
    #[arg(value_parser = options::duration)]
    shutdown_timeout: Duration,
    /// Level of the log; the audit lines have the level info
    #[arg(long, env = "TIPHYS_RUNNER_LOG_LEVEL", value_name = "LEVEL", default_value = "info")]
    log_level: String,
    /// Log format
    #[arg(long, env = "TIPHYS_RUNNER_LOG_FORMAT", value_name = "FORMAT", default_value = "text")]
    log_format: LogFormat,
    #[command(flatten)]
    sessions: Policy,
}

#[derive(Debug, Args)]
struct Check {
    /// Directory of the command files
    #[arg(default_value = COMMANDS)]
    folder: PathBuf,
    /// Do not look for users, programs, directories and envFiles, as on another machine than the runner's
    #[arg(long)]
    syntax_only: bool,
    #[command(flatten)]
    sessions: Policy,
}

#[derive(Debug, Args)]
struct CopyTo {
    /// Directory that gets the programs
    folder: PathBuf,
}

#[derive(Debug, Args)]
struct Exec {
    /// The session and the command, as JSON
    task: String,
}

pub(crate) fn command() -> Command {
    command_with::<Options>("runner", "Run the runner, which starts remote commands")
        .after_help(EXAMPLES)
        .args_conflicts_with_subcommands(true)
        .disable_help_subcommand(true)
        .subcommand(command_with::<Check>("check", "Validate a directory of command files"))
        .subcommand(command_with::<CopyTo>("copy", "Copy the runner's programs into a directory"))
        .subcommand(
            command_with::<Exec>(EXEC_COMMAND, "Run a command in a session; the runner starts this")
                .hide(true),
        )
}

/// Reads the runner's options, and returns the function that runs it or its hidden subcommand for sessions. The subcommands
/// `check` and `copy` do their work at once, and return `None`.
pub(crate) fn prepare(command: &Command, given: &ArgMatches) -> Result<Option<Server>, Failure> {
    if let Some((name, given)) = given.subcommand() {
        let command = command.find_subcommand(name).unwrap_or(command);
        match name {
            EXEC_COMMAND => {
                let Exec { task } = load(command, given)?;
                return Ok(Some(Box::new(move || tiphys_runner::exec_in_session(&task))));
            }
            "check" => check(load(command, given)?)?,
            _ => copy(load(command, given)?)?,
        }
        return Ok(None);
    }
    if cfg!(not(target_os = "linux")) {
        return Err(Failure::new(
            "a runner needs Linux, to find and end all processes that a command starts",
        )
        .remedy("run it on Linux or in a pod; to try remote commands on this machine, use `tiphys demo`"));
    }

    let loaded = options::load(command, given, &|name| std::env::var_os(name), |options: Options| {
        Ok((Logging::new(std::slice::from_ref(&options.log_level), options.log_format)?, options))
    })?;
    let (logging, options) = loaded.value;
    // The command supervisor closes inherited file descriptors for commands. Services start without one, so close them here.
    #[cfg(target_os = "linux")]
    tiphys_keeper::close_inherited();
    telemetry::init(&logging, Destination::Split).or_fail("cannot set up logging")?;
    log_settings(&loaded.settings);

    let config = Config {
        commands_config_map: options.commands_configmap,
        shutdown_timeout: options.shutdown_timeout,
        agent_user: options.agent_user,
        socket_group: options.socket_group,
        max_commands: options.max_commands,
        keep_output: options.keep_output,
        command_timeout: options.command_timeout,
        sessions: options.sessions,
        ..Config::new(options.commands, options.data, options.listen, &own_program()?)
    };
    Ok(Some(Box::new(|| runtime::run(1, |stop| serve(config, stop)))))
}

/// Opens the runner's socket or loopback port, and serves until `stop`. Mistakes in command files, and an unreadable directory
/// of them, are only logged.
async fn serve(config: Config, stop: CancellationToken) -> Result<(), Failure> {
    let commands = CommandDirectory::new(&config.commands, config.sessions.clone());
    let server = tiphys_runner::Server::bind(config).await?;
    let Inspection { usable, mistakes } = inspect(&commands, Depth::ThisMachine)
        .unwrap_or_else(|failure| Inspection { usable: 0, mistakes: vec![failure.what()] });
    for mistake in mistakes {
        tracing::warn!(mistake, "a command file has a mistake");
    }
    tracing::info!(address = %server.address(), commands = usable, "the runner listens");
    server.run(stop).await;
    Ok(())
}

fn own_program() -> Result<PathBuf, Failure> {
    std::env::current_exe().or_fail("cannot find this program's file")
}

/// How thoroughly command files are validated: only their content, or also whether the users, programs and directories that
/// they name exist on this machine.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    SyntaxOnly,
    /// The users, programs and directories that a file names must also exist on this machine.
    ThisMachine,
}

/// The result of validating a directory of command files.
struct Inspection {
    /// The number of files without mistakes.
    usable: usize,
    /// A line for each mistake, which begins with the name of its command.
    mistakes: Vec<String>,
}

/// Validates all command files. Fails only if the directory cannot be read.
fn inspect(folder: &CommandDirectory, depth: Depth) -> Result<Inspection, Failure> {
    let mut inspection = Inspection { usable: 0, mistakes: Vec::new() };
    for (name, file) in folder.all().map_err(|error| Failure::new(error.to_string()))? {
        let mistakes = match file {
            Ok(file) if depth == Depth::SyntaxOnly => {
                [file.misspelt_parameters(), file.futile_redactions()].concat()
            }
            Ok(file) => [file.misspelt_parameters(), file.futile_redactions(), file.trial()].concat(),
            Err(mistakes) => mistakes,
        };
        if mistakes.is_empty() {
            inspection.usable += 1;
        }
        inspection.mistakes.extend(mistakes.iter().map(|mistake| format!("{name}: {mistake}")));
    }
    Ok(inspection)
}

/// Runs `runner check`: prints each mistake in the command files, and fails if it finds one, or if the directory has no command
/// file.
fn check(Check { folder, syntax_only, sessions }: Check) -> Result<(), Failure> {
    let commands = CommandDirectory::new(&folder, sessions);
    let depth = if syntax_only { Depth::SyntaxOnly } else { Depth::ThisMachine };
    let Inspection { usable, mistakes } = inspect(&commands, depth)?;
    for mistake in &mistakes {
        output::line(&output::visible(mistake))?;
    }

    if !mistakes.is_empty() {
        let failure = Failure::new(format!("{} in {}", counted(mistakes.len(), "mistake"), folder.display()));
        let is_syntax_right =
            inspect(&commands, Depth::SyntaxOnly).is_ok_and(|found| found.mistakes.is_empty());
        if is_syntax_right {
            return Err(failure.remedy("on another machine or account than the runner's, add --syntax-only"));
        }
        return Err(failure);
    }
    if usable == 0 {
        return Err(Failure::new(format!("{} has no command file", folder.display()))
            .remedy("name each file after its command, with .yaml, .yml or .json at the end"));
    }
    output::line(&format!("{}, no mistakes", counted(usable, "command")))
}

/// Runs `runner copy`: copies this binary into a directory, and the command supervisor's if that is beside it.
fn copy(CopyTo { folder }: CopyTo) -> Result<(), Failure> {
    let copy_as = |source: &Path, name: &str| {
        install(source, &folder, name).or_fail(format!("cannot copy {name} to {}", folder.display()))
    };
    let program = own_program()?;
    let keeper = program.with_file_name(KEEPER_BINARY);
    if keeper.is_file() {
        copy_as(&keeper, KEEPER_BINARY)?;
    }
    copy_as(&program, "tiphys")
}

/// Copies a binary into `folder` as `name`. An existing file is replaced atomically, which also works while it runs.
fn install(source: &Path, folder: &Path, name: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    io::copy(&mut File::open(source)?, file.as_file_mut())?;
    file.as_file().set_permissions(Permissions::from_mode(0o755))?;
    file.persist(folder.join(name)).map(drop).map_err(|error| error.error)
}
