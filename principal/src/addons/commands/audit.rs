//! The audit log of runs. The principal that writes a change logs it; the runner logs its part under the same id.

use serde_json::json;
use tiphys_runs::{Run, State};

/// Writes an audit entry for each difference between two states of a run: its creation, approval and cancellation, and
/// each agent's change of state. `before` is `None` for a new run.
pub(super) fn log(before: Option<&Run>, after: &Run) {
    let id = after.id.as_str();
    let user = after.by.as_str();
    let command = after.plan.order.command.as_str();
    let approver = after.approved_by.as_deref();
    match before {
        None => {
            let order = json!(after.plan.order).to_string();
            tracing::info!(target: "audit", stage = "requested", id, user, command, order, agents = after.agents.len());
        }
        Some(before) => {
            if before.approved_by != after.approved_by {
                tracing::info!(target: "audit", stage = "approved", id, user, command, approver);
            }
            if before.cancelled_by != after.cancelled_by {
                let by = after.cancelled_by.as_deref();
                tracing::info!(target: "audit", stage = "cancellation", id, user, command, by);
            }
        }
    }
    for (agent, outcome) in &after.agents {
        let former = before.and_then(|before| before.agents.get(agent));
        if former.map_or(State::Waiting, |former| former.state) != outcome.state {
            tracing::info!(
                target: "audit", stage = outcome.state.as_str(), id, user, %agent, command, approver,
                exit_code = outcome.exit_code, bytes = outcome.bytes, file = outcome.file.as_deref(),
                reason = Some(outcome.message.as_str()).filter(|message| !message.is_empty()),
            );
        }
    }
}
