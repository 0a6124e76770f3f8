//! Follows a rollout until a change is decided, for `rollout wait` and `rollout hotfix`.

use std::time::Duration;

use http::StatusCode;
use tiphys_core::process::clock;
use tiphys_rules::pinning::is_named;
use tiphys_rules::rollouts::record::Subject;
use tiphys_rules::rollouts::report::{PastChange, Report, Stage};
use tokio::time::{Instant, sleep};

use super::{POLL_INTERVAL, RolloutClient, find_principals, show};
use crate::earlier_releases::require_rollout_history;
use crate::failure::Failure;
use crate::output;

/// The reasons why a rollout is not ready that last until a person acts, so that the command gives up at once.
const LASTING_PROBLEMS: [&str; 4] = ["InvalidSpec", "Deleted", "Released", "ScoutError"];
/// The exit code if the change is rejected or rolled back, or a user's no holds the revision.
const REJECTED: u8 = 3;
/// The exit code if the change is neither accepted nor rejected within `--timeout`.
const TIMED_OUT: u8 = 4;

/// The event that a command waits for.
pub(super) enum Goal {
    /// The rollout has looked for commits, and its newest change has ended. It may also have no change.
    Newest,
    /// The change that deploys this commit, digest or version has ended.
    Revision {
        name: String,
        /// The number of the change that was accepted when the waiting began.
        accepted_before: u64,
    },
    /// This change is accepted as a hotfix.
    Hotfix(Subject),
}

/// The meaning of one report for a command, with the line that the command prints.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Accepted(String),
    Rejected(String),
    /// The rollout has a problem that needs a person.
    Blocked(String),
    Undecided(String),
}

/// Waits until `goal` is reached, and prints each step. `report` is the answer to the request with which the command has begun.
/// Fails if the change is rejected, the rollout has a lasting problem, or `timeout` passes.
pub(super) async fn until(
    goal: &Goal,
    mut client: RolloutClient<'_>,
    mut report: Report,
    timeout: Duration,
) -> Result<(), Failure> {
    let deadline = Instant::now() + timeout;
    let first_change = change_number(&report);
    let mut last_line = String::new();
    loop {
        if matches!(goal, Goal::Revision { .. }) {
            require_rollout_history(&report)?;
        }
        let line = match goal.judge(&report, first_change) {
            Verdict::Accepted(line) => return output::finish(&line),
            Verdict::Rejected(line) => return Err(Failure::new(line).with_code(REJECTED)),
            Verdict::Blocked(line) => return Err(Failure::new(line)),
            Verdict::Undecided(line) => line,
        };
        if Instant::now() >= deadline {
            output::say(&show::text(&report, clock::now()));
            return Err(goal.timeout_failure(&report).with_code(TIMED_OUT));
        }
        if line != last_line {
            output::say(&line);
            last_line = line;
        }

        sleep(POLL_INTERVAL).await;
        // A principal may restart during a rollout, so a request without an answer is repeated until the deadline.
        match client.principals.get(&client.path).await {
            Ok(newer) => report = newer,
            Err(error) if error.is_answer() || error.is(StatusCode::FORBIDDEN) => return Err(error.into()),
            Err(error) if Instant::now() >= deadline => return Err(error.into()),
            Err(error) => {
                tracing::debug!(error = error.failure.what(), "asking again");
                client.principals = find_principals(client.targets).await.unwrap_or(client.principals);
            }
        }
    }
}

impl Goal {
    /// Judges a report. `first_change` is the number of the change that was the newest when the waiting began.
    fn judge(&self, report: &Report, first_change: u64) -> Verdict {
        let verdict = match self {
            Self::Newest => judge_newest(report, first_change),
            Self::Revision { name, accepted_before } => {
                judge_revision(name, *accepted_before, report, first_change)
            }
            Self::Hotfix(subject) => judge_hotfix(subject, report, first_change),
        };
        let is_blocked =
            report.problem.as_ref().is_some_and(|it| LASTING_PROBLEMS.contains(&it.reason.as_str()));
        if is_blocked && matches!(verdict, Verdict::Undecided(_)) {
            return Verdict::Blocked(show::progress(report));
        }
        verdict
    }

