//! Automatic failover, with `--ha-auto-promote`.
//!
//! A standby takes over when most agents have lost the active site. That site has then lost most agents, so it withdraws: it
//! stops serving. It does so first, because it needs at most 50 seconds to notice the loss of its agents and 20 to be sure,
//! whereas the standby needs 20 seconds without an answer and then waits for 60 more.

use std::borrow::Cow;
use std::time::Duration;

use tiphys_admin::site_record::{Record, Role, Status};
use tiphys_core::process::clock;
use tiphys_model::timing::FAILOVER_NOTICE_TIME;
use tokio::time::Instant;

use super::calls::Roster;
use super::{CHECK_INTERVAL, Site};

/// A standby takes over when the loss of the other site has lasted for this many times `SiteConfig::time_limit`.
const LOSS_FACTOR: u32 = 3;

/// Returns true if fewer than half of the agents are connected.
fn has_lost_majority(roster: &Roster) -> bool {
    roster.values().filter(|is_connected| **is_connected).count() * 2 < roster.len()
}

/// Returns the reason why a standby must not take over although the agents have lost the other site, or `None` if it may.
fn reason_to_wait(status: &Status) -> Option<&'static str> {
    let was_in_sync_at_last_contact = status.other_seen.is_some_and(|seen| status.was_in_sync(seen));
    if !was_in_sync_at_last_contact {
        return Some("this one has old resources");
    }
    let other_keeps_serving = status.other.as_ref().is_some_and(|other| other.withdraws == Some(false));
    other_keeps_serving.then_some("it would go on serving the others, because it lacks --ha-auto-promote")
}

impl Site {
    /// Returns true if this active site would stop serving after losing both the other site and most agents. It does so if
    /// either site has `--ha-auto-promote`.
    ///
    /// A site that a person has promoted does not, until it has had contact with the other site again: the person may have
    /// promoted it in exactly that situation.
    pub(super) fn withdraws(&self, record: &Record, status: &Status) -> bool {
        let other_takes_over = status.other.as_ref().is_some_and(|other| other.takes_over);
        let has_failover = self.config.auto_promote.is_some() || other_takes_over;
        let had_contact_since_promotion = status.contact() > Some(record.since);
        has_failover && (record.is_automatic || had_contact_since_promotion)
    }

    /// Runs at an active site, and makes it stop serving when it has lost both the other site and most agents for
    /// `SiteConfig::time_limit`. The other site may then take over without two sites serving at once.
    pub(super) async fn watch_majority(&self) {
        let mut last_contact = None;
        let mut last_safe = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Some(own) = self.roster() else {
                last_safe = Instant::now();
                continue;
            };
            let roster = self.with_dormant_agents(&own.agents);
            let status = {
                let mut status = self.status.lock();
                status.registered_agents = roster.len();
                status.clone()
            };
            let record = self.record.borrow().clone();
            let has_new_contact = status.contact() != last_contact;
            last_contact = status.contact();

            if has_new_contact || !has_lost_majority(&roster) || !self.withdraws(&record, &status) {
                last_safe = Instant::now();
            } else if last_safe.elapsed() >= self.config.time_limit {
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

    /// Returns the roster of an active site, in which dormant agents count as connected: they have no session after a
    /// shutdown of the fleet, but they wait at this site.
    fn with_dormant_agents<'a>(&self, roster: &'a Roster) -> Cow<'a, Roster> {
        let dormant = self.served.get().map(|registry| registry.agents().all_dormant()).unwrap_or_default();
        let mut roster = Cow::Borrowed(roster);
        for agent in dormant.into_keys() {
            roster.to_mut().insert(agent, true);
        }
        roster
    }

