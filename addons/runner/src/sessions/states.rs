//! The states of a session, without I/O.
//!
//! ```text
//! creating ─▶ created ─▶ running ─▶ stopping ─▶ stopped     any ─▶ destroying ─▶ gone
//!                ▲                                 │        any ─▶ failed
//!                └───────────── start ─────────────┘
//! ```
//!
//! A state that is not settled names the step that is due. So a runner that restarts goes on from its records.

use tiphys_runs::runner::SessionState;
use tiphys_runs::runner::SessionState::*;

use crate::providers::Presence;

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Verb {
    Start,
    Stop,
    Destroy,
}

pub(super) fn is_settled(state: SessionState) -> bool {
    matches!(state, Running | Stopped | Gone | Failed)
}

/// The state that a verb leads to; `None` if it is illegal. `exists`: the provider has made the instance.
pub(super) fn after_verb(state: SessionState, verb: Verb, exists: bool) -> Option<SessionState> {
    match (verb, state) {
        (Verb::Start, Stopped | Failed) => exists.then_some(Created),
        (Verb::Start, Creating | Created | Running | Stopping | Destroying | Gone) => None,
        (Verb::Stop, Created | Running | Failed) => exists.then_some(Stopping),
        (Verb::Stop, Creating | Stopping | Stopped | Destroying | Gone) => None,
        (Verb::Destroy, Gone) => Some(Gone),
        (Verb::Destroy, Creating | Created | Running | Stopping | Stopped | Destroying | Failed) => {
            Some(Destroying)
        }
    }
}

/// The state after the step that was due in `state`.
pub(super) fn after_step(state: SessionState, has_succeeded: bool) -> SessionState {
    match (state, has_succeeded) {
        (Creating, true) => Created,
        (Created, true) => Running,
        (Stopping, true) => Stopped,
        (Destroying, true) => Gone,
        (Creating | Created | Stopping, false) => Failed,
        // It is repeated: a session is not forgotten while its instance may exist.
        (Destroying, false) => Destroying,
        (Running | Stopped | Gone | Failed, _) => state,
    }
}

/// The state and its cause, if the provider contradicts the record.
pub(super) fn after_comparison(state: SessionState, presence: Presence) -> Option<(SessionState, String)> {
    match (state, presence) {
        (Running, Presence::Stopped) => Some((Stopped, "it was not stopped by the runner".to_owned())),
        (Stopped, Presence::Running) => Some((Running, "it was not started by the runner".to_owned())),
        (Running | Stopped, Presence::Lost(cause)) => Some((Failed, cause)),
        (Running, Presence::Running | Presence::Present)
        | (Stopped, Presence::Stopped | Presence::Present) => None,
        (Creating | Created | Stopping | Destroying | Gone | Failed, _) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: [SessionState; 8] = [Creating, Created, Running, Stopping, Stopped, Destroying, Gone, Failed];

    #[test]
    fn every_state_settles_and_can_be_destroyed() {
        let settled = |state| after_step(after_step(state, true), true);
        for state in ALL {
            assert!(is_settled(settled(state)), "{state:?}");
            assert_eq!(after_verb(state, Verb::Destroy, false).map(settled), Some(Gone));
            assert_eq!(after_step(state, false) == Gone, state == Gone);
        }
    }

    #[test]
    fn destruction_is_never_undone() {
        for state in [Destroying, Gone] {
            assert_eq!([Verb::Start, Verb::Stop].map(|verb| after_verb(state, verb, true)), [None, None]);
            assert_eq!(after_comparison(state, Presence::Running), None);
        }
    }

    #[test]
    fn provider_corrects_only_running_and_stopped() {
        let changes = |presence: Presence| -> Vec<_> {
            let change = |state| Some((state, after_comparison(state, presence.clone())?.0));
            ALL.into_iter().filter_map(change).collect()
        };
        assert_eq!(changes(Presence::Running), [(Stopped, Running)]);
        assert_eq!(changes(Presence::Stopped), [(Running, Stopped)]);
        assert_eq!(changes(Presence::Present), []);
        assert_eq!(changes(Presence::Lost(String::new())), [(Running, Failed), (Stopped, Failed)]);
    }
}
