//! Keeps track of the agents that call a standby, that is, that try to connect to it. Their calls show whether they can reach it,
//! and whether they have lost the active site.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tiphys_admin::site_record::{self, AgentSample, Role, Status};
use tiphys_core::process::clock;
use tiphys_model::AgentName;
use tiphys_model::timing::{FAILOVER_NOTICE_TIME, STANDBY_ATTEMPT_LIFETIME};
use tokio::time::Instant;

use super::Site;
use crate::fleet::registry::AgentRegistry;

/// The key in the site's ConfigMap under which the replicas of the principal share their [`Calls`].
const ENTRY: &str = "calls";
/// An active site lists its agents anew after this time even if no session and no cluster Secret has changed, because the registry
/// also lists agents by its entries, and by the age of their last session.
const MAX_ROSTER_AGE: Duration = Duration::from_secs(30);

/// The registered agents of an active site, each with whether it is connected.
pub(super) type Roster = BTreeMap<AgentName, bool>;

/// The roster of this site while it is active. It is kept, because both sites need it every second.
pub(super) struct OwnRoster {
    pub(super) agents: Roster,
    /// The number of `agents` that are connected.
    pub(super) connected: usize,
    /// The other site fetches the roster again when this changes.
    pub(super) digest: u64,
    /// The count of [`crate::fleet::sessions::Agents::routing_changes`] from before the agents were listed.
    changes: u64,
    listed_at: Instant,
}

impl OwnRoster {
    fn new(agents: Roster, changes: u64, now: Instant) -> Self {
        let connected = agents.values().filter(|is_connected| **is_connected).count();
        let digest = BuildHasherDefault::<DefaultHasher>::default().hash_one(&agents);
        Self { agents, connected, digest, changes, listed_at: now }
    }

    fn is_current(&self, changes: u64, now: Instant) -> bool {
        self.changes == changes && now - self.listed_at < MAX_ROSTER_AGE
    }
}

/// The situation of an agent that tries to connect to the standby: the active site serves it, or it has lost that site. The
/// second case is separate for argocd-agent, which tries less often.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Caller {
    /// The agent has a session at the active site, and only shows that it can reach the standby.
    Served,
    /// The agent has no session, and is looking for an active site.
    Lost,
    /// An argocd-agent is looking for an active site. It waits longer between its attempts, so its call counts for longer.
    LostArgocdAgent,
}

/// Each agent's last attempt to connect to this standby: its time in milliseconds since the epoch, and the agent's situation.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Calls(BTreeMap<AgentName, (i64, Caller)>);

impl Calls {
    pub(super) fn insert(&mut self, agent: AgentName, caller: Caller, now: Timestamp) {
        self.0.insert(agent, (now.as_millisecond(), caller));
    }

    /// Adds the calls that another replica has seen, and keeps the later call of each agent.
    fn merge(&mut self, others: &Self) {
        for (agent, call) in &others.0 {
            let known = self.0.entry(agent.clone()).or_insert(*call);
            *known = (*known).max(*call);
        }
    }

    fn forget_old(&mut self, now: Timestamp) {
        self.0.retain(|_, (time, caller)| {
            let limit = match caller {
                Caller::Served | Caller::Lost => STANDBY_ATTEMPT_LIFETIME,
                Caller::LostArgocdAgent => FAILOVER_NOTICE_TIME,
            };
            Duration::from_millis(now.as_millisecond().abs_diff(*time)) < limit
        });
    }

    /// Updates `status` from the recent attempts to connect: how many agents have lost the active site, which have not said
    /// so, and which are connected there but do not reach this standby. `roster` lists the active site's agents. Without it,
    /// the last known number of registered agents stays, and the two lists are cleared.
    pub(super) fn count(&mut self, roster: Option<&Roster>, status: &mut Status, now: Timestamp) {
        self.forget_old(now);
        // A call from before the other site's last answer does not count: that agent was only changing sites.
        let last_answer = status.other_seen.map(Timestamp::as_millisecond);
        let is_lost = |agent: &AgentName| {
            let Some((time, caller)) = self.0.get(agent) else { return false };
            *caller != Caller::Served && last_answer.is_none_or(|answered| *time > answered)
        };
        status.lost_agents = self.0.keys().filter(|agent| is_lost(agent)).count();

        let Some(roster) = roster else {
            status.unreached = None;
            status.missing_names = Vec::new();
            return;
        };
        let not_lost: AgentSample = roster.keys().filter(|agent| !is_lost(agent)).collect();
        // Lost agents that the other site does not know raise the total, so that they cannot stand in for those that it knows.
        status.registered_agents = not_lost.count + status.lost_agents;
        status.missing_names = not_lost.names;

        let connected = roster.iter().filter(|(_, is_connected)| **is_connected).map(|(agent, _)| agent);
        status.unreached = Some(connected.filter(|agent| !self.0.contains_key(*agent)).collect());
    }
}

