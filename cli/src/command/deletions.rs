//! `deletions`: lists and confirms deletions on clusters that are held until a person confirms them.

mod cancel;

use std::collections::{BTreeMap, BTreeSet};

use clap::builder::{PossibleValuesParser, TypedValueParser as _};
use clap::{Args, Subcommand};
use serde::Serialize;
use serde_json::Value;
use tiphys_admin::held_deletion::{self, CONFIG_MAP, Confirmed, HeldDeletion, Listing, Reason};
use tiphys_admin::held_deletions::{self, Error};
use tiphys_kube::client::is_forbidden;
use tiphys_model::resource::Counted;
use tiphys_model::{AgentName, Kind};

use crate::failure::{Failure, OrFail as _, Remedy as _};
use crate::operator::selection::{Labels, Selected, no_such_agent};
use crate::operator::standby::{check_role, warn_of_standby};
use crate::operator::{ApiClient, Consent, DryRun, Site, Targets, refusal};
use crate::output::{self, Format, Table};

/// The effect of confirming the deletion of fleet-wide keys: entries that the control plane sends to the key-value stores of
/// the edge catalogs.
const KEYS_REMOVED: &str =
    "clients of the cluster's catalog lose the keys that the control plane does not send";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # list held deletions with cause and remedy
  tiphys deletions
  tiphys deletions list --agent edge-1 -o json
  # delete copies held for this reason
  tiphys deletions confirm --reason too-many
  tiphys deletions confirm argocd/guestbook
  # restore Applications that were deleted by mistake
  tiphys deletions cancel --agent edge-1")]
pub(super) struct Options {
    /// Output format
    #[arg(long, short, global = true, value_name = "FORMAT", default_value = "table")]
    output: Format,
    #[command(flatten)]
    labels: Labels,
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Verb {
    /// List the copies that are kept, with reasons
    List(Selection),
    /// Confirm held deletions, so that the copies are deleted
    Confirm(Confirm),
    /// Cancel held deletions: create the Applications again, and leave their workloads alone
    Cancel(Confirm),
}

#[derive(Debug, Default, Args)]
pub(super) struct Selection {
    #[arg(skip)]
    agents: Selected,
    /// Select only copies that are kept for this reason
    #[arg(long, value_name = "REASON", value_parser = reasons())]
    reason: Option<Reason>,
}

#[derive(Debug, Args)]
pub(super) struct Confirm {
    #[command(flatten)]
    selection: Selection,
    /// Names as shown by `tiphys deletions`; without any, all selected deletions are meant
    #[arg(value_name = "NAMESPACE/NAME")]
    names: Vec<String>,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    dry_run: DryRun,
}

fn reasons() -> impl clap::builder::TypedValueParser<Value = Reason> {
    PossibleValuesParser::new(Reason::ALL.map(Reason::as_str)).try_map(|text| {
        Reason::ALL.into_iter().find(|reason| reason.as_str() == text).ok_or("unknown reason")
    })
}

/// The output of `deletions list` and `deletions confirm`.
#[derive(Debug, Serialize)]
struct Report<'a> {
    /// The number of all held deletions, whether selected or not. The principal lists only the first 2000 of them.
    total: usize,
    deletions: Vec<&'a HeldDeletion>,
    reasons: Vec<Explanation>,
}

/// The cause of a group of held deletions, and the effect of confirming them, printed once for the whole group. One reason has
/// several groups if its copies are on different sides, or if some of them are fleet-wide keys.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Explanation {
    reason: Reason,
    count: usize,
    cause: String,
    /// The effect that confirming these deletions has on the workloads.
    workloads: &'static str,
}

/// Lists, confirms or cancels the held deletions of the selected agents. `confirm --agent NAME` for an agent that is refused
/// and has no held deletions admits that agent instead, like `agent approve`.
pub(super) async fn run(options: Options, targets: &Targets) -> Result<(), Failure> {
    let selection = options.labels.and_names(targets)?;
    let site = targets.control_plane().await?;
    match options.verb {
        Some(Verb::Confirm(_) | Verb::Cancel(_)) => check_role(&site).await?,
        Some(Verb::List(_)) | None => warn_of_standby(&site).await,
    }
    let listing = required_listing(&site).await?;

    // `confirm --agent NAME` admits a refused agent that has no held deletions. Users expect that, because the same
    // command admits an agent that was renamed, by deleting its copies.
    if let Some(Verb::Confirm(verb)) = &options.verb
        && let Some(agent) = selection.only_name()
        && verb.names.is_empty()
        && verb.selection.reason.is_none()
        && !has_held_deletions(&listing, agent)
    {
        let found = match refusal::find(&site, agent).await {
            Err(error) if is_forbidden(&error) => None,
            found => found.or_fail(format!("cannot check whether agent {agent} is refused"))?,
        };
        if let Some(found) = found {
            return refusal::approve(&site, agent, found, verb.consent, verb.dry_run.dry_run).await;
        }
    }

    // An unknown name is no mistake if it has held deletions: the agent was refused or removed.
    if let Some(name) = selection.unknown_name(&site).await
        && !has_held_deletions(&listing, name)
    {
        return Err(no_such_agent(name.as_str()));
    }

    let agents = selection.find(&site).await?;
    match options.verb {
        None => list(&listing, &Selection { agents, reason: None }, options.output),
        Some(Verb::List(selection)) => list(&listing, &Selection { agents, ..selection }, options.output),
        Some(Verb::Confirm(mut verb)) => {
            verb.selection.agents = agents;
            confirm(&site, &listing, &verb, options.output).await
        }
        Some(Verb::Cancel(mut verb)) => {
            verb.selection.agents = agents;
            let selected = select(&listing, &verb)?;
            if selected.is_empty() {
                return finish_without_any(&listing);
            }
            cancel::cancel(&site, &selected, &verb.consent, verb.dry_run.dry_run).await
        }
    }
}

