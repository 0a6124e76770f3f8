//! Requests that change the role of a site, and their checks. `tiphys ha` and the operator API carry them out in the same way.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use serde::{Deserialize, Serialize};
use tiphys_core::process::clock;
use tiphys_core::process::options::Problem;
use tiphys_model::text::counted;

use super::site_record::{self, Record, Role, Status};

/// A principal that has not written its status for this long, in seconds, is not running.
const SILENCE: i64 = 45;
/// The other site counts as reachable if it has answered within this time, in seconds.
const ANSWER: i64 = 20;
/// How long a promotion waits for the last changes of the site that was demoted, in seconds.
const TIMEOUT: i64 = 60;

/// The role of a site, and the last report of its principals.
#[derive(Debug, Serialize, Deserialize, schemars::JsonSchema)]
pub struct SiteState {
    #[serde(flatten)]
    pub record: Record,
    pub status: Status,
}

/// Reads the role and status of this site. Returns `None` for a control plane that is not one of two sites, and also if the
/// site's ConfigMap has no valid role or term. A missing or unreadable status is returned as an empty one.
pub async fn read(maps: &Api<ConfigMap>) -> Result<Option<SiteState>, kube::Error> {
    let Some(map) = maps.get_opt(site_record::NAME).await? else { return Ok(None) };
    let status = site_record::read_status(&map).unwrap_or_default();
    Ok(site_record::read(&map).map(|record| SiteState { record, status }))
}

/// Returns the error for a control plane that is not one of two sites.
pub fn no_site(namespace: &str) -> Problem {
    Problem::new(
        format!("the control plane in namespace {namespace} is not one of two sites"),
        "start its principal with --ha-enabled, or choose another one with --principal-context",
    )
}

/// A user's command to a site of the control plane: become the active site, become a standby, or copy the other site anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SiteRequest {
    /// Make this standby the active site, in a new term.
    Promote,
    /// Make this site a standby that does not serve again by itself. This also applies to a site that has already stopped
    /// serving on its own, after it lost the other site and most agents.
    Demote,
    /// Let this standby copy the other site anew, even if that is now another control plane, and accept all its deletions for
    /// the next ten minutes.
    Resync,
}

impl SiteRequest {
    /// Changes the site's record as this request says, without any check, and returns the record that is then stored, or a
    /// default one if the site has none. `by` names the user. Nothing changes if the request does not apply to the site's
    /// present role, so it is safe to repeat.
    pub async fn write(
        self,
        maps: &Api<ConfigMap>,
        status: &Status,
        by: &str,
    ) -> Result<Record, kube::Error> {
        let next = |record: Record| match (self, record.role) {
            (Self::Promote, Role::Standby) => Some(record.promoted(status, by)),
            (Self::Demote, Role::Active) => Some(record.demoted(by)),
            // A site that has withdrawn would otherwise serve again by itself.
            (Self::Demote, Role::Standby) if record.has_withdrawn(status) => Some(record.demoted(by)),
            (Self::Resync, Role::Standby) => {
                Some(Record { accepted: Some(clock::now()), copies_of: None, ..record })
            }
            (Self::Promote | Self::Resync, Role::Active) | (Self::Demote, Role::Standby) => None,
        };
        Ok(site_record::change(maps, |record| next(record?)).await?.unwrap_or_default())
    }
}

fn is_within(time: Option<Timestamp>, now: Timestamp, seconds: i64) -> bool {
    time.is_some_and(|time| now.duration_since(time).as_secs().abs() <= seconds)
}

/// Returns true if `time` is within 20 seconds of `now`, so that an answer of the other site, or a complete copy of it, from
/// then still describes the present. `None` is not recent.
pub fn is_recent(time: Option<Timestamp>, now: Timestamp) -> bool {
    is_within(time, now, ANSWER)
}

/// Returns true if a principal of the site has written this status within the last 45 seconds, and so is taken to be running.
pub fn has_principal(status: &Status, now: Timestamp) -> bool {
    is_within(Some(status.time), now, SILENCE)
}

