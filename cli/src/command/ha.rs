//! `ha`: shows and changes which of two sites serves the agents. This needs no running principal, except for users who may
//! not read or write the ConfigMap with the role.

use clap::Subcommand;
use jiff::Timestamp;
use serde::Serialize;
use tiphys_admin::site_record::{AgentSample, OtherSite, Record, Role, Status};
use tiphys_admin::site_requests::{self, SiteRequest, SiteState, has_principal, is_recent};
use tiphys_core::process::clock;
use tiphys_kube::client::is_forbidden;

use crate::failure::{Failure, OrFail as _};
use crate::operator::{Consent, Principals, Site, Targets};
use crate::output::{self, Format, Output, Table, counted};

const SITE: &str = "/api/site";

#[derive(Debug, Subcommand)]
#[command(after_help = "\
Examples:
  tiphys ha status --context region-b
  # planned failover
  tiphys ha demote --context region-a
  tiphys ha promote --context region-b
  # region-a is lost, and not all agents have arrived
  tiphys ha promote --context region-b --force")]
pub(super) enum Verb {
    /// Show the role of this site, and whether it has all resources of the other one
    Status(Output),
    /// Make this site the active one (failover)
    Promote {
        /// Do not check whether the other site still serves agents, and do not ask
        #[arg(long, short)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
    /// Replicate the active site from scratch, even if it was rebuilt or lacks many resources
    Resync(Consent),
    /// Make this site the standby: disconnect its agents, and replicate the other site
    Demote {
        /// Do not check whether the other site answers and the agents reach it, and do not ask
        #[arg(long, short)]
        force: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

/// Printed by `ha status`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    /// As argocd-agent names it: active, replicating, or disconnected.
    state: &'static str,
    term: u64,
    since: String,
    by: String,
    peer_address: String,
    peer_reachable: bool,
    peer: Option<OtherSite>,
    /// When this standby last had all resources of the other site.
    in_sync: Option<Timestamp>,
    resources: usize,
    lost_agents: usize,
    registered_agents: usize,
    /// Connected agents that do not reach the standby; null if that is not known.
    unreached: Option<AgentSample>,
    error: Option<String>,
}

pub(super) async fn run(verb: Verb, targets: &Targets) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    let mut state = read(&site).await?;
    match verb {
        Verb::Status(Output { output }) => show(output, state),
        Verb::Promote { .. } if state.record.role == Role::Active => {
            output::finish("this site is active already")
        }
        Verb::Promote { force, consent } => {
            if !force {
                let on_wait = || output::say("waiting for the other site");
                site_requests::until_in_sync(&mut state, || read(&site), on_wait).await?;
                let age = state.status.in_sync.map(|time| format!(" with the resources of {time:.0}"));
                let what = format!("this site will serve the agents{}", age.unwrap_or_default());
                consent.obtain(&what).await?;
            }
            let Record { term, .. } = give(&site, SiteRequest::Promote, &state.status).await?;
            if force {
                output::say(
                    "if the other site is active, it serves its agents until it or one of them reaches this one",
                );
            }
            output::finish(&format!(
                "this site is active, with term {term}; start Argo CD's ApplicationSet controller here, and stop that of the \
                 other site"
            ))
        }
        Verb::Resync(consent) => {
            site_requests::check_resync(&state.record)?;
            consent.obtain("resources that are missing at the other site will be deleted here, too").await?;
            give(&site, SiteRequest::Resync, &state.status).await?;
            output::finish(
                "this standby replicates the other site from scratch; `tiphys ha status` shows when it is in sync",
            )
        }
        Verb::Demote { .. }
            if state.record.role == Role::Standby && !state.record.has_withdrawn(&state.status) =>
        {
            output::finish("this site is on standby already")
        }
        Verb::Demote { force, consent } => {
            if !force && state.record.role == Role::Active {
                site_requests::check_successor(&state.status, clock::now())?;
                let what = "this site will disconnect its agents, which are not served until the other one is promoted";
                consent.obtain(what).await?;
            }
            give(&site, SiteRequest::Demote, &state.status).await?;
            output::finish("this site is on standby; promote the other one with `tiphys ha promote`")
        }
    }
}

async fn read(site: &Site) -> Result<SiteState, Failure> {
    let failed = format!("cannot read the role of the site in namespace {}", site.namespace);
    let state = site.or_ask(site_requests::read(&site.api()).await, &failed, SITE).await?;
    Ok(state.ok_or_else(|| site_requests::no_site(&site.namespace))?)
}

/// Lets a principal write the order if the user may not write the ConfigMap. The checks are over by then.
async fn give(site: &Site, order: SiteRequest, status: &Status) -> Result<Record, Failure> {
    match order.write(&site.api(), status, &site.user().await).await {
        Err(error) if is_forbidden(&error) => {
            let path = match order {
                SiteRequest::Promote => "/api/site/promote?force=true",
                SiteRequest::Demote => "/api/site/demote?force=true",
                SiteRequest::Resync => "/api/site/resync",
            };
            Principals::find(site).await?.that_answer(SITE).post(path, None::<&()>).await
        }
        written => written.or_fail("cannot change the role of this site"),
    }
}

fn show(format: Format, SiteState { record, status }: SiteState) -> Result<(), Failure> {
    let now = clock::now();
    let peer_reachable = is_recent(status.other_seen, now);
    let is_running = has_principal(&status, now);
    let has_withdrawn = record.has_withdrawn(&status);
    let row = Row {
        registered_agents: status.all_agents(),
        unreached: match record.role {
            Role::Active => {
                status.other.as_ref().filter(|_| peer_reachable).and_then(|other| other.unreached.clone())
            }
            Role::Standby => status.unreached.filter(|_| is_running),
        },
        state: match (record.role, is_recent(status.in_sync, now)) {
            (Role::Active, _) => "active",
            (Role::Standby, true) => "replicating",
            (Role::Standby, false) => "disconnected",
        },
        term: record.term,
        since: format!("{:.0}", record.since),
        by: record.by.clone(),
        peer_address: status.other_address,
        peer_reachable,
        peer: status.other,
        in_sync: status.in_sync,
        resources: status.resources,
        lost_agents: status.lost_agents,
        error: status.error,
    };
    format.print(&row, || {
        let mut lines = vec![
            ("State", format!("{} since {}, by {}", row.state, row.since, row.by)),
            ("Term", row.term.to_string()),
        ];
        if !is_running {
            lines.push(("Principal", "not running".to_owned()));
        }
        let other = match (&row.peer, peer_reachable) {
            (Some(other), true) => {
                let agents = counted(other.agents, "agent");
                format!("{}, with term {} and {agents}", other.role.as_str(), other.term)
            }
            _ => "does not answer".to_owned(),
        };
        lines.push(("Other site", format!("{} {other}", row.peer_address)));
        let reach = match &row.unreached {
            None => "unknown".to_owned(),
            Some(unreached) if unreached.count == 0 => "reached by all connected agents".to_owned(),
            Some(unreached) => format!("not reached by {unreached}"),
        };
        lines.push(("Standby", reach));
        if record.role == Role::Standby {
            let in_sync = row.in_sync.map_or_else(|| "never".to_owned(), |time| format!("{time:.0}"));
            lines.push(("In sync", format!("{in_sync}, {}", counted(row.resources, "resource"))));
            lines.push((
                "Lost by",
                format!("{} of {}", row.lost_agents, counted(row.registered_agents, "agent")),
            ));
        }
        let attention =
            match (record.role, row.peer.as_ref().filter(|_| peer_reachable).map(|other| other.role)) {
                _ if has_withdrawn => {
                    Some("this site serves again when the other one or half of the agents are back")
                }
                (Role::Standby, Some(Role::Standby)) => {
                    Some("no site serves the agents: `tiphys ha promote`")
                }
                (Role::Active, Some(Role::Active)) => {
                    Some("both sites are active; the one with the lower term steps down")
                }
                (Role::Active, None) if !row.peer_address.is_empty() => {
                    Some("run `tiphys ha status` at the other site, too: it may be active")
                }
                (Role::Active | Role::Standby, _) => None,
            };
        lines.extend(attention.map(|text| ("Attention", text.to_owned())));
        lines.extend(row.error.clone().map(|error| ("Error", error)));
        Table::of(["SITE", ""], lines, |(name, value)| [name.to_owned(), value])
    })
}
