//! The role of a control plane's site, in a ConfigMap. Principals and `tiphys ha` change it.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use kube::api::{Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tiphys_core::process::clock;
use tiphys_kube::compare_and_swap;
use tiphys_model::text::counted;
use tiphys_model::timing::FAILOVER_NOTICE_TIME;

use crate::earlier_releases;

/// Name of the ConfigMap with the site's role and status.
pub const NAME: &str = "tiphys-site";
/// The key in the ConfigMap under which the [`Status`] is stored.
const STATUS: &str = "status";
/// Principals write their [`Status`] this often.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The site serves the agents.
    Active,
    /// The site copies the resources of the other site.
    #[default]
    Standby,
}

impl Role {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Standby => "standby",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    pub role: Role,
    /// A number that each promotion increases. If both sites are active, the one with the higher term is right.
    pub term: u64,
    pub since: Timestamp,
    /// Who made the last change to this record. It is only displayed.
    pub by: String,
    /// When this site last had all resources of the other one, before it was promoted.
    pub in_sync: Option<Timestamp>,
    /// UID of the control plane that this standby copies.
    pub copies_of: Option<String>,
    /// When a user accepted all deletions of the other site.
    pub accepted: Option<Timestamp>,
    /// True if the principals chose this role by the majority of the agents. They then change it when that majority changes.
    #[serde(default)]
    pub is_automatic: bool,
}

/// A standby still counts as in sync for this long after it last had all resources of the other site, because copying a burst
/// of changes takes some time.
const COPY_AGE: SignedDuration = SignedDuration::from_secs(45);

/// Maximum number of names in an [`AgentSample`].
const SAMPLE_SIZE: usize = 10;

/// When a principal starts, it looks at the last status that was written at its site. If the other site had then been silent
/// for longer than this, it counts as having been down, so that no change of it was missed meanwhile.
const CONTACT_AGE: SignedDuration = SignedDuration::from_secs(10);

/// After a user has accepted the other site's deletions, a copy that carries them out may begin within this time.
const ACCEPTANCE: SignedDuration = SignedDuration::from_mins(10);

impl Record {
    /// Returns the record after the user `by` has promoted this site: active, in a term higher than its own and any that
    /// `status` knows of. It neither checks that the promotion is safe nor stores the record.
    pub fn promoted(&self, status: &Status, by: &str) -> Self {
        let others = status.others_term();
        // The other site may have taken the next term unnoticed, and agents cannot choose between equal ones.
        let step = if self.term > others { 2 } else { 1 };
        Self {
            role: Role::Active,
            // The first active site has term 1, also if this one never reached it.
            term: self.term.max(others).max(1) + step,
            since: clock::now(),
            by: by.to_owned(),
            in_sync: status.in_sync,
            copies_of: None,
            accepted: None,
            is_automatic: false,
        }
    }

    /// Returns the record after the user `by` has made this site a standby. The term stays the same.
    #[must_use]
    pub fn demoted(self, by: &str) -> Self {
        Self { role: Role::Standby, since: clock::now(), by: by.to_owned(), is_automatic: false, ..self }
    }

    /// Returns true if this site has stopped serving by itself, because it lost the other site and most agents, and has not been
    /// replaced since. It serves again when they are back.
    pub fn has_withdrawn(&self, status: &Status) -> bool {
        self.role == Role::Standby && self.is_automatic && status.others_term() <= self.term
    }

    /// Returns true if a user has, within the last ten minutes, allowed this standby to copy all deletions of the other site.
    pub fn accepts_deletions(&self, now: Timestamp) -> bool {
        self.accepted.is_some_and(|accepted| now.duration_since(accepted) < ACCEPTANCE)
    }
}

/// A number of agents, with the names of the first ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct AgentSample {
    pub count: usize,
    pub names: Vec<String>,
}

impl<T: ToString> FromIterator<T> for AgentSample {
    fn from_iter<I: IntoIterator<Item = T>>(agents: I) -> Self {
        let mut agents = agents.into_iter().fuse();
        let names: Vec<String> = agents.by_ref().take(SAMPLE_SIZE).map(|name| name.to_string()).collect();
        Self { count: names.len() + agents.count(), names }
    }
}

impl fmt::Display for AgentSample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&counted(self.count, "agent"))?;
        if self.names.is_empty() {
            return Ok(());
        }
        let rest = if self.count > self.names.len() { ", …" } else { "" };
        write!(f, " ({}{rest})", self.names.join(", "))
    }
}

