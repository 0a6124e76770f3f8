//! `ha`: shows and changes which of two sites serves the agents. This needs no running principal, except for users who may
//! not read or write the ConfigMap with the role.
//!
//! A site is a control plane, either the active one or its standby. "This site" is the one that the command line chooses.

use clap::Subcommand;
use jiff::Timestamp;
use serde::Serialize;
use tiphys_admin::site_record::{AgentSample, OtherSite, Record, Role, Status};
use tiphys_admin::site_requests::{self, SiteRequest, SiteState, has_principal, is_recent};
use tiphys_core::process::clock;
use tiphys_kube::client::is_forbidden;

use crate::failure::{Failure, OrFail as _};
use crate::operator::{ApiClient, Consent, Site, Targets};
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

/// The state of the control plane that the command line chooses ("this site"), as `ha status` prints it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct SiteReport {
    /// The site's state in the words of argocd-agent: `active`, or for a standby `replicating` if it has recently had all
    /// resources of the other site, and else `disconnected`.
    state: &'static str,
    /// A number that each promotion increases. If both sites are active, the one with the higher term stays so.
    term: u64,
    /// When this site got its role.
    since: String,
    /// Who made the last change to the role.
    by: String,
    peer_address: String,
    /// True if the other site has answered recently.
    peer_reachable: bool,
    /// The last answer of the other site, which may be old, or `None` if there has been none.
    peer: Option<OtherSite>,
    /// When this standby last had all resources of the other site, or `None` if it never had.
    in_sync: Option<Timestamp>,
    /// The number of resources that this standby has copied.
    resources: usize,
    /// The number of agents that cannot reach the other site, and try this one.
    lost_agents: usize,
    /// The size of the fleet: the agents that are registered at this site, or those that the other site reports, if these are
    /// more.
    registered_agents: usize,
    /// The connected agents that do not reach the standby, or `None` if that is not known.
    unreached: Option<AgentSample>,
    /// Why this standby cannot copy the other site's resources.
    error: Option<String>,
}

pub(super) async fn run(verb: Verb, targets: &Targets) -> Result<(), Failure> {
    let site = targets.control_plane().await?;
    let state = read(&site).await?;
    match verb {
        Verb::Status(Output { output }) => show(output, state),
        Verb::Promote { force, consent } => promote(&site, state, force, consent).await,
        Verb::Resync(consent) => resync(&site, &state, consent).await,
        Verb::Demote { force, consent } => demote(&site, &state, force, consent).await,
    }
}

