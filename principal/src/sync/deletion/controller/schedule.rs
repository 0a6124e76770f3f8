//! Decides which task the worker for deletions does next, and when. It does no I/O and reads no clock.
//!
//! ```text
//! Sleep ─▶ Answer ─▶ CarryOut ─▶ Publish ─▶ Sleep
//! ```
//!
//! `Answer` and `Publish` need the API server, and each is left out while it backs off after a failure. `CarryOut` is
//! never left out: the deletions that it sends are already decided or confirmed.

use std::time::Duration;

use tiphys_core::process::backoff::Backoff;
use tokio::time::Instant;

/// The longest delay before a failed or forbidden request to the API server is repeated.
pub(super) const LONGEST_DELAY: Duration = Duration::from_secs(60);
/// How long new originals wait before they are recorded, so that one write records many of them.
const WRITE_DELAY: Duration = Duration::from_millis(500);

/// The state of the worker, which is the task that it does. Each task ends with an [`Outcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Task {
    /// Wait for a question, a confirmation, or the time of [`WorkSchedule::wake_at`]. Ends with [`Outcome::Woken`].
    Sleep,
    /// Answer the queued questions, and decide about the deletions that are due. If `must_write` is set, write the
    /// record even if no decision is due. Ends with [`Outcome::Answered`].
    Answer { must_write: bool },
    /// Send the released and the confirmed deletions to their agents. Ends with [`Outcome::CarriedOut`].
    CarryOut,
    /// Write the list of held deletions if it has changed. Ends with [`Outcome::Published`] or
    /// [`Outcome::PublishFailed`].
    Publish,
}

/// How a [`Task`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Woken,
    /// `has_unwritten` is set if memory still has originals or cluster names that the stored record lacks.
    Answered {
        record: RecordAccess,
        has_unwritten: bool,
    },
    CarriedOut,
    Published,
    PublishFailed,
}

/// Whether the worker could use the record of deletions while it answered questions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordAccess {
    /// The record was written, or did not have to be.
    Usable,
    /// This principal may not write the record, so its decisions last only as long as the process.
    Forbidden,
    /// The API server has failed. The task has to be repeated.
    Unavailable,
}

/// The timers of the worker.
#[derive(Debug)]
pub(super) struct WorkSchedule {
    answering: RetryTimer,
    publishing: RetryTimer,
    /// When the record has to be written because of new originals.
    write_at: Option<Instant>,
}

impl WorkSchedule {
    /// Creates a schedule with a backoff for each of the two tasks that can fail.
    pub(super) fn new(answering: Backoff, publishing: Backoff) -> Self {
        Self {
            answering: RetryTimer::new(answering),
            publishing: RetryTimer::new(publishing),
            write_at: None,
        }
    }

    /// Takes the outcome of the task that has just ended, and returns the next task.
    pub(super) fn step(&mut self, outcome: Outcome, now: Instant) -> Task {
        match outcome {
            Outcome::Woken if self.answering.is_due(now) => {
                let must_write = self.write_at.take_if(|at| *at <= now).is_some();
                Task::Answer { must_write }
            }
            Outcome::Woken => Task::CarryOut,
            Outcome::Answered { record, has_unwritten } => {
                match record {
                    RecordAccess::Usable | RecordAccess::Forbidden => self.answering.succeed(),
                    RecordAccess::Unavailable => self.answering.fail(now),
                }
                if has_unwritten {
                    self.plan_write(record, now);
                }
                Task::CarryOut
            }
            Outcome::CarriedOut if self.publishing.is_due(now) => Task::Publish,
            Outcome::CarriedOut => Task::Sleep,
            Outcome::Published => {
                self.publishing.succeed();
                Task::Sleep
            }
            Outcome::PublishFailed => {
                self.publishing.fail(now);
                Task::Sleep
            }
        }
    }

    /// Returns when [`Task::Sleep`] ends at the latest. `next_decision` returns when waiting deletions are due.
    pub(super) fn wake_at(&self, next_decision: impl FnOnce() -> Instant) -> Instant {
        // Decisions and writes are part of answering. If they ended the sleep during its backoff, the loop would spin.
        let answer_at = match self.answering.retry_at {
            Some(retry_at) => retry_at,
            None => earlier(next_decision(), self.write_at),
        };
        earlier(answer_at, self.publishing.retry_at)
    }

    /// Plans a write of the record. A planned one is not postponed, so a stream of new originals cannot starve it.
    fn plan_write(&mut self, record: RecordAccess, now: Instant) {
        let delay = match record {
            RecordAccess::Forbidden => LONGEST_DELAY,
            RecordAccess::Usable | RecordAccess::Unavailable => WRITE_DELAY,
        };
        self.write_at.get_or_insert(now + delay);
    }
}

fn earlier(time: Instant, other: Option<Instant>) -> Instant {
    other.map_or(time, |other| time.min(other))
}