    fn timeout_failure(&self, report: &Report) -> Failure {
        match self {
            Self::Revision { name, .. }
                if report.is_partial(name) && report.state_of(name) == Some(Stage::Accepted) =>
            {
                Failure::new(format!("the time is over, and only some Applications have been given {name}"))
                    .remedy("give it to the others too, or begin to wait before its change is accepted")
            }
            Self::Revision { name: revision, .. } if report.state_of(revision).is_none() => {
                let message = format!("the time is over, and no change has {revision}");
                match &report.waiting_for {
                    Some(cause) => Failure::new(format!("{message}; {cause}")),
                    None => Failure::new(message).remedy(
                        "name the newest commit of the branch with at least 7 digits, or an exact digest or chart version",
                    ),
                }
            }
            Self::Newest | Self::Revision { .. } => Failure::new("the time is over, and nothing is decided"),
            Self::Hotfix(_) => Failure::new("the time is over, and the hotfix is not accepted").remedy(
                "a commit must be the newest of its branch, and a scout must be connected to find it; the request \
                 expires ten minutes after it was made",
            ),
        }
    }
}

fn change_number(report: &Report) -> u64 {
    report.change.as_ref().map_or(0, |change| change.number)
}

/// Returns true if the newest change is the one from before the waiting, and another may still follow it: the scout has to look
/// for commits after a change, and a user may have asked for another try.
fn may_be_followed(report: &Report, first_change: u64) -> bool {
    change_number(report) <= first_change && report.waiting_for.is_some()
}

fn judge_newest(report: &Report, first_change: u64) -> Verdict {
    if report.problem.is_some() || may_be_followed(report, first_change) {
        return Verdict::Undecided(show::progress(report));
    }
    match report.state {
        Stage::Idle | Stage::Accepted => Verdict::Accepted(show::outcome(report)),
        Stage::Rejected | Stage::RolledBack => Verdict::Rejected(show::outcome(report)),
        Stage::Pending | Stage::Progressing | Stage::Released => Verdict::Undecided(show::progress(report)),
    }
}

fn judge_revision(revision: &str, accepted_before: u64, report: &Report, first_change: u64) -> Verdict {
    let change = report.change_with(revision);
    let is_newest = change.is_some_and(|change| change.number == change_number(report));
    let may_get_another_try = is_newest && may_be_followed(report, first_change);
    // An earlier change may have been staging's, while the edit of production's Applications has not arrived yet.
    let may_be_for_others =
        report.is_partial(revision) && change.is_none_or(|change| change.number <= accepted_before);
    match report.state_of(revision) {
        Some(Stage::Accepted) if may_be_for_others => Verdict::Undecided(format!(
            "{revision} is accepted for only some Applications; {}",
            show::progress(report)
        )),
        Some(Stage::Accepted) => {
            // The report says how the clusters fare with the newest accepted change only.
            let is_replaced = change.is_some_and(|change| change.number < report.accepted.change);
            if is_replaced {
                return Verdict::Accepted(format!("{revision} is accepted"));
            }
            let pending = match report.accepted.pending {
                0 => String::new(),
                clusters => format!("; it is pending on {}", output::counted(clusters, "cluster")),
            };
            Verdict::Accepted(format!("{revision} is accepted{}{pending}", show::reservations(report)))
        }
        Some(Stage::Rejected | Stage::RolledBack) if !may_get_another_try => {
            let reason = change.and_then(|change| change.reason.as_deref()).unwrap_or_default();
            Verdict::Rejected(format!("{revision} is rejected: {reason}"))
        }
        Some(_) => Verdict::Undecided(show::progress(report)),
        None if report.blocked.iter().any(|it| is_named(it, revision)) => Verdict::Rejected(format!(
            "{}; let it in with `tiphys rollout propose {} --change {}`",
            report.newer.as_deref().unwrap_or(revision),
            report.name,
            change_number(report)
        )),
        None => Verdict::Undecided(format!("no change has {revision} yet; {}", show::progress(report))),
    }
}

