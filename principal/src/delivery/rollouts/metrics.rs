//! The metrics of gated rollouts. The gauges are computed when they are collected.

use std::sync::Arc;

use prometheus::{GaugeVec, Opts};
use tiphys_core::metrics_table;
use tiphys_core::process::metrics::{Error, Register, ScrapedGauges};
use tiphys_rules::rollouts::report::{Accepted, Report, Vote, WaveState};

const ROLLOUT: &str = "rollout";

metrics_table! {
    pub(crate) struct RolloutMetrics {
        /// Number of writes of the records of rollouts
        pub(super) rollout_writes: IntCounter = "tiphys_rollout_record_writes_total",
    }
}

impl RolloutMetrics {
    pub(crate) fn new(registry: &impl Register) -> Result<Self, Error> {
        Self::register(registry)
    }
}

/// Registers the gauges about rollouts. At each scrape, they are filled from the result of `reports`.
pub(crate) fn register_rollouts(
    registry: &impl Register,
    reports: impl Fn() -> Arc<[Report]> + Send + Sync + 'static,
) -> Result<(), Error> {
    let gauge = |name: &str, help: &str, labels: &[&str]| GaugeVec::new(Opts::new(name, help), labels);
    let gauges = [
        gauge(
            "tiphys_rollout_state",
            "Always 1, with the rollout's state (pending, idle, progressing, accepted, rejected, rolled-back or released)",
            &[ROLLOUT, "state"],
        )?,
        gauge(
            "tiphys_rollout_ready",
            "0 while a mistake, or the lack of a working canary, keeps the rollout from taking steps, else 1",
            &[ROLLOUT],
        )?,
        gauge(
            "tiphys_rollout_step_timestamp_seconds",
            "When the open wave was opened or the last change ended, in seconds since 1970",
            &[ROLLOUT],
        )?,
        gauge(
            "tiphys_rollout_votes",
            "Number of clusters by their vote on the change (yes, wait or no)",
            &[ROLLOUT, "wave", "vote"],
        )?,
        gauge(
            "tiphys_rollout_accepted_clusters",
            "Number of clusters by their state with the accepted change: healthy, pending (given it, and not healthy yet), broken, or late (not given it). Clusters that are offline with it, or have a newer change, are not counted",
            &[ROLLOUT, "state"],
        )?,
        gauge(
            "tiphys_rollout_latecomers_waiting",
            "1 while a quorum, maxParallel or the no votes of other latecomers keep the accepted change from clusters, else 0",
            &[ROLLOUT],
        )?,
        gauge(
            "tiphys_rollout_approval_due",
            "1 for each approver who has not voted on a change that the clusters of the open wave agree with; absent otherwise",
            &[ROLLOUT, "wave", "approver"],
        )?,
    ];
    ScrapedGauges::register(registry, gauges, move |gauges| {
        let [state, ready, step, votes, clusters, latecomers_waiting, approval_due] = gauges else { return };
        for report in reports().iter() {
            let name = report.name.as_str();
            state.with_label_values(&[name, report.state.into()]).set(1.0);
            ready.with_label_values(&[name]).set(f64::from(u8::from(report.problem.is_none())));
            if let Some(change) = &report.change {
                step.with_label_values(&[name]).set(change.since.as_second() as f64);
            }
            for wave in report.waves.iter().filter(|wave| !wave.name.is_empty()) {
                for vote in [Vote::Yes, Vote::Wait, Vote::No] {
                    votes.with_label_values(&[name, &wave.name, vote.into()]).set(wave.count(vote) as f64);
                }
            }
            for wave in
                report.waves.iter().filter(|wave| report.is_approval_due && wave.state == WaveState::Open)
            {
                for approver in wave.approvers.iter().filter(|approver| approver.approved_by.is_none()) {
                    approval_due.with_label_values(&[name, &wave.name, &approver.name]).set(1.0);
                }
            }

            let Accepted { healthy, pending, broken, late, waiting_for, .. } = &report.accepted;
            let counts =
                [("healthy", *healthy), ("pending", *pending), ("broken", broken.len()), ("late", *late)];
            for (label, count) in counts {
                clusters.with_label_values(&[name, label]).set(count as f64);
            }
            latecomers_waiting.with_label_values(&[name]).set(f64::from(u8::from(waiting_for.is_some())));
        }
    })
}

#[cfg(test)]
mod tests {
    use prometheus::{Registry, TextEncoder};
    use serde_json::{Value, json};

    use super::*;

    fn page_of(report: Value) -> String {
        let reports: Arc<[Report]> = Arc::new([serde_json::from_value(report).unwrap()]);
        let registry = Registry::new();
        register_rollouts(&registry, move || Arc::clone(&reports)).unwrap();
        TextEncoder::new().encode_to_string(&registry.gather()).unwrap()
    }

    #[test]
    fn broken_and_late_clusters_are_exported() {
        let page = page_of(json!({
            "name": "shop", "state": "accepted", "applications": 6, "unselected": 0, "waves": [],
            "accepted": {
                "change": 2, "revisions": [], "healthy": 2, "pending": 0, "late": 3, "earlier": [],
                "broken": [{"agent": "edge-2", "reason": "Degraded"}], "waiting_for": "maxParallel",
            },
        }));
        for sample in [
            r#"tiphys_rollout_accepted_clusters{rollout="shop",state="broken"} 1"#,
            r#"tiphys_rollout_accepted_clusters{rollout="shop",state="late"} 3"#,
            r#"tiphys_rollout_latecomers_waiting{rollout="shop"} 1"#,
        ] {
            assert!(page.contains(sample), "{sample} is not in {page}");
        }
    }

    #[test]
    fn only_a_due_approval_that_is_missing_is_exported() {
        for is_due in [false, true] {
            let approvers = json!([{"name": "qa"}, {"name": "security", "approved_by": "ada"}]);
            let page = page_of(json!({
                "name": "shop", "state": "progressing", "applications": 1, "unselected": 0, "is_approval_due": is_due,
                "waves": [{"name": "canary", "state": "open", "quorum": 1, "approvers": approvers, "clusters": []}],
            }));
            let sample = r#"tiphys_rollout_approval_due{approver="qa",rollout="shop",wave="canary"} 1"#;
            assert_eq!(page.contains(sample), is_due, "{page}");
            assert!(!page.contains("security"), "{page}");
        }
    }
}
