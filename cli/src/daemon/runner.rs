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
    // Services start without a keeper.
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
    Ok(Some(Box::new(|| {
        runtime::run(1, async |stop| {
            let commands = CommandDirectory::new(&config.commands, config.sessions.clone());
            let server = tiphys_runner::Server::bind(config).await?;
            let (usable, mistakes) = inspect(&commands, false).unwrap_or_else(|problem| (0, vec![problem]));
            for mistake in mistakes {
                tracing::warn!(mistake, "a command file has a mistake");
            }
            tracing::info!(address = %server.address(), commands = usable, "the runner listens");
            server.run(stop).await;
            Ok(())
        })
    })))
}

fn own_program() -> Result<PathBuf, Failure> {
    std::env::current_exe().or_fail("cannot find this program's file")
}

/// The number of commands without mistakes, and the mistakes of the others.
fn inspect(folder: &CommandDirectory, is_syntax_only: bool) -> Result<(usize, Vec<String>), String> {
    let (mut usable, mut lines) = (0, Vec::new());
    for (name, file) in folder.all().map_err(|error| error.to_string())? {
        let mistakes = match file {
            Ok(file) if is_syntax_only => file.futile_redactions(),
            Ok(file) => [file.futile_redactions(), file.trial()].concat(),
            Err(mistakes) => mistakes,
        };
        usable += usize::from(mistakes.is_empty());
        lines.extend(mistakes.iter().map(|mistake| format!("{name}: {mistake}")));
    }
    Ok((usable, lines))
}

fn check(Check { folder, syntax_only, sessions }: Check) -> Result<(), Failure> {
    let commands = CommandDirectory::new(&folder, sessions);
    let (usable, mistakes) = inspect(&commands, syntax_only).map_err(Failure::new)?;
    mistakes.iter().try_for_each(|mistake| output::line(&output::visible(mistake)))?;
    match (usable, mistakes.len()) {
        (0, 0) => Err(Failure::new(format!("{} has no command file", folder.display()))
            .remedy("name each file after its command, with .yaml, .yml or .json at the end")),
        (_, 0) => output::line(&format!("{}, no mistakes", counted(usable, "command"))),
        (_, count) => {
            let failure = Failure::new(format!("{} in {}", counted(count, "mistake"), folder.display()));
            Err(match inspect(&commands, true).is_ok_and(|(_, of_syntax)| of_syntax.is_empty()) {
                true => failure.remedy("on another machine or account than the runner's, add --syntax-only"),
                false => failure,
            })
        }
    }
}

fn copy(CopyTo { folder }: CopyTo) -> Result<(), Failure> {
    let program = own_program()?;
    let keeper =
        Some((program.with_file_name(KEEPER_BINARY), KEEPER_BINARY)).filter(|(path, _)| path.is_file());
    for (source, name) in keeper.into_iter().chain([(program, "tiphys")]) {
        install(&source, &folder, name).or_fail(format!("cannot copy {name} to {}", folder.display()))?;
    }
    Ok(())
}

/// Replaces the file in one step, also while it runs.
fn install(source: &Path, folder: &Path, name: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let mut file = tempfile::NamedTempFile::new_in(folder)?;
    io::copy(&mut File::open(source)?, file.as_file_mut())?;
    file.as_file().set_permissions(Permissions::from_mode(0o755))?;
    file.persist(folder.join(name)).map(drop).map_err(|error| error.error)
}
