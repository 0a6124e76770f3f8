//! `machine`: installs, configures and controls the agent of a machine without Kubernetes.

mod install;
mod setup;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgMatches, Args, Command, FromArgMatches as _, Subcommand};

use crate::daemon::machine::config::{self, Config, ConfigFile};
use crate::daemon::machine::control::{self, ConnectionState, ControlRequest};
use crate::daemon::{Server, machine};
use crate::failure::{Failure, OrFail as _};
use crate::operator::{self, Targets};
use crate::output::{self, Output, Table};

/// How long `connect` waits for the restarted agent to connect or to fail. An agent that is still trying after that is no
/// failure, unless the principal has refused it.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

// No doc comment here: clap would use it as the description of `machine`.
#[derive(Debug, Subcommand)]
enum Verb {
    Install(install::Options),
    /// Tell the agent of this machine its principal, and a token to join with
    Connect {
        #[arg(help = "Address of the principal, such as https://principal.example.com")]
        #[arg(value_name = "URL")]
        url: String,
        /// From `tiphys agent token create NAME --machine`; - reads it from stdin
        #[arg(long, env = config::variable_in_use(["TIPHYS_AUTH_TOKEN", "VENDETTA_AUTH_TOKEN"]), value_name = "TOKEN", hide_env_values = true)]
        token: Option<String>,
        /// Take the token's name although the machine has joined under another one
        #[arg(long)]
        rejoin: bool,
        #[command(flatten)]
        file: File,
    },
    /// Run the agent of a machine without Kubernetes, in the foreground
    Start(File),
    /// Stop the agent of this machine; running commands continue
    Stop(File),
    /// Show the state of this machine's agent
    Status {
        #[command(flatten)]
        file: File,
        #[command(flatten)]
        output: Output,
    },
    /// Print an agent.yaml for this machine, with all keys and their present values
    Config(File),
    /// Run `tiphys runner` with the settings in this machine's agent.yaml
    Runner {
        #[command(flatten)]
        file: File,
        /// More options of `tiphys runner`
        #[arg(last = true, value_name = "OPTIONS")]
        options: Vec<OsString>,
    },
    /// The part of `install` that runs on the machine
    #[command(hide = true)]
    Setup,
}

#[derive(Debug, Args)]
struct File {
    /// Configuration in YAML or JSON; by default /etc/tiphys/agent.yaml, if it exists
    #[arg(long, env = config::variable_in_use(["TIPHYS_CONFIG", "VENDETTA_CONFIG"]), value_name = "FILE")]
    config: Option<PathBuf>,
}

impl File {
    /// Reads the configuration file. A file that the user has named must exist, but the default one need not.
    fn read(&self) -> Result<ConfigFile, Failure> {
        let file = ConfigFile::read(self.config.as_deref())?;
        if self.config.is_some() && !file.path.exists() {
            return Err(Failure::usage(format!("{} does not exist", file.path.display()))
                .remedy("check --config, or make the file with `tiphys machine config`"));
        }
        Ok(file)
    }

    /// Returns the checked configuration, from the file and the environment.
    fn load(&self) -> Result<Config, Failure> {
        self.read()?.with_environment().check()
    }
}

pub(super) fn command() -> Command {
    Verb::augment_subcommands(Command::new("machine"))
        .about("Install and run the agent of a machine without Kubernetes")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .disable_help_subcommand(true)
        .mut_subcommand("install", Targets::add_to)
}

/// Runs the subcommand in `given`, which are the matches of `machine`. For `start`, it returns the agent to run, and for the
/// others `None` when they are done.
///
/// `read_targets` checks and reads the flags that choose clusters. Only `install` has them.
pub(super) fn run(
    given: &ArgMatches,
    read_targets: impl FnOnce() -> Result<Targets, Failure>,
) -> Result<Option<Server>, Failure> {
    let done = match Verb::from_arg_matches(given).map_err(Failure::Usage)? {
        Verb::Start(file) => {
            let config = file.load()?;
            return Ok(Some(Box::new(move || machine::run(config))));
        }
        Verb::Install(options) => operator::run(install::run(options, &read_targets()?)),
        Verb::Connect { url, token, rejoin, file } => connect(&file, &url, token, rejoin),
        Verb::Stop(file) => operator::run(stop(file.load()?)),
        Verb::Status { file, output } => operator::run(status(file.load()?, output)),
        Verb::Config(file) => {
            let file = file.read()?.with_environment();
            file.check()?;
            output::text(&file.template())
        }
        Verb::Runner { file, options } => runner(&file, options),
        Verb::Setup => setup::run(),
    };
    done.map(|()| None)
}

