//! Changes of the role without a person, with `--ha-auto-promote`.
//!
//! A standby takes over when most agents have lost the other site. That site has then lost most agents, so it withdraws, and it
//! needs less time for that: at most 50 seconds to notice the loss of its agents and 20 to be sure, against 60.

use std::time::Duration;

use tiphys_admin::site_record::{NOTICE_TIME, Record, Role, Status};
use tiphys_core::process::clock;
use tokio::time::Instant;

use super::calls::Roster;
use super::{CHECK_INTERVAL, Site};

/// A standby takes over when the loss has lasted for this many times the patience.
const LOSS_FACTOR: u32 = 3;

fn has_lost_majority(roster: &Roster) -> bool {
    roster.values().filter(|is_connected| **is_connected).count() * 2 < roster.len()
}

/// Why a standby does not take over, although the agents have lost the other site.
fn obstacle(status: &Status) -> Option<&'static str> {
    if !status.other_seen.is_some_and(|seen| status.was_in_sync(seen)) {
        return Some("this one has old resources");
    }
    let goes_on = status.other.as_ref().is_some_and(|other| other.withdraws == Some(false));
    goes_on.then_some("it would go on serving the others, because it lacks --ha-auto-promote")
}

impl Site {
    /// True if this site stops serving when it has lost the other one and most agents. After a promotion by a person it does
    /// not, until the other site is back: the person may have accepted just that.
    pub(super) fn withdraws(&self, record: &Record, status: &Status) -> bool {
        let other_takes_over = status.other.as_ref().is_some_and(|other| other.takes_over);
        (self.config.auto_promote.is_some() || other_takes_over)
            && (record.is_automatic || status.contact() > Some(record.since))
    }

