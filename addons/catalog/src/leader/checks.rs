//! Runs the checks of all callers, each in a task of its own, and stores each change of a status.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use parking_lot::Mutex;
use tiphys_core::process::{clock, tasks};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::{Leader, repeat};
use crate::node::{Check, Node, Probe, Status, Target};
use crate::writer::Error;

/// Shortest time between two looks at the registrations.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// A critical check is probed this soon after its registration, or a change of the leader.
const SOON: Duration = Duration::from_secs(1);
/// Time between two looks at a check that can end its service, or whose expiry could not be stored.
const REVIEW: Duration = Duration::from_secs(10);

type Tasks = Vec<(Arc<Job>, AbortOnDropHandle<()>)>;

pub(super) async fn run(leader: &Arc<Leader>) {
    let running: Mutex<HashMap<IpAddr, (Arc<Node>, Tasks)>> = Mutex::default();
    let step = || async {
        let (Ok(index), mut running) = (leader.state.read(), running.lock()) else { return Ok(()) };
        running.retain(|address, _| index.caller(*address).is_some());
        for (address, (node, _)) in &index.local.callers {
            let (known, tasks) = running.entry(*address).or_default();
            if !Arc::ptr_eq(known, node) {
                *known = Arc::clone(node);
                tasks.retain(|(job, _)| job.own(node).is_some());
                for job in node.checks.iter().filter_map(|check| Job::new(*address, check)) {
                    if !tasks.iter().any(|(running, _)| running.id == job.id) {
                        let job = Arc::new(job);
                        let task = tasks::spawn(Arc::clone(&job).run(Arc::clone(leader)));
                        tasks.push((job, AbortOnDropHandle::new(task)));
                    }
                }
            }
        }
        leader.heartbeats.prune();
        Ok(())
    };
    repeat("checks", leader.state.progress(), RETRY_DELAY, step).await;
}

/// One registration of a check.
struct Job {
    caller: IpAddr,
    id: String,
    probe: Arc<Probe>,
    registered: Option<jiff::Timestamp>,
}

impl Job {
    fn new(caller: IpAddr, check: &Check) -> Option<Self> {
        let registered = check.origin.as_ref().map(|origin| origin.registered);
        Some(Self { caller, id: check.id.clone(), probe: check.probe.clone()?, registered })
    }

