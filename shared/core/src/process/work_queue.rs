//! A queue of work by key: keys are processed concurrently, and again after a pause if they fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Longest pause between two attempts.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// Result of processing a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Done,
    /// It is too early. The key is processed again after a pause that is always the same.
    Early,
    /// The key is processed again after a pause that doubles with each failure in a row.
    Failed,
}

impl From<bool> for Progress {
    fn from(is_done: bool) -> Self {
        if is_done { Self::Done } else { Self::Early }
    }
}

/// A key that is queued again while it is processed is processed once more.
#[derive(Debug)]
pub struct WorkQueue<K, V> {
    queued: Mutex<BTreeMap<K, Queued<V>>>,
    added: Notify,
}

#[derive(Debug)]
struct Queued<V> {
    value: V,
    /// It replaces the value of a failed key that waits to be retried.
    replaces: bool,
    /// Failures in a row.
    failures: u32,
    start: Start,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// At once, unless the key waits after a failure.
    Normal,
    /// At once, also if the key waits after a failure.
    Now,
    /// After a pause.
    Later,
}

impl<K, V> Default for WorkQueue<K, V> {
    fn default() -> Self {
        Self { queued: Mutex::default(), added: Notify::new() }
    }
}

impl<K: Ord + Clone, V: Clone> WorkQueue<K, V> {
    /// Queues a key. `value` replaces an earlier one.
    pub fn enqueue(&self, key: K, value: V) {
        self.add(key, Queued { value, replaces: true, failures: 0, start: Start::Normal });
    }

    /// Queues a key that the caller has processed without success.
    pub fn enqueue_failed(&self, key: K, value: V) {
        self.add(key, Queued { value, replaces: true, failures: 1, start: Start::Later });
    }

    /// Queues a key whose failures have probably ended.
    pub fn enqueue_now(&self, key: K, value: V) {
        self.add(key, Queued { value, replaces: true, failures: 0, start: Start::Now });
    }

    /// Queues a key. An earlier value is kept, because it may be more precise.
    pub fn enqueue_if_absent(&self, key: K, value: V) {
        let queued = Queued { value, replaces: false, failures: 0, start: Start::Normal };
        self.queued.lock().entry(key).or_insert(queued);
        self.added.notify_one();
    }

    fn add(&self, key: K, queued: Queued<V>) {
        self.queued.lock().insert(key, queued);
        self.added.notify_one();
    }

    /// Processes up to `at_once` keys at a time until cancelled. A key that is not done is processed again after `pause`
    /// or more, and not earlier even if it is queued again.
    pub async fn run<F: Future<Output: Into<Progress>>>(
        &self,
        at_once: usize,
        pause: Duration,
        cancel: CancellationToken,
        work: impl Fn(K, V) -> F,
    ) {
        let mut running = FuturesUnordered::new();
        let mut waiting = Waiting { values: BTreeMap::new(), due: BTreeSet::new(), pause };
        loop {
            while running.len() < at_once {
                let Some((key, mut queued)) = self.queued.lock().pop_first() else { break };
                if queued.start == Start::Now {
                    queued.failures = waiting.remove(&key).map_or(0, |known| known.failures);
                } else if let Some((_, known)) = waiting.values.get_mut(&key) {
                    if queued.replaces {
                        known.value = queued.value;
                    }
                    continue;
                }
                if queued.start == Start::Later {
                    waiting.add(key, queued);
                    continue;
                }
                let work = work(key.clone(), queued.value.clone());
                running.push(async move { (work.await.into(), key, queued) });
            }
            let again = waiting.due.first().map(|(due, _)| *due);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                // This branch comes first, because the ones below may always be ready.
                () = async { tokio::time::sleep_until(again.unwrap_or_else(Instant::now)).await },
                    if again.is_some() =>
                {
                    let mut queued = self.queued.lock();
                    while let Some((key, due)) = waiting.take_due(Instant::now()) {
                        queued.entry(key).or_insert(due);
                    }
                }
                Some((progress, key, queued)) = running.next(), if !running.is_empty() => match progress {
                    Progress::Done => {}
                    Progress::Early => waiting.add(key, Queued { failures: 0, ..queued }),
                    Progress::Failed => {
                        waiting.add(key, Queued { failures: queued.failures.saturating_add(1), ..queued });
                    }
                },
                () = self.added.notified(), if running.len() < at_once => {}
            }
        }
    }
}

/// Keys that are processed again after a pause.
struct Waiting<K, V> {
    values: BTreeMap<K, (Instant, Queued<V>)>,
    due: BTreeSet<(Instant, K)>,
    pause: Duration,
}

impl<K: Ord + Clone, V> Waiting<K, V> {
    fn add(&mut self, key: K, queued: Queued<V>) {
        self.remove(&key);
        let doublings = queued.failures.saturating_sub(1).min(16);
        let due = Instant::now() + (self.pause * (1 << doublings)).min(MAX_DELAY.max(self.pause));
        self.due.insert((due, key.clone()));
        self.values.insert(key, (due, queued));
    }

    fn remove(&mut self, key: &K) -> Option<Queued<V>> {
        let (due, queued) = self.values.remove(key)?;
        self.due.remove(&(due, key.clone()));
        Some(queued)
    }