    /// Runs at an active site, and lets it withdraw.
    pub(super) async fn watch_majority(&self) {
        let (mut contact, mut confirmed) = (None, Instant::now());
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let (Some(mut roster), Some(registry)) = (self.roster(), self.served.get()) else {
                confirmed = Instant::now();
                continue;
            };
            // They have no session, but wait at this site.
            roster.extend(registry.agents.all_dormant().into_keys().map(|agent| (agent, true)));
            let status = {
                let mut status = self.status.lock();
                status.registered_agents = roster.len();
                status.clone()
            };
            let record = self.record.borrow().clone();
            let has_contact = std::mem::replace(&mut contact, status.contact()) != status.contact();
            if has_contact || !has_lost_majority(&roster) || !self.withdraws(&record, &status) {
                confirmed = Instant::now();
            } else if confirmed.elapsed() >= self.config.time_limit {
                let by = "the loss of the other site and of most agents";
                tracing::warn!(
                    agents = roster.len(),
                    "serving no agents after {by}; the other site may take over"
                );
                self.stop_serving(record.term, |record| Record { is_automatic: true, ..record.demoted(by) })
                    .await;
            }
        }
    }

    /// Runs at a standby. Counts the agents that call it, and makes it active if it may decide that.
    pub(crate) async fn watch_agents(&self) {
        let began = clock::now();
        let mut since: Option<Instant> = None;
        let mut is_reported = false;
        let mut lost_last = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let status = {
                let (roster, mut status) = (self.others_roster.lock(), self.status.lock());
                self.calls.lock().count(roster.as_ref().map(|(_, roster)| roster), &mut status, clock::now());
                if status.is_lost_by(0) {
                    lost_last = Instant::now();
                    status.lost_since.get_or_insert_with(clock::now);
                } else if lost_last.elapsed() > NOTICE_TIME {
                    status.lost_since = None;
                }
                status.clone()
            };
            let (lost, agents) = (status.lost_agents, status.all_agents());
            self.metrics.lost_agents.set(i64::try_from(lost).unwrap_or(i64::MAX));
            let in_sync = status.in_sync.unwrap_or(began);
            self.metrics.lag.set(clock::now().duration_since(in_sync).as_secs_f64());
            if self.record.borrow().has_withdrawn(&status) {
                self.resume(&status).await;
                continue;
            }
            let Some(share) = self.config.auto_promote else { continue };
            let is_silent = status.other_seen.is_some_and(|seen| {
                Duration::try_from(clock::now().duration_since(seen))
                    .is_ok_and(|since| since > self.config.time_limit)
            });
            let is_lost = is_silent && status.is_lost_by(usize::from(share));
            since = is_lost.then(|| since.unwrap_or_else(Instant::now));
            if since.is_none_or(|since| since.elapsed() < LOSS_FACTOR * self.config.time_limit) {
                is_reported = false;
                continue;
            }
            if let Some(obstacle) = obstacle(&status) {
                if !std::mem::replace(&mut is_reported, true) {
                    tracing::error!(
                        lost,
                        agents,
                        in_sync = status.in_sync.map(tracing::field::display),
                        reason = status.error,
                        "most agents have lost the other site, but {obstacle}: promote this site if you accept that"
                    );
                }
                continue;
            }
            let by = format!("{lost} of {agents} agents that lost the other site");
            tracing::warn!(lost, agents, "taking over, because the agents have lost the other site");
            let promoted = |record: Record| Record { is_automatic: true, ..record.promoted(&status, &by) };
            if let Err(error) =
                self.change(|record| (record.role == Role::Standby).then(|| promoted(record))).await
            {
                tracing::error!(%error, "this site cannot take over");
            }
        }
    }

    /// Makes a site that has withdrawn active again, with its term, if the other site or half of the agents are back.
    async fn resume(&self, status: &Status) {
        let by = if status.contact() > Some(self.record.borrow().since) {
            "the return of the other site"
        } else if status.lost_agents * 2 >= status.all_agents() {
            "the return of the agents"
        } else {
            return;
        };
        let active = |record| Record { role: Role::Active, since: clock::now(), by: by.to_owned(), ..record };
        if let Err(error) = self.change(|record| record.has_withdrawn(status).then(|| active(record))).await {
            tracing::error!(%error, "this site cannot serve its agents again");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::{SignedDuration, Timestamp};
    use k8s_openapi::api::core::v1::Secret;
    use serde_json::json;
    use tiphys_admin::site_record::OtherSite;
    use tiphys_admin::site_requests::check_promotion;
    use tiphys_core::model::AgentName;
    use tiphys_core::model::argocd::label;
    use tiphys_core::security::token::Issuer;

    use super::super::calls::{Caller, Calls};
    use super::super::{LOSS_TIMEOUT, SiteConfig};
    use super::*;
    use crate::agents::Agents;
    use crate::agents::remote_sessions::DormantReport;
    use crate::agents::roster::Dormant;
    use crate::registry::AgentRegistry;
    use crate::routing::clusters::Clusters;

    /// The sites have lost each other. Each of up to five agents reaches the active site, the standby, both or none; it lost its
    /// way to the active site before the last answer of that site, or later.
    #[test]
    fn no_cut_of_links_lets_two_sites_serve() {
        let now: Timestamp = "2026-01-11T10:30:00Z".parse().unwrap();
        let cut = Some(now - SignedDuration::from_secs(90));
        let (mut by_people, mut by_itself) = (0, 0);
        for (agents, links) in
            (1..=5).flat_map(|agents| (0..1 << (3 * agents)).map(move |links| (agents, links)))
        {
            let (mut before, mut after, mut calls) = (Roster::new(), Roster::new(), Calls::default());
            for index in 0..agents {
                let [to_active, to_standby, lost_later] =
                    [0, 1, 2].map(|bit| (links >> (3 * index + bit)) & 1 == 1);
                let name = AgentName::new(format!("edge-{index}")).unwrap();
                before.insert(name.clone(), to_active || lost_later);
                after.insert(name.clone(), to_active);
                if to_standby {
                    calls.insert(name, if to_active { Caller::Served } else { Caller::Lost }, now);
                }
            }
            let connected = before.values().filter(|is_connected| **is_connected).count();
            let other = OtherSite { role: Role::Active, term: 1, agents: connected, ..OtherSite::default() };
            let mut status =
                Status { time: now, other: Some(other), other_seen: cut, in_sync: cut, ..Status::default() };
            calls.count(Some(&before), &mut status, now);
            if check_promotion(&Record::default(), &status, now, now).is_ok() {
                assert!(!after.values().any(|is_served| *is_served), "{after:?} {status:?}");
                by_people += 1;
            }
            // Larger shares allow less.
            if status.is_lost_by(1) && obstacle(&status).is_none() {
                assert!(has_lost_majority(&after), "{after:?} {status:?}");
                by_itself += 1;
            }
        }
        assert!(0 < by_people && by_people < by_itself, "{by_people} {by_itself}");
    }

    /// An active site that has lost the other one. Its API server refuses everything, so its role changes only in memory.
    fn lonely_site(agents: &Arc<Agents>, registered: &[&str]) -> Site {
        let refuse =
            |_| async { Err::<http::Response<kube::client::Body>, _>(std::io::Error::other("refused")) };
        let config = SiteConfig {
            client: kube::Client::new(tower::service_fn(refuse), "argocd"),
            namespace: "argocd".to_owned(),
            preferred: Role::Active,
            keeps_role: true,
            other: None,
            auto_promote: Some(60),
            time_limit: LOSS_TIMEOUT,
            has_peers: true,
            catalog: false,
        };
        let site =
            Site::new(config, Issuer::generate(2048).unwrap().0, &prometheus::Registry::new()).unwrap();
        site.set_record(Record { role: Role::Active, term: 1, is_automatic: true, ..Record::default() });
        let secret = |name| {
            let labels = json!({label::SECRET_TYPE: "cluster", label::AGENT_NAME: name});
            serde_json::from_value(json!({"metadata": {"name": name, "labels": labels}})).unwrap()
        };
        let secrets: Vec<Secret> = registered.iter().map(secret).collect();
        let clusters = Clusters::from_secrets(&secrets);
        site.set_agents(Arc::new(AgentRegistry::new(
            site.maps.clone(),
            Arc::clone(agents),
            clusters,
            Default::default,
        )));
        site
    }

    #[tokio::test(start_paused = true)]
    async fn dormant_agents_of_all_principals_count_for_majority() {
        let agents = Arc::new(Agents::default());
        let site = lonely_site(&agents, &["here", "there", "off"]);
        let role_after_a_while = async || {
            tokio::time::timeout(LOSS_TIMEOUT * 3, site.watch_majority()).await.unwrap_err();
            site.role()
        };
        agents.dormant.lock().insert(AgentName::new("here").unwrap(), Dormant::default());
        let other: Arc<str> = "10.1.0.4:8005".into();
        agents.add_principal(Arc::clone(&other), None);
        let agent = AgentName::new("there").unwrap();
        agents.set_dormant(&other, &DormantReport { agent, is_dormant: true, may_deploy: false });
        assert_eq!(role_after_a_while().await, Role::Active);
        agents.forget_remote(&other);
        assert_eq!(role_after_a_while().await, Role::Standby);
    }

    #[test]
    fn standby_waits_for_site_that_would_not_withdraw() {
        let now = Some(clock::now());
        let obstacle = |withdraws| {
            let other = Some(OtherSite { withdraws, ..OtherSite::default() });
            obstacle(&Status { other, other_seen: now, in_sync: now, ..Status::default() })
        };
        assert!(obstacle(Some(false)).is_some() && obstacle(Some(true)).is_none());
    }
}
