//! Reports a rollout's steps as Kubernetes Events and in the log. Only the principal that has written a step reports
//! it.

use tiphys_kube::event_recorder::{Event, Regarding};
use tiphys_model::causes::outline;
use tiphys_model::text::with_cause;
use tiphys_rules::rollouts::record::{Change, Mode, Phase, Proposal, State};

use super::Rollouts;

impl Rollouts {
    /// Reports the steps between two states of a rollout to Kafka, in the log and as Events.
    pub(super) fn announce(&self, rollout: &str, old: &State, new: &State) {
        self.publish_steps(rollout, old, new);
        for Step { reason, note, cause } in steps(old, new) {
            tracing::info!(rollout, reason, "{}", with_cause(&note, &cause));
            let note = with_cause(&note, &outline(&cause));
            let is_warning = matches!(reason, "Rejected" | "RolledBack" | "Halted" | "Hotfix");
            let event = if is_warning { Event::warning } else { Event::normal };
            self.record_event(rollout, event(reason, "Roll", &note));
        }
    }

    pub(super) fn record_event(&self, rollout: &str, event: Event) {
        if let Some(object) = self.objects.lock().get(rollout) {
            let recorder = self.agents.event_recorder.recorder();
            recorder.record(Regarding::resource(&**object), event.into_step());
        }
    }
}

/// One step of a rollout, as the reason and the note of a Kubernetes Event.
struct Step {
    reason: &'static str,
    note: String,
    /// Why a change has stopped. It may end with an error of Argo CD, which stays out of the Event.
    cause: String,
}

impl Step {
    fn new(reason: &'static str, note: impl Into<String>) -> Self {
        Self { reason, note: note.into(), cause: String::new() }
    }

    fn because(self, cause: &str) -> Self {
        Self { cause: cause.to_owned(), ..self }
    }
}

/// Returns the steps that a rollout has taken between two states: a new mode, then the progress of each wave, then a
/// new phase of its change.
fn steps(old: &State, new: &State) -> Vec<Step> {
    let mut steps = Vec::new();
    if new.mode != old.mode {
        steps.extend(mode_step(new));
    }
    if let Some(reason) = &new.halt
        && old.halt.is_none()
    {
        steps.push(Step::new("Halted", "no further latecomer gets the accepted change").because(reason));
    }
    let Some(change) = &new.change else { return steps };

    let before = old.change.as_ref().filter(|before| before.number == change.number);
    for proposal in &change.proposals {
        let known = before.and_then(|before| before.proposals.iter().find(|known| known.id == proposal.id));
        steps.extend(wave_steps(change.number, known, proposal));
    }
    if let Some(hotfix) = &change.hotfix
        && before.is_none_or(|before| before.hotfix.is_none())
    {
        let note =
            format!("{} gives change {} to all clusters: {}", hotfix.user, change.number, hotfix.reason);
        steps.push(Step::new("Hotfix", note));
    }
    if before.is_none_or(|before| before.phase != change.phase) {
        steps.extend(phase_step(change));
    }
    steps
}

/// Returns the step by which a rollout has entered its present mode.
fn mode_step(state: &State) -> Option<Step> {
    match state.mode {
        Mode::Holding => Some(Step::new("Started", "each cluster is pinned to the revisions that it runs")),
        Mode::Released => Some(Step::new("Released", "all clusters follow the Applications' own specs")),
        Mode::Unstarted => None,
    }
}

/// Returns the steps of change `number` in one wave: its opening, new approvals, and its passing. `known` is the same
/// proposal in the older state, if it existed then.
fn wave_steps(number: u64, known: Option<&Proposal>, proposal: &Proposal) -> Vec<Step> {
    let wave = &proposal.wave;
    let mut steps = Vec::new();
    if known.is_none() {
        steps.push(Step::new("WaveOpened", format!("change {number} goes to wave {wave}")));
    }
    for (approver, user) in &proposal.approvals {
        if known.is_none_or(|known| !known.approvals.contains_key(approver)) {
            steps.push(Step::new(
                "Approved",
                format!("{approver} ({user}) approves change {number} in wave {wave}"),
            ));
        }
    }
    if proposal.is_passed && known.is_none_or(|known| !known.is_passed) {
        let by = match &proposal.overridden_by {
            Some(user) => format!(", by the decision of {user}"),
            None if proposal.is_passed_over => ", whose clusters are all offline".to_owned(),
            None => String::new(),
        };
        steps.push(Step::new("WavePassed", format!("change {number} has passed wave {wave}{by}")));
    }
    steps
}

/// Returns the step by which a change has entered its present phase. An open change has none, because its waves have
/// their own.
fn phase_step(change: &Change) -> Option<Step> {
    let Change { number, summary, reason, .. } = change;
    match change.phase {
        Phase::Capturing => Some(Step::new("Proposed", format!("change {number}: {summary}"))),
        Phase::Open => None,
        Phase::Accepted => Some(Step::new("Accepted", format!("change {number} is accepted: {summary}"))),
        Phase::Rejected if change.is_superseded => {
            Some(Step::new("Superseded", format!("change {number} has ended")).because(reason))
        }
        Phase::Rejected => {
            Some(Step::new("Rejected", format!("change {number} is rejected")).because(reason))
        }
        Phase::RolledBack => Some(
            Step::new("RolledBack", format!("change {number} is rejected and rolled back")).because(reason),
        ),
    }
}
