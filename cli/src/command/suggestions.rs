//! Suggests commands for a name that does not exist. clap only suggests those with a similar spelling, which can do something
//! else entirely: `move` for `remove`.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// The names that people know from other tools: the command above, the guessed name, and our commands with that meaning.
const SYNONYMS: &[(&str, &str, &[&str])] = &[
    ("tiphys", "app", &["apps"]),
    ("tiphys", "check", &["validate"]),
    ("tiphys", "cluster", &["agent", "status"]),
    ("tiphys", "clusters", &["agent", "status"]),
    ("tiphys", "login", &["kubeconfig", "dashboard"]),
    ("tiphys", "ui", &["dashboard"]),
    ("agent", "remove", &["delete"]),
    ("agent", "rm", &["delete"]),
    ("fleet", "freeze", &["pause"]),
    ("fleet", "start", &["resume"]),
    ("fleet", "stop", &["pause"]),
    ("fleet", "unfreeze", &["resume"]),
    ("fleet", "unpause", &["resume"]),
    ("rollout", "abort", &["reject", "rollback"]),
    ("rollout", "promote", &["approve", "vote"]),
    ("rollout", "retry", &["propose"]),
    ("rollout", "undo", &["rollback"]),
];

/// If `error` is about an unknown command in `arguments`, makes it suggest the commands with that meaning.
pub(super) fn add(root: &Command, arguments: &[OsString], mut error: clap::Error) -> clap::Error {
    if error.kind() != ErrorKind::InvalidSubcommand {
        return error;
    }
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let mut parent = root;
    for argument in arguments.iter().skip(1) {
        let Some(below) = parent.find_subcommand(argument) else { break };
        parent = below;
    }

    let mut names = synonyms(parent, word);
    names.extend(one_level_down(parent, word));
    if !names.is_empty() {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
    }
    error
}

/// Returns the subcommands of `parent` that mean what `word` means in other tools.
fn synonyms(parent: &Command, word: &str) -> Vec<String> {
    let row = SYNONYMS.iter().find(|(above, guess, _)| *above == parent.get_name() && *guess == word);
    let Some((_, _, meant)) = row else { return Vec::new() };
    // The programs with argocd-agent's names have only some of the commands.
    let existing = meant.iter().filter(|name| parent.find_subcommand(name).is_some());
    existing.map(ToString::to_string).collect()
}

/// Returns the whole names of the commands `word` below the subcommands of `parent`, such as `fleet pause` for `pause`.
fn one_level_down(parent: &Command, word: &str) -> Vec<String> {
    let mut names = Vec::new();
    for command in parent.get_subcommands() {
        if let Some(below) = command.find_subcommand(word)
            && !below.is_hide_set()
        {
            names.push(format!("{} {}", command.get_name(), below.get_name()));
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Program;

    #[test]
    fn each_synonym_is_no_command_and_leads_to_commands() {
        let root = Program::Tiphys.command();
        for (above, guess, meant) in SYNONYMS {
            let parent = root.find_subcommand(above).unwrap_or(&root);
            assert!(parent.find_subcommand(guess).is_none(), "{above} {guess}");
            assert_eq!(synonyms(parent, guess), *meant);
        }
    }
}
