//! Puts each stored record into the words of the timeline. No I/O.

use jiff::Timestamp;
use tiphys_admin::agent_registry::Outage;
use tiphys_admin::confirmation_history::PastConfirmation;
use tiphys_admin::timeline::EntryKind;
use tiphys_core::model::Object;
use tiphys_core::model::argocd::{Application, HealthStatus, Initiator, Past, PastSync};
use tiphys_core::model::selector::describe_agents;
use tiphys_core::text::{counted, joined};
use tiphys_rollouts::record::Decision;
use tiphys_rollouts::report::{PastChange, Stage};
use tiphys_rollouts::spec::short;
use tiphys_sync::pause::{Command, GLOBAL, Record};

use super::entries::Fact;
use crate::agents::AgentStatus;
use crate::sync::{STALLED, UNREACHABLE};

/// The detail of a fact is cut to this many characters.
const MAX_DETAIL_LENGTH: usize = 300;

/// The permission of the timeline's reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Fleet,
    /// The reader may have the permission for one agent only, so the facts name no other cluster or its resources.
    OneAgent,
}

fn detail(text: &str) -> Box<str> {
    text.chars().take(MAX_DETAIL_LENGTH).collect::<String>().into()
}

/// Returns the deployments in an Application's history, and the failures that it has now. Argo CD keeps no earlier ones.
pub(super) fn of_application(past: &Past) -> Vec<Fact> {
    let mut facts = Vec::new();
    let mut previous = None;
    for sync in &past.history {
        facts.extend(deployment(sync, previous));
        previous = Some(sync);
    }
    facts.extend(failed_sync(past));
    facts.extend(bad_health(past));
    facts.extend(error(past));
    facts
}

/// Returns the fact of a successful sync. It has the time at which the sync began, because the sync can degrade the Application
/// before it ends.
fn deployment(sync: &PastSync, previous: Option<&PastSync>) -> Option<Fact> {
    let time = sync.deploy_started_at.or(sync.deployed_at)?;
    let revision = short_revisions(sync);
    let message = match previous {
        Some(previous) if previous.revisions() == sync.revisions() => format!("synced {revision} again"),
        Some(previous) => format!("deployed {revision} after {}", short_revisions(previous)),
        None => format!("deployed {revision}"),
    };
    Some(Fact {
        revision: sync.revisions().join(",").into(),
        by: initiator(&sync.initiated_by),
        ..Fact::new(time, EntryKind::Deployment, &message)
    })
}

fn failed_sync(past: &Past) -> Option<Fact> {
    let state = &past.operation_state;
    if !state.phase.as_ref()?.has_failed() {
        return None;
    }
    let result = &state.sync_result;
    let message = match result.revisions() {
        [] => "sync failed".to_owned(),
        _ => format!("sync of {} failed", short_revisions(result)),
    };
    Some(Fact {
        detail: detail(&state.message),
        revision: result.revisions().join(",").into(),
        by: initiator(&state.operation.initiated_by),
        ..Fact::new(state.finished_at?, EntryKind::Failure, &message)
    })
}

fn bad_health(past: &Past) -> Option<Fact> {
    let health = &past.health;
    let status = health
        .status
        .as_ref()
        .filter(|status| matches!(status, HealthStatus::Degraded | HealthStatus::Missing))?;
    let fact = Fact::new(health.last_transition_time?, EntryKind::Failure, &format!("became {status}"));
    Some(Fact { detail: detail(&health.message), ..fact })
}

/// Returns the fact of an Application's first error. The mark of an outage does not count, because that is a fact of the agent.
fn error(past: &Past) -> Option<Fact> {
    let error =
        past.conditions.iter().find(|condition| condition.is_error() && !is_outage(&condition.kind))?;
    let fact = Fact::new(error.last_transition_time?, EntryKind::Failure, &error.kind);
    Some(Fact { detail: detail(&error.message), ..fact })
}

fn is_outage(condition: &str) -> bool {
    [UNREACHABLE, STALLED].contains(&condition)
}

/// Returns when an Application has got the mark of its cluster's outage, or `None` if it has none.
pub(super) fn marked_at(application: &Object) -> Option<Timestamp> {
    let mark = Application::of(application).conditions().find(|condition| is_outage(condition.kind()))?;
    mark.last_transition_time().parse().ok()
}

fn short_revisions(sync: &PastSync) -> String {
    joined(sync.revisions().iter().map(String::as_str).map(short), "an unknown revision")
}

fn initiator(initiator: &Initiator) -> Box<str> {
    if initiator.username.is_empty() && initiator.automated {
        return "automated sync".into();
    }
    initiator.username.as_str().into()
}

/// Returns the facts of an agent's `past` outages, and of the present one if it is disconnected `since` a known time. They are no
/// problems for a cluster that may sleep.
pub(super) fn of_disconnections(past: &[Outage], since: Option<Timestamp>, may_sleep: bool) -> Vec<Fact> {
    let disconnection = |time: Timestamp| Fact {
        is_problem: !may_sleep,
        ..Fact::new(time, EntryKind::Outage, "disconnected")
    };
    let mut facts = Vec::new();
    for outage in past {
        facts.push(disconnection(outage.since));
        facts.push(Fact::new(outage.until, EntryKind::Outage, "reconnected"));
    }
    facts.extend(since.map(disconnection));
    facts
}

