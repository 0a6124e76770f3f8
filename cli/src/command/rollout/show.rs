//! Renders the state of rollouts as text.

use std::collections::BTreeSet;

use jiff::Timestamp;
use tiphys_core::process::clock;
use tiphys_model::text::with_cause;
use tiphys_rules::rollouts::report::{Cluster, PastChange, Report, Stage, Vote, Wave, WaveState};

use crate::earlier_releases::require_rollout_history;
use crate::failure::Failure;
use crate::output::{self, Format, Table, counted, visible};

/// The most clusters of one wave whose reasons for their votes are printed.
const MAX_REASONS: usize = 5;

/// Prints a row for each rollout, with its state and its current change.
pub(super) fn list(reports: &[Report], format: Format) -> Result<(), Failure> {
    if reports.is_empty() && format.is_table() {
        return output::finish("the principal's namespace has no ProgressiveRollout");
    }
    format.print_rows(reports, ["NAME", "READY", "STATE", "WAVE", "APPS", "CHANGE", "BROKEN"], |report| {
        let change = report.change.as_ref();
        let broken = report.accepted.broken.len();
        [
            report.name.clone(),
            report.problem.as_ref().map_or_else(|| "yes".to_owned(), |problem| problem.reason.clone()),
            <&str>::from(report.state).to_owned(),
            change.and_then(|change| change.wave.clone()).unwrap_or_default(),
            report.applications.to_string(),
            change.map(|change| format!("{}: {}", change.number, change.summary)).unwrap_or_default(),
            if broken == 0 { String::new() } else { counted(broken, "cluster") },
        ]
    })
}

/// Prints a row for each change, the newest first.
pub(super) fn history(report: &Report, format: Format) -> Result<(), Failure> {
    require_rollout_history(report)?;
    if report.history.is_empty() && format.is_table() {
        return output::finish(&headline(report));
    }
    format.print_rows(&report.history, ["CHANGE", "STATE", "ENDED", "SUMMARY", "DECISIONS"], |change| {
        [
            change.number.to_string(),
            <&str>::from(change.state).to_owned(),
            change.ended.map(|time| format!("{time:.0}")).unwrap_or_default(),
            change.summary.clone(),
            decisions(change),
        ]
    })
}

/// Lists who has approved a change, overridden its waves or made it a hotfix, and why it was rejected.
fn decisions(change: &PastChange) -> String {
    let mut decisions = Vec::new();
    for approval in &change.approvals {
        let role = approval.approver.as_deref().unwrap_or("override");
        let time = approval.time.map(|time| format!(" at {time:.0}")).unwrap_or_default();
        decisions.push(format!("{}: {role} ({}){time}", approval.wave, approval.user));
    }
    if let Some(hotfix) = &change.hotfix {
        decisions.push(format!("hotfix by {}: {}", hotfix.user, hotfix.reason));
    }
    decisions.extend(change.reason.clone());
    // If clusters have rejected the change first, its reason does not name the user who has rolled it back.
    if let Some(veto) = &change.veto
        && !change.reason.as_ref().is_some_and(|reason| reason.contains(&veto.user))
    {
        decisions.push(with_cause(&format!("{} rolled it back", veto.user), &veto.reason));
    }
    decisions.join("; ")
}

/// Returns the end of a sentence about the accepted change, which says where it is broken and how many clusters lack it. It is
/// empty if the change is on all clusters, and broken on none.
pub(super) fn reservations(report: &Report) -> String {
    match report.accepted.late {
        0 => broken(report),
        late => format!("{}; it has yet to reach {}", broken(report), counted(late, "cluster")),
    }
}

/// Returns the end of a sentence that names the clusters on which the accepted change is broken. It is empty if there are none.
fn broken(report: &Report) -> String {
    let broken = &report.accepted.broken;
    if broken.is_empty() {
        return String::new();
    }
    let mut named: Vec<_> =
        broken.iter().take(MAX_REASONS).map(|it| format!("{} ({})", it.agent, it.reason)).collect();
    if broken.len() > MAX_REASONS {
        named.push(format!("{} more", broken.len() - MAX_REASONS));
    }
    format!(", but broken on {}: {}", counted(broken.len(), "cluster"), named.join(", "))
}

pub(super) fn status(report: &Report, format: Format) -> Result<(), Failure> {
    match format {
        Format::Table | Format::Wide => output::line(&text(report, clock::now())),
        Format::Json | Format::Yaml => format.print(report, || Table::new(&[])),
    }
}

