//! The agents that call a standby. They are the witnesses of whether it can be reached, and of whether the other site is lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tiphys_admin::site_record::{self, AgentSample, NOTICE_TIME, Role, Status};
use tiphys_core::model::AgentName;
use tiphys_core::process::clock;

use super::Site;
use crate::registry::AgentRegistry;

/// An agent of Tiphys calls again within this time, even if the other site lets it wait.
const CALL_AGE: Duration = Duration::from_secs(45);
/// Entry of the site's ConfigMap in which several principals share their [`Calls`].
const ENTRY: &str = "calls";

/// The registered agents of an active site, each with whether it is connected.
pub(super) type Roster = BTreeMap<AgentName, bool>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Caller {
    /// It has a session at the other site.
    Served,
    /// It looks for a site.
    Lost,
    /// An argocd-agent that looks for a site. It has longer pauses.
    LostArgocdAgent,
}

/// The last call of each agent, with its time in milliseconds.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Calls(BTreeMap<AgentName, (i64, Caller)>);

impl Calls {
    pub(super) fn insert(&mut self, agent: AgentName, caller: Caller, now: Timestamp) {
        self.0.insert(agent, (now.as_millisecond(), caller));
    }

    fn merge(&mut self, others: &Self) {
        for (agent, call) in &others.0 {
            let known = self.0.entry(agent.clone()).or_insert(*call);
            *known = (*known).max(*call);
        }
    }

    fn forget_old(&mut self, now: Timestamp) {
        self.0.retain(|_, (time, caller)| {
            let limit = match caller {
                Caller::Served | Caller::Lost => CALL_AGE,
                Caller::LostArgocdAgent => NOTICE_TIME,
            };
            Duration::from_millis(now.as_millisecond().abs_diff(*time)) < limit
        });
    }

    /// Writes into `status` who calls and who does not. Without a `roster` the last known number of agents counts.
    pub(super) fn count(&mut self, roster: Option<&Roster>, status: &mut Status, now: Timestamp) {
        self.forget_old(now);
        // Calls before the last answer of the other site came from agents that changed the site.
        let answered = status.other_seen.map(Timestamp::as_millisecond);
        let is_lost = |agent: &&AgentName| {
            self.0
                .get(*agent)
                .is_some_and(|(time, caller)| *caller != Caller::Served && Some(*time) > answered)
        };
        status.lost_agents = self.0.keys().filter(is_lost).count();
        let Some(roster) = roster else {
            (status.unreached, status.missing_names) = (None, Vec::new());
            return;
        };
        let missing: AgentSample = roster.keys().filter(|agent| !is_lost(agent)).collect();
        // Agents that the other site does not know must not stand in for those that it knows.
        status.registered_agents = missing.count + status.lost_agents;
        status.missing_names = missing.names;
        let unreached =
            roster.iter().filter(|(agent, is_connected)| **is_connected && !self.0.contains_key(*agent));
        status.unreached = Some(unreached.map(|(agent, _)| agent).collect());
    }
}

impl Site {
    pub(crate) fn record_call(&self, agent: AgentName, caller: Caller) {
        self.calls.lock().insert(agent, caller, clock::now());
    }

    /// Each agent calls only one of several principals. `map` is the ConfigMap of this site.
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

    /// Call when the control plane of an active site has been read.
    pub(crate) fn set_agents(&self, registry: Arc<AgentRegistry>) {
        // A site is made anew for each role.
        _ = self.served.set(registry);
    }

    /// `None` unless this site serves agents.
    pub(super) fn roster(&self) -> Option<Roster> {
        let registry = self.served.get().filter(|_| self.role() == Role::Active)?;
        let listed = registry.listed().into_keys();
        Some(listed.map(|name| (name.clone(), registry.agents.get_connected(&name).is_some())).collect())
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
