//! `completion`: prints a script that asks this program for the candidates, among them the names of agents, rollouts and
//! Applications.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::sync::Arc;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Arg, ArgMatches, Command};
use clap_complete::env::Shells;
use clap_complete::{ArgValueCompleter, CompleteEnv, CompletionCandidate};
use serde::Deserialize;
use tiphys_core::process::options;

use super::{Program, first_argument_is_agent, normalised};
use crate::failure::{Failure, OrFail as _};
use crate::operator::selection::registered;
use crate::operator::{self, ApiClient, Site, Targets, with_query};
use crate::output;

const SHELLS: Shells<'static> = Shells::builtins();
/// The environment variable in which the completion script names its shell when it asks for candidates.
const VARIABLE: &str = "TIPHYS_COMPLETE";
/// Longest time that the shell waits for names from the control plane.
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
    let root = || with_names(program, options::prepare(program.command()), &[], &line);
    let directory = std::env::current_dir().ok();
    CompleteEnv::with_factory(root)
        .var(VARIABLE)
        .try_complete(arguments, directory.as_deref())
        .map_err(Failure::Usage)
}

/// Attaches a completer to each argument that names something at the control plane, in `command` and its subcommands. `path` has
/// the words that lead to `command`, without the name of the program, and `line` those that the user has typed.
fn with_names(program: Program, mut command: Command, path: &[&str], line: &Arc<[OsString]>) -> Command {
    // The options of the agent itself would bury the subcommands of `tiphys agent`. `agent run` offers them.
    if program == Program::Tiphys && path == ["agent"] {
        command = command.mut_args(|arg| arg.hide(true));
    }

    let first_id = command.get_positionals().next().map(|arg| arg.get_id().clone());
    command = command.mut_args(|arg| {
        let is_first = Some(arg.get_id()) == first_id.as_ref();
        let Some(names) = Names::of_argument(path, &arg, is_first, line) else { return arg };
        let line = Arc::clone(line);
        arg.add(ArgValueCompleter::new(move |word: &OsStr| complete(program, names, &line, word)))
    });

    command.mut_subcommands(|below| {
        let name = below.get_name().to_owned();
        with_names(program, below, &[path, &[name.as_str()]].concat(), line)
    })
}

/// The names at the control plane from which the value of an argument is chosen.
#[derive(Clone, Copy)]
enum Names {
    Agents,
    Rollouts,
    /// The names of Applications, without their namespaces.
    Applications,
    /// Applications as `NAMESPACE/NAME`.
    QualifiedApplications,
}

/// The part of a rollout or an Application in a principal's answer that is offered.
#[derive(Deserialize)]
struct Named {
    name: String,
    /// A rollout has none.
    #[serde(default)]
    namespace: String,
}

#[derive(Deserialize)]
struct ApplicationList {
    items: Vec<Named>,
}

impl Names {
    /// Returns the names that `arg` takes in the command whose words are `path`, or `None` if it takes other values. `is_first` says
    /// that it is the command's first positional argument.
    fn of_argument(path: &[&str], arg: &Arg, is_first: bool, line: &[OsString]) -> Option<Self> {
        if arg.get_long() == Some("agent") || (is_first && first_argument_is_agent(path)) {
            return Some(Self::Agents);
        }
        match path {
            ["rollout", _] if is_first => Some(Self::Rollouts),
            ["rollout", _] if arg.get_long() == Some("application") => Some(Self::Applications),
            ["apps"] if is_first => Some(Self::Applications),
            ["fleet", "pass"] if is_first => Some(Self::QualifiedApplications),
            ["explain"] if arg.get_id() == "resource" => {
                let is_application = line.iter().any(|word| word == "application" || word == "app");
                is_application.then_some(Self::QualifiedApplications)
            }
            _ => None,
        }
    }

    /// Reads the names from a control plane. The list has at least those that begin with `word`.
    async fn read(self, site: &Site, word: &str) -> Result<Vec<String>, Failure> {
        Ok(match self {
            Self::Agents => registered(site, "").await?.into_iter().map(|agent| agent.name).collect(),
            Self::Rollouts => {
                let rollouts: Vec<Named> = ApiClient::of_principals(site).await?.get("/api/rollouts").await?;
                rollouts.into_iter().map(|rollout| rollout.name).collect()
            }
            Self::Applications => applications(site, word).await?.into_iter().map(|it| it.name).collect(),
            Self::QualifiedApplications => {
                let found = applications(site, word).await?;
                found.iter().map(|it| format!("{}/{}", it.namespace, it.name)).collect()
            }
        })
    }
}

/// Asks a principal for the Applications in whose names or namespaces the parts of `word` occur.
async fn applications(site: &Site, word: &str) -> Result<Vec<Named>, Failure> {
    let search = word.replace('/', " ");
    // A limit of 0 means all Applications.
    let path = with_query("/api/applications", [("search", search.as_str()), ("limit", "0")]);
    let list: ApplicationList = ApiClient::of_principals(site).await?.get(&path).await?;
    Ok(list.items)
}

/// Returns the `names` that begin with `word`, from the control plane that the user's `line` chooses. After any error, or no answer
/// within `TIMEOUT`, the list is empty and nothing is printed.
fn complete(program: Program, names: Names, line: &[OsString], word: &OsStr) -> Vec<CompletionCandidate> {
    let Some(targets) = targets_in(program, line) else { return Vec::new() };
    let word = word.to_string_lossy();
    let mut found = Vec::new();
    // A shell has no place for an error, so a control plane that does not answer gives no candidates.
    let _ = operator::run(async {
        let find = async { names.read(&targets.control_plane().await?, &word).await };
        found = tokio::time::timeout(TIMEOUT, find).await.or_fail("no answer")??;
        Ok(())
    });
    candidates(found, &word).into_iter().map(CompletionCandidate::new).collect()
}

/// Returns the `names` that begin with `word`, each once. Those with characters that a shell could interpret are left out, because
/// the names come from other users.
fn candidates(names: Vec<String>, word: &str) -> BTreeSet<String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '/');
    let is_offered = |name: &String| !name.is_empty() && name.starts_with(word) && name.chars().all(is_plain);
    names.into_iter().filter(is_offered).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_are_plain_and_offered_once() {
        let names = ["web", "shop", "web", "web-2", "web $(id)", ""].map(str::to_owned).to_vec();
        assert_eq!(Vec::from_iter(candidates(names, "w")), ["web", "web-2"]);
    }
}