/// Waits until it is known whether this site may take over: the other one has to answer, and its last changes have to
/// arrive. `on_wait` is called before each delay, and `read` then renews the status in `state`.
///
/// # Errors
/// If a promotion could give the agents two control planes or an outdated one, or that is still unknown after `TIMEOUT`.
pub async fn until_in_sync<E: From<Problem>, F: Future<Output = Result<SiteState, E>>>(
    state: &mut SiteState,
    read: impl Fn() -> F,
    on_wait: impl Fn(),
) -> Result<(), E> {
    let began = clock::now();
    while !check_promotion(&state.record, &state.status, began, clock::now())? {
        if !is_within(Some(began), clock::now(), TIMEOUT) {
            let remedy = "look at `tiphys ha status`, or promote this site all the same with --force";
            return Err(
                Problem::new("this site has not copied the last changes of the other one", remedy).into()
            );
        }
        on_wait();
        tokio::time::sleep(site_record::REPORT_INTERVAL).await;
        state.status = read().await?.status;
    }
    Ok(())
}

/// Checks whether it is safe to promote this site. Returns true if it is, and false while a fresh answer or the last changes
/// of the other site are still awaited, so that the caller should ask again. A refusal is an error, never false. `began` is
/// when the user gave the command.
///
/// # Errors
/// The reason against a promotion, with its remedy.
pub fn check_promotion(
    record: &Record,
    status: &Status,
    began: Timestamp,
    now: Timestamp,
) -> Result<bool, Problem> {
    if !has_principal(status, now) {
        return Err(Problem::new(
            "no principal is running at this site, so nobody would serve the agents",
            "start it, or promote this site all the same with --force",
        ));
    }
    // The last answer may be from before the other site was demoted.
    let is_reachable = is_recent(status.other_seen, now);
    if is_reachable && status.other_seen < Some(began) {
        return Ok(false);
    }
    if is_reachable
        && let Some(other) = &status.other
        && other.role == Role::Active
    {
        return Err(Problem::new(
            format!("the other site is active, with {}", counted(other.agents, "agent")),
            "run `tiphys ha demote` there first, or take over all the same with --force",
        ));
    }
    // This check comes before the following ones, so that a user who overrides those knows that the resources are complete.
    if !check_resources(record, status, now)? {
        return Ok(false);
    }
    // The last role of the other site does not count, because it may have been promoted since.
    let missing = status.missing();
    if !is_reachable && missing.count > 0 {
        return Err(Problem::new(
            format!(
                "this site is in sync, and the other one does not answer here, but it may still serve {missing}: only {} of {} \
                 have come here",
                status.lost_agents,
                status.all_agents()
            ),
            "if the other site is stopped, or these clusters are down, take over with --force",
        ));
    }
    if is_reachable
        && let Some(unreached) = &status.unreached
        && unreached.count > 0
    {
        return Err(Problem::new(
            format!(
                "{unreached} that the other site served would have no site, because they do not reach this one"
            ),
            "promote the other site again and open their way to this one, or promote it all the same with --force",
        ));
    }
    Ok(true)
}

/// Checks that this site has the newest resources. Returns true if it has, and false while the last changes of the other site are
/// on their way. It is an error if its copy is incomplete or old.
fn check_resources(record: &Record, status: &Status, now: Timestamp) -> Result<bool, Problem> {
    let other = status.other.clone().unwrap_or_default();
    let is_reachable = is_recent(status.other_seen, now);
    // This site was the last active one, so nothing is newer than its resources.
    if record.term > status.others_term() {
        return Ok(true);
    }
    // The other site was set up anew or restored from a backup, so this one has the newer resources.
    let has_lost_all = |copied: &String| !other.control_plane.is_empty() && *copied != other.control_plane;
    let is_ahead = status.other_is_older || record.copies_of.as_ref().is_some_and(has_lost_all);
    if status.in_sync.is_some() && is_ahead {
        return Ok(true);
    }

    let contact = if is_reachable { now } else { status.other_seen.unwrap_or(now) };
    let why = match &status.error {
        _ if status.has_missed => {
            ": the principal here was stopped while the other site was alive".to_owned()
        }
        Some(error) => format!(": {error}"),
        None => String::new(),
    };
    match status.in_sync {
        None => Err(Problem::new(
            format!("this site does not have all resources of the other one{why}"),
            "wait until `tiphys ha status` shows it in sync, or promote it all the same with --force",
        )),
        Some(in_sync) if !status.was_in_sync(contact) => Err(Problem::new(
            format!("this site has old resources: it was last in sync at {in_sync:.0}{why}"),
            "correct the error, or promote this site all the same with --force",
        )),
        Some(in_sync) => Ok(!is_reachable || in_sync > other.since),
    }
}