/// The other site, as it describes itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct OtherSite {
    pub role: Role,
    pub term: u64,
    /// Number of agents that are connected to the other site.
    pub agents: usize,
    /// The namespace of the other site's principals.
    pub namespace: String,
    /// Since when the other site has had its role.
    pub since: Timestamp,
    /// When the other site last had all resources of this one, before it was promoted.
    pub in_sync: Option<Timestamp>,
    /// The UID of the other site's control plane.
    pub control_plane: String,
    /// The UID of the control plane that the other site copies as a standby.
    pub copies_of: Option<String>,
    /// The newest term that the other site knows.
    pub newest_term: u64,
    /// A hash that changes when the other site's list of agents does. It is unset if that site is on standby, or runs an
    /// earlier release.
    pub roster_digest: Option<u64>,
    /// The other site's view as a standby: the agents that are connected to this site, and do not call the other one.
    pub unreached: Option<AgentSample>,
    /// True if the other site has `--ha-auto-promote`, and so takes over by itself.
    pub takes_over: bool,
    /// True if the other site stops serving when it has lost this site and most agents. It is unset if that site is on standby,
    /// or runs an earlier release.
    pub withdraws: Option<bool>,
}

/// A principal's report on its site's copy of the resources, on the other site, and on the agents.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    pub time: Timestamp,
    /// Address of the other site.
    pub other_address: String,
    /// The last answer of the other site.
    pub other: Option<OtherSite>,
    /// When the other site last answered.
    pub other_seen: Option<Timestamp>,
    /// When the other site last asked for the role of this one.
    pub asked: Option<Timestamp>,
    /// The newest term that agents or the other site have told this one.
    pub newest_term: u64,
    /// When this standby last had all resources of the other site.
    pub in_sync: Option<Timestamp>,
    /// True if the other site has served agents while no principal was running here, so that its resources may have changed.
    pub has_missed: bool,
    /// Resource version of the other site's API server that this standby has reached.
    pub copied_version: u64,
    /// True if the other site's API server was restored from an older state. This standby does not copy that state.
    pub other_is_older: bool,
    /// Number of copied resources.
    pub resources: usize,
    /// Number of agents that the active site lists: those with a cluster Secret or a recent session.
    pub registered_agents: usize,
    /// The agents that are connected to the other site and do not call this standby. It is unset if the other site does not
    /// list its agents.
    pub unreached: Option<AgentSample>,
    /// Number of agents that cannot reach the other site, and try this one.
    pub lost_agents: usize,
    /// The first names of the registered agents that have not lost the other site.
    pub missing_names: Vec<String>,
    /// Since when most of the agents have been unable to reach the other site.
    pub lost_since: Option<Timestamp>,
    /// Why resources cannot be copied.
    pub error: Option<String>,
}

impl Status {
    /// Returns the size of the fleet, from which the shares that decide about a failover are computed: the number of
    /// registered agents, or of those that the other site last reported as connected if that is larger.
    pub fn all_agents(&self) -> usize {
        self.registered_agents.max(self.other.as_ref().map_or(0, |other| other.agents))
    }

    /// Returns true if more than half of all agents, and at least `share` percent of them, cannot reach the other site and
    /// try this one instead.
    pub fn is_lost_by(&self, share: usize) -> bool {
        self.lost_agents * 2 > self.all_agents() && self.lost_agents * 100 >= self.all_agents() * share
    }

    /// Returns the agents that have not tried to connect to this standby, and that the other site may thus still serve.
    pub fn missing(&self) -> AgentSample {
        let count = self.all_agents().saturating_sub(self.lost_agents);
        AgentSample { count, names: self.missing_names.clone() }
    }

    /// Returns the last time at which the other site answered this one or asked for its role, or `None` if it has done
    /// neither.
    pub fn contact(&self) -> Option<Timestamp> {
        self.other_seen.max(self.asked)
    }

    /// Returns the newest term of the other site, as far as it is known here.
    pub fn others_term(&self) -> u64 {
        self.other.as_ref().map_or(0, |other| other.term).max(self.newest_term)
    }

    /// Returns the status with which a principal starts, if `self` is the last one that was written before. If the other site
    /// was still answering then, `has_missed` is set, because its resources may have changed while no principal ran here.
    #[must_use]
    pub fn resumed(self, now: Timestamp) -> Self {
        let was_alive = self.other_seen.is_some_and(|seen| self.time.duration_since(seen) <= CONTACT_AGE);
        // The other site can have served agents during a long break.
        let is_short = now.duration_since(self.time).unsigned_abs() < FAILOVER_NOTICE_TIME;
        Self {
            has_missed: self.has_missed || was_alive,
            lost_agents: 0,
            error: None,
            lost_since: if is_short { self.lost_since } else { None },
            ..self
        }
    }