/// Ends a command that has selected no deletion. Others may be held all the same.
fn finish_without_any(listing: &Listing) -> Result<(), Failure> {
    if listing.held.is_empty() {
        return output::finish("no deletions are held");
    }
    output::finish("no held deletion matches; `tiphys deletions` lists the others")
}

fn has_held_deletions(listing: &Listing, agent: &AgentName) -> bool {
    listing.held.iter().any(|held| held.agent == *agent)
}

/// Returns the list of held deletions from its ConfigMap, or from a principal if the user may not read that. Returns `None` if
/// no principal has written one.
async fn read(site: &Site) -> Result<Option<Listing>, Failure> {
    let failed = format!("cannot read ConfigMap {}/{CONFIG_MAP}", site.namespace);
    let read = match held_deletions::read(&site.api()).await {
        Ok((map, listing)) => Ok(map.map(|_| listing)),
        Err(Error::Kube(error)) => Err(error),
        Err(error) => return Err(error).or_fail(&failed).remedy("use the tiphys of the principal's version"),
    };
    site.or_ask(read, &failed, "/api/deletions").await
}

/// Returns the principal's list of held deletions. A missing list is an error, because held deletions are then unknown.
async fn required_listing(site: &Site) -> Result<Listing, Failure> {
    let at = format!("{}/{CONFIG_MAP}", site.namespace);
    let what = format!("held deletions are unknown: no principal keeps ConfigMap {at}");
    read(site).await?.or_fail(what).remedy(
        "if a principal runs there, allow it to create ConfigMaps, and to get, list, watch and update this one: \
         `tiphys validate principal` names the missing permissions",
    )
}

impl Selection {
    fn includes(&self, held: &HeldDeletion) -> bool {
        self.agents.has(held.agent.as_str()) && self.reason.is_none_or(|reason| reason == held.reason)
    }
}

fn list(listing: &Listing, selection: &Selection, format: Format) -> Result<(), Failure> {
    let selected: Vec<&HeldDeletion> = listing.held.iter().filter(|held| selection.includes(held)).collect();
    if selected.is_empty() && format.is_table() {
        return finish_without_any(listing);
    }
    print(listing, selected, format)
}

/// Prints the selected deletions, followed by the cause and the consequence of each reason among them.
fn print(listing: &Listing, selected: Vec<&HeldDeletion>, format: Format) -> Result<(), Failure> {
    let reasons = explain(&selected);
    let report = Report { total: listing.total, deletions: selected, reasons };
    format.print(&report, || {
        Table::of(["AGENT", "KIND", "NAME", "REASON", "SINCE"], &report.deletions, |held| {
            [
                held.agent.to_string(),
                held.kind.to_string(),
                format!("{}/{}", held.namespace, held.name),
                held.reason.to_string(),
                held.since.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
            ]
        })
    })?;
    if format.is_table() {
        for Explanation { reason, count, cause, workloads } in &report.reasons {
            output::line(&format!("\n{reason} ({count}): {cause}\n  if confirmed: {workloads}"))?;
        }
        if listing.total > listing.held.len() {
            output::say(&format!("{} more are not listed", listing.total - listing.held.len()));
        }
    }
    Ok(())
}

/// Groups the deletions by their reason, by the side that has the copy and by the effect of confirming them, and returns an
/// explanation for each group.
fn explain(selected: &[&HeldDeletion]) -> Vec<Explanation> {
    let mut counts: BTreeMap<(Reason, bool, &str), usize> = BTreeMap::new();
    for held in selected {
        let effect = match held.kind.info().counted {
            Counted::Objects => workloads(held.reason, held.at_control_plane),
            Counted::Keys => KEYS_REMOVED,
        };
        *counts.entry((held.reason, held.at_control_plane, effect)).or_default() += 1;
    }
    let explanation = |((reason, _, workloads), count)| Explanation {
        reason,
        count,
        cause: Reason::message(reason),
        workloads,
    };
    counts.into_iter().map(explanation).collect()
}

