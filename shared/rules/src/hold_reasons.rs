//! Answers the question why a change has not arrived on its cluster, and what ends the wait. Pure.
//!
//! The condition `ChangeHeld`, the message of a queued sync, the commands and the web page all print these sentences.

mod sync_windows;

use std::sync::Arc;

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::overlay::{LocalSync, Notice, OutageKind, Overlay, Reported, split};
use tiphys_model::argocd::{
    AGENT_ERROR, Application, DEPENDENCY_ERROR, INVALID_SPEC, SyncStatus, WAITING_FOR_DEPENDENCY,
};
use tiphys_model::object::ObjectExt as _;

use crate::pause::{GLOBAL, Record};
use crate::readiness::line;
use crate::rollouts::waits::RolloutWait;

/// The causes of a hold that an Application's status does not show.
#[derive(Clone, Debug, Default)]
pub struct HoldFacts {
    pub is_disconnected: bool,
    /// The pauses that keep this Application's changes from its cluster.
    pub pauses: Vec<Record>,
    /// True if the Application is exempt from a pause whose sync window still stops its automated syncs.
    pub is_exempt: bool,
    /// True if the last pause has ended, and its sync windows stay until the cluster has the changes that it has held.
    pub is_resuming: bool,
    pub rollout: Option<RolloutWait>,
}

/// Returns one sentence for each reason why a stored Application's changes wait. The list is empty if nothing holds them.
///
/// `project` looks up its AppProject, whose sync windows may be a reason.
pub fn of(
    application: &Object,
    facts: &HoldFacts,
    project: impl FnOnce() -> Option<Arc<Object>>,
    now: Timestamp,
) -> Vec<String> {
    let (reported, overlay) = split(application);
    // Anything else is a consequence. A dependent would advise creating the dependency that has been deleted with it.
    if let Some(held) = overlay.notices.get(&Notice::DeletionHeld) {
        return vec![held.message.clone()];
    }

    let mut reasons = of_spec(&reported, &overlay, facts);
    if reasons.is_empty() {
        reasons.extend(overlay.hold.as_ref().map(|hold| hold.reason().to_owned()));
    }
    if let Some(invalid) = reported.messages(&[INVALID_SPEC]).first().map(|message| line(message)) {
        reasons.push(format!("{invalid}: correct the Application or its AppProject"));
    }
    let name = format!("{}/{}", application.namespace(), application.name());
    if facts.is_exempt {
        reasons.push(format!(
            "cluster is paused, and only manual syncs pass; `tiphys fleet pass {name}` requests one"
        ));
    }
    if reasons.is_empty() && overlay.unknown.is_some() {
        reasons.push("the cluster is about to do the refresh that has waited for it".to_owned());
    }
    let is_out_of_sync = Application::of(application).overview().sync == Some(SyncStatus::OutOfSync);
    if reasons.is_empty() && is_out_of_sync && facts.is_resuming {
        reasons
            .push("cluster is resuming; syncs go on when the changes from its pause have arrived".to_owned());
    }
    if is_out_of_sync
        && let Some(project) = project()
        && let Some(window) = sync_windows::blocking(&project, application, now)
    {
        let project = project.name();
        reasons.push(format!("{window}; wait for that, or change it: `argocd proj windows list {project}`"));
    }
    if let Some(LocalSync::Queued(queued)) = &overlay.sync {
        let cause = if reasons.is_empty() { format!(": {}", queued.reason) } else { String::new() };
        reasons.push(format!("a sync is queued{cause}; `argocd app terminate-op {name}` cancels it"));
    }
    reasons.extend(overlay.notices.get(&Notice::DeletionInProgress).map(|notice| notice.message.clone()));
    reasons
}

/// Returns those reasons of [`of`] that keep a spec from the cluster's Argo CD.
pub fn of_spec(reported: &Reported, overlay: &Overlay, facts: &HoldFacts) -> Vec<String> {
    let mut reasons = Vec::from_iter(outage(overlay, facts));
    reasons.extend(pauses(facts));
    reasons.extend(facts.rollout.as_ref().map(|wait| wait.reason.clone()));
    reasons.extend(of_agent(reported));
    reasons
}

/// Returns the reasons for which the agent, by its own report, keeps a spec from Argo CD.
pub fn of_agent(reported: &Reported) -> Vec<String> {
    let messages = reported.messages(&[AGENT_ERROR, DEPENDENCY_ERROR, WAITING_FOR_DEPENDENCY]);
    messages.iter().map(|message| line(message)).collect()
}

fn outage(overlay: &Overlay, facts: &HoldFacts) -> Option<String> {
    if facts.is_disconnected {
        return Some("cluster is disconnected; changes arrive when its agent is back".to_owned());
    }
    let outage = overlay.outage()?;
    let end = match outage.kind {
        OutageKind::Unreachable => "the cluster is back",
        OutageKind::Stalled => "it works again",
    };
    Some(format!("{}; changes arrive when {end}", line(&outage.cause)))
}

