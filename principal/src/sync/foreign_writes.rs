//! Repairs resources that another principal has overwritten with an older state.
//!
//! If two principals run at the same time, one of them may have been frozen, or have a half-open connection. It then
//! handles the events in its socket late, although the agent has a newer session with the other principal. Each of them
//! sees the other's writes in its watch, and asks the agent for the present state. Only the newest session gets an
//! answer, so a late state is replaced after one round trip, and the two do not write against each other.

use std::sync::Arc;
use std::time::Duration;

use tiphys_shared::model::object::ObjectExt as _;
use tiphys_shared::model::{Kind, Mode, Object, ResourceKey};
use tiphys_shared::process::rate_limiter::RateLimiter;
use tiphys_shared::process::work_queue::WorkQueue;
use tiphys_shared::protocol::operations;
use tiphys_shared::session::features::Feature;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::outbound::Outbound;
use crate::agents::Agent;

const WORKERS: usize = 8;
/// Pause before an agent is asked again about a resource that others keep changing.
const PAUSE: Duration = Duration::from_secs(2);

/// Resources in a state that another process may have written, as the watch reported them.
#[derive(Debug, Default)]
pub(crate) struct ForeignWrites {
    queue: WorkQueue<ResourceKey, (Arc<Agent>, Arc<Object>)>,
    limiter: RateLimiter<ResourceKey>,
}

impl Outbound {
    /// Asks the agent for the present state of a resource. A disconnected agent is not asked, because its next connection
    /// starts with a comparison.
    pub(crate) fn check_foreign_write(&self, agent: Arc<Agent>, kind: Kind, object: &Arc<Object>) {
        if agent.connected_since().is_some() {
            self.foreign_writes.queue.enqueue(object.key(kind), (agent, Arc::clone(object)));
        }
    }

    /// Checks an Application of a managed agent, which alone reports the status. Users change it when they start, withdraw
    /// or terminate an operation. That needs no check, because the agent then reports the operation's progress.
    /// argocd-agent cannot be asked.
    pub(crate) fn check_status(&self, agent: &Arc<Agent>, old: &Object, new: &Arc<Object>) {
        if !agent.has(Feature::Resync) {
            return;
        }
        let has_lost_operation = old.field("operation").is_some() && new.field("operation").is_none();
        let is_changed = has_lost_operation || old.status != new.status;
        let is_withdrawn = agent.outbox.read(|outbox| outbox.is_withdrawing(&new.key(Kind::Application)));
        let is_users = operations::is_requested(new) || operations::is_termination(old, new) || is_withdrawn;
        if is_changed && !is_users {
            self.check_foreign_write(Arc::clone(agent), Kind::Application, new);
        }
    }

    /// Asks agents about the queued resources, until cancelled.
    pub(crate) async fn run_foreign_writes(&self, cancel: CancellationToken) {
        let ForeignWrites { queue, limiter } = &self.foreign_writes;
        let work = |key: ResourceKey, (agent, object): (Arc<Agent>, Arc<Object>)| async move {
            // The status of a managed agent's Application is the only one of which the mirror has no copy.
            if agent.mode == Mode::Managed && !self.reconciler.is_written_elsewhere(&key, &object).await {
                return true;
            }
            if limiter.is_limited(&key, Instant::now()) {
                tracing::warn!(%key, "another process keeps changing this resource; its repair is delayed");
                return false;
            }
            limiter.record(key.clone(), Instant::now());
            tracing::debug!(
                agent = %agent.name, %key, "another process changed this resource; asking the agent for its present state"
            );
            self.request_state(&agent, key.kind, &object);
            true
        };
        queue.run(WORKERS, PAUSE, cancel, work).await;
    }
}