    /// Adds the knowledge of this site's other principals, from the status that was last `reported` in the ConfigMap. Only
    /// the newest term and the time of the other site's last question are taken over, and `has_missed` is cleared, with a new
    /// `in_sync`, if another principal has caught up.
    pub fn merge(&mut self, reported: &Self) {
        self.newest_term = self.newest_term.max(reported.newest_term);
        self.asked = self.asked.max(reported.asked);
        // A newer status can only come from another principal. That one has caught up, so nothing is missed any more.
        if self.has_missed && !reported.has_missed && reported.time > self.time {
            self.in_sync = reported.in_sync;
            self.has_missed = false;
        }
    }

    /// Returns true if this standby had all resources of the other site at most `COPY_AGE` before `contact`, the last time at
    /// which the other site is known to have run. If agents lost that site much later, the copy must be that much newer.
    pub fn was_in_sync(&self, contact: Timestamp) -> bool {
        // The connection between the sites can have broken before the other one was lost.
        let lost = self.lost_since.and_then(|since| since.checked_sub(FAILOVER_NOTICE_TIME).ok());
        let contact = lost.map_or(contact, |lost| lost.max(contact));
        !self.has_missed && self.in_sync.is_some_and(|in_sync| contact.duration_since(in_sync) <= COPY_AGE)
    }
}

/// Reads the site's record from its ConfigMap. Returns `None` if that lacks a valid role or term.
pub fn read(map: &ConfigMap) -> Option<Record> {
    let data = map.data.as_ref()?;
    let time = |key: &str| data.get(key)?.parse().ok();
    let role = data.get("role")?.trim();
    Some(Record {
        role: [Role::Active, Role::Standby].into_iter().find(|known| known.as_str() == role)?,
        term: data.get("term")?.trim().parse().ok()?,
        since: time("since").unwrap_or_default(),
        by: data.get("by").cloned().unwrap_or_default(),
        in_sync: time("in-sync"),
        copies_of: data.get("copies-of").filter(|uid| !uid.is_empty()).cloned(),
        accepted: time("accepted"),
        is_automatic: earlier_releases::is_role_automatic(time("automatic"), time("since")),
    })
}

/// The site's ConfigMap has a role or a term, but not a valid pair of them.
#[derive(Debug, thiserror::Error)]
#[error("the ConfigMap {NAME} needs the role `active` or `standby`, and a number as its term")]
pub struct Damaged;

/// Checks that the site's ConfigMap has a valid record, or none yet.
///
/// # Errors
/// If it has a role or a term, but [`read`] finds no record.
pub fn check(map: &ConfigMap) -> Result<(), Damaged> {
    let Some(data) = &map.data else { return Ok(()) };
    let is_set = |key: &str| data.get(key).is_some_and(|text| !text.trim().is_empty());
    if read(map).is_none() && (is_set("role") || is_set("term")) { Err(Damaged) } else { Ok(()) }
}

/// Reads the status that a principal last wrote into the site's ConfigMap. Returns `None` if it is missing or cannot be
/// parsed.
pub fn read_status(map: &ConfigMap) -> Option<Status> {
    serde_json::from_str(map.data.as_ref()?.get(STATUS)?).ok()
}

fn entries(record: &Record) -> BTreeMap<String, String> {
    let time = |time: Option<Timestamp>| time.map(|time| time.to_string()).unwrap_or_default();
    BTreeMap::from([
        ("role".to_owned(), record.role.as_str().to_owned()),
        ("term".to_owned(), record.term.to_string()),
        ("since".to_owned(), record.since.to_string()),
        ("by".to_owned(), record.by.clone()),
        ("in-sync".to_owned(), time(record.in_sync)),
        ("copies-of".to_owned(), record.copies_of.clone().unwrap_or_default()),
        ("accepted".to_owned(), time(record.accepted)),
        ("automatic".to_owned(), time(record.is_automatic.then_some(record.since))),
    ])
}

/// Changes the site's record by compare-and-swap, creating its ConfigMap if needed, and returns the record that is then
/// stored. `decide` gets the present record, or `None` if there is no valid one, and returns the next, or `None` to write
/// nothing. It runs again after each conflict.
pub async fn change(
    maps: &Api<ConfigMap>,
    decide: impl Fn(Option<Record>) -> Option<Record>,
) -> Result<Option<Record>, kube::Error> {
    let change = |map: Option<ConfigMap>| {
        let next = decide(map.as_ref().and_then(read))?;
        let mut map = map.unwrap_or_default();
        map.data.get_or_insert_default().extend(entries(&next));
        Some(map)
    };
    Ok(compare_and_swap::update(maps, NAME, change).await?.as_ref().and_then(read))
}