    /// Runs at a standby. Counts the agents that try to connect to it, and makes it active in two cases. Either it has stopped
    /// serving by itself (withdrawn), and the other site or the agents are back. Or it has `--ha-auto-promote`, and the other
    /// site has been lost for long enough.
    ///
    /// In the second case, it only logs an error if its copy is outdated, or if the other site would go on serving.
    pub(crate) async fn watch_agents(&self) {
        let began = clock::now();
        let mut majority_last_lost = Instant::now();
        let mut other_site_lost_since: Option<Instant> = None;
        let mut has_reported_wait = false;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let status = self.count_calls(&mut majority_last_lost);
            self.metrics.lost_agents.set(i64::try_from(status.lost_agents).unwrap_or(i64::MAX));
            let last_in_sync = status.in_sync.unwrap_or(began);
            self.metrics.lag.set(clock::now().duration_since(last_in_sync).as_secs_f64());

            if self.record.borrow().has_withdrawn(&status) {
                self.resume(&status).await;
                continue;
            }
            let Some(percentage) = self.config.auto_promote else { continue };
            if self.is_other_site_silent(&status) && status.is_lost_by(usize::from(percentage)) {
                other_site_lost_since.get_or_insert_with(Instant::now);
            } else {
                other_site_lost_since = None;
            }

            let takeover_delay = LOSS_FACTOR * self.config.time_limit;
            if other_site_lost_since.is_none_or(|since| since.elapsed() < takeover_delay) {
                has_reported_wait = false;
                continue;
            }
            match reason_to_wait(&status) {
                None => self.take_over(&status).await,
                Some(_) if has_reported_wait => {}
                Some(reason) => {
                    report_wait(&status, reason);
                    has_reported_wait = true;
                }
            }
        }
    }

    /// Updates the standby's status from the agents' recent attempts to connect to it, and returns that status.
    ///
    /// `majority_last_lost` is when most agents last reported the loss of the other site. The status forgets such a loss
    /// only after [`FAILOVER_NOTICE_TIME`] without one, because agents pause between their calls.
    fn count_calls(&self, majority_last_lost: &mut Instant) -> Status {
        let roster = self.others_roster.lock();
        let mut status = self.status.lock();
        self.calls.lock().count(roster.as_ref().map(|roster| &roster.agents), &mut status, clock::now());
        // With a percentage of 0, any majority suffices.
        if status.is_lost_by(0) {
            *majority_last_lost = Instant::now();
            status.lost_since.get_or_insert_with(clock::now);
        } else if majority_last_lost.elapsed() > FAILOVER_NOTICE_TIME {
            status.lost_since = None;
        }
        status.clone()
    }

    /// Returns true if the other site has answered before, but not within `SiteConfig::time_limit`.
    fn is_other_site_silent(&self, status: &Status) -> bool {
        let Some(seen) = status.other_seen else { return false };
        let silence = Duration::try_from(clock::now().duration_since(seen));
        silence.is_ok_and(|silence| silence > self.config.time_limit)
    }

    /// Promotes this standby, because the agents have lost the other site. A failure is only logged.
    async fn take_over(&self, status: &Status) {
        let lost = status.lost_agents;
        let agents = status.all_agents();
        let by = format!("{lost} of {agents} agents that lost the other site");
        tracing::warn!(lost, agents, "taking over, because the agents have lost the other site");
        let promoted = |record: Record| Record { is_automatic: true, ..record.promoted(status, &by) };
        if let Err(error) =
            self.change(|record| (record.role == Role::Standby).then(|| promoted(record))).await
        {
            tracing::error!(%error, "this site cannot take over");
        }
    }

    /// Makes this site active again, with its old term, after it has stopped serving by itself (withdrawn). Does nothing unless
    /// the other site or half of the agents are back.
    async fn resume(&self, status: &Status) {
        // An agent that calls this site in search of an active one counts as lost, so those are the agents that are back.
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

/// Logs that this standby does not take over by itself, so that a person can decide.
fn report_wait(status: &Status, why: &str) {
    tracing::error!(
        lost = status.lost_agents,
        agents = status.all_agents(),
        in_sync = status.in_sync.map(tracing::field::display),
        reason = status.error,
        "most agents have lost the other site, but {why}: promote this site if you accept that"
    );
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use jiff::{SignedDuration, Timestamp};
    use k8s_openapi::api::core::v1::Secret;
    use serde_json::json;
    use tiphys_admin::site_record::OtherSite;
    use tiphys_admin::site_requests::check_promotion;
    use tiphys_core::security::token::Issuer;
    use tiphys_model::AgentName;
    use tiphys_model::argocd::label;

    use super::super::calls::{Caller, Calls};
    use super::super::{LOSS_TIMEOUT, SiteConfig};
    use super::*;
    use crate::fleet::registry::AgentRegistry;
    use crate::fleet::sessions::Agents;
    use crate::fleet::sessions::remote_sessions::DormantReport;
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
            if status.is_lost_by(1) && reason_to_wait(&status).is_none() {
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
        agents.begin_dormant(AgentName::new("here").unwrap(), false);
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
        let reason = |withdraws| {
            let other = Some(OtherSite { withdraws, ..OtherSite::default() });
            reason_to_wait(&Status { other, other_seen: now, in_sync: now, ..Status::default() })
        };
        assert!(reason(Some(false)).is_some() && reason(Some(true)).is_none());
    }
}
