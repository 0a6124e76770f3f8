//! Arranges the commands in the help of `tiphys` and `tiphys agent` in groups, because clap prints them as one list.

use clap::Command;
use clap::builder::StyledStr;

/// Help is wrapped to this many columns.
pub(super) const WIDTH: usize = 80;

/// The groups of a help page: the title of each, and the names of its commands.
type Groups = &'static [(&'static str, &'static [&'static str])];

const ROOT: Groups = &[
    ("Get started", &["demo", "pki", "agent", "join"]),
    ("Observe", &["status", "apps", "timeline", "dashboard", "top", "explain", "validate", "principals"]),
    ("Operate", &["fleet", "rollout", "deletions", "ha", "kubeconfig", "blocklist", "jwt", "export"]),
    ("Remote commands", &["run", "runs", "session", "service", "system", "machine"]),
    ("Edge catalog", &["catalog", "topology"]),
    ("Servers", &["principal", "runner"]),
    ("Other", &["config", "completion", "man", "version"]),
];

const AGENT: Groups = &[
    ("Add, upgrade and remove clusters", &["add", "upgrade", "values", "list", "approve", "move", "delete"]),
    ("Move a directly managed cluster", &["handover", "handback", "drop-credentials"]),
    ("Without the Helm chart", &["token", "create", "run"]),
    ("Cluster Secrets", &["inspect", "reconfigure", "print-tls"]),
];

const ROOT_EXAMPLES: &str = "\
Examples:
  tiphys demo                         try Tiphys without Kubernetes
  tiphys agent add edge-1             print the Helm command for a new cluster
  tiphys apps guestbook --problems    find the clusters where it is broken
  source <(tiphys completion bash)    complete commands in this shell

Each cluster has one agent, and commands name a cluster by its agent.
`tiphys COMMAND --help` describes a command.";

/// Returns `root` with grouped help for itself and for its command `agent`.
pub(super) fn grouped(root: Command) -> Command {
    let root = root.mut_subcommand("agent", |agent| {
        let agent = agent.about("Add, list and remove clusters, or run their agent");
        in_groups(agent, AGENT).after_help("`tiphys agent run --help` lists the options of the agent itself.")
    });
    in_groups(root, ROOT).after_help(ROOT_EXAMPLES)
}

/// Replaces the help of `command` by a template that lists its subcommands under the titles of `groups`.
fn in_groups(command: Command, groups: Groups) -> Command {
    let heading = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let width = groups.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or_default();
    let mut template = StyledStr::from("{about}\n\n{usage-heading} {usage}");
    for (title, names) in groups {
        template.push_str(&format!("\n\n{heading}{title}:{heading:#}"));
        for below in names.iter().filter_map(|name| command.find_subcommand(name)) {
            let about = below.get_about().map(ToString::to_string).unwrap_or_default();
            template.push_str(&format!("\n  {literal}{:width$}{literal:#}  {about}", below.get_name()));
        }
    }
    template.push_str("{after-help}");
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Program;

    #[test]
    fn each_command_is_in_one_group() {
        let root = Program::Tiphys.command();
        for (command, groups) in [(&root, ROOT), (root.find_subcommand("agent").unwrap(), AGENT)] {
            let shown = command.get_subcommands().filter(|it| !it.is_hide_set());
            let mut shown: Vec<&str> = shown.map(Command::get_name).collect();
            let mut grouped: Vec<&str> = groups.iter().flat_map(|(_, names)| *names).copied().collect();
            shown.sort_unstable();
            grouped.sort_unstable();
            assert_eq!(shown, grouped);
        }
    }

    #[test]
    fn help_fits_80_columns_without_broken_examples() {
        fn check(command: &mut Command, long: &mut Vec<String>) {
            let examples = command.get_after_help().map(ToString::to_string).unwrap_or_default();
            let help = command.render_long_help().to_string();
            // clap wraps the other lines.
            let examples = examples.lines().filter(|line| line.starts_with(' '));
            let lines = examples.chain(help.lines().filter(|line| !line.starts_with("Usage:")));
            long.extend(lines.filter(|line| line.chars().count() > WIDTH).map(str::to_owned));
            command.get_subcommands_mut().for_each(|below| check(below, long));
        }
        let (mut root, mut long) = (Program::Tiphys.command().term_width(WIDTH), Vec::new());
        root.build();
        check(&mut root, &mut long);
        assert!(long.is_empty(), "{}", long.join("\n"));
    }
}