/// Returns the end of a sentence that says how paused clusters get a hotfix. It is empty if none is paused.
fn paused_clusters(report: &Report) -> String {
    match report.waves.iter().flat_map(|wave| &wave.clusters).filter(|cluster| cluster.is_paused).count() {
        0 => String::new(),
        paused => format!(
            "; a pause keeps it from {}, until that pause ends (see `tiphys fleet status`) or you run `tiphys fleet pass NAMESPACE/APPLICATION`",
            output::counted(paused, "cluster")
        ),
    }
}

fn judge_hotfix(subject: &Subject, report: &Report, first_change: u64) -> Verdict {
    let is_meant = |change: &PastChange| match subject {
        Subject::Change(number) => change.number == *number,
        Subject::Revision(name) => change.revisions.iter().any(|revision| is_named(revision, name)),
    };
    // An older change with the same revision may have been a hotfix, too.
    let mut recent = report.history.iter().filter(|change| change.number >= first_change);
    match recent.find(|change| change.state == Stage::Accepted && change.hotfix.is_some() && is_meant(change))
    {
        Some(change) => Verdict::Accepted(format!(
            "change {} is accepted as a hotfix: {}; `tiphys rollout status {}` shows the clusters that have yet to deploy it{}",
            change.number,
            change.summary,
            report.name,
            paused_clusters(report)
        )),
        None => Verdict::Undecided(format!("the hotfix is requested; {}", show::progress(report))),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns a report whose changes 1, 2 and so on have these states, and deploy the versions 1.0.1, 1.0.2 and so on. The
    /// `fields` replace its own.
    fn report(states: &[&str], fields: &Value) -> Report {
        let mut report =
            json!({"name": "shop", "state": "idle", "applications": 2, "unselected": 0, "waves": []});
        let mut history = Vec::new();
        for (number, state) in (1_u64..).zip(states) {
            let reason = (*state == "rejected").then_some("edge-1: Degraded");
            let version = format!("1.0.{number}");
            // The object has the fields of both the newest change and an entry of the history.
            let change = json!({
                "number": number, "summary": version, "revisions": [version], "state": state, "reason": reason,
                "approvals": [], "since": "1970-01-01T00:00:00Z", "strength": 0,
            });
            report["state"] = json!(state);
            report["change"] = change.clone();
            history.insert(0, change);
        }
        report["history"] = json!(history);
        for (field, value) in fields.as_object().unwrap() {
            report[field] = value.clone();
        }
        serde_json::from_value(report).unwrap()
    }

    /// Returns the exit code for a verdict, or `None` if the command keeps waiting.
    fn exit_code(verdict: &Verdict) -> Option<u8> {
        match verdict {
            Verdict::Accepted(_) => Some(0),
            Verdict::Blocked(_) => Some(1),
            Verdict::Rejected(_) => Some(REJECTED),
            Verdict::Undecided(_) => None,
        }
    }

    fn goal_of(revision: &str, accepted_before: u64) -> Goal {
        Goal::Revision { name: revision.to_owned(), accepted_before }
    }

    fn problem(reason: &str) -> Value {
        json!({"problem": {"reason": reason, "message": "it has a mistake"}})
    }

    #[test]
    fn wait_without_revision_ends_after_the_scout_has_looked() {
        let looking = json!({"waiting_for": "the scout is looking"});
        for (report, expected) in [
            (report(&[], &json!({})), Some(0)),
            (report(&["accepted"], &looking), None),
            (report(&["rejected"], &looking), None),
            (report(&["rejected"], &json!({})), Some(REJECTED)),
            (report(&["accepted", "progressing"], &looking), None),
            (report(&["rejected", "accepted"], &looking), Some(0)),
            (report(&["accepted"], &problem("NoCanary")), None),
            (report(&["accepted"], &problem("InvalidSpec")), Some(1)),
        ] {
            assert_eq!(exit_code(&Goal::Newest.judge(&report, 1)), expected, "{report:?}");
        }
    }

    #[test]
    fn wait_for_revision_answers_only_for_its_change() {
        let goal = goal_of("1.0.2", 0);
        let busy = json!({"waiting_for": "wave canary waits"});
        let unchanged = json!({"unchanged": [{"revision": "1.0.2", "change": 1}]});
        for (report, first_change, expected) in [
            (report(&["accepted"], &json!({})), 1, None),
            (report(&["rejected"], &json!({})), 1, None),
            (report(&["accepted"], &unchanged), 1, Some(0)),
            (report(&["accepted", "progressing"], &busy), 1, None),
            (report(&["accepted", "accepted", "rejected"], &json!({})), 3, Some(0)),
            (report(&["accepted", "rejected"], &busy), 1, Some(REJECTED)),
            (report(&["accepted", "rejected"], &busy), 2, None),
            (report(&["accepted", "rejected", "progressing"], &busy), 3, Some(REJECTED)),
            (report(&["accepted"], &problem("ScoutError")), 1, Some(1)),
        ] {
            assert_eq!(exit_code(&goal.judge(&report, first_change)), expected, "{report:?}");
        }
    }

    #[test]
    fn wait_for_held_revision_ends_and_names_the_remedy() {
        let report = report(&["rejected"], &json!({"newer": "1.0.2 is blocked", "blocked": ["1.0.2"]}));
        let line = "1.0.2 is blocked; let it in with `tiphys rollout propose shop --change 1`";
        assert_eq!(goal_of("1.0.2", 0).judge(&report, 1), Verdict::Rejected(line.to_owned()));
        assert_eq!(exit_code(&goal_of("1.0.3", 0).judge(&report, 1)), None);
    }

    #[test]
    fn version_that_only_staging_had_before_is_no_success() {
        let fields = json!({"accepted": {
            "change": 1, "revisions": ["1.0.0", "1.0.1"], "partial": ["1.0.0", "1.0.1"],
            "healthy": 2, "pending": 0, "late": 0, "earlier": [0], "broken": [],
        }});
        for (states, accepted_before, expected) in [
            (&["accepted"][..], 0, Some(0)),
            (&["accepted"][..], 1, None),
            (&["accepted", "progressing"][..], 1, None),
            (&["accepted", "rejected"][..], 1, Some(REJECTED)),
        ] {
            let mut report = report(states, &fields);
            report.history[0].revisions = vec!["1.0.1".to_owned()];
            let verdict = goal_of("1.0.1", accepted_before).judge(&report, 1);
            assert_eq!(exit_code(&verdict), expected, "{states:?}, {accepted_before}");
        }
    }

    #[test]
    fn accepted_revision_names_broken_and_late_clusters() {
        let accepted = json!({"accepted": {
            "change": 1, "revisions": ["1.0.1"], "healthy": 2, "pending": 1, "late": 3, "earlier": [0],
            "broken": [{"agent": "edge-2", "reason": "Degraded"}],
        }});
        let verdict = goal_of("1.0.1", 0).judge(&report(&["accepted"], &accepted), 1);
        let line = "1.0.1 is accepted, but broken on 1 cluster: edge-2 (Degraded); it has yet to reach 3 clusters; it is pending on 1 cluster";
        assert_eq!(verdict, Verdict::Accepted(line.to_owned()));
    }

    #[test]
    fn hotfix_succeeds_only_when_the_planner_has_taken_it() {
        let decision = json!({"user": "ada", "time": "1970-01-01T00:00:00Z", "reason": "CVE"});
        for subject in [Subject::Change(1), Subject::Revision("1.0.1".to_owned())] {
            let goal = Goal::Hotfix(subject);
            let mut report = report(&["accepted", "progressing"], &json!({}));
            assert_eq!(exit_code(&goal.judge(&report, 1)), None);
            report.history[1].hotfix = serde_json::from_value(decision.clone()).unwrap();
            assert_eq!(exit_code(&goal.judge(&report, 1)), Some(0));
            assert_eq!(exit_code(&goal.judge(&report, 2)), None, "that hotfix is from before the request");
        }
    }

    #[test]
    fn principal_without_history_is_told_apart() {
        assert!(require_rollout_history(&report(&[], &json!({}))).is_ok());
        assert!(require_rollout_history(&report(&["accepted"], &json!({}))).is_ok());
        assert!(require_rollout_history(&report(&["accepted"], &json!({"history": []}))).is_err());
    }
}