/// Returns the fact of the outage that a connected agent reports of its cluster, or `None` if it reports none.
pub(super) fn of_reported_outage(status: &AgentStatus, since: Timestamp) -> Option<Fact> {
    let (message, cause) = match (&status.cluster_problem, &status.stall) {
        (Some(problem), _) => ("became unreachable", problem),
        (None, Some(stall)) => ("application controller stalled", stall),
        (None, None) => return None,
    };
    Some(Fact { is_problem: true, detail: detail(cause), ..Fact::new(since, EntryKind::Outage, message) })
}

/// Returns the fact of a command in the fleet's log.
pub(super) fn of_command(record: &Record, audience: Audience) -> Fact {
    let clusters = match audience {
        _ if record.selector.is_empty() => "all clusters".to_owned(),
        Audience::Fleet => describe_agents(&record.selector),
        Audience::OneAgent => "this cluster".to_owned(),
    };
    let mut message = match record.command {
        Command::Pause if record.schedule.is_some() => format!("scheduled a pause of {clusters}"),
        Command::Shutdown if record.schedule.is_some() => format!("scheduled a shutdown of {clusters}"),
        Command::Pause => format!("paused {clusters}"),
        Command::Shutdown => format!("shut down {clusters}"),
        Command::Running => format!("resumed {clusters}"),
        Command::Pass => format!("exempted {} from pauses", record.application),
    };
    if let Some(until) = record.until {
        message = format!("{message} until {until:.0}");
    }
    if record.name != GLOBAL && record.command != Command::Pass {
        message = format!("{message} ({})", record.name);
    }

    // The caller chooses the other name freely.
    let by = if record.authenticated_as.is_empty() { &record.updated_by } else { &record.authenticated_as };
    Fact {
        detail: detail(&record.reason),
        by: by.as_str().into(),
        ..Fact::new(record.timestamp, EntryKind::Pause, &message)
    }
}

/// Returns the facts of one change of a rollout: its beginning, the decisions of users, and its end.
pub(super) fn of_change(change: &PastChange) -> Vec<Fact> {
    let step = |time: Timestamp, what: &str| Fact {
        revision: change.revisions.join(",").into(),
        ..Fact::new(time, EntryKind::Rollout, &format!("rollout of change {} {what}", change.number))
    };
    let decided = |fact: Fact, decision: &Decision| Fact {
        by: decision.user.as_str().into(),
        detail: detail(&decision.reason),
        ..fact
    };

    let mut facts = Vec::new();
    if let Some(began) = change.began {
        facts.push(Fact { detail: detail(&change.summary), ..step(began, "began") });
    }
    for approval in &change.approvals {
        let Some(time) = approval.time else { continue };
        let what = match &approval.approver {
            Some(approver) => format!("approved for {approver} in wave {}", approval.wave),
            None => format!("passed wave {} by an override", approval.wave),
        };
        facts.push(Fact { by: approval.user.as_str().into(), ..step(time, &what) });
    }
    if let Some(hotfix) = &change.hotfix {
        facts.push(decided(step(hotfix.time, "made a hotfix"), hotfix));
    }

    let Some(ended) = change.ended else { return facts };
    let rejected = |what: &str| {
        let reason = change.reason.as_deref().unwrap_or_default();
        let fact = Fact { is_problem: true, detail: detail(reason), ..step(ended, what) };
        match &change.veto {
            Some(veto) => decided(fact, veto),
            None => fact,
        }
    };
    match change.state {
        Stage::Accepted => facts.push(step(ended, "accepted")),
        Stage::Rejected => facts.push(rejected("rejected")),
        Stage::RolledBack => facts.push(rejected("rolled back")),
        Stage::Pending | Stage::Idle | Stage::Progressing | Stage::Released => {}
    }
    facts
}

