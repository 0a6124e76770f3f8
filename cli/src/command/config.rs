//! `config`: manages the local configuration, a list of principals and agents with their contexts.

mod create;
mod show;

use std::path::Path;

use clap::{ArgAction, Args, Subcommand};
use serde::Serialize;

use crate::failure::Failure;
use crate::operator::Targets;
use crate::operator::installation::Part;
use crate::operator::local::{Component, LocalConfig, default_path};
use crate::output::{self, Format};

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  tiphys config add principal hub --context kind-hub --namespace argocd \\
    --set-default
  tiphys config add agent edge-1 --context cluster-1 --namespace argocd
  tiphys config list
  # show the options of a principal in a pod
  tiphys config show principal
  # use the entry of an agent
  tiphys pki issue agent edge-1 --agent edge-1")]
pub(super) enum Verb {
    /// Create the file by asking about each context of a kubeconfig
    Create(create::Create),
    /// Add an entry
    #[command(subcommand)]
    Add(Add),
    /// Change an entry
    #[command(subcommand)]
    Edit(Edit),
    /// Delete an entry
    #[command(subcommand)]
    Delete(Delete),
    /// List the entries
    List {
        /// List only principals or only agents
        #[arg(value_name = "KIND")]
        kind: Option<Part>,
        /// Output format
        #[arg(long, short, value_name = "FORMAT", default_value = "table")]
        output: Format,
    },
    /// Show the options of a running principal or agent, and where each is set
    Show(show::Show),
}

#[derive(Debug, Subcommand)]
pub(super) enum Add {
    /// Add a principal
    Principal {
        #[command(flatten)]
        entry: NewEntry,
        /// Make this principal the default
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        set_default: bool,
    },
    /// Add an agent
    Agent(NewEntry),
}

#[derive(Debug, Subcommand)]
pub(super) enum Edit {
    /// Change a principal
    Principal {
        #[command(flatten)]
        entry: EntryChange,
        /// Make this principal the default
        #[arg(long, action = ArgAction::Set, default_value = "false")]
        set_default: bool,
    },
    /// Change an agent
    Agent(EntryChange),
}

#[derive(Debug, Subcommand)]
pub(super) enum Delete {
    /// Delete a principal
    Principal(Named),
    /// Delete an agent
    Agent(Named),
}

#[derive(Debug, Args)]
pub(super) struct NewEntry {
    #[command(flatten)]
    name: EntryName,
    /// Context in the kubeconfig
    #[arg(long, value_name = "NAME")]
    context: String,
    /// Namespace of the principal or agent
    #[arg(long, value_name = "NAME")]
    namespace: String,
    #[command(flatten)]
    dry_run: FileDryRun,
}

#[derive(Debug, Args)]
pub(super) struct EntryChange {
    #[command(flatten)]
    name: EntryName,
    /// New context in the kubeconfig
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// New namespace
    #[arg(long, value_name = "NAME")]
    namespace: Option<String>,
    #[command(flatten)]
    dry_run: FileDryRun,
}

