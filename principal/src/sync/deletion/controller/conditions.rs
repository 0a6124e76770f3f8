//! Shows a held deletion where users look: in the conditions and the Events of the Application.

use std::time::Duration;

use serde_json::Value;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::{self, Application, Condition};
use tiphys_model::object::ObjectExt as _;
use tiphys_model::{AgentName, Kind, Object, ResourceKey};
use tiphys_rules::sync::ownership::Decision;
use tokio_util::sync::CancellationToken;

use super::DeletionController;
use crate::sync::deletion::ledger::DELETION_HELD;

/// How many Applications get their condition at the same time.
const WORKERS: usize = 4;
/// The delay before a failed write of a condition is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl DeletionController {
    /// Queues an update of the Application's condition. Call it when the deletion of a copy was held or released.
    pub(super) fn queue_condition_update(&self, agent: &AgentName, key: &ResourceKey) {
        if key.kind == Kind::Application {
            self.conditions.enqueue(key.clone(), agent.clone());
        }
    }

    /// Updates the conditions of the queued Applications, until cancelled.
    pub(super) async fn write_conditions(&self, cancel: CancellationToken) {
        let work =
            |key: ResourceKey, agent: AgentName| async move { self.write_condition(&key, &agent).await };
        self.conditions.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }

    /// Adds or removes the condition of an Application that is being deleted, and records an Event if it was added.
    /// Returns false if the write has to be repeated.
    async fn write_condition(&self, key: &ResourceKey, agent: &AgentName) -> bool {
        let decide = |existing: Option<&Object>| match existing {
            Some(original) if original.is_deleting() => {
                with_condition(original, self.ledger.condition(agent, original))
            }
            _ => Decision::Nothing,
        };
        match self.inventory.reconciler().apply(key, decide).await {
            Ok(WriteResult::Updated { object, .. }) => {
                if let Some(held) = self.ledger.condition(agent, &object) {
                    self.inventory
                        .agents()
                        .event_recorder
                        .deletion_held(&object, Condition::new(&held).message());
                }
                true
            }
            Ok(_) => true,
            Err(error) => {
                tracing::warn!(%key, %error, "cannot show a held deletion; retrying");
                false
            }
        }
    }
}

/// Returns the write that makes `wanted` the Application's only condition about a held deletion. `None` removes it.
fn with_condition(original: &Object, wanted: Option<Value>) -> Decision {
    let is_about_hold = |condition: Condition<'_>| condition.kind() == DELETION_HELD;
    let shown = Application::of(original).conditions().filter(|condition| is_about_hold(*condition));
    if shown.map(Condition::json).eq(wanted.as_ref()) {
        return Decision::Nothing;
    }

    let mut next = original.clone();
    next.edit_status(|status| argocd::replace_conditions(status, is_about_hold, wanted));
    Decision::Replace(Box::new(next))
}