/// Describes each pause, and how to end it.
pub fn pauses(facts: &HoldFacts) -> impl Iterator<Item = String> {
    facts.pauses.iter().map(|own| {
        let namesakes = facts.pauses.iter().filter(|other| other.version != 0 && other.name == own.name);
        pause(own, namesakes.count() > 1)
    })
}

/// A resume ends all pauses of its name on the clusters that it selects, so its effect depends on `shares_name`.
fn pause(pause: &Record, shares_name: bool) -> String {
    let reason = if pause.reason.is_empty() { String::new() } else { format!(" ({})", line(&pause.reason)) };
    if pause.version == 0 {
        return format!("cluster is paused locally{reason}; deleting its ConfigMap tiphys-control ends that");
    }
    let end = match (&pause.schedule, pause.until) {
        (Some(schedule), _) => format!(" for {} by the schedule {}", schedule.length(), schedule.schedule),
        (None, Some(until)) => format!(" until {until:.0}"),
        (None, None) => String::new(),
    };
    let name = if pause.name == GLOBAL { String::new() } else { format!(" --name {}", line(&pause.name)) };
    let selector =
        if pause.selector.is_empty() { String::new() } else { format!(" -l '{}'", line(&pause.selector)) };
    let effect = if pause.schedule.is_some() { "removes that schedule" } else { "ends that" };
    let others =
        if shares_name { ", and also ends this cluster's other pauses of the same name" } else { "" };
    format!("cluster is paused{end}{reason}; `tiphys fleet resume{name}{selector}` {effect}{others}")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::pause::Command;

    const NOW: Timestamp = Timestamp::constant(90, 0);

    fn reasons(sync: &str, conditions: &[(&str, &str)], facts: &HoldFacts) -> String {
        let conditions: Vec<Value> =
            conditions.iter().map(|(kind, message)| json!({"type": kind, "message": message})).collect();
        let status = json!({"sync": {"status": sync}, "conditions": conditions});
        let application =
            serde_json::from_value(json!({"metadata": {"name": "shop"}, "status": status})).unwrap();
        let window =
            json!({"kind": "deny", "schedule": "* * * * *", "duration": "1h", "applications": ["*"]});
        let project = json!({"metadata": {"name": "retail"}, "spec": {"syncWindows": [window]}});
        of(&application, facts, || serde_json::from_value(project).ok().map(Arc::new), NOW).join("\n")
    }

    #[test]
    fn each_cause_has_its_reason_and_way_out() {
        let none = HoldFacts::default;
        let freeze = Record {
            version: 3,
            name: "freeze".to_owned(),
            selector: "env=prod".to_owned(),
            ..Record::new(Command::Pause, NOW)
        };
        let local = Record { version: 0, ..freeze.clone() };
        for (sync, conditions, facts, expected) in [
            (
                "Synced",
                vec![],
                HoldFacts { pauses: vec![freeze], ..none() },
                "`tiphys fleet resume --name freeze -l 'env=prod'`",
            ),
            ("Synced", vec![], HoldFacts { pauses: vec![local], ..none() }, "ConfigMap tiphys-control"),
            ("Synced", vec![], HoldFacts { is_disconnected: true, ..none() }, "when its agent is back"),
            ("Synced", vec![], HoldFacts { is_exempt: true, ..none() }, "`tiphys fleet pass /shop`"),
            ("OutOfSync", vec![], HoldFacts { is_resuming: true, ..none() }, "cluster is resuming"),
            ("Unknown", vec![("RefreshPending", "")], none(), "about to do the refresh"),
            ("OutOfSync", vec![], none(), "`argocd proj windows list retail`"),
            (
                "Unknown",
                vec![("ControllerStalledError", "dead")],
                none(),
                "dead; changes arrive when it works",
            ),
            ("Unknown", vec![(INVALID_SPEC, "no project")], none(), "no project: correct"),
            ("Synced", vec![(WAITING_FOR_DEPENDENCY, "waits for db")], none(), "waits for db"),
        ] {
            let reasons = reasons(sync, &conditions, &facts);
            assert!(reasons.contains(expected), "{reasons:?} lacks {expected:?}");
        }
    }

    #[test]
    fn remedy_says_if_it_ends_another_pause() {
        let named =
            |name: &str| Record { version: 3, name: name.to_owned(), ..Record::new(Command::Pause, NOW) };
        let facts =
            HoldFacts { pauses: vec![named(GLOBAL), named("freeze"), named(GLOBAL)], ..HoldFacts::default() };
        let warns = Vec::from_iter(pauses(&facts).map(|reason| reason.contains("other pauses")));
        assert_eq!(warns, [true, false, true]);
    }

    #[test]
    fn pinned_application_at_rest_has_no_reason() {
        assert_eq!(reasons("Synced", &[("PinnedByRollout", "pinned")], &HoldFacts::default()), "");
    }

    #[test]
    fn held_deletion_hides_the_missing_dependency() {
        let conditions = [(DEPENDENCY_ERROR, "create db"), ("DeletionHeldWarning", "confirm it")];
        assert_eq!(reasons("Synced", &conditions, &HoldFacts::default()), "confirm it");
    }
}