/// Stores a principal's status in the site's ConfigMap, in place of the last one. Fails if the ConfigMap does not exist.
pub async fn report(maps: &Api<ConfigMap>, status: &Status) -> Result<(), kube::Error> {
    let text = serde_json::to_string(status).map_err(kube::Error::SerdeError)?;
    let patch = Patch::Merge(json!({"data": {STATUS: text}}));
    maps.patch(NAME, &PatchParams::default(), &patch).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standby_stopped_before_contact_loss_is_outdated() {
        let time = |text: &str| format!("2026-01-11T10:{text}Z").parse().ok();
        let status = |stopped: &str| Status {
            time: time(stopped).unwrap(),
            other_seen: time("30:00"),
            in_sync: time("29:50"),
            ..Status::default()
        };
        let contact = time("30:00").unwrap();
        assert!(status("30:02").was_in_sync(contact));
        let now = time("31:10").unwrap();
        let missed = status("30:02").resumed(now);
        assert!(!missed.was_in_sync(contact));
        assert!(!missed.clone().resumed(now).was_in_sync(contact));
        assert!(status("31:00").resumed(now).was_in_sync(contact), "the other site was lost before");

        // Another principal was running.
        let mut present = missed;
        present.merge(&status("30:02"));
        assert!(!present.was_in_sync(contact), "the last principal, which was stopped");
        present.merge(&status("30:07"));
        assert!(present.was_in_sync(contact));
    }

    #[test]
    fn standby_that_lost_contact_early_is_outdated() {
        let time = |text: &str| format!("2026-01-11T{text}:00Z").parse().ok();
        let contact = time("10:30").unwrap();
        let lost = |since: &str| Status {
            time: time("15:00").unwrap(),
            in_sync: Some(contact),
            lost_since: time(since),
            ..Status::default()
        };
        assert!(lost("10:32").was_in_sync(contact));
        assert!(!lost("14:50").was_in_sync(contact));
        assert_eq!(lost("10:32").resumed(time("15:01").unwrap()).lost_since, time("10:32"));
        assert_eq!(lost("10:32").resumed(time("15:10").unwrap()).lost_since, None);
    }

    #[test]
    fn sites_promoted_without_contact_get_different_terms() {
        let knowing = |newest_term| Status { newest_term, ..Status::default() };
        let standby = Record { term: 3, ..Record::default() }.promoted(&knowing(4), "alice");
        let former = Record { term: 4, ..Record::default() }.promoted(&knowing(3), "bob");
        assert_eq!((standby.term, former.term), (5, 6));
    }

    #[test]
    fn sample_counts_all_agents_and_names_the_first() {
        assert_eq!((1..=2).collect::<AgentSample>().to_string(), "2 agents (1, 2)");
        assert!(
            (1..=12)
                .collect::<AgentSample>()
                .to_string()
                .ends_with("12 agents (1, 2, 3, 4, 5, 6, 7, 8, 9, 10, …)")
        );
    }

    #[test]
    fn invalid_role_or_term_is_damage_but_none_is_not() {
        for (data, is_damaged) in [
            (json!(null), false),
            (json!({"role": "", "status": "{}"}), false),
            (json!({"role": "standby", "term": "3"}), false),
            (json!({"role": "Active", "term": "3"}), true),
            (json!({"role": "active", "term": "3x"}), true),
            (json!({"role": "active"}), true),
            (json!({"term": "3"}), true),
        ] {
            let map: ConfigMap = serde_json::from_value(json!({"metadata": {}, "data": data})).unwrap();
            assert_eq!(check(&map).is_err(), is_damaged, "{data}");
        }
    }

    #[test]
    fn record_survives_config_map() {
        let record = Record {
            role: Role::Active,
            term: 7,
            since: "2026-01-11T10:30:40Z".parse().unwrap(),
            by: "alice".to_owned(),
            in_sync: Some("2026-01-11T10:30:00Z".parse().unwrap()),
            copies_of: Some("uid".to_owned()),
            accepted: None,
            is_automatic: true,
        };
        let mut map = ConfigMap { data: Some(entries(&record)), ..ConfigMap::default() };
        assert_eq!(read(&map), Some(record));
        map.data.as_mut().unwrap().insert("since".to_owned(), "2026-01-11T11:00:00Z".to_owned());
        assert!(!read(&map).unwrap().is_automatic, "an earlier release has changed the role");
        map.data.as_mut().unwrap().insert("role".to_owned(), "Activ".to_owned());
        assert_eq!(read(&map), None);
        assert_eq!(read_status(&map), None);
    }
}
