//! Puts each stored record into the words of the timeline. No I/O.

use jiff::Timestamp;
use tiphys_admin::agent_registry::Outage;
use tiphys_admin::applications::short_revision;
use tiphys_admin::confirmation_history::PastConfirmation;
use tiphys_admin::timeline::EntryKind;
use tiphys_model::Object;
use tiphys_model::argocd::{
    Application, CLUSTER_UNREACHABLE, CONTROLLER_STALLED, FailedSync, HealthStatus, Overview, PastSync,
};
use tiphys_model::selector::describe_agents;
use tiphys_model::text::{abridged, counted};
use tiphys_rules::pause::{Command, GLOBAL, Record};
use tiphys_rules::rollouts::record::Decision;
use tiphys_rules::rollouts::report::{PastChange, Stage};

use super::entries::Fact;
use crate::fleet::sessions::AgentStatus;

/// The permission of the timeline's reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Audience {
    Fleet,
    /// The reader may have the permission for one agent only, so the facts name no other cluster or its resources.
    OneAgent,
}

fn detail(text: &str) -> Box<str> {
    abridged(text).into()
}

/// Returns the deployments in an Application's history, and the failures that it has now. Argo CD keeps no earlier ones.
pub(super) fn of_application(application: &Object) -> Vec<Fact> {
    let application = Application::of(application);
    let overview = application.overview();
    let mut facts: Vec<Fact> = application.past_syncs().iter().filter_map(deployment).collect();
    facts.extend(overview.failed_sync.as_ref().and_then(failed_sync));
    facts.extend(bad_health(overview));
    facts.extend(error(overview));
    facts
}

fn deployment(sync: &PastSync) -> Option<Fact> {
    let deployed = &sync.deployed;
    let revision = name_revision(&deployed.revision);
    let message = match &deployed.previous {
        Some(_) if sync.is_repetition => format!("synced {revision} again"),
        Some(previous) if *previous == deployed.revision => format!("deployed new parameters for {revision}"),
        Some(previous) => format!("deployed {revision} after {}", name_revision(previous)),
        None => format!("deployed {revision}"),
    };
    Some(Fact {
        revision: deployed.revision.as_str().into(),
        by: deployed.initiator().into(),
        ..Fact::new(deployed.time?, EntryKind::Deployment, &message)
    })
}

fn name_revision(revision: &str) -> String {
    if revision.is_empty() { "an unknown revision".to_owned() } else { short_revision(revision) }
}

fn failed_sync(failed: &FailedSync) -> Option<Fact> {
    let message = match failed.revision.as_str() {
        "" => "sync failed".to_owned(),
        revision => format!("sync of {} failed", short_revision(revision)),
    };
    Some(Fact {
        detail: detail(&failed.message),
        revision: failed.revision.as_str().into(),
        by: failed.initiator.as_str().into(),
        ..Fact::new(failed.finished_at?, EntryKind::Failure, &message)
    })
}

fn bad_health(overview: &Overview) -> Option<Fact> {
    let Some(health @ (HealthStatus::Degraded | HealthStatus::Missing)) = &overview.health else {
        return None;
    };
    let fact = Fact::new(overview.health_since?, EntryKind::Failure, &format!("became {health}"));
    Some(Fact { detail: detail(overview.reason.as_deref().unwrap_or_default()), ..fact })
}

/// Returns the fact of an Application that has not become `Healthy` in time. Unlike the others, it arises without a new status.
pub(super) fn of_missed_deadline(application: &Object, now: Timestamp) -> Option<Fact> {
    let overview = Application::of(application).overview();
    let deadline = overview.progress_deadline().filter(|deadline| *deadline <= now)?;
    let fact = Fact::new(deadline, EntryKind::Failure, &format!("stayed {}", overview.health.as_ref()?));
    Some(Fact { detail: detail(overview.reason.as_deref().unwrap_or_default()), ..fact })
}

/// Returns the fact of an Application's first error. The mark of an outage does not count, because that is a fact of the agent.
/// The condition in which Argo CD repeats the message of a failed automated sync gives no second fact.
fn error(overview: &Overview) -> Option<Fact> {
    let marks = [CLUSTER_UNREACHABLE, CONTROLLER_STALLED];
    let error =
        overview.conditions().find(|condition| condition.is_error() && !marks.contains(&condition.kind()))?;
    let failed = overview.failed_sync.as_ref();
    if error.kind() == "SyncError" && failed.is_some_and(|failed| error.message().contains(&failed.message)) {
        return None;
    }
    let fact = Fact::new(error.last_transition_time().parse().ok()?, EntryKind::Failure, error.kind());
    Some(Fact { detail: detail(error.message()), ..fact })
}

/// Returns when an Application has got the mark of its cluster's outage, or `None` if it has none.
pub(super) fn marked_at(application: &Object) -> Option<Timestamp> {
    Some(Application::of(application).overview().outage()?.since)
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
    use tiphys_rules::rollouts::report::Approval;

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
        of_application(&application)
    }

    #[test]
    fn history_gives_revision_predecessor_and_initiator() {
        let facts = of_status(&json!({"history": [
            {"deployedAt": at(1), "revisions": ["1.0.0", COMMIT], "source": {"path": "a"}},
            {"deployStartedAt": at(2), "deployedAt": at(3), "revision": COMMIT, "initiatedBy": {"automated": true}},
            {"deployedAt": at(4), "revision": COMMIT, "initiatedBy": {"username": "ada"}},
            {"deployedAt": at(5), "revision": COMMIT, "source": {"path": "b"}},
        ]}));
        let expected = [
            "1 deployed 1.0.0,4f9c2e7 [] []",
            "2 deployed 4f9c2e7 after 1.0.0,4f9c2e7 [] [automated sync]",
            "4 synced 4f9c2e7 again [] [ada]",
            "5 deployed new parameters for 4f9c2e7 [] []",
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
            "resources": [{"kind": "Pod", "name": "web", "health": {"status": "Degraded", "message": "no image"}}],
            "conditions": [condition(CLUSTER_UNREACHABLE), condition("SharedResourceWarning"), condition("ComparisonError")],
        });
        let expected = [
            "1! sync of 4f9c2e7 failed [hook] [ada]",
            "2! became Degraded [Pod web: no image] []",
            "3! ComparisonError [why] []",
        ];
        assert_eq!(lines(&of_status(&status)), expected);

        status["operationState"]["phase"] = json!("Running");
        status["health"]["status"] = json!("Progressing");
        status["conditions"] = json!([condition(CONTROLLER_STALLED)]);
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

    #[test]
    fn failed_automated_sync_is_one_fact() {
        let status = json!({
            "operationState": {"phase": "Failed", "message": "hook", "finishedAt": at(1)},
            "conditions": [{"type": "SyncError", "message": "last attempt: hook", "lastTransitionTime": at(1)}],
        });
        assert_eq!(lines(&of_status(&status)), ["1! sync failed [hook] []"]);
    }
}
