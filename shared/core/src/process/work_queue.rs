//! A queue of work by key: keys are processed concurrently, and again after a delay if they fail.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The delay before a failed key is retried stops doubling at this length, or at the base delay if that is longer.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// The result of processing a key: it is done, it cannot be processed yet and is retried after a fixed delay, or it has
/// failed and is retried after a growing one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    Done,
    /// The key cannot be processed yet. It is tried again after the base delay, which does not grow.
    Early,
    /// The key is processed again after a delay that doubles with each failure in a row.
    Failed,
}

/// `true` means `Done`, and `false` means `Early`: the key is tried again after the base delay, without backoff.
impl From<bool> for Progress {
    fn from(is_done: bool) -> Self {
        if is_done { Self::Done } else { Self::Early }
    }
}

/// A set of keys that wait to be processed, each with a value. A key that is queued again while it is being processed is
/// processed once more. If `run` allows several keys at once, that can begin before the first call has ended.
#[derive(Debug)]
pub struct WorkQueue<K, V> {
    queued: Mutex<BTreeMap<K, Queued<V>>>,
    added: Notify,
}

#[derive(Debug)]
struct Queued<V> {
    value: V,
    /// True if `value` replaces the value that the key already has while it waits for a retry.
    replaces: bool,
    /// How often the key has failed in a row.
    failures: u32,
    start: Start,
}

/// When a queued key may be processed: at once unless it waits for a retry, at once in any case, or only after a delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Start {
    /// The key is processed at once, unless it is waiting for a retry.
    Normal,
    /// The key is processed at once, even if it is waiting for a retry.
    Now,
    /// The key is processed after a delay, as if it had just failed.
    Later,
}

impl<K, V> Default for WorkQueue<K, V> {
    fn default() -> Self {
        Self { queued: Mutex::default(), added: Notify::new() }
    }
}

impl<K: Ord + Clone, V: Clone> WorkQueue<K, V> {
    /// Queues a key. If it is queued already, `value` replaces its earlier value. A key that waits for a retry gets the new
    /// value, too, but goes on waiting.
    pub fn enqueue(&self, key: K, value: V) {
        self.add(key, Queued { value, replaces: true, failures: 0, start: Start::Normal });
    }

    /// Queues a key that the caller has just processed without success, so that it is retried after a delay.
    pub fn enqueue_failed(&self, key: K, value: V) {
        self.add(key, Queued { value, replaces: true, failures: 1, start: Start::Later });
    }

    /// Queues a key to be processed at once, even if it is waiting for a retry. Use it when the cause of its failures has
    /// probably gone.
    pub fn enqueue_now(&self, key: K, value: V) {
        self.add(key, Queued { value, replaces: true, failures: 0, start: Start::Now });
    }

    /// Queues a key. If it is queued already or waits for a retry, nothing changes: its earlier value is kept, because that
    /// may be more precise. A key that is being processed counts as absent.
    pub fn enqueue_if_absent(&self, key: K, value: V) {
        let queued = Queued { value, replaces: false, failures: 0, start: Start::Normal };
        self.queued.lock().entry(key).or_insert(queued);
        self.added.notify_one();
    }

    fn add(&self, key: K, queued: Queued<V>) {
        self.queued.lock().insert(key, queued);
        self.added.notify_one();
    }

    /// Calls `work` for the queued keys, up to `at_once` at a time, until cancelled. A key that is not done is processed
    /// again after `base_delay` or more. Only [`Self::enqueue_now`] cuts that delay short.
    pub async fn run<F: Future<Output: Into<Progress>>>(
        &self,
        at_once: usize,
        base_delay: Duration,
        cancel: CancellationToken,
        work: impl Fn(K, V) -> F,
    ) {
        let mut running = FuturesUnordered::new();
        let mut retries = Retries { by_key: BTreeMap::new(), by_time: BTreeSet::new(), base_delay };
        loop {
            while running.len() < at_once {
                let Some((key, queued)) = self.take_next(&mut retries) else { break };
                let work = work(key.clone(), queued.value.clone());
                running.push(async move { (work.await.into(), key, queued) });
            }

            let next_retry = retries.by_time.first().map(|(due, _)| *due);
            tokio::select! {
                biased;
                () = cancel.cancelled() => return,
                // This branch comes early, because the ones below may always be ready.
                () = sleep_until_or_forever(next_retry) => self.requeue_due(&mut retries),
                Some((progress, key, queued)) = running.next(), if !running.is_empty() => match progress {
                    Progress::Done => {}
                    Progress::Early => retries.add(key, Queued { failures: 0, ..queued }),
                    Progress::Failed => {
                        retries.add(key, Queued { failures: queued.failures.saturating_add(1), ..queued });
                    }
                },
                () = self.added.notified(), if running.len() < at_once => {}
            }
        }
    }

    /// Takes the next key that may be processed now out of the queue. Keys that must wait are moved to `retries` on the way.
    fn take_next(&self, retries: &mut Retries<K, V>) -> Option<(K, Queued<V>)> {
        loop {
            let (key, mut queued) = self.queued.lock().pop_first()?;
            if queued.start == Start::Now {
                // The count is kept, so that the delay goes on growing if this attempt fails, too.
                queued.failures = retries.remove(&key).map_or(0, |waiting| waiting.failures);
                return Some((key, queued));
            }
            match retries.by_key.get_mut(&key) {
                Some((_, waiting)) if queued.replaces => waiting.value = queued.value,
                Some(_) => {}
                None if queued.start == Start::Later => retries.add(key, queued),
                None => return Some((key, queued)),
            }
        }
    }

    /// Moves the keys whose delay has passed back into the queue. A key that was queued again meanwhile keeps its new value.
    fn requeue_due(&self, retries: &mut Retries<K, V>) {
        let mut queued = self.queued.lock();
        while let Some((key, due)) = retries.take_due(Instant::now()) {
            queued.entry(key).or_insert(due);
        }
    }
}

async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// The keys that wait to be processed again, each with the time at which it is due.
struct Retries<K, V> {
    by_key: BTreeMap<K, (Instant, Queued<V>)>,
    by_time: BTreeSet<(Instant, K)>,
    base_delay: Duration,
}

impl<K: Ord + Clone, V> Retries<K, V> {
    /// Schedules a key. The base delay is doubled for each of its failures after the first.
    fn add(&mut self, key: K, queued: Queued<V>) {
        self.remove(&key);
        let doublings = queued.failures.saturating_sub(1).min(16);
        let longest = MAX_DELAY.max(self.base_delay);
        let delay = (self.base_delay * (1 << doublings)).min(longest);
        let due = Instant::now() + delay;
        self.by_time.insert((due, key.clone()));
        self.by_key.insert(key, (due, queued));
    }

    fn remove(&mut self, key: &K) -> Option<Queued<V>> {
        let (due, queued) = self.by_key.remove(key)?;
        self.by_time.remove(&(due, key.clone()));
        Some(queued)
    }

    /// Removes and returns the key that is due first, if its time has come.
    fn take_due(&mut self, now: Instant) -> Option<(K, Queued<V>)> {
        let (_, key) = self.by_time.first().filter(|(due, _)| *due <= now)?.clone();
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