/// Checks that the other site can take over before this one is demoted: it has answered recently, and reports no agents that
/// fail to reach it.
pub fn check_successor(status: &Status, now: Timestamp) -> Result<(), Problem> {
    if is_within(status.other_seen, now, SILENCE) {
        let unreached = status.other.as_ref().and_then(|other| other.unreached.as_ref());
        let Some(unreached) = unreached.filter(|unreached| unreached.count > 0) else { return Ok(()) };
        return Err(Problem::new(
            format!("{unreached} would have no site, because they do not reach {}", status.other_address),
            "their logs say why; argocd-agents never try it, so use --force if DNS leads them there",
        ));
    }
    let what = match status.other_address.as_str() {
        "" => "this site does not know the other one".to_owned(),
        address => format!("the other site {address} does not answer"),
    };
    Err(Problem::new(
        format!("{what}, so perhaps nobody would serve the agents"),
        "set --ha-peer-address at its principal and look at `tiphys ha status`, or demote it all the same with --force",
    ))
}

pub fn check_resync(record: &Record) -> Result<(), Problem> {
    match record.role {
        Role::Standby => Ok(()),
        Role::Active => Err(Problem::new(
            "this site is active, so it copies nothing",
            "choose the standby with --principal-context",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::site_record::{AgentSample, OtherSite};
    use super::*;

    #[test]
    fn site_is_promoted_only_if_other_is_inactive() {
        let now: Timestamp = "2026-01-11T10:30:40Z".parse().unwrap();
        let ago = |seconds: i64| now - jiff::SignedDuration::from_secs(seconds);
        let other = |role| Some(OtherSite { role, agents: 10, ..OtherSite::default() });
        let good = Status {
            time: now,
            other: other(Role::Standby),
            other_seen: Some(now),
            in_sync: Some(now),
            ..Status::default()
        };
        let replica = Record::default();
        let is_allowed = |status: Status| check_promotion(&replica, &status, now, now).ok();
        assert_eq!(is_allowed(good.clone()), Some(true));
        assert_eq!(is_allowed(Status { time: ago(60), ..good.clone() }), None, "its principal does not run");
        assert_eq!(is_allowed(Status { in_sync: None, ..good.clone() }), None);
        assert_eq!(is_allowed(Status { in_sync: Some(ago(60)), ..good.clone() }), None);
        let active = Status { other: other(Role::Active), ..good.clone() };
        assert_eq!(is_allowed(active.clone()), None);
        assert_eq!(
            is_allowed(Status { other_seen: Some(ago(5)), ..active }),
            Some(false),
            "it has to answer again"
        );
        let demoted = Some(OtherSite { since: now, ..OtherSite::default() });
        assert_eq!(
            is_allowed(Status { other: demoted, ..good.clone() }),
            Some(false),
            "changes are on their way"
        );
        let lost = Status {
            other: other(Role::Active),
            other_seen: Some(ago(60)),
            in_sync: Some(ago(61)),
            ..good.clone()
        };
        assert_eq!(is_allowed(Status { lost_agents: 9, ..lost.clone() }), None);
        assert_eq!(is_allowed(Status { lost_agents: 10, ..lost.clone() }), Some(true));
        assert_eq!(is_allowed(Status { lost_agents: 10, registered_agents: 11, ..lost.clone() }), None);
        let silent = Status { other: other(Role::Standby), ..lost };
        assert_eq!(is_allowed(silent), None, "it may have been promoted since its last answer");
        let unreached = Some(AgentSample::from_iter(["edge"]));
        assert_eq!(is_allowed(Status { unreached, ..good.clone() }), None);
        assert!(check_successor(&good, now).is_ok());
        assert!(check_successor(&Status::default(), now).is_err(), "no other site");
        let restored = Status { in_sync: Some(ago(600)), other_is_older: true, ..good.clone() };
        assert_eq!(is_allowed(restored), Some(true), "the other site was restored from a backup");
        let was_active = Record { term: 3, ..Record::default() };
        let has_old_copy = Status { in_sync: None, ..good };
        assert_eq!(
            check_promotion(&was_active, &has_old_copy, now, now).ok(),
            Some(true),
            "the other site was set up anew"
        );
    }
}
