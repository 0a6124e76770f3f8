//! Shows in the status of an Application what only the control plane knows about its rollout: a condition while that holds the
//! Application, and the failure of a sync that it has refused.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};
use tiphys_core::process::work_queue::WorkQueue;
use tiphys_kube::write_result::WriteResult;
use tiphys_model::argocd::{self, Application, Condition, HELD_BY_ROLLOUT, field};
use tiphys_model::{AgentName, Kind, Object, ResourceKey};
use tiphys_rules::rollouts::user_syncs;
use tiphys_rules::sync::ownership::Decision;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::component::Component;
use crate::routing::holds::Hold;
use crate::sync::spec::inventory::Inventory;

/// The delay after each write of a condition, so that a new rollout for the whole fleet causes at most 50 a second.
const PACE: Duration = Duration::from_millis(20);
/// The delay before a failed write of a condition is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a refused sync takes the place of the cluster's last one. Argo CD's command refreshes the Application before it
/// prints the result, and would otherwise print the success of that earlier sync.
const REFUSAL_TIME: SignedDuration = SignedDuration::from_secs(30);

/// The component that adds and removes the condition when a hold begins or ends. The cluster may send no status then.
#[derive(Debug)]
pub(crate) struct RolloutNotices {
    inventory: Arc<Inventory>,
    /// The Applications whose hold has changed.
    queue: WorkQueue<ResourceKey, ()>,
}

#[tonic::async_trait]
impl Component for RolloutNotices {
    fn on_hold(&self, _agent: &AgentName, application: &ResourceKey, _was_withheld: bool) {
        self.queue.enqueue(application.clone(), ());
    }

    async fn run(&self, cancel: CancellationToken) {
        let work = |key: ResourceKey, ()| async move { self.write_condition(&key).await };
        self.queue.run(1, RETRY_DELAY, cancel, work).await;
    }
}

impl RolloutNotices {
    pub(crate) fn new(inventory: Arc<Inventory>) -> Self {
        Self { inventory, queue: WorkQueue::default() }
    }

    /// Updates the condition of an Application. Returns false if the write has to be repeated.
    async fn write_condition(&self, key: &ResourceKey) -> bool {
        let decide = |existing: Option<&Object>| existing.map_or(Decision::Nothing, |it| self.decide(it));
        match self.inventory.reconciler().apply(key, decide).await {
            Ok(WriteResult::Unchanged) => true,
            Ok(_) => {
                sleep(PACE).await;
                true
            }
            Err(error) => {
                tracing::warn!(%key, %error, "cannot show whether a rollout pins an Application; retrying");
                false
            }
        }
    }

    fn decide(&self, existing: &Object) -> Decision {
        if self.inventory.is_mirror(Kind::Application, existing) {
            return Decision::Nothing;
        }
        let hold = match self.inventory.agent_running(existing) {
            Some(agent) => self.inventory.holds().of(&agent, Kind::Application, existing),
            None => Hold::Free,
        };
        match with_condition(existing, hold.rollout()) {
            Some(next) => Decision::Replace(Box::new(next)),
            None => Decision::Nothing,
        }
    }
}

/// Returns an Application with the condition that names this `rollout`, or without any such condition for `None`. Returns `None`
/// if the Application is like that already, or has no status.
///
/// The condition has neither a revision nor a time, so the steps of a change cause no writes of their own.
pub(crate) fn with_condition(application: &Object, rollout: Option<&str>) -> Option<Object> {
    let wanted: Option<Value> = rollout.map(|rollout| {
        let message =
            format!("rollout {rollout} pins this Application: see `tiphys rollout status {rollout}`");
        json!({"type": HELD_BY_ROLLOUT, "message": message})
    });
    let shown = Application::of(application).condition(HELD_BY_ROLLOUT).map(Condition::json);
    if application.status.is_none() || shown == wanted.as_ref() {
        return None;
    }
    let is_about_hold = |condition: Condition<'_>| condition.kind() == HELD_BY_ROLLOUT;
    let mut next = application.clone();
    next.edit_status(|status| argocd::replace_conditions(status, is_about_hold, wanted));
    Some(next)
}

