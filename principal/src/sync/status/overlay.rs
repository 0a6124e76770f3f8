//! Decides what the principal adds to a cluster's report, and how it answers the requests that wait. Pure.

mod hold;
mod plan;
mod queue_limit;
mod sync;
#[cfg(test)]
mod tests;
mod unknown;

use jiff::Timestamp;
use tiphys_model::Object;
use tiphys_model::argocd::diagnosis;
use tiphys_model::argocd::overlay::{Notice, split};

pub(crate) use self::plan::{
    Delivery, Facts, GraceState, Link, OutageEffect, OutageFacts, Report, ReturnedAs, StatusPlan, SyncRequest,
};
pub(crate) use self::sync::{is_ending, is_needless};
pub(crate) use self::unknown::{ComparedWith, is_step};

/// Returns the next status of the `stored` Application, and what else is due.
///
/// A `report` can end parts of the overlay. Requests are answered only without one, so that an answer never depends on whether the
/// report's own write is made.
pub(crate) fn overlay(
    stored: &Object,
    report: Option<Report<'_>>,
    facts: &Facts,
    now: Timestamp,
) -> StatusPlan {
    let (reported, before) = split(stored);
    let mut plan = StatusPlan::new(reported.clone(), before);
    sync::follow_request(&mut plan, stored);
    if let Some(report) = report {
        // An agent without its API server or its controller repeats an old status, which must not end anything.
        if plan.before.unknown.is_some() && facts.outage().is_some_and(|outage| outage.is_from_agent) {
            return plan;
        }
        unknown::take_report(&mut plan, stored, report, facts);
        sync::take_report(&mut plan, stored, &reported, report, facts);
    } else {
        unknown::show_outage(&mut plan, stored, facts, now);
        unknown::answer_refresh(&mut plan, stored, facts, now);
    }
    hold::update(&mut plan, stored, &reported, facts, now);
    hold::show_rollout(&mut plan, facts, now);
    sync::gate_progressive_sync(&mut plan, stored, &reported, report);
    if report.is_none() {
        sync::answer(&mut plan, stored, facts, now);
        unknown::ask_cluster(&mut plan, stored, facts);
    }

    for (notice, text) in &facts.notices {
        match text {
            // The first report follows soon, and brings the notice without a write of its own.
            Some(_) if *notice == Notice::PinnedByRollout && plan.reported.0.is_none() => None,
            Some(text) => plan.overlay.notices.insert(*notice, text.clone()),
            None => plan.overlay.notices.remove(notice),
        };
    }
    plan.overlay.summary = diagnosis::summary(&plan.reported, &plan.overlay);
    plan
}