impl Site {
    pub(crate) fn record_call(&self, agent: AgentName, caller: Caller) {
        self.calls.lock().insert(agent, caller, clock::now());
    }

    /// Merges the agents' attempts to connect that other replicas have written into `map`, this site's ConfigMap, and writes
    /// the result back if it differs. Replicas need this because each agent reaches only one of them.
    pub(super) async fn share_calls(&self, map: &ConfigMap) {
        let text = map.data.as_ref().and_then(|data| data.get(ENTRY));
        let shared: Calls = text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
        let text = {
            let mut calls = self.calls.lock();
            calls.merge(&shared);
            calls.forget_old(clock::now());
            if *calls == shared {
                return;
            }
            json!(*calls).to_string()
        };
        // If this overwrites the calls of another principal, that one writes them again.
        let patch = Patch::Merge(json!({"data": {ENTRY: text}}));
        if let Err(error) = self.maps.patch(site_record::NAME, &PatchParams::default(), &patch).await {
            tracing::debug!(%error, "cannot tell the other principals which agents call this one");
        }
    }

    /// Tells an active site which agents it serves. Call this when its control plane has been read.
    pub(crate) fn set_agents(&self, registry: Arc<AgentRegistry>) {
        // This cannot fail, because a new `Site` is made for each change of the role.
        let _ = self.served.set(registry);
    }

    /// Returns the registered agents, each with whether it is connected, or `None` unless this site is serving agents.
    pub(super) fn roster(&self) -> Option<Arc<OwnRoster>> {
        let registry = self.served.get()?;
        if self.role() != Role::Active {
            return None;
        }
        let changes = *registry.agents().routing_changes().borrow();
        let now = Instant::now();
        let kept = self.own_roster.lock().clone();
        if let Some(kept) = kept.filter(|kept| kept.is_current(changes, now)) {
            return Some(kept);
        }

        let mut agents = Roster::new();
        for name in registry.listed().into_keys() {
            let is_connected = registry.agents().get_connected(&name).is_some();
            agents.insert(name, is_connected);
        }
        let roster = Arc::new(OwnRoster::new(agents, changes, now));
        *self.own_roster.lock() = Some(Arc::clone(&roster));
        Some(roster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> AgentName {
        AgentName::new(text).unwrap()
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    #[test]
    fn own_roster_is_kept_until_a_change_or_its_age_limit() {
        let start = Instant::now();
        let roster = OwnRoster::new(Roster::from([(name("a"), true), (name("b"), false)]), 7, start);
        assert_eq!(roster.connected, 1);
        assert!(roster.is_current(7, start + MAX_ROSTER_AGE / 2));
        assert!(!roster.is_current(8, start));
        assert!(!roster.is_current(7, start + MAX_ROSTER_AGE));
    }

    #[test]
    fn share_of_lost_agents_is_of_all_registered_ones() {
        let roster =
            [("a", true), ("b", true), ("c", false), ("d", false)].map(|(it, is)| (name(it), is)).into();
        let (mut calls, mut status) =
            (Calls::default(), Status { other_seen: Some(at(10)), ..Status::default() });
        calls.insert(name("a"), Caller::Lost, at(20));
        calls.insert(name("c"), Caller::Lost, at(9));
        calls.insert(name("stranger"), Caller::LostArgocdAgent, at(20));
        calls.count(Some(&roster), &mut status, at(30));
        assert_eq!((status.lost_agents, status.all_agents()), (2, 5));
        assert_eq!(status.missing().to_string(), "3 agents (b, c, d)");
        assert_eq!(status.unreached.as_ref().unwrap().names, ["b"]);
        calls.count(Some(&roster), &mut status, at(70));
        assert_eq!(status.lost_agents, 1, "an agent that no longer calls may be served again");
    }

    #[test]
    fn newest_call_at_any_principal_counts() {
        let (mut here, mut there) = (Calls::default(), Calls::default());
        here.insert(name("a"), Caller::Lost, at(1));
        here.insert(name("b"), Caller::Lost, at(3));
        there.insert(name("a"), Caller::Served, at(2));
        there.insert(name("b"), Caller::Served, at(2));
        here.merge(&serde_json::from_str(&json!(there).to_string()).unwrap());
        assert_eq!(json!(here), json!({"a": [2000, "served"], "b": [3000, "lost"]}));
    }
}