/// Returns one line with the rollout's name, its current change, and the state of that change.
fn headline(report: &Report) -> String {
    let name = &report.name;
    let Some(change) = &report.change else {
        return match report.state {
            Stage::Pending | Stage::Released => format!("{name} pins nothing"),
            _ => {
                format!("{name} pins {}, and has seen no change", counted(report.applications, "Application"))
            }
        };
    };
    let state = match (report.state, &change.wave) {
        (Stage::Progressing, Some(wave)) => format!("wave {wave}"),
        (Stage::Progressing, None) => "opening a wave".to_owned(),
        (state, _) => <&str>::from(state).replace('-', " "),
    };
    format!("{name} change {}: {}   {state}", change.number, change.summary)
}

/// Returns the line that `rollout wait` prints: the rollout's problem, or else its next step, or else its outcome.
pub(super) fn progress(report: &Report) -> String {
    match (&report.problem, &report.waiting_for) {
        (Some(problem), _) => format!("{} is not ready: {}", report.name, problem.message),
        (None, Some(_)) if report.state == Stage::Progressing => outcome(report),
        (None, Some(waiting_for)) => format!("{}: {waiting_for}", report.name),
        (None, None) => outcome(report),
    }
}

/// Describes the rollout's change in one line, with the reason for its rejection or else the votes of its open wave. A newer
/// commit that waits or is blocked follows that.
pub(super) fn outcome(report: &Report) -> String {
    let open = report.waves.iter().find(|wave| wave.state == WaveState::Open);
    let detail =
        report.change.as_ref().and_then(|change| change.reason.clone()).or_else(|| open.map(summary));
    let line = match detail {
        Some(detail) => format!("{}: {detail}", headline(report)),
        None if report.state == Stage::Accepted => format!("{}{}", headline(report), reservations(report)),
        None => headline(report),
    };
    match &report.newer {
        Some(newer) => format!("{line}; newer: {newer}"),
        None => line,
    }
}

/// Returns the text of `rollout status`: the change, its waves, and the next steps for the rollout and the user.
pub(super) fn text(report: &Report, now: Timestamp) -> String {
    let change = report.change.as_ref();
    let since =
        change.map(|change| format!(", since {}", output::age(change.since, now))).unwrap_or_default();
    let mut lines = vec![format!("{}{since}", headline(report))];
    lines.extend(wave_lines(&report.waves));

    if let Some(reason) = change.and_then(|change| change.reason.as_ref()) {
        lines.push(format!("rejected: {reason}"));
    }
    let reservations = reservations(report);
    if !reservations.is_empty() {
        lines.push(format!("change {} is accepted{reservations}", report.accepted.change));
    }
    if let Some(waiting_for) = &report.accepted.waiting_for {
        lines.push(format!("latecomers wait: {waiting_for}"));
    }
    if let Some(newer) = &report.newer {
        lines.push(format!("newer: {newer}"));
    }
    for remedy in &report.remedies {
        lines.push(format!("to {}: {}", remedy.purpose, remedy.command));
    }
    if report.remedies.is_empty() {
        lines.extend(approvals_without_remedies(report));
    }
    if let Some(waiting_for) = &report.waiting_for {
        lines.push(format!("next: {waiting_for}"));
    }
    if let Some(problem) = &report.problem {
        lines.push(format!("not ready: {}", problem.message));
    }
    lines.extend(report.warnings.iter().map(|warning| format!("warning: {warning}")));
    if report.unselected > 0 && report.unselected < report.applications {
        lines.push(format!(
            "{} pinned, but not selected: `tiphys rollout release {} --unselected` ends that",
            counted(report.unselected, "Application"),
            report.name
        ));
    }
    lines.iter().map(|line| visible(line)).collect::<Vec<_>>().join("\n")
}

/// Returns the commands for the missing approvals, for a principal that lists no remedies. Such a principal refuses `--change`, so
/// the commands name the wave's proposal, which belongs to one change.
fn approvals_without_remedies(report: &Report) -> Vec<String> {
    let Some(proposal) = report.change.as_ref().and_then(|change| change.proposal.as_ref()) else {
        return Vec::new();
    };
    let name = &report.name;
    let open = report.waves.iter().filter(|wave| wave.state == WaveState::Open);
    let missing = open.flat_map(|wave| &wave.approvers).filter(|approver| approver.approved_by.is_none());
    missing
        .map(|it| {
            format!("to approve: tiphys rollout vote {name} yes --as {} --proposal {proposal}", it.name)
        })
        .collect()
}

