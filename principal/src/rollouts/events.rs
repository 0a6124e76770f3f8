//! Tells of a rollout's steps in Kubernetes Events and in the log. The principal that has written a step does.

use tiphys_kube::event_recorder::{Event, Regarding};
use tiphys_rollouts::record::{Mode, Phase, State};

use super::Rollouts;

impl Rollouts {
    pub(super) fn announce(&self, rollout: &str, old: &State, new: &State) {
        self.publish_steps(rollout, old, new);
        for (reason, note) in steps(old, new) {
            tracing::info!(rollout, reason, "{note}");
            let is_warning = matches!(reason, "Rejected" | "RolledBack");
            let event = if is_warning { Event::warning } else { Event::normal };
            self.record_event(rollout, event(reason, "Roll", &note));
        }
    }

    pub(super) fn record_event(&self, rollout: &str, event: Event) {
        if let Some(object) = self.objects.lock().get(rollout) {
            self.pauses
                .agents
                .event_recorder
                .recorder()
                .record(Regarding::resource(&**object), event.into_step());
        }
    }
}

/// Reasons and notes.
fn steps(old: &State, new: &State) -> Vec<(&'static str, String)> {
    let mut steps = Vec::new();
    match new.mode {
        _ if new.mode == old.mode => {}
        Mode::Holding => {
            steps.push(("Started", "each cluster is pinned to the revisions that it runs".to_owned()))
        }
        Mode::Released => {
            steps.push(("Released", "all clusters follow the Applications' own specs".to_owned()))
        }
        Mode::Unstarted => {}
    }
    let Some(change) = &new.change else { return steps };
    let (before, number) = (old.change.as_ref().filter(|it| it.number == change.number), change.number);
    for proposal in &change.proposals {
        let (known, wave) =
            (before.and_then(|it| it.proposals.iter().find(|it| it.id == proposal.id)), &proposal.wave);
        if known.is_none() {
            steps.push(("WaveOpened", format!("change {number} goes to wave {wave}")));
        }
        for (approver, user) in proposal
            .approvals
            .iter()
            .filter(|(it, _)| known.is_none_or(|known| !known.approvals.contains_key(*it)))
        {
            steps.push(("Approved", format!("{approver} ({user}) approves change {number} in wave {wave}")));
        }
        if proposal.is_passed && known.is_none_or(|known| !known.is_passed) {
            let by = proposal
                .overridden_by
                .as_ref()
                .map(|user| format!(", by the decision of {user}"))
                .unwrap_or_default();
            steps.push(("WavePassed", format!("change {number} has passed wave {wave}{by}")));
        }
    }
    let (summary, reason) = (&change.summary, &change.reason);
    match change.phase {
        phase if before.is_some_and(|before| before.phase == phase) => {}
        Phase::Capturing => steps.push(("Proposed", format!("change {number}: {summary}"))),
        Phase::Open => {}
        Phase::Accepted => steps.push(("Accepted", format!("change {number} is accepted: {summary}"))),
        Phase::Rejected => steps.push(("Rejected", format!("change {number} is rejected: {reason}"))),
        Phase::RolledBack => {
            steps.push(("RolledBack", format!("change {number} is rejected and rolled back: {reason}")))
        }
    }
    steps
}