/// Makes the chosen site the active one, unless it is already. Without `force`, it first waits until the site has the other
/// one's last changes, and asks the user. It then fails if the agents could get two control planes, or an outdated one.
async fn promote(site: &Site, mut state: SiteState, force: bool, consent: Consent) -> Result<(), Failure> {
    if state.record.role == Role::Active {
        return output::finish("this site is active already");
    }
    if !force {
        let on_wait = || output::say("waiting for the other site");
        site_requests::until_in_sync(&mut state, || read(site), on_wait).await?;
        let age = state.status.in_sync.map(|time| format!(" with the resources of {time:.0}"));
        let what = format!("this site will serve the agents{}", age.unwrap_or_default());
        consent.obtain(&what).await?;
    }

    let Record { term, .. } = submit(site, SiteRequest::Promote, &state.status).await?;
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

/// Makes the chosen site, which must be the standby, replicate the active one from scratch, after the user has consented. It
/// only stores the request, and does not wait for the copy.
async fn resync(site: &Site, state: &SiteState, consent: Consent) -> Result<(), Failure> {
    site_requests::check_resync(&state.record)?;
    consent.obtain("resources that are missing at the other site will be deleted here, too").await?;
    submit(site, SiteRequest::Resync, &state.status).await?;
    output::finish(
        "this standby replicates the other site from scratch; `tiphys ha status` shows when it is in sync",
    )
}

/// Makes the chosen site the standby. Without `force`, if the site is active, it first checks that the other one can take over,
/// and asks the user. The other site is not promoted.
async fn demote(site: &Site, state: &SiteState, force: bool, consent: Consent) -> Result<(), Failure> {
    // A site that has gone on standby by itself, when it was cut off, would become active again, so it still needs the request.
    if state.record.role == Role::Standby && !state.record.has_withdrawn(&state.status) {
        return output::finish("this site is on standby already");
    }
    if !force && state.record.role == Role::Active {
        site_requests::check_successor(&state.status, clock::now())?;
        let what =
            "this site will disconnect its agents, which are not served until the other one is promoted";
        consent.obtain(what).await?;
    }
    submit(site, SiteRequest::Demote, &state.status).await?;
    output::finish("this site is on standby; promote the other one with `tiphys ha promote`")
}

/// Reads the role and the status of this site from its ConfigMap, or from a principal if the user may not read that.
async fn read(site: &Site) -> Result<SiteState, Failure> {
    let failed = format!("cannot read the role of the site in namespace {}", site.namespace);
    let state = site.or_ask(site_requests::read(&site.api()).await, &failed, SITE).await?;
    Ok(state.ok_or_else(|| site_requests::no_site(&site.namespace))?)
}

/// Writes the request into the site's ConfigMap, and returns the site's new role and term. If RBAC forbids the user to write
/// it, a principal does, and is told to skip the checks of a promotion or demotion, because this command has made them already.
async fn submit(site: &Site, request: SiteRequest, status: &Status) -> Result<Record, Failure> {
    match request.write(&site.api(), status, &site.user().await).await {
        Err(error) if is_forbidden(&error) => {
            let path = match request {
                SiteRequest::Promote => "/api/site/promote?force=true",
                SiteRequest::Demote => "/api/site/demote?force=true",
                SiteRequest::Resync => "/api/site/resync",
            };
            let principals = ApiClient::of_principals(site).await?.with_probe(SITE);
            Ok(principals.post_once(path, None::<&()>).await?)
        }
        written => written.or_fail("cannot change the role of this site"),
    }
}

/// Prints the role of this site, and its view of the other one.
fn show(format: Format, SiteState { record, status }: SiteState) -> Result<(), Failure> {
    let now = clock::now();
    let peer_reachable = is_recent(status.other_seen, now);
    let local = LocalState {
        role: record.role,
        has_principal: has_principal(&status, now),
        has_withdrawn: record.has_withdrawn(&status),
    };
    let registered_agents = status.all_agents();
    // The standby knows which agents reach it, and tells the active site. The number counts only while it is fresh.
    let unreached = match record.role {
        Role::Active if peer_reachable => status.other.as_ref().and_then(|other| other.unreached.clone()),
        Role::Standby if local.has_principal => status.unreached,
        Role::Active | Role::Standby => None,
    };
    let state = match record.role {
        Role::Active => "active",
        Role::Standby if is_recent(status.in_sync, now) => "replicating",
        Role::Standby => "disconnected",
    };

    let report = SiteReport {
        state,
        term: record.term,
        since: format!("{:.0}", record.since),
        by: record.by,
        peer_address: status.other_address,
        peer_reachable,
        peer: status.other,
        in_sync: status.in_sync,
        resources: status.resources,
        lost_agents: status.lost_agents,
        registered_agents,
        unreached,
        error: status.error,
    };
    format.print(&report, || table(&report, &local))
}

/// Details about the chosen site that only the table of `ha status` shows, and JSON and YAML do not.
struct LocalState {
    role: Role,
    /// True if a principal of this site has reported its status recently.
    has_principal: bool,
    /// True if the site has stopped serving agents by itself, because it has lost contact with the other site and most agents.
    has_withdrawn: bool,
}

impl SiteReport {
    /// Returns the state of the other site, or `None` if that site has not answered recently.
    fn reachable_peer(&self) -> Option<&OtherSite> {
        if self.peer_reachable { self.peer.as_ref() } else { None }
    }
}

/// Returns the report as a table with one fact in each row.
fn table(report: &SiteReport, local: &LocalState) -> Table {
    let mut lines = vec![
        ("State", format!("{} since {}, by {}", report.state, report.since, report.by)),
        ("Term", report.term.to_string()),
    ];
    if !local.has_principal {
        lines.push(("Principal", "not running".to_owned()));
    }

    let other = match report.reachable_peer() {
        Some(other) => {
            let agents = counted(other.agents, "agent");
            format!("{}, with term {} and {agents}", other.role.as_str(), other.term)
        }
        None => "does not answer".to_owned(),
    };
    lines.push(("Other site", format!("{} {other}", report.peer_address)));

    let reach = match &report.unreached {
        None => "unknown".to_owned(),
        Some(unreached) if unreached.count == 0 => "reached by all connected agents".to_owned(),
        Some(unreached) => format!("not reached by {unreached}"),
    };
    lines.push(("Standby", reach));

    if local.role == Role::Standby {
        let in_sync = report.in_sync.map_or_else(|| "never".to_owned(), |time| format!("{time:.0}"));
        lines.push(("In sync", format!("{in_sync}, {}", counted(report.resources, "resource"))));
        let registered = counted(report.registered_agents, "agent");
        lines.push(("Lost by", format!("{} of {registered}", report.lost_agents)));
    }
    if let Some(text) = attention(report, local) {
        lines.push(("Attention", text.to_owned()));
    }
    if let Some(error) = &report.error {
        lines.push(("Error", error.clone()));
    }
    Table::of(["SITE", ""], lines, |(name, value)| [name.to_owned(), value])
}

/// Returns a hint for the operator if no site serves the agents, or if both may: both are active, or this one is and the other
/// does not answer.
fn attention(report: &SiteReport, local: &LocalState) -> Option<&'static str> {
    if local.has_withdrawn {
        return Some("this site serves again when the other one or half of the agents are back");
    }
    let peer_role = report.reachable_peer().map(|other| other.role);
    match (local.role, peer_role) {
        (Role::Standby, Some(Role::Standby)) => Some("no site serves the agents: `tiphys ha promote`"),
        (Role::Active, Some(Role::Active)) => {
            Some("both sites are active; the one with the lower term steps down")
        }
        (Role::Active, None) if !report.peer_address.is_empty() => {
            Some("run `tiphys ha status` at the other site, too: it may be active")
        }
        (Role::Active | Role::Standby, _) => None,
    }
}
