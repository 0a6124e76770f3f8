//! Tells Kafka what happens in the fleet, and takes votes and retries of rollouts from it.
//!
//! ```text
//! sessions, Applications, topology, rollouts ─▶ Feed ─▶ a publisher for each topic ─▶ Kafka
//! rollouts ◀─ Requests ◀─ a reader for each of two topics ◀──────────────────────────┘
//! ```
//!
//! Nothing waits for Kafka. Each topic has connections of its own, so a missing ACL or a long poll holds up no other.

mod access;
mod health;
mod publisher;
mod reader;
mod requests;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use strum::IntoEnumIterator as _;
use tiphys_core::model::cluster_claims::ClusterClaims;
use tiphys_core::model::{AgentName, Kind};
use tiphys_kube::informer::Change;
use tiphys_rollouts::command::Command;
use tokio_util::sync::CancellationToken;

pub use self::access::{Access, Login, Mechanism, Password, Tls};
use self::health::Health;
pub(crate) use self::requests::States;
use crate::agents::{Agents, SessionHandle};
use crate::component::{Component, ResourceChange};
use crate::feed::Feed;
use crate::feed::record::{ApplicationStatus, Presence, Record, Topic};
use crate::metrics::Metrics;
use crate::routing::applications::AgentApplications;

/// Time for the waiting records when the principal stops.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct KafkaConfig {
    pub access: Access,
    pub topic_prefix: String,
    /// The approvers whose votes count. Without any, nothing is read.
    pub voters: BTreeSet<String>,
}

impl KafkaConfig {
    fn name_of(&self, topic: Topic) -> String {
        format!("{}{}", self.topic_prefix, topic.as_str())
    }
}

/// The rollouts, as votes and retries need them.
#[tonic::async_trait]
pub(crate) trait Steering: Send + Sync {
    /// Waits while they cannot be read.
    async fn states(&self) -> States;

    /// Returns false if the rollout refuses the command, and logs why. After an error it is worth another try.
    async fn steer(&self, rollout: &str, command: &Command, user: &str) -> Result<bool, String>;
}

pub(crate) struct Kafka {
    pub(crate) config: KafkaConfig,
    pub(crate) feed: Arc<Feed>,
    pub(crate) agents: Arc<Agents>,
    pub(crate) applications: Arc<AgentApplications>,
    pub(crate) rollouts: Arc<dyn Steering>,
    pub(crate) metrics: Arc<Metrics>,
    /// The token of `run`. Before that, the Applications are read for the first time, which changes none of them.
    pub(crate) running: OnceLock<CancellationToken>,
}

#[tonic::async_trait]
impl Component for Kafka {
    async fn run(&self, cancel: CancellationToken) {
        let cancel = self.running.get_or_init(|| cancel);
        let [writing, reading] = ["kafka", "kafka-votes"].map(|name| Health::new(&self.metrics, name));
        let publishers = join_all(Topic::iter().map(|topic| self.keep_publishing(topic, &writing)));
        let inputs = [Topic::Votes, Topic::Proposals].into_iter().filter(|_| !self.config.voters.is_empty());
        let readers = join_all(inputs.map(|topic| self.keep_reading(topic, &reading)));
        let stopping = async {
            tokio::join!(cancel.run_until_cancelled(readers), cancel.cancelled());
            if tokio::time::timeout(FLUSH_TIMEOUT, self.feed.until_empty()).await.is_err() {
                tracing::warn!(records = self.feed.len(), "Failed to publish to Kafka before the shutdown");
            }
        };
        tokio::select! {
            _ = publishers => {}
            () = stopping => {}
        }
    }

    fn on_connect(&self, session: &SessionHandle, claims: &ClusterClaims) {
        self.feed.push(&Record::agent(&session.agent.name, Presence::AgentJoined, &claims.profile));
    }

    /// An agent whose principal stops has not left: it goes to another one, whose record could come first.
    fn on_disconnect(&self, name: &AgentName) {
        if let Some(agent) = self.agents.get(name).filter(|agent| agent.joined().is_none())
            && self.running.get().is_some_and(|stop| !stop.is_cancelled())
        {
            self.feed.push(&Record::agent(name, Presence::AgentLeft, &agent.profile.lock()));
        }
    }

    fn on_resource(&self, change: &ResourceChange<'_>) {
        if change.kind == Kind::Application {
            self.publish_application(change.change, |agent| self.reports_for(agent));
        }
    }
}

impl Kafka {
    /// The watch does not report this principal's own writes, and most statuses are such.
    pub(crate) fn with_own_writes(self) -> Arc<Self> {
        let kafka = Arc::new(self);
        let weak = Arc::downgrade(&kafka);
        kafka.applications.store.observe_own_writes(move |change| {
            weak.upgrade().iter().for_each(|kafka| kafka.publish_application(change, |_| true));
        });
        kafka
    }

    fn publish_application(&self, change: &Change, is_ours: impl Fn(&AgentName) -> bool) {
        if self.running.get().is_none() {
            return;
        }
        let (application, is_deleted) = (change.object(), matches!(change, Change::Deleted(_)));
        let status = ApplicationStatus::of(application);
        if let Change::Applied { old, .. } = change
            && old.as_deref().map(ApplicationStatus::of).unwrap_or_default() == status
        {
            return;
        }
        let AgentApplications { mapping, is_mirror, .. } = &*self.applications;
        if let Some(agent) = mapping.agent_running(application, is_mirror(application)).filter(is_ours) {
            self.feed.push(&Record::application(&agent, application, status, is_deleted));
        }
    }

    /// All principals see the changes of others. The one with the agent reports them; for a disconnected agent, the first one.
    fn reports_for(&self, name: &AgentName) -> bool {
        match self.agents.get(name).filter(|agent| agent.joined().is_some()) {
            Some(agent) => agent.connected_since().is_some(),
            None => self.agents.has_lowest_address(),
        }
    }
}
