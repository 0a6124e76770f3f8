//! `completion`: prints a script that asks this program for the candidates, among them the names of agents.

use std::ffi::{OsStr, OsString};
use std::sync::Arc;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgMatches, Command};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};
use tiphys_core::model::AgentName;
use tiphys_core::process::options;

use super::{Program, first_argument_is_agent, normalised};
use crate::failure::{Failure, OrFail as _};
use crate::operator::selection::registered;
use crate::operator::{self, Targets};
use crate::output;

const SHELLS: Shells<'static> = Shells::builtins();
/// The environment variable in which the completion script names its shell when it asks for candidates.
const VARIABLE: &str = "TIPHYS_COMPLETE";
/// Longest time that the shell waits for the names of agents.
const TIMEOUT: Duration = Duration::from_secs(2);

const EXAMPLES: &str = "\
Examples:
  echo 'source <(tiphys completion bash)' >> ~/.bashrc
  echo 'source <(tiphys completion zsh)' >> ~/.zshrc
  echo 'tiphys completion fish | source' >> ~/.config/fish/config.fish";

pub(super) fn command() -> Command {
    Command::new("completion").about("Print a shell completion script").after_help(EXAMPLES).arg(
        Arg::new("shell")
            .value_name("SHELL")
            .required(true)
            .value_parser(PossibleValuesParser::new(SHELLS.names()))
            .help("Name of the shell"),
    )
}

/// Prints the completion script for the shell that the command line names.
pub(super) fn run(program: &str, given: &ArgMatches) -> Result<(), Failure> {
    let mut values = given.get_raw("shell").into_iter().flatten();
    let name = values.next().and_then(|shell| shell.to_str()).unwrap_or_default();
    let shell = SHELLS.completer(name).ok_or_else(|| {
        let what = match name {
            "" => "no shell was given".to_owned(),
            name => format!("there are no completions for {name:?}"),
        };
        Failure::usage(what).remedy(format!("name one of {}", SHELLS.names().collect::<Vec<_>>().join(", ")))
    })?;
    let mut script = Vec::new();
    shell
        .write_registration(VARIABLE, program, program, program, &mut script)
        .or_fail("cannot write the script")?;
    output::text(&String::from_utf8_lossy(&script))
}

/// If the completion script has started this process, prints the candidates for the user's line and returns true. Otherwise it
/// prints nothing and returns false, and the caller runs the command.
pub(super) fn answer_shell(program: Program, arguments: &[OsString]) -> Result<bool, Failure> {
    // The script passes the user's line after `--`.
    let line: Arc<[OsString]> = arguments.iter().skip_while(|word| *word != "--").skip(1).cloned().collect();
    let agents = ArgValueCompleter::new(move |word: &OsStr| complete_agents(program, &line, word));
    let root = || with_agents(program, options::prepare(program.command()), &[], &agents);
    let directory = std::env::current_dir().ok();
    CompleteEnv::with_factory(root)
        .var(VARIABLE)
        .try_complete(arguments, directory.as_deref())
        .map_err(Failure::Usage)
}

/// Attaches the completer `agents` to each argument that names an existing agent, in `command` and its subcommands.
/// `path` has the words that lead to `command`, without the name of the program.
fn with_agents(program: Program, mut command: Command, path: &[&str], agents: &ArgValueCompleter) -> Command {
    // The options of the agent itself would bury the subcommands of `tiphys agent`. `agent run` offers them.
    if program == Program::Tiphys && path == ["agent"] {
        command = command.mut_args(|arg| arg.hide(true));
    }

    let mut positional_id = None;
    if first_argument_is_agent(path) {
        positional_id = command.get_positionals().next().map(|arg| arg.get_id().clone());
    }
    command = command.mut_args(|arg| {
        let names_agent = arg.get_long() == Some("agent") || Some(arg.get_id()) == positional_id.as_ref();
        if names_agent { arg.add(agents.clone()) } else { arg }
    });

    command.mut_subcommands(|below| {
        let name = below.get_name().to_owned();
        with_agents(program, below, &[path, &[name.as_str()]].concat(), agents)
    })
}

/// Returns the registered agents whose names begin with `word`, from the control plane that the user's `line` chooses. After
/// any error, or no answer within `TIMEOUT`, the list is empty and nothing is printed.
fn complete_agents(program: Program, line: &[OsString], word: &OsStr) -> Vec<CompletionCandidate> {
    let Some(targets) = targets_in(program, line) else { return Vec::new() };
    let mut agents = Vec::new();
    // A shell has no place for an error, so a control plane that does not answer gives no candidates.
    let _ = operator::run(async {
        let find = async { registered(&targets.control_plane().await?, "").await };
        agents = tokio::time::timeout(TIMEOUT, find).await.or_fail("no answer")??;
        Ok(())
    });

    // The names come from labels of Secrets, which users can set to any text.
    let names =
        agents.into_iter().map(|agent| agent.name).filter(|name| AgentName::new(name.as_str()).is_ok());
    names.filter(|name| name.starts_with(&*word.to_string_lossy())).map(CompletionCandidate::new).collect()
}

/// Returns the clusters that an unfinished command line chooses. Those are the defaults if its command has no flags for
/// clusters or they cannot be read, and `None` only if the line cannot be parsed at all.
fn targets_in(program: Program, line: &[OsString]) -> Option<Targets> {
    let root = options::prepare(program.command()).ignore_errors(true);
    let mut given = root.clone().try_get_matches_from(normalised(&root, line)).ok()?;
    while let Some((_, below)) = given.remove_subcommand() {
        given = below;
    }
    let has_cluster_flags = given.try_contains_id("principal_context").is_ok();
    if !has_cluster_flags {
        return Some(Targets::default());
    }
    Some(Targets::read(&given).unwrap_or_default())
}
