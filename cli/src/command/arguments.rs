//! Rewrites command lines in the forms that people know from kubectl, so that clap accepts them.

use std::ffi::OsString;

use clap::Command;
use tiphys_core::process::options;

use crate::operator::Targets;

/// Returns the arguments in the form that `root` parses.
///
/// Flags that choose clusters are moved behind the names of the subcommands, because each command declares them itself.
/// `agents`, an alias of `agent`, gets the subcommand `list` if it has none. A subcommand of `agent` that only `machine` has
/// goes there, so `agent start` becomes `machine start`. Except in `run` and `session`, a boolean flag is joined with a `true`
/// or `false` that follows it, so `--flag true` becomes `--flag=true`.
pub(super) fn normalised(root: &Command, arguments: &[OsString]) -> Vec<OsString> {
    let Some((program, words)) = arguments.split_first() else { return Vec::new() };
    let SplitLine { mut names, cluster_flags, rest } = split_line(root, words);

    let has_verb = rest.first().is_some_and(|word| !word.to_string_lossy().starts_with('-'));
    if names == ["agents"] && !has_verb {
        names.push("list".into());
    }
    let arguments = [std::slice::from_ref(program), &names, &cluster_flags, rest].concat();

    // In `run` and `session`, `true` is the name of a command, or an argument that it must get unchanged.
    if names.first().is_some_and(|name| name == "run" || name == "session") {
        return arguments;
    }
    options::join_booleans(root, &arguments)
}

/// The words of a command line after the name of the program, sorted by their role.
struct SplitLine<'a> {
    /// The names of the command and its subcommands.
    names: Vec<OsString>,
    /// The flags that choose clusters, with their values.
    cluster_flags: Vec<OsString>,
    /// Everything from the first word that is neither a name nor such a flag.
    rest: &'a [OsString],
}

/// Takes names of subcommands and flags that choose clusters from the front of `words`, in whichever order they come. It also
/// replaces `agent` by `machine` before a subcommand that only the latter has, and a leading `--context` by `--kubecontext`.
fn split_line<'a>(root: &Command, words: &'a [OsString]) -> SplitLine<'a> {
    let targets = Targets::add_to(Command::new("targets"));
    let mut line = SplitLine { names: Vec::new(), cluster_flags: Vec::new(), rest: words };
    let mut command = root;
    while let Some((word, after_word)) = line.rest.split_first() {
        // Other commands have a subcommand `agent`, too. The word behind that is the name of an agent.
        let is_top_level_agent = line.names.len() == 1 && command.get_name() == "agent";
        if is_top_level_agent
            && command.find_subcommand(word).is_none()
            && let Some(machine) = root.find_subcommand("machine")
            && machine.find_subcommand(word).is_some()
        {
            command = machine;
            line.names[0] = "machine".into();
        }
        if let Some(below) = command.find_subcommand(word) {
            command = below;
            line.names.push(word.clone());
            line.rest = after_word;
            continue;
        }

        let Some(length) = length_of_flag(&targets, &word.to_string_lossy()) else { break };
        let Some((flag, after_flag)) = line.rest.split_at_checked(length) else { break };
        let mut flag = flag.to_vec();
        // Before the command, `--context` chooses a cluster. Behind `kubeconfig` or `config` it would mean something else.
        if line.names.is_empty()
            && let Some(value) = word.to_str().and_then(|word| word.strip_prefix("--context"))
        {
            flag[0] = format!("--kubecontext{value}").into();
        }
        line.cluster_flags.extend(flag);
        line.rest = after_flag;
    }
    line
}

/// Returns the number of words that the flag `word` takes up with its value: one for `--flag=value`, otherwise two.
/// Returns `None` if `command` has no such flag.
fn length_of_flag(command: &Command, word: &str) -> Option<usize> {
    let (name, length) = match word.split_once('=') {
        Some((name, _)) => (name, 1),
        None => (word, 2),
    };
    let is_flag = command.get_arguments().any(|arg| {
        let aliases = arg.get_all_aliases().unwrap_or_default();
        let has_long = |long: &str| arg.get_long() == Some(long) || aliases.contains(&long);
        name.strip_prefix("--").is_some_and(has_long)
            || arg.get_short().is_some_and(|short| name == format!("-{short}"))
    });
    is_flag.then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Program;

    #[test]
    fn cluster_flags_may_precede_subcommands() {
        let root = options::prepare(Program::Tiphys.command());
        for (given, meant) in [
            ("--kubeconfig f agent list", "agent list --kubeconfig f"),
            ("-n agent agent --kubecontext=c list -o json", "agent list -n agent --kubecontext=c -o json"),
            ("--kubeconfig f agent --agent-mode managed", "agent --kubeconfig f --agent-mode managed"),
            ("agents -n argocd -o wide", "agents list -n argocd -o wide"),
            ("agents inspect list", "agents inspect list"),
            ("agents lst", "agents lst"),
            ("agent start --config f", "machine start --config f"),
            ("agents --context c install host", "machine install --context c host"),
            ("--context=c kubeconfig --context new a", "kubeconfig --kubecontext=c --context new a"),
            ("agent help", "agent help"),
            ("-n a run --local true -- --yes true", "run -n a --local true -- --yes true"),
            ("explain --kubeconfig f edge-1 app status", "explain --kubeconfig f edge-1 app status"),
            ("status --kubeconfig", "status --kubeconfig"),
        ] {
            let words =
                |line: &str| format!("tiphys {line}").split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(normalised(&root, &words(given)), words(meant));
        }
    }

    #[test]
    fn agent_named_like_a_verb_of_machine_stays_a_name() {
        let root = options::prepare(Program::Tiphys.command());
        for line in ["tiphys pki issue agent runner", "tiphys config add agent status"] {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            assert_eq!(normalised(&root, &words), words);
        }
    }
}
