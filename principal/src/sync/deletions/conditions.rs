//! Shows a held deletion where users look: in the conditions and the Events of the Application.

use std::time::Duration;

use serde_json::Value;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::model::{AgentName, Kind, Object, ResourceKey};
use tiphys_kube::write_result::WriteResult;
use tiphys_sync::protocol::ownership::Decision;
use tokio_util::sync::CancellationToken;

use super::Deletions;
use crate::sync::removals::DELETION_HELD;

const WORKERS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_secs(2);

impl Deletions {
    /// Call when the deletion of a copy was held or released.
    pub(super) fn show_in_argocd(&self, agent: &AgentName, key: &ResourceKey) {
        if key.kind == Kind::Application {
            self.conditions.enqueue(key.clone(), agent.clone());
        }
    }

    pub(super) async fn write_conditions(&self, cancel: CancellationToken) {
        let work = |key: ResourceKey, agent: AgentName| async move {
            let decide = |existing: Option<&Object>| match existing.filter(|it| it.is_deleting()) {
                Some(original) => with_condition(original, self.removals.condition(&agent, original)),
                None => Decision::Nothing,
            };
            let written = self.inventory.reconciler.apply(&key, decide).await;
            if let Ok(WriteResult::Updated { object, .. }) = &written
                && let Some(held) = self.removals.condition(&agent, object)
            {
                self.inventory
                    .agents
                    .event_recorder
                    .deletion_held(object, held["message"].as_str().unwrap_or_default());
            }
            written
                .inspect_err(|error| tracing::warn!(%key, %error, "cannot show a held deletion; retrying"))
                .is_ok()
        };
        self.conditions.run(WORKERS, RETRY_DELAY, cancel, work).await;
    }
}

fn with_condition(original: &Object, wanted: Option<Value>) -> Decision {
    let mut conditions =
        original.at(&["status", "conditions"]).and_then(Value::as_array).cloned().unwrap_or_default();
    let shown: Vec<Value> =
        conditions.extract_if(.., |condition| condition["type"] == DELETION_HELD).collect();
    if shown == wanted.as_slice() {
        return Decision::Nothing;
    }
    conditions.extend(wanted);
    let mut next = original.clone();
    next.edit_status(|status| match conditions.is_empty() {
        true => _ = status.as_object_mut().map(|fields| fields.remove("conditions")),
        false => status["conditions"] = Value::Array(conditions),
    });
    Decision::Replace(Box::new(next))
}