/// Returns a line for each wave, each followed by the reasons that at most `MAX_REASONS` of its clusters give for their votes,
/// the worst first.
fn wave_lines(waves: &[Wave]) -> Vec<String> {
    let name = |wave: &Wave| if wave.name.is_empty() { "(no wave)".to_owned() } else { wave.name.clone() };
    let width = waves.iter().map(|wave| name(wave).len()).max().unwrap_or_default();
    let indent = " ".repeat(width);
    let mut lines = Vec::new();
    for wave in waves {
        lines.push(format!("  {:width$}  {}", name(wave), summary(wave)));

        let has_reason = |cluster: &&Cluster| !cluster.reason.is_empty() && cluster.reason != "queued";
        let mut notable: Vec<&Cluster> = wave.clusters.iter().filter(has_reason).collect();
        notable.sort_by_key(|cluster| std::cmp::Reverse(cluster.vote));
        for cluster in notable.iter().take(MAX_REASONS) {
            lines.push(format!("  {indent}    {}: {}", cluster.agent, cluster.reason));
        }
        if notable.len() > MAX_REASONS {
            lines.push(format!("  {indent}    {} more; -o json has all", notable.len() - MAX_REASONS));
        }
    }
    lines
}

/// Describes a wave in one line: the votes of its clusters, followed by its approvals. If no cluster was asked to vote, an open
/// wave says that it waits for one, and any other wave describes its clusters.
fn summary(wave: &Wave) -> String {
    let yes = wave.count(Vote::Yes);
    let wait = wave.count(Vote::Wait);
    let no = wave.count(Vote::No);
    let asked = yes + wait + no;

    let mut parts = Vec::new();
    if asked > 0 {
        parts.push(format!("{yes}/{asked} yes"));
        if wait > 0 {
            parts.push(format!("{wait} wait"));
        }
        if no > 0 {
            parts.push(format!("{no} no"));
        }
        if wave.state == WaveState::Open && yes < wave.quorum {
            parts.push(format!("needs {}", wave.quorum));
        }
    } else if wave.state == WaveState::Open {
        parts.push("waits for a cluster that is connected and not paused".to_owned());
    } else {
        parts.push(describe_clusters(&wave.clusters));
    }

    for approver in &wave.approvers {
        // The approver may be the very one who has rejected the wave afterwards.
        if approver.approved_by.is_some() && wave.state != WaveState::Rejected {
            parts.push(format!("approved by {}", approver.name));
        } else if wave.state == WaveState::Open {
            parts.push(format!("waits for {}", approver.name));
        }
    }
    if wave.is_passed_over {
        parts.push("passed over while offline".to_owned());
    }
    if let Some(user) = &wave.overridden_by {
        parts.push(format!("passed by {user}"));
    }
    parts.join(", ")
}

