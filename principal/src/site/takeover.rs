//! Counts the agents that have lost the other site, and takes over if that is configured.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tiphys_shared::kube::site_orders::Order;
use tiphys_shared::kube::site_record::{LOST_SHARE, NOTICE_TIME};
use tiphys_shared::model::AgentName;
use tiphys_shared::process::clock;
use tokio::time::Instant;

use super::{CHECK_INTERVAL, Site};

/// The other site counts as lost if it has not answered for this long.
const SILENCE: Duration = Duration::from_secs(20);
/// Without a person, this site takes over when the loss has lasted for this long.
const LOSS_TIME: Duration = Duration::from_secs(60);

/// Agents that have tried to connect here, and the time of their last try.
#[derive(Default)]
pub(crate) struct LostAgents(Mutex<BTreeMap<AgentName, Instant>>);

impl LostAgents {
    pub(crate) fn insert(&self, agent: AgentName) {
        self.0.lock().insert(agent, Instant::now());
    }

    /// An agent that has tried to connect here within [`NOTICE_TIME`], and since the last answer of the other site, has
    /// lost it. Earlier attempts came from agents that changed the site.
    fn count(&self, answered: Option<Instant>) -> usize {
        let mut agents = self.0.lock();
        agents.retain(|_, tried| {
            tried.elapsed() < NOTICE_TIME && answered.is_none_or(|answered| *tried > answered)
        });
        agents.len()
    }
}

impl Site {
    /// Reports the agents that have lost the other site, and takes over if that is configured.
    pub(crate) async fn watch_agents(&self, lost: &LostAgents) {
        let began = clock::now();
        let mut since: Option<Instant> = None;
        let mut is_reported = false;
        let mut lost_last = Instant::now();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let count = lost.count(*self.answered.lock());
            self.metrics.lost_agents.set(i64::try_from(count).unwrap_or(i64::MAX));
            let status = {
                let mut status = self.status.lock();
                status.lost_agents = count;
                if status.is_lost_by(LOST_SHARE) {
                    lost_last = Instant::now();
                    status.lost_since.get_or_insert_with(clock::now);
                } else if lost_last.elapsed() > NOTICE_TIME {
                    status.lost_since = None;
                }
                status.clone()
            };
            let in_sync = status.in_sync.unwrap_or(began);
            self.metrics.lag.set(clock::now().duration_since(in_sync).as_secs_f64());
            let Some(share) = self.config.auto_promote else { continue };
            let agents = status.other.as_ref().map_or(0, |other| other.agents);
            let is_silent = status.other_seen.is_some_and(|seen| {
                Duration::try_from(clock::now().duration_since(seen)).is_ok_and(|since| since > SILENCE)
            });
            let is_lost = is_silent && status.is_lost_by(usize::from(share));
            since = is_lost.then(|| since.unwrap_or_else(Instant::now));
            if since.is_none_or(|since| since.elapsed() < LOSS_TIME) {
                is_reported = false;
                continue;
            }
            if !status.other_seen.is_some_and(|seen| status.was_in_sync(seen)) {
                if !std::mem::replace(&mut is_reported, true) {
                    tracing::error!(
                        lost = count,
                        agents,
                        in_sync = status.in_sync.map(tracing::field::display),
                        reason = status.error,
                        "the agents have lost the other site, but this one has old resources: promote it if you accept that"
                    );
                }
                continue;
            }
            let by = format!("{count} of {agents} agents that lost the other site");
            tracing::warn!(lost = count, agents, "taking over, because the agents have lost the other site");
            match Order::Promote.write(&self.maps, &status, &by).await {
                Ok(record) => self.set_record(record),
                Err(error) => tracing::error!(%error, "this site cannot take over"),
            }
        }
    }
}