/// Returns true if a rollout has refused an Application's last sync within the last [`REFUSAL_TIME`].
pub(crate) fn has_recent_refusal(application: &Object, now: Timestamp) -> bool {
    let view = Application::of(application);
    let is_recent =
        |time: &str| time.parse::<Timestamp>().is_ok_and(|time| now.duration_since(time) < REFUSAL_TIME);
    user_syncs::is_refusal(view.operation_message()) && view.operation_finished_at().is_some_and(is_recent)
}

/// Returns a cluster's copy with the refused sync that the `existing` Application shows, while that is recent and the cluster has
/// no operation.
pub(crate) fn keep_refusal<'a>(
    existing: Option<&Object>,
    incoming: &'a Object,
    now: Timestamp,
) -> Cow<'a, Object> {
    let Some(existing) = existing.filter(|existing| has_recent_refusal(existing, now)) else {
        return Cow::Borrowed(incoming);
    };
    if Application::of(incoming).has_operation() {
        return Cow::Borrowed(incoming);
    }
    let refusal = existing.parse_status(&[field::OPERATION_STATE]).unwrap_or_default();
    // Argo CD's command waits for a comparison that is not older than the end of the operation.
    let shown_at = Application::of(existing).status().reconciled_at();
    let compared_at = Application::of(incoming).status().reconciled_at().max(shown_at);

    let mut kept = incoming.clone();
    kept.edit_status(|status| {
        status[field::OPERATION_STATE] = refusal;
        if let Some(time) = compared_at {
            status[field::RECONCILED_AT] = json!(argocd::time_text(time));
        }
    });
    Cow::Owned(kept)
}

#[cfg(test)]
mod tests {
    use tiphys_rules::sync::resync::digest::{Scope, digest};

    use super::*;

    fn application(status: &Value, operation: &Value) -> Object {
        let mut application = json!({"metadata": {"name": "web"}, "status": status});
        if !operation.is_null() {
            application["operation"] = operation.clone();
        }
        serde_json::from_value(application).unwrap()
    }

    #[test]
    fn condition_follows_the_hold_and_is_no_drift() {
        let status_digest = |it: &Object| digest(Kind::Application, Scope::Status, it);
        for status in
            [json!({"health": {"status": "Healthy"}}), json!({"conditions": [{"type": "SyncError"}]})]
        {
            let free = application(&status, &Value::Null);
            assert_eq!(with_condition(&free, None), None);
            let held = with_condition(&free, Some("shop")).unwrap();
            assert_eq!(with_condition(&held, Some("shop")), None);
            assert!(with_condition(&held, Some("blog")).is_some());
            assert_eq!(status_digest(&held), status_digest(&free));
            assert_eq!(with_condition(&held, None), Some(free));
        }
    }

    #[test]
    fn refusal_stays_until_its_time_or_the_next_operation() {
        let at = |second: i64| Timestamp::from_second(second).unwrap();
        let ended = |message: &str, second: i64| json!({"operationState": {"message": message, "finishedAt": at(second)}, "reconciledAt": at(second)});
        let refused = "this sync was not started, because rollout shop pins the cluster";
        for (shown, operation, now, is_kept) in [
            (refused, Value::Null, 110, true),
            (refused, Value::Null, 130, false),
            (refused, json!({"sync": {}}), 110, false),
            ("one or more objects failed to apply", Value::Null, 110, false),
        ] {
            let existing = application(&ended(shown, 100), &Value::Null);
            let incoming = application(&ended("successfully synced", 50), &operation);
            let expected = if is_kept { &existing } else { &incoming };
            let next = keep_refusal(Some(&existing), &incoming, at(now));
            assert_eq!(next.parse_status(&[]), expected.parse_status(&[]), "{shown} at {now}");
        }
    }
}