/// Describes the clusters of a wave: the number of the pinned ones with their revision, and the name of each scout. A scout is
/// not pinned, and follows the Git branches so that the rollout notices new commits.
fn describe_clusters(clusters: &[Cluster]) -> String {
    let (scouts, pinned): (Vec<_>, Vec<_>) = clusters.iter().partition(|cluster| cluster.is_scout);
    let revisions = pinned.iter().map(|cluster| cluster.revision.as_str());
    let revisions: BTreeSet<&str> = revisions.filter(|revision| !revision.is_empty()).collect();
    let at = match Vec::from_iter(revisions).as_slice() {
        [] => String::new(),
        [one] => format!(" at {one}"),
        several => format!(" at {} different revisions", several.len()),
    };

    let mut parts = Vec::new();
    if scouts.is_empty() || !pinned.is_empty() {
        parts.push(format!("{}{at}", counted(pinned.len(), "cluster")));
    }
    parts.extend(scouts.iter().map(|scout| format!("scout {}", scout.agent)));
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn status_names_votes_reasons_and_revisions() {
        let cluster = |agent: &str, vote: Option<&str>, reason: &str| json!({"agent": agent, "vote": vote, "reason": reason, "revision": "4f1c2aa", "is_scout": false});
        let wave = |name: &str, state: &str, approvers: serde_json::Value, clusters: &[serde_json::Value]| json!({"name": name, "state": state, "quorum": 2, "approvers": approvers, "clusters": clusters});
        let half = [("edge-2", "yes", ""), ("edge-3", "wait", "syncing"), ("edge-4", "no", "quota\u{1b}")];
        let report = json!({
            "name": "shop", "state": "progressing", "applications": 5, "unselected": 0,
            "change": {"number": 12, "summary": "4f1c2aa → 9e07b3d", "since": "1970-01-01T00:00:00Z", "wave": "half", "strength": 40},
            "waves": [
                wave("canary", "passed", json!([{"name": "qa", "approved_by": "ada"}]), &[cluster("edge-1", Some("yes"), "")]),
                wave("half", "open", json!([]), &half.map(|(agent, vote, reason)| cluster(agent, Some(vote), reason))),
                wave("rest", "closed", json!([]), &[cluster("edge-5", None, "")]),
            ],
        });
        let expected = "\
shop change 12: 4f1c2aa → 9e07b3d   wave half, since 14m
  canary  1/1 yes, approved by qa
  half    1/3 yes, 1 wait, 1 no, needs 2
            edge-4: quota\\u{1b}
            edge-3: syncing
  rest    1 cluster at 4f1c2aa";
        assert_eq!(
            text(&serde_json::from_value(report).unwrap(), Timestamp::from_second(840).unwrap()),
            expected
        );
    }

    /// Returns a report of change 3, whose wave `canary` waits for the approval of `qa`. The `fields` replace its own.
    fn awaiting_approval(fields: &serde_json::Value) -> Report {
        let canary =
            json!({"agent": "edge-1", "vote": "yes", "reason": "", "revision": "1.3", "is_scout": true});
        let mut report = json!({
            "name": "shop", "state": "progressing", "applications": 3, "unselected": 0,
            "change": {"number": 3, "summary": "1.2 → 1.3", "since": "1970-01-01T00:00:00Z", "wave": "canary", "proposal": "f00d", "strength": 33},
            "waves": [{"name": "canary", "state": "open", "quorum": 1, "approvers": [{"name": "qa"}], "clusters": [canary]}],
        });
        for (field, value) in fields.as_object().unwrap() {
            report[field] = value.clone();
        }
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn status_names_broken_clusters_newer_commit_and_remedies() {
        let report = awaiting_approval(&json!({
            "waiting_for": "wave canary waits for the approval of qa",
            "newer": "1.2 → 1.4 waits for the end of change 3",
            "remedies": [{"purpose": "approve", "command": "tiphys rollout vote shop yes --as qa --change 3"}],
            "accepted": {
                "change": 2, "revisions": [], "healthy": 0, "pending": 0, "late": 1, "earlier": [1],
                "broken": [{"agent": "edge-2", "reason": "quota\n"}], "waiting_for": "maxParallel allows no more",
            },
        }));
        let expected = "\
shop change 3: 1.2 → 1.3   wave canary, since 14m
  canary  1/1 yes, waits for qa
change 2 is accepted, but broken on 1 cluster: edge-2 (quota\\n); it has yet to reach 1 cluster
latecomers wait: maxParallel allows no more
newer: 1.2 → 1.4 waits for the end of change 3
to approve: tiphys rollout vote shop yes --as qa --change 3
next: wave canary waits for the approval of qa";
        assert_eq!(text(&report, Timestamp::from_second(840).unwrap()), expected);
    }

    #[test]
    fn approval_for_an_earlier_principal_names_the_proposal() {
        let text = text(&awaiting_approval(&json!({})), Timestamp::UNIX_EPOCH);
        assert!(text.ends_with("to approve: tiphys rollout vote shop yes --as qa --proposal f00d"), "{text}");
    }

    #[test]
    fn history_names_each_user_who_has_decided_once() {
        let time = "2027-01-15T02:20:31.5Z";
        let mut change: PastChange = serde_json::from_value(json!({
            "number": 3, "summary": "", "revisions": [], "state": "rolled-back", "reason": "edge-1: Degraded",
            "approvals": [{"wave": "canary", "approver": "qa", "user": "ada", "time": time}],
            "veto": {"user": "bob", "time": time, "reason": "INC-1"},
        }))
        .unwrap();
        let approval = "canary: qa (ada) at 2027-01-15T02:20:31Z";
        assert_eq!(decisions(&change), format!("{approval}; edge-1: Degraded; bob rolled it back: INC-1"));
        change.reason = Some("bob went back to change 2: INC-1".to_owned());
        assert_eq!(decisions(&change), format!("{approval}; bob went back to change 2: INC-1"));
    }
}
