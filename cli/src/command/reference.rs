//! Tests that keep the generated pages of the book up to date: commands, options, chart values, parameters, roles,
//! checks, metrics and routes.

mod api;
mod book;
mod chart_values;
mod checks;
mod commands;
mod manifests;
mod metrics;
mod roles;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::{Path, PathBuf};

use clap::{Arg, Command};
use tiphys_core::process::options;

use super::Program;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/src/options.md");

/// Environment variable that makes the tests write the pages instead of comparing them.
const WRITE: &str = "TIPHYS_WRITE_DOCS";

/// The commands whose flags options.md lists.
const DAEMONS: [&str; 3] = ["principal", "agent run", "catalog serve"];

fn page() -> String {
    let root = options::prepare(Program::Tiphys.command());
    let mut text = String::from(
        "# Options\n\nGenerated from the binary (`make generate`). \
         [Configuration](install.md#configuration) describes\nhow flags, environment variables and the configuration file are combined.\n",
    );
    for path in DAEMONS {
        let command = path.split(' ').fold(&root, |command, name| command.find_subcommand(name).unwrap());
        _ = write!(text, "\n## tiphys {path}\n");
        for heading in headings(command) {
            _ = write!(
                text,
                "\n### {heading}\n\n| flag | environment variable | default | meaning |\n|---|---|---|---|\n"
            );
            for arg in command.get_arguments().filter(|arg| arg.get_help_heading() == Some(heading)) {
                text.push_str(&row(arg));
            }
        }
    }
    text
}

fn headings(command: &Command) -> Vec<&str> {
    let mut headings = Vec::new();
    for heading in command.get_arguments().filter_map(Arg::get_help_heading) {
        if !headings.contains(&heading) {
            headings.push(heading);
        }
    }
    headings
}

fn row(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("`-{short}`, ")).unwrap_or_default();
    let variable = arg.get_env().map(|name| format!("`{}`", name.to_string_lossy())).unwrap_or_default();
    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let default = if defaults.is_empty() { String::new() } else { format!("`{}`", defaults.join(",")) };
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let values: Vec<_> =
        arg.get_possible_values().iter().map(|value| format!("`{}`", value.get_name())).collect();
    let values = if values.is_empty() || arg.is_hide_possible_values_set() {
        String::new()
    } else {
        format!(" ({})", values.join(", "))
    };
    let long = arg.get_long().unwrap_or_default();
    format!("| {short}`--{long}` | {variable} | {default} | {}{values} |\n", help.replace('|', "\\|"))
}

/// Plain text with code spans as one line of Markdown that can stand in a table.
fn markdown(text: &str) -> String {
    // clap removes the full stop from a first paragraph.
    let text = text.replace(".\n\n", "\n\n").replace("\n\n", ". ");
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ").replace('|', "\\|");
    let parts = line.split('`').enumerate().map(|(index, part)| {
        if index % 2 == 0 { part.replace('<', "&lt;").replace('*', "\\*") } else { part.to_owned() }
    });
    parts.collect::<Vec<_>>().join("`")
}

/// Compares generated text with the file, or writes the file if [`WRITE`] is set. A relative path begins at the repository.
fn keep(path: &str, page: &str) {
    let file = root().join(path);
    if std::env::var_os(WRITE).is_some() {
        std::fs::write(file, page).unwrap();
        return;
    }
    let written = std::fs::read_to_string(file).unwrap_or_default();
    assert!(written == page, "{path} is out of date: run `make generate`");
}

#[test]
fn book_lists_all_options() {
    keep(PAGE, &page());
}

#[test]
fn commands_have_distinct_descriptions() {
    fn check(command: &Command, path: &str) {
        let mut said = BTreeMap::new();
        for below in command.get_subcommands() {
            let path = format!("{path} {}", below.get_name());
            let about = below.get_about().map(ToString::to_string).unwrap_or_default();
            assert!(!about.is_empty(), "{path} says nothing");
            if let Some(other) = said.insert(about, path.clone()) {
                panic!("{path} says the same as {other}");
            }
            check(below, &path);
        }
    }
    for program in [Program::Tiphys, Program::ArgocdAgent, Program::ArgocdAgentctl] {
        let root = program.command();
        let about = root.get_about().map(ToString::to_string);
        assert_eq!(about.as_deref(), Some("One Argo CD control plane for clusters that it cannot reach"));
        check(&root, program.name());
    }
}

#[test]
fn flags_and_variables_are_unique() {
    let root = options::prepare(Program::Tiphys.command());
    for name in ["principal", "agent"] {
        let command = root.find_subcommand(name).unwrap();
        let mut variables: Vec<_> = command.get_arguments().filter_map(|arg| arg.get_env()).collect();
        let before = variables.len();
        variables.sort();
        variables.dedup();
        assert_eq!(variables.len(), before, "two options of {name} share a variable");
        command.clone().debug_assert();
    }
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

/// Pages of the book, and the README.
fn pages() -> Vec<PathBuf> {
    let pages = std::fs::read_dir(root().join("docs/src")).unwrap().map(|entry| entry.unwrap().path());
    let pages = pages.filter(|path| path.extension().is_some_and(|end| end == "md"));
    pages.chain([root().join("README.md")]).collect()
}

/// Whether `page` has a heading with this anchor, as mdBook and GitHub make them.
fn has_anchor(page: &str, anchor: &str) -> bool {
    let outside_blocks = page.split("```").step_by(2);
    let mut headings = outside_blocks.flat_map(str::lines).filter(|line| line.starts_with('#'));
    headings.any(|heading| {
        let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.replace(|c: char| !c.is_alphanumeric() && !matches!(c, '-' | '_'), "") == anchor
    })
}

#[test]
fn links_in_book_lead_to_pages_and_headings() {
    let summary = std::fs::read_to_string(root().join("docs/src/SUMMARY.md")).unwrap();
    for page in pages() {
        let name = page.file_name().unwrap().to_str().unwrap();
        assert!(
            matches!(name, "SUMMARY.md" | "README.md") || summary.contains(&format!("({name})")),
            "no chapter leads to {name}"
        );
        let text = std::fs::read_to_string(&page).unwrap();
        for link in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            if link.contains("://") || link.contains(' ') {
                continue;
            }
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            assert!(target.exists(), "{} links to {link}, which is not there", page.display());
            if !anchor.is_empty() {
                let text = std::fs::read_to_string(target).unwrap();
                assert!(has_anchor(&text, anchor), "{} links to {link}, which is no heading", page.display());
            }
        }
    }
}

#[test]
fn upstream_flags_keep_variable_and_default() {
    let root = options::prepare(Program::ArgocdAgent.command());
    for line in include_str!("upstream-flags.txt").lines().filter(|line| !line.starts_with('#')) {
        let fields: Vec<&str> = line.split(' ').collect();
        let [side, flag, variable, default] = fields[..] else { panic!("{line:?} has not four fields") };
        let command = root.find_subcommand(side).unwrap();
        let arg = command.get_arguments().find(|arg| arg.get_long() == Some(flag));
        let arg = arg.unwrap_or_else(|| panic!("{side} does not take --{flag}"));
        let ours = arg.get_env().map_or_else(|| "-".to_owned(), |name| name.to_string_lossy().into_owned());
        assert_eq!(ours, variable, "variable of {side} --{flag}");
        let ours: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        assert_eq!(
            if ours.is_empty() { "-".into() } else { ours.join(",") },
            default,
            "default of {side} --{flag}"
        );
    }
}