/// Writes the principal's URL and the token into the configuration file. If the agent runs, this restarts it, waits for the
/// result and prints that. A `token` of `-` is read from stdin, and `rejoin` lets the agent take another name than it has.
///
/// The agent then joins by itself, so that its key belongs to its own account and not to the user of this command.
fn connect(file: &File, url: &str, mut token: Option<String>, rejoin: bool) -> Result<(), Failure> {
    if token.as_deref() == Some("-") {
        token = Some(std::io::read_to_string(std::io::stdin()).or_fail("cannot read the token")?);
    }
    let mut file = ConfigFile::read(file.config.as_deref())?;
    file.set_principal(url, token.as_deref())?;
    if rejoin {
        file.allow_rejoin()?;
    }

    let config = file.clone().with_environment().check()?;
    check_can_join(&config, &file)?;
    file.save()?;
    output::say(&format!("wrote {}", file.path.display()));

    operator::run(async {
        if control::ask(&config.cache_dir, ControlRequest::Restart).await?.is_none() {
            return output::finish(
                "start the agent with `systemctl start tiphys-machine`, or with `tiphys machine start`",
            );
        }
        let status = control::settled(&config.cache_dir, CONNECT_TIMEOUT).await?;
        if token.is_some() {
            status.check_token()?;
        }
        output::finish(&status.to_string())
    })
}

/// Refuses a configuration with which the agent could not join, before it is saved in `file`: the token is missing or is for
/// another name than the agent has, or the new key would be kept in a directory that a restart empties.
fn check_can_join(config: &Config, file: &ConfigFile) -> Result<(), Failure> {
    if let Some(what) = config.foreign_token() {
        return Err(Failure::new(what).remedy("check the machine and the token, or give --rejoin"));
    }
    if config.joins() && machine::joined(&config.cache_dir).is_none() {
        config.check_beside(&file.path)?;
        if file.is_of_unit() && setup::is_installed() {
            config.check_for_unit()?;
        }
    }
    if config.needs_token() && machine::joined(&config.cache_dir).is_none() {
        return Err(Failure::usage("this machine has not joined, and no token was given")
            .remedy("create one with `tiphys agent token create NAME --machine`, and give it with --token"));
    }
    Ok(())
}

/// Stops the agent that runs on this host. If systemd has started it, this fails unless the unit's own ExecStop is the caller,
/// because systemd would start the agent again.
async fn stop(config: Config) -> Result<(), Failure> {
    let Some(status) = control::ask(&config.cache_dir, ControlRequest::Status).await? else {
        return output::finish("the agent is not running");
    };
    // systemd sets this variable for the unit's own ExecStop.
    let is_called_by_systemd = std::env::var("MAINPID").is_ok_and(|pid| pid == status.pid.to_string());
    if !is_called_by_systemd && let Some(unit) = status.unit {
        let remedy = format!("systemctl stop {}", output::visible(&unit));
        return Err(Failure::new("systemd would start the agent again").remedy(remedy));
    }
    control::ask(&config.cache_dir, ControlRequest::Stop).await?;
    output::finish("the agent has stopped")
}

/// Asks the running agent for its state and prints it, followed by the problems that the agent reports. Fails if no agent runs,
/// but not if it is disconnected or its runner is unhealthy.
async fn status(config: Config, Output { output }: Output) -> Result<(), Failure> {
    let Some(status) = control::ask(&config.cache_dir, ControlRequest::Status).await? else {
        return Err(Failure::new("the agent of this machine is not running").remedy(
            "start it with `systemctl start tiphys-machine` or `tiphys machine start`; `tiphys status` shows the agents of the fleet",
        ));
    };
    output.print(&status, || {
        let mut table = Table::new(&["AGENT", "STATE", "PRINCIPAL", "RUNNER", "PID"]);
        let state = if status.state == ConnectionState::Connected && status.pause.is_some() {
            "paused"
        } else {
            status.state.word()
        };
        let runner = if status.runner_problem.is_some() { "unhealthy" } else { "healthy" };
        let name = status.agent.as_deref().unwrap_or("-");
        table.row([name, state, &status.principal, runner, &status.pid.to_string()].map(str::to_owned));
        table
    })?;
    let pause = status.pause.as_ref().map(|reason| tiphys_model::text::with_cause("paused", reason));
    for line in [&status.reason, &status.token_problem, &status.runner_problem, &pause].into_iter().flatten()
    {
        output::say(&output::visible(line));
    }
    Ok(())
}

/// Replaces this process by `tiphys runner`, with the options from the configuration file followed by `options`.
fn runner(file: &File, options: Vec<OsString>) -> Result<(), Failure> {
    let file = file.read()?;
    file.check_owner()?;
    let config = file.with_environment().check()?;
    let program = std::env::current_exe().or_fail("cannot find this program")?;
    let error = std::process::Command::new(program).arg("runner").args(config.runner).args(options).exec();
    Err(Failure::because("cannot start the runner", &error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn install_has_its_cluster_flags_checked_first() {
        // The directory has no programs, so the command could not connect to anything.
        let empty = tempfile::tempdir().unwrap();
        let line = ["machine", "install", "pump.invalid", "--programs", empty.path().to_str().unwrap()];
        let given = command().try_get_matches_from(line).unwrap();
        let failure = run(&given, || Err(Failure::new("the flags were checked"))).err().unwrap();
        assert_eq!(failure.what(), "the flags were checked");
    }
}