    fn take_due(&mut self, now: Instant) -> Option<(K, Queued<V>)> {
        let (_, key) = self.due.first().filter(|(due, _)| *due <= now)?.clone();
        let queued = self.remove(&key)?;
        Some((key, Queued { replaces: false, start: Start::Normal, ..queued }))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_key_is_retried_with_newest_value() {
        let list = Arc::new(WorkQueue::<&str, u32>::default());
        list.enqueue("a", 1);
        list.enqueue("a", 2);
        list.enqueue_if_absent("a", 3);
        let (cancel, seen) = (CancellationToken::new(), Arc::new(Mutex::new(Vec::new())));
        let worker = {
            let (list, cancel, seen) = (Arc::clone(&list), cancel.clone(), Arc::clone(&seen));
            tokio::spawn(async move {
                list.run(2, Duration::from_secs(1), cancel, |key, value| {
                    seen.lock().push((key, value));
                    let tries = seen.lock().iter().filter(|(seen, _)| *seen == key).count();
                    async move { tries > 2 }
                })
                .await;
            })
        };
        tokio::time::sleep(Duration::from_secs(10)).await;
        list.enqueue("b", 9);
        tokio::time::sleep(Duration::from_secs(10)).await;
        cancel.cancel();
        worker.await.unwrap();
        assert_eq!(*seen.lock(), [("a", 2), ("a", 2), ("a", 2), ("b", 9), ("b", 9), ("b", 9)]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_key_is_retried_during_other_work() {
        let list = WorkQueue::<&str, ()>::default();
        list.enqueue("rare", ());
        list.enqueue("always", ());
        let (cancel, tries) = (CancellationToken::new(), Mutex::new(0));
        let work = |key, ()| {
            let (list, tries, cancel) = (&list, &tries, &cancel);
            async move {
                if key == "always" {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                    list.enqueue(key, ());
                    return true;
                }
                *tries.lock() += 1;
                if *tries.lock() == 3 {
                    cancel.cancel();
                }
                false
            }
        };
        let run = list.run(2, Duration::from_secs(1), cancel.clone(), work);
        tokio::time::timeout(Duration::from_secs(10), run).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn enqueued_key_still_waits_after_failure() {
        let list = WorkQueue::<&str, u32>::default();
        list.enqueue("a", 0);
        let (cancel, seen) = (CancellationToken::new(), Mutex::new(Vec::new()));
        let work = |_, value| {
            seen.lock().push(value);
            async { false }
        };
        let marking = async {
            for n in 1..=200 {
                tokio::time::sleep(Duration::from_millis(10)).await;
                list.enqueue("a", n);
            }
            cancel.cancel();
        };
        tokio::join!(list.run(2, Duration::from_secs(1), cancel.clone(), work), marking);
        // The first attempt, and a retry after a second with the latest value.
        assert_eq!(*seen.lock(), [0, 100]);
    }

    #[tokio::test(start_paused = true)]
    async fn failed_key_keeps_value_over_absent_one() {
        let list = WorkQueue::<&str, u32>::default();
        list.enqueue("a", 1);
        let (cancel, seen) = (CancellationToken::new(), Mutex::new(Vec::new()));
        let work = |_, value| {
            seen.lock().push(value);
            async { false }
        };
        let marking = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            list.enqueue_if_absent("a", 2);
            tokio::time::sleep(Duration::from_secs(1)).await;
            cancel.cancel();
        };
        tokio::join!(list.run(2, Duration::from_secs(1), cancel.clone(), work), marking);
        assert_eq!(*seen.lock(), [1, 1]);
    }

    /// Seconds at which the key is processed, if each attempt has this result.
    async fn attempts(progress: Progress, during: impl AsyncFn(&WorkQueue<&str, u32>)) -> Vec<u64> {
        let list = WorkQueue::<&str, u32>::default();
        let (cancel, began, seen) = (CancellationToken::new(), Instant::now(), Mutex::new(Vec::new()));
        let work = |_, _| {
            seen.lock().push(began.elapsed().as_secs());
            async move { progress }
        };
        let acting = async {
            during(&list).await;
            cancel.cancel();
        };
        tokio::join!(list.run(2, Duration::from_secs(1), cancel.clone(), work), acting);
        seen.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn delay_doubles_only_after_failures() {
        let wait = async |list: &WorkQueue<&str, u32>| {
            list.enqueue("a", 0);
            tokio::time::sleep(Duration::from_millis(8_500)).await;
        };
        assert_eq!(attempts(Progress::Failed, wait).await, [0, 1, 3, 7]);
        assert_eq!(attempts(Progress::Early, wait).await, [0, 1, 2, 3, 4, 5, 6, 7, 8]);
    }

    #[tokio::test(start_paused = true)]
    async fn externally_failed_key_waits_unless_urgent() {
        let wait = async |list: &WorkQueue<&str, u32>| {
            list.enqueue_failed("a", 0);
            tokio::time::sleep(Duration::from_millis(3_500)).await;
            list.enqueue("a", 0);
            tokio::time::sleep(Duration::from_secs(1)).await;
            list.enqueue_now("a", 0);
            tokio::time::sleep(Duration::from_secs(1)).await;
        };
        assert_eq!(attempts(Progress::Failed, wait).await, [1, 3, 4]);
    }
}