/// Describes how confirming a deletion that is held for `reason` affects the workloads. `at_control_plane` is true if the copy
/// is at the control plane, and false if it is on the agent's cluster.
fn workloads(reason: Reason, at_control_plane: bool) -> &'static str {
    if at_control_plane {
        return "only the copy at the control plane is deleted, nothing on the cluster";
    }
    match reason {
        Reason::TooMany | Reason::Unrecorded | Reason::DefinitionDeleted => {
            "workloads of Applications with Argo CD's finalizer are deleted, others stay"
        }
        Reason::UnknownOriginal
        | Reason::NotServed
        | Reason::Ignored
        | Reason::NotSelected
        | Reason::OtherAgent
        | Reason::OtherMode
        | Reason::NoProject => "the copy is deleted, its workload stays",
        Reason::InUse => {
            "the copy is deleted; Applications that refer to it can then be neither synced nor deleted on the cluster"
        }
        Reason::LastKeys | Reason::Empty => KEYS_REMOVED,
        Reason::OldAgent => "the workload is deleted with the copy, if the copy has Argo CD's finalizer",
    }
}

/// Returns the held deletions that the command line selects by agent, reason and name.
///
/// # Errors
/// A given name is not in the list.
fn select<'a>(listing: &'a Listing, options: &Confirm) -> Result<Vec<&'a HeldDeletion>, Failure> {
    let selected: Vec<&HeldDeletion> =
        listing.held.iter().filter(|held| options.selection.includes(held)).collect();
    let is_named = |held: &HeldDeletion, name: &str| {
        name.split_once('/') == Some((held.namespace.as_str(), held.name.as_str()))
    };
    if let Some(name) = options.names.iter().find(|name| !selected.iter().any(|held| is_named(held, name))) {
        return Err(Failure::new(format!("no held deletion is named {name:?}"))
            .remedy("write NAMESPACE/NAME as listed by `tiphys deletions`"));
    }
    let named = selected
        .into_iter()
        .filter(|held| options.names.is_empty() || options.names.iter().any(|name| is_named(held, name)));
    Ok(named.collect())
}

/// Prints the selected deletions, asks the user, and confirms exactly those that were printed. This only stores the
/// confirmation, and does not wait for the copies to be deleted. A dry run neither asks nor stores.
async fn confirm(site: &Site, listing: &Listing, options: &Confirm, format: Format) -> Result<(), Failure> {
    let selected = select(listing, options)?;
    if selected.is_empty() {
        return finish_without_any(listing);
    }
    let shown = held_deletion::shown(selected.iter().copied());
    let question = question(&selected);
    let count = selected.len();
    print(listing, selected, format)?;
    let dry_run = options.dry_run.dry_run;
    if !dry_run {
        options.consent.obtain(&question).await?;
    }
    write_confirmation(site, &shown, dry_run).await?;
    let verb = if dry_run { "would confirm" } else { "confirmed" };
    output::finish(&format!("{verb} {}", output::counted(count, "deletion")))
}

/// Returns the sentence to which the user must consent: how many copies are deleted where, and whether workloads may be.
fn question(selected: &[&HeldDeletion]) -> String {
    let agents: BTreeSet<&AgentName> = selected.iter().map(|held| &held.agent).collect();
    let mut kinds: BTreeMap<Kind, usize> = BTreeMap::new();
    for held in selected {
        *kinds.entry(held.kind).or_default() += 1;
    }
    let kinds: Vec<String> = kinds.into_iter().map(|(kind, count)| format!("{count} {kind}")).collect();
    let clusters = if selected.iter().all(|held| held.at_control_plane) {
        "the control plane".to_owned()
    } else if agents.len() == 1 {
        "the cluster of 1 agent".to_owned()
    } else {
        format!("the clusters of {} agents", agents.len())
    };
    let workloads = match selected.iter().filter(|held| may_delete_workload(held)).count() {
        0 => "all workloads stay".to_owned(),
        some => format!("{some} of them possibly with their workloads, as listed above"),
    };
    format!("this deletes {} on {clusters}, {workloads}", kinds.join(", "))
}

fn may_delete_workload(held: &HeldDeletion) -> bool {
    !held.at_control_plane && (held.reason.is_decision() || held.reason == Reason::OldAgent)
}