#[derive(Debug, Args)]
pub(super) struct Named {
    #[command(flatten)]
    name: EntryName,
    #[command(flatten)]
    dry_run: FileDryRun,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct EntryName {
    /// Name of the entry
    #[arg(value_name = "NAME")]
    entry: Option<String>,
    /// Same as NAME
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

impl EntryName {
    /// Returns the name, whether it was given as an argument or with `--name`.
    fn get(&self) -> String {
        self.entry.as_ref().or(self.name.as_ref()).cloned().unwrap_or_default()
    }
}

#[derive(Debug, Args)]
struct FileDryRun {
    /// Check the change, but do not write the file
    #[arg(long, action = ArgAction::Set, default_value = "false")]
    dry_run: bool,
}

/// A row of `config list`.
#[derive(Debug, Serialize)]
struct Row<'a> {
    /// `principal` or `agent`.
    component: &'static str,
    name: &'a str,
    context: &'a str,
    namespace: &'a str,
    /// True for the principal that commands use if none is chosen.
    default: bool,
}

pub(super) async fn run(verb: Verb, targets: &Targets) -> Result<(), Failure> {
    match verb {
        Verb::Show(options) => options.run(targets).await,
        Verb::Create(options) => options.run(targets.local_path()?).await,
        verb => run_local(verb, &targets.local_path()?),
    }
}

/// Runs the commands that read or change entries of the local configuration at `path`. A dry run checks the changed
/// configuration, and does not write it.
fn run_local(verb: Verb, path: &Path) -> Result<(), Failure> {
    // `add` may create the file. The other commands need it to exist if --config names it.
    let must_exist = !matches!(verb, Verb::Add(_)) && default_path().ok().as_deref() != Some(path);
    let mut config = if must_exist { LocalConfig::read_existing(path)? } else { LocalConfig::read(path)? };

    let FileDryRun { dry_run } = match verb {
        Verb::List { kind, output } => return list(&config, kind, output),
        Verb::Add(Add::Principal { entry, set_default }) => {
            if set_default {
                config.default_principal = entry.name.get();
            }
            add(&mut config, Part::Principal, entry)?
        }
        Verb::Add(Add::Agent(entry)) => add(&mut config, Part::Agent, entry)?,
        Verb::Edit(Edit::Principal { entry, set_default }) => {
            if set_default {
                config.default_principal = entry.name.get();
            }
            edit(&mut config, Part::Principal, entry)?
        }
        Verb::Edit(Edit::Agent(entry)) => edit(&mut config, Part::Agent, entry)?,
        Verb::Delete(Delete::Principal(entry)) => delete(&mut config, Part::Principal, entry)?,
        Verb::Delete(Delete::Agent(entry)) => delete(&mut config, Part::Agent, entry)?,
        // `run` handles these two itself.
        Verb::Create(_) | Verb::Show(_) => return Ok(()),
    };

    if dry_run {
        config.check_to_write()?;
        return output::finish(&format!("would write {}", path.display()));
    }
    config.write(path)?;
    output::finish(&format!("wrote {}", path.display()))
}

/// Adds an entry to `config` in memory, and returns the command's `--dry-run`. Fails if an entry of that kind has the name.
fn add(config: &mut LocalConfig, part: Part, new: NewEntry) -> Result<FileDryRun, Failure> {
    let kind = part.name();
    let name = new.name.get();
    let component = Component { kube_context: new.context, namespace: new.namespace };
    if config.entries_mut(part).insert(name.clone(), component).is_some() {
        return Err(Failure::usage(format!("{kind} {name} exists already"))
            .remedy(format!("change it with `config edit {kind}`, or choose another name")));
    }
    Ok(new.dry_run)
}

/// Changes the given fields of an entry of `config` in memory, and returns the command's `--dry-run`. Fails if it does not
/// exist.
fn edit(config: &mut LocalConfig, part: Part, change: EntryChange) -> Result<FileDryRun, Failure> {
    let name = change.name.get();
    let old = config.entry(part, &name)?;
    let component = Component {
        kube_context: change.context.unwrap_or(old.kube_context),
        namespace: change.namespace.unwrap_or(old.namespace),
    };
    config.entries_mut(part).insert(name, component);
    Ok(change.dry_run)
}

/// Removes an entry from `config` in memory, and returns the command's `--dry-run`. The default principal is refused.
fn delete(config: &mut LocalConfig, part: Part, named: Named) -> Result<FileDryRun, Failure> {
    let name = named.name.get();
    config.entry(part, &name)?;
    if part == Part::Principal && config.default_principal == name {
        return Err(Failure::usage(format!("{name} is the default principal"))
            .remedy("make another the default first: config edit principal NAME --set-default"));
    }
    config.entries_mut(part).remove(&name);
    Ok(named.dry_run)
}

fn list(config: &LocalConfig, kind: Option<Part>, format: Format) -> Result<(), Failure> {
    let entries = config.entries().filter(|(part, ..)| kind.is_none_or(|kind| kind == *part));
    let rows = entries.map(|(part, name, entry)| Row {
        component: part.name(),
        name,
        context: &entry.kube_context,
        namespace: &entry.namespace,
        default: part == Part::Principal && *name == config.default_principal,
    });
    let rows: Vec<Row<'_>> = rows.collect();
    format.print_rows(&rows, ["COMPONENT", "NAME", "CONTEXT", "NAMESPACE", "DEFAULT"], |row| {
        [row.component, row.name, row.context, row.namespace, if row.default { "X" } else { "" }]
    })
}