pub(super) fn of_confirmation(confirmation: &PastConfirmation, audience: Audience) -> Fact {
    let PastConfirmation { time, user, copies, names, .. } = confirmation;
    let fact = match audience {
        Audience::Fleet => {
            let message = format!("confirmed {}", counted(*copies, "held deletion"));
            let some = if *copies > names.len() { "among them " } else { "" };
            Fact {
                detail: detail(&format!("{some}{}", names.join(", "))),
                ..Fact::new(*time, EntryKind::Deletion, &message)
            }
        }
        Audience::OneAgent => Fact::new(*time, EntryKind::Deletion, "confirmed held deletions"),
    };
    Fact { by: user.as_str().into(), ..fact }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use tiphys_rollouts::report::Approval;

    use super::*;

    const COMMIT: &str = "4f9c2e71b8a05d63c1e7f2049ab6d385e0c7a912";

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn line(fact: &Fact) -> String {
        let mark = if fact.is_problem { "!" } else { "" };
        format!("{}{mark} {} [{}] [{}]", fact.time.as_second(), fact.message, fact.detail, fact.by)
    }

    fn lines(facts: &[Fact]) -> Vec<String> {
        facts.iter().map(line).collect()
    }

    fn of_status(status: &Value) -> Vec<Fact> {
        let application: Object = serde_json::from_value(json!({"metadata": {}, "status": status})).unwrap();
        of_application(&Past::of(&application))
    }

    #[test]
    fn history_gives_revision_predecessor_and_initiator() {
        let facts = of_status(&json!({"history": [
            {"deployedAt": at(1), "revisions": ["1.0.0", COMMIT], "source": {"path": "a"}},
            {"deployStartedAt": at(2), "deployedAt": at(3), "revision": COMMIT, "initiatedBy": {"automated": true}},
            {"deployedAt": at(4), "revision": COMMIT, "initiatedBy": {"username": "ada"}},
        ]}));
        let expected = [
            "1 deployed 1.0.0, 4f9c2e7 [] []",
            "2 deployed 4f9c2e7 after 1.0.0, 4f9c2e7 [] [automated sync]",
            "4 synced 4f9c2e7 again [] [ada]",
        ];
        assert_eq!(lines(&facts), expected);
        assert_eq!(&*facts[2].revision, COMMIT);
    }

    #[test]
    fn present_failures_count_but_not_the_mark_of_an_outage() {
        let condition = |kind: &str| json!({"type": kind, "message": "why", "lastTransitionTime": at(3)});
        let mut status = json!({
            "operationState": {
                "phase": "Failed", "message": "hook", "finishedAt": at(1),
                "operation": {"initiatedBy": {"username": "ada"}, "sync": {}}, "syncResult": {"revision": COMMIT},
            },
            "health": {"status": "Degraded", "lastTransitionTime": at(2)},
            "conditions": [condition(UNREACHABLE), condition("SharedResourceWarning"), condition("ComparisonError")],
        });
        let expected = [
            "1! sync of 4f9c2e7 failed [hook] [ada]",
            "2! became Degraded [] []",
            "3! ComparisonError [why] []",
        ];
        assert_eq!(lines(&of_status(&status)), expected);

        status["operationState"]["phase"] = json!("Running");
        status["health"]["status"] = json!("Progressing");
        status["conditions"] = json!([condition(STALLED)]);
        assert!(of_status(&status).is_empty());
    }

    #[test]
    fn disconnection_is_a_problem_unless_the_cluster_sleeps() {
        let past = [Outage { since: at(1), until: at(2) }];
        let expected = ["1! disconnected [] []", "2 reconnected [] []", "3! disconnected [] []"];
        assert_eq!(lines(&of_disconnections(&past, Some(at(3)), false)), expected);
        assert_eq!(lines(&of_disconnections(&[], Some(at(3)), true)), ["3 disconnected [] []"]);
    }

    #[test]
    fn command_names_its_clusters_and_verified_user() {
        let pause = Record {
            selector: "env=prod".to_owned(),
            reason: "freeze".to_owned(),
            updated_by: "somebody".to_owned(),
            authenticated_as: "ada".to_owned(),
            ..Record::new(Command::Pause, at(1))
        };
        assert_eq!(line(&of_command(&pause, Audience::Fleet)), "1 paused env=prod [freeze] [ada]");
        assert_eq!(line(&of_command(&pause, Audience::OneAgent)), "1 paused this cluster [freeze] [ada]");
        let resume = Record { name: "nights".to_owned(), ..Record::new(Command::Running, at(2)) };
        assert_eq!(line(&of_command(&resume, Audience::Fleet)), "2 resumed all clusters (nights) [] []");
    }

    #[test]
    fn change_gives_its_beginning_decisions_and_end() {
        let approval = Approval {
            wave: "canary".to_owned(),
            approver: Some("qa".to_owned()),
            user: "ada".to_owned(),
            time: Some(at(2)),
        };
        let change = PastChange {
            number: 7,
            summary: "1 to 2".to_owned(),
            revisions: Vec::new(),
            state: Stage::RolledBack,
            began: Some(at(1)),
            ended: Some(at(3)),
            reason: Some("bob says no".to_owned()),
            approvals: vec![approval],
            veto: Some(Decision { user: "bob".to_owned(), time: at(3), reason: "slow".to_owned() }),
            hotfix: None,
        };
        let expected = [
            "1 rollout of change 7 began [1 to 2] []",
            "2 rollout of change 7 approved for qa in wave canary [] [ada]",
            "3! rollout of change 7 rolled back [slow] [bob]",
        ];
        assert_eq!(lines(&of_change(&change)), expected);
    }

    #[test]
    fn confirmation_names_resources_only_to_fleet_readers() {
        let names = vec!["Application far/shop".to_owned()];
        let confirmation =
            PastConfirmation { time: at(1), user: "ada".to_owned(), copies: 2, names, agents: Vec::new() };
        let of = |audience| line(&of_confirmation(&confirmation, audience));
        assert_eq!(
            of(Audience::Fleet),
            "1 confirmed 2 held deletions [among them Application far/shop] [ada]"
        );
        assert_eq!(of(Audience::OneAgent), "1 confirmed held deletions [] [ada]");
    }
}