/// Writes the confirmation into the ConfigMap of held deletions, or asks a principal to if RBAC forbids the user to write it.
/// Fails if the held deletions have changed since they were `shown`. With `dry_run`, nothing is stored.
async fn write_confirmation(site: &Site, shown: &Confirmed, dry_run: bool) -> Result<(), Failure> {
    let user = site.user().await;
    match held_deletions::confirm(&site.api(), shown, &user, dry_run).await {
        Err(Error::Kube(error)) if is_forbidden(&error) => {
            let path = format!("/api/deletions/confirm?dry_run={dry_run}");
            ApiClient::of_principals(site).await?.post_once::<Value>(&path, Some(shown)).await?;
            Ok(())
        }
        Err(error @ Error::Changed) => {
            Err(Failure::new(error.to_string()).remedy("run the command again, and look at the new list"))
        }
        written => written.or_fail(format!("cannot write ConfigMap {}/{CONFIG_MAP}", site.namespace)),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Command, FromArgMatches as _};
    use tiphys_model::SourceUid;

    use super::*;

    fn command() -> Command {
        Options::augment_args(Command::new("deletions"))
    }

    fn held(agent: &str, name: &str, reason: Reason) -> HeldDeletion {
        HeldDeletion {
            agent: AgentName::new(agent).unwrap(),
            kind: Kind::Application,
            namespace: agent.to_owned(),
            name: name.to_owned(),
            uid: SourceUid(format!("uid-{name}")),
            reason,
            since: jiff::Timestamp::UNIX_EPOCH,
            at_control_plane: false,
            decision: None,
        }
    }

    fn listing() -> Listing {
        let held = vec![
            held("edge-1", "a", Reason::TooMany),
            held("edge-1", "b", Reason::NotServed),
            held("edge-2", "c", Reason::TooMany),
        ];
        Listing { total: held.len(), held }
    }

    fn selected(agents: &[&str], line: &str) -> Result<Vec<String>, String> {
        let arguments = std::iter::once("deletions").chain(line.split_whitespace());
        let given = command().try_get_matches_from(arguments).map_err(|error| error.to_string())?;
        let options = Options::from_arg_matches(&given).unwrap();
        let Some(Verb::Confirm(mut options)) = options.verb else { panic!("{line}") };
        options.selection.agents = Selected::by_name(agents.iter().copied());
        let listing = listing();
        let selected = select(&listing, &options).map_err(|failure| failure.what())?;
        Ok(selected.iter().map(|held| held.name.clone()).collect())
    }

    #[test]
    fn confirm_selects_deletions_by_all_conditions() {
        assert_eq!(selected(&[], "confirm").unwrap(), ["a", "b", "c"]);
        assert_eq!(selected(&["edge-1"], "confirm").unwrap(), ["a", "b"]);
        assert_eq!(selected(&["edge-1"], "confirm --reason too-many").unwrap(), ["a"]);
        assert_eq!(selected(&[], "confirm edge-2/c edge-1/b").unwrap(), ["b", "c"]);
        assert!(selected(&[], "confirm edge-1/c").unwrap_err().contains("edge-1/c"));
        assert!(selected(&["edge-2"], "confirm edge-1/a").unwrap_err().contains("edge-1/a"));
        assert!(selected(&[], "confirm --reason boredom").unwrap_err().contains("unknown-original"));
    }

    #[test]
    fn question_says_if_workloads_are_deleted() {
        let on_cluster = held("edge-1", "a", Reason::TooMany);
        let shown = HeldDeletion { at_control_plane: true, ..held("edge-2", "b", Reason::TooMany) };
        assert!(question(&[&on_cluster]).contains("1 of them possibly with their workloads"));
        assert_eq!(
            question(&[&shown]),
            "this deletes 1 Application on the control plane, all workloads stay"
        );
        let explained = explain(&[&on_cluster, &shown]);
        assert!(explained[0].workloads.contains("others stay"));
        assert!(explained[1].workloads.contains("nothing on the cluster"));
    }

    #[test]
    fn copies_of_other_agents_are_not_selected() {
        let shared =
            |agent| HeldDeletion { namespace: "argocd".into(), ..held(agent, "keys", Reason::NotSelected) };
        let listing = Listing { total: 2, held: vec![shared("edge-1"), shared("edge-2")] };
        let given = command().get_matches_from(["deletions", "confirm"]);
        let Some(Verb::Confirm(mut options)) = Options::from_arg_matches(&given).unwrap().verb else {
            panic!()
        };
        options.selection.agents = Selected::by_name(["edge-1"]);
        assert_eq!(select(&listing, &options).unwrap(), [&listing.held[0]]);
    }

    #[test]
    fn question_counts_deletions_with_workloads() {
        let listing = listing();
        let all: Vec<&HeldDeletion> = listing.held.iter().collect();
        assert!(question(&all).contains("2 of them possibly with their workloads"), "{}", question(&all));
        assert!(question(&all[1..2]).ends_with("all workloads stay"), "{}", question(&all[1..2]));
    }
}
