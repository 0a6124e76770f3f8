//! The queue through which features have the status of an Application looked at again, when a fact about it has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use parking_lot::Mutex;
use tiphys_core::process::clock;
use tiphys_core::process::work_queue::{Progress, WorkQueue};
use tiphys_model::{Object, ResourceKey};
use tiphys_rules::sync::annotations::has_refresh;
use tiphys_rules::sync::operations;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// How often the deadlines are checked. It is also the first delay before a failed write is repeated, which doubles.
const TICK: Duration = Duration::from_secs(1);
/// The delay after each paced write, so that an outage, a pause or a rollout of the whole fleet causes at most 50 a second.
const PACE: Duration = Duration::from_millis(20);
/// How many urgent statuses are written at the same time.
const WORKERS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A user waits for the result.
    Now,
    /// The same may be due for every Application of the fleet.
    Paced,
}

impl Urgency {
    pub(crate) fn of(application: &Object) -> Self {
        if has_refresh(application) || operations::is_requested(application) {
            Self::Now
        } else {
            Self::Paced
        }
    }
}

/// The result of one look at a status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visit {
    Unchanged,
    Written,
    Failed,
}

impl From<Visit> for Progress {
    fn from(visit: Visit) -> Self {
        match visit {
            Visit::Unchanged | Visit::Written => Self::Done,
            Visit::Failed => Self::Failed,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct StatusQueue {
    urgent: WorkQueue<ResourceKey, ()>,
    paced: WorkQueue<ResourceKey, ()>,
    /// The earliest time at which each Application has to be queued.
    deadlines: Mutex<BTreeMap<ResourceKey, (Timestamp, Urgency)>>,
}

impl StatusQueue {
    pub(crate) fn push(&self, application: ResourceKey, urgency: Urgency) {
        match urgency {
            Urgency::Now => self.urgent.enqueue_now(application, ()),
            Urgency::Paced => self.paced.enqueue(application, ()),
        }
    }

    /// Queues an Application at `time`, unless it has an earlier deadline. The visit at that one sets the next.
    pub(crate) fn push_at(&self, application: ResourceKey, urgency: Urgency, time: Timestamp) {
        let mut deadlines = self.deadlines.lock();
        if deadlines.get(&application).is_none_or(|(known, _)| time < *known) {
            deadlines.insert(application, (time, urgency));
        }
    }

    /// Calls `visit` for the queued Applications, until cancelled.
    pub(crate) async fn run<F: Future<Output = Visit>>(
        &self,
        cancel: CancellationToken,
        visit: impl Fn(ResourceKey) -> F,
    ) {
        let visit = &visit;
        let at_pace = |key: ResourceKey, ()| async move {
            let result = visit(key).await;
            if result != Visit::Unchanged {
                sleep(PACE).await;
            }
            result
        };
        tokio::join!(
            self.urgent.run(WORKERS, TICK, cancel.clone(), |key, ()| visit(key)),
            self.paced.run(1, TICK, cancel.clone(), at_pace),
            cancel.run_until_cancelled(self.follow_deadlines()),
        );
    }

    async fn follow_deadlines(&self) {
        loop {
            sleep(TICK).await;
            let now = clock::now();
            for (key, (_, urgency)) in self.deadlines.lock().extract_if(.., |_, (time, _)| *time <= now) {
                self.push(key, urgency);
            }
        }
    }
}