/// Holds a task back after it has failed, for longer with each failure in a row.
#[derive(Debug)]
struct RetryTimer {
    /// When the task may run again, or `None` if its last attempt has worked.
    retry_at: Option<Instant>,
    backoff: Backoff,
}

impl RetryTimer {
    fn new(backoff: Backoff) -> Self {
        Self { retry_at: None, backoff }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.retry_at.is_none_or(|at| at <= now)
    }

    fn succeed(&mut self) {
        self.backoff.reset();
        self.retry_at = None;
    }

    fn fail(&mut self, now: Instant) {
        self.retry_at = Some(now + self.backoff.next_delay(Duration::ZERO));
    }
}

#[cfg(test)]
mod tests {
    use tiphys_core::process::backoff::Schedule;

    use super::Outcome::{CarriedOut, PublishFailed, Published, Woken};
    use super::RecordAccess::{Forbidden, Unavailable, Usable};
    use super::Task::{CarryOut, Publish, Sleep};
    use super::*;

    const ANSWER: Task = Task::Answer { must_write: false };
    const ANSWER_AND_WRITE: Task = Task::Answer { must_write: true };

    fn answered(record: RecordAccess) -> Outcome {
        Outcome::Answered { record, has_unwritten: false }
    }

    fn unwritten(record: RecordAccess) -> Outcome {
        Outcome::Answered { record, has_unwritten: true }
    }

    /// Returns the schedule after these outcomes, each at its millisecond, and the task that follows the last one. The
    /// first backoff lasts 500 to 1,000 ms, the second twice as long.
    fn after(start: Instant, outcomes: &[(u64, Outcome)]) -> (WorkSchedule, Task) {
        let backoff = Backoff::new(Schedule::default(), 7);
        let mut schedule = WorkSchedule::new(backoff.clone(), backoff);
        let mut task = Sleep;
        for (millis, outcome) in outcomes {
            task = schedule.step(*outcome, start + Duration::from_millis(*millis));
        }
        (schedule, task)
    }

    #[test]
    fn next_task_follows_outcomes_and_timers() {
        let failed = answered(Unavailable);
        let cases = [
            (vec![(0, Woken)], ANSWER),
            (vec![(0, answered(Usable))], CarryOut),
            (vec![(0, CarriedOut)], Publish),
            (vec![(0, Published)], Sleep),
            // A failure holds back only its own task.
            (vec![(0, failed)], CarryOut),
            (vec![(0, failed), (499, Woken)], CarryOut),
            (vec![(0, failed), (1000, Woken)], ANSWER),
            (vec![(0, failed), (0, CarriedOut)], Publish),
            (vec![(0, PublishFailed)], Sleep),
            (vec![(0, PublishFailed), (499, CarriedOut)], Sleep),
            (vec![(0, PublishFailed), (1000, CarriedOut)], Publish),
            (vec![(0, PublishFailed), (0, Woken)], ANSWER),
            // The backoff grows, and a success ends it.
            (vec![(0, failed), (0, failed), (999, Woken)], CarryOut),
            (vec![(0, failed), (0, failed), (0, answered(Usable)), (0, failed), (1000, Woken)], ANSWER),
            (vec![(0, failed), (0, answered(Forbidden)), (0, Woken)], ANSWER),
            (vec![(0, PublishFailed), (0, Published), (0, CarriedOut)], Publish),
            // New originals are written once, after a delay that later ones do not extend.
            (vec![(0, answered(Usable)), (500, Woken)], ANSWER),
            (vec![(0, unwritten(Usable)), (499, Woken)], ANSWER),
            (vec![(0, unwritten(Usable)), (400, unwritten(Usable)), (500, Woken)], ANSWER_AND_WRITE),
            (vec![(0, unwritten(Usable)), (500, Woken), (501, Woken)], ANSWER),
            (vec![(0, unwritten(Unavailable)), (1000, Woken)], ANSWER_AND_WRITE),
            (vec![(0, unwritten(Forbidden)), (59_999, Woken)], ANSWER),
            (vec![(0, unwritten(Forbidden)), (60_000, Woken)], ANSWER_AND_WRITE),
        ];
        for (outcomes, expected) in cases {
            let (_, task) = after(Instant::now(), &outcomes);
            assert_eq!(task, expected, "{outcomes:?}");
        }
    }

    #[test]
    fn sleep_ends_with_the_first_task_that_may_run() {
        let cases = [
            (answered(Usable), 9000, 9000..=9000),
            (unwritten(Usable), 9000, 500..=500),
            (unwritten(Usable), 100, 100..=100),
            (answered(Unavailable), 100, 500..=1000),
            (PublishFailed, 9000, 500..=1000),
            (PublishFailed, 100, 100..=100),
        ];
        for (outcome, next_decision, expected) in cases {
            let start = Instant::now();
            let (schedule, _) = after(start, &[(0, outcome)]);
            let slept = schedule.wake_at(|| start + Duration::from_millis(next_decision)) - start;
            assert!(expected.contains(&slept.as_millis()), "{outcome:?}: {slept:?}");
        }
    }
}
