//! Describes the outcomes and totals of a run in words, and computes its exit code.

use std::collections::BTreeMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use tiphys_model::AgentName;
use tiphys_model::agent::some_of;
use tiphys_runs::{NOT_RUN, Outcome, State, View, Wait};

pub(crate) const INVALID_SIGNATURE: &str = "the signature of this record is not valid: it was edited, or signed with a key that is gone. Only the audit log proves the run";

/// Formats a moment in the local time zone, with a `strftime` format.
pub(crate) fn time(moment: Timestamp, format: &str) -> String {
    moment.to_zoned(TimeZone::system()).strftime(format).to_string()
}

/// Formats a number of bytes with a decimal unit, such as `1.5 MB`.
pub(crate) fn size(bytes: u64) -> String {
    let units = [(1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    match units.into_iter().find(|(factor, _)| bytes as f64 >= *factor) {
        Some((factor, unit)) => format!("{:.1} {unit}", bytes as f64 / factor),
        None => format!("{bytes} B"),
    }
}

/// Describes one agent's outcome in a line, such as `exit 1 after 2.1 s; a part of the output is missing`.
pub(crate) fn details(outcome: &Outcome) -> String {
    let mut parts = Vec::new();
    if let Some(code) = outcome.exit_code {
        parts.push(match outcome.seconds {
            Some(seconds) => format!("exit {code} after {seconds:.1} s"),
            None => format!("exit {code}"),
        });
    }
    if let Some(since) = outcome.away_since {
        parts.push(format!("disconnected since {}", time(since, "%F %H:%M")));
    }
    if !outcome.message.is_empty() {
        parts.push(outcome.message.clone());
    }
    if outcome.complete == Some(false) {
        parts.push("a part of the output is missing".to_owned());
    }
    parts.join("; ")
}

/// Returns a line with the number of agents in each state, such as `3 ok · 1 waiting (paused): edge-2`.
///
/// Each agent counts once. If the view lists its agents, those that something blocks are named, in a group for each cause.
pub(crate) fn totals(view: &View) -> String {
    let count = |state| view.counts.get(&state).copied().unwrap_or_default();
    let ok = count(State::Finished).saturating_sub(view.failed);
    let mut parts = vec![(ok, "ok".to_owned()), (view.failed, "failed".to_owned())];

    for state in
        [State::Refused, State::Missed, State::Cancelled, State::Unknown, State::Running, State::Waiting]
    {
        let blocked = blocked_agents(view, state);
        let named: usize = blocked.values().map(Vec::len).sum();
        parts.push((count(state).saturating_sub(named), state.as_str().to_owned()));

        for (cause, agents) in blocked {
            let until = match view.until {
                Some(until) if state == State::Waiting && cause != "approval" => {
                    format!(" until {}", time(until, "%F %H:%M"))
                }
                _ => String::new(),
            };
            let names = some_of(agents.iter().copied());
            parts.push((agents.len(), format!("{}{until} ({cause}): {names}", state.as_str())));
        }
    }

    parts.retain(|(count, _)| *count > 0);
    parts.iter().map(|(count, words)| format!("{count} {words}")).collect::<Vec<_>>().join(" · ")
}

/// Returns the agents in `state` that something blocks, grouped by the word for the cause.
fn blocked_agents(view: &View, state: State) -> BTreeMap<&'static str, Vec<&AgentName>> {
    let mut blocked = BTreeMap::<_, Vec<_>>::new();
    for (agent, outcome) in view.agents.iter().filter(|(_, outcome)| outcome.state == state) {
        let cause = match (outcome.waits_for, outcome.away_since) {
            (Some(Wait::Away), _) | (None, Some(_)) => "disconnected",
            (Some(Wait::Pause), _) => "paused",
            (Some(Wait::Approval), _) => "approval",
            (Some(Wait::Runner), _) => "runner",
            (None, None) => continue,
        };
        blocked.entry(cause).or_default().push(agent);
    }
    blocked
}

/// Returns the exit code of a run. For a single agent, that is the command's own; for several, it is 1 if the command failed on
/// any. It is [`NOT_RUN`] if the command has not finished on every agent.
pub(super) fn exit_code(view: &View, is_single: bool) -> u8 {
    let code = |outcome: &Outcome| match (outcome.state, outcome.exit_code) {
        (State::Finished, Some(code)) if is_single => u8::try_from(code).unwrap_or(u8::MAX),
        (State::Finished, Some(code)) => u8::from(code != 0),
        _ => NOT_RUN,
    };
    view.agents.values().map(code).max().unwrap_or(NOT_RUN)
}