    /// The check, unless it was removed or registered again.
    fn own<'a>(&self, node: &'a Node) -> Option<&'a Check> {
        node.check(&self.id).filter(|check| {
            check.probe.as_ref() == Some(&self.probe)
                && check.origin.as_ref().map(|it| it.registered) == self.registered
        })
    }

    fn node(&self, leader: &Leader) -> Option<Arc<Node>> {
        leader.state.read().ok()?.caller(self.caller).cloned()
    }

    fn is_critical(&self, node: &Node) -> bool {
        self.own(node).is_some_and(|check| check.status == Status::Critical)
    }

    // Thousands of these tasks sleep, so each has only the futures that it runs.
    async fn run(self: Arc<Self>, leader: Arc<Leader>) {
        let observing = async {
            match &self.probe.target {
                Some(target) => Box::pin(self.probe_for_ever(&leader, target)).await,
                None => Box::pin(self.await_heartbeats(&leader)).await,
            }
        };
        let after = self.probe.deregister_after_ms.map(Duration::from_millis);
        tokio::join!(observing, OptionFuture::from(after.map(|after| Box::pin(self.reap(&leader, after)))));
    }

    async fn probe_for_ever(&self, leader: &Leader, target: &Target) {
        let (interval, limit) = (self.interval(), Duration::from_millis(self.probe.timeout_ms));
        let is_critical = self.node(leader).is_some_and(|node| self.is_critical(&node));
        sleep(if is_critical { SOON } else { interval }.mul_f64(fastrand::f64())).await;
        let mut streak = Streak::default();
        loop {
            // The semaphore is never closed.
            let turn = leader.prober.turns.acquire().await;
            let probed = timeout(limit, Box::pin(leader.prober.probe(self.caller, target))).await;
            drop(turn);
            let (result, output) =
                probed.unwrap_or_else(|_| (Status::Critical, format!("no answer within {limit:?}")));
            leader.metrics.checks.with_label_values(&[result.as_str()]).inc();
            if let Some(status) = streak.count(result, &self.probe)
                && let Err(error) = self.report(leader, status, &output).await
            {
                self.warn(&error);
            }
            sleep(interval).await;
        }
    }

    async fn await_heartbeats(&self, leader: &Leader) {
        let heartbeat = leader.heartbeats.expect(self.caller, &self.id);
        let mut left = self.interval();
        loop {
            let is_late = timeout(left, heartbeat.notified()).await.is_err();
            left = self.interval();
            if is_late && let Err(error) = self.report(leader, Status::Critical, "TTL expired").await {
                self.warn(&error);
                left = left.min(REVIEW);
            }
        }
    }

    /// Ends a service whose check stays critical.
    async fn reap(&self, leader: &Leader, after: Duration) {
        let doomed = |node: &Node| {
            node.service(&self.own(node)?.service).filter(|_| self.is_critical(node)).map(|it| it.id.clone())
        };
        let mut spared = Instant::now();
        loop {
            let Some(service) = self.node(leader).and_then(|node| doomed(&node)) else {
                sleep(REVIEW).await;
                spared = Instant::now();
                continue;
            };
            if spared.elapsed() >= after {
                let end = |node: &mut Node| doomed(node).map_or(Ok(()), |id| node.deregister(&id));
                tracing::info!(caller = %self.caller, service, ?after, "a critical service is deregistered");
                if let Err(error) = Box::pin(leader.writer.edit(self.caller, &end)).await {
                    self.warn(&error);
                }
            }
            sleep(REVIEW).await;
        }
    }

    async fn report(&self, leader: &Leader, status: Status, output: &str) -> Result<(), Error> {
        if !self.node(leader).is_some_and(|node| node.is_news(&self.id, status, output, clock::now())) {
            return Ok(());
        }
        let report = |node: &mut Node| {
            if self.own(node).is_some() {
                node.report(&self.id, status, output, clock::now());
            }
            Ok(())
        };
        Box::pin(leader.writer.edit(self.caller, &report)).await
    }

    /// Never 0, also in a ConfigMap that somebody has edited.
    fn interval(&self) -> Duration {
        Duration::from_millis(self.probe.interval_ms).max(RETRY_DELAY)
    }

    fn warn(&self, error: &Error) {
        tracing::warn!(caller = %self.caller, check = self.id, %error, "cannot store the result of a check");
    }
}

/// Results of one kind in a row.
#[derive(Default)]
struct Streak {
    successes: u32,
    failures: u32,
}

impl Streak {
    /// Returns the status that the check has with this result; `None` if it keeps the one that it has.
    fn count(&mut self, result: Status, probe: &Probe) -> Option<Status> {
        if result != Status::Critical {
            *self = Self { successes: self.successes.saturating_add(1), failures: 0 };
            return (self.successes >= probe.successes_before_passing).then_some(result);
        }
        *self = Self { successes: 0, failures: self.failures.saturating_add(1) };
        let limits = [
            (probe.failures_before_critical, Status::Critical),
            (probe.failures_before_warning, Status::Warning),
        ];
        limits.into_iter().find(|(limit, _)| self.failures >= *limit).map(|(_, status)| status)
    }
}

#[cfg(test)]
mod tests {
    use super::Status::{Critical, Passing, Warning};
    use super::*;

    #[test]
    fn status_changes_only_after_enough_results_in_a_row() {
        let probe = Probe {
            successes_before_passing: 2,
            failures_before_warning: 2,
            failures_before_critical: 3,
            ..Probe::default()
        };
        let mut streak = Streak::default();
        let results = [Critical, Passing, Critical, Critical, Critical, Passing, Passing];
        let statuses = [None, None, None, Some(Warning), Some(Critical), None, Some(Passing)];
        assert_eq!(results.map(|result| streak.count(result, &probe)), statuses);
        assert_eq!(streak.count(Critical, &Probe::default()), Some(Critical));
    }
}
