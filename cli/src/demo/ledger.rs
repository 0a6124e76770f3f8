//! Measures how long changes take from the control plane to the clusters and back.

use std::collections::BTreeMap;
use std::time::Instant;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Identifies an application by its agent and its name.
pub(super) type Key = (String, String);

/// The demo's measurement: it follows the newest revision of each Application from its write at the control plane to the cluster,
/// and its status back, and collects the times. It also knows which Applications are degraded.
#[derive(Debug)]
pub(super) struct Ledger {
    book: Mutex<Book>,
    /// The number of applications whose newest revision has no status at the control plane yet.
    unsettled: watch::Sender<usize>,
}

/// The part of the `Ledger` that its lock protects.
#[derive(Debug)]
struct Book {
    /// The number of the last revision that was written. All applications share this counter.
    last_revision: u64,
    /// The applications that the demo writes, each with the progress of its newest revision.
    applications: BTreeMap<Key, Progress>,
    /// Whether each application of the control plane is degraded, or `None` if it has no status. This includes the applications
    /// that the demo does not change.
    observed: BTreeMap<Key, Option<bool>>,
    /// The microseconds from each write at the control plane to its arrival on the cluster.
    deliveries: Histogram<u64>,
    /// The microseconds from each write at the control plane to the arrival of its status there.
    round_trips: Histogram<u64>,
}

/// How far one revision of an application has come on its way to the cluster and back.
#[derive(Debug, Clone, Copy)]
struct Progress {
    revision: u64,
    written: Instant,
    /// Whether the revision has arrived on the cluster.
    delivered: bool,
    /// Whether its status has arrived at the control plane.
    returned: bool,
}

/// The numbers that the live view shows about one agent's applications.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) applications: usize,
    /// The number of applications whose current status has arrived at the control plane.
    pub(super) returned: usize,
    /// The names of the degraded applications.
    pub(super) degraded: Vec<String>,
}

/// Durations in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, serde::Serialize)]
pub(super) struct Percentiles {
    pub(super) p50: f64,
    pub(super) p99: f64,
    pub(super) max: f64,
}

impl Ledger {
    pub(super) fn new() -> Result<Self, hdrhistogram::CreationError> {
        // The histograms cover 1 µs to 10 minutes, with three significant digits.
        let microseconds = || Histogram::new_with_bounds(1, 600_000_000, 3);
        let book = Book {
            last_revision: 0,
            applications: BTreeMap::new(),
            observed: BTreeMap::new(),
            deliveries: microseconds()?,
            round_trips: microseconds()?,
        };
        Ok(Self { book: Mutex::new(book), unsettled: watch::Sender::default() })
    }

    /// Starts the measurement of a write, and returns the number of the revision to write. Call it just before the write. An
    /// unfinished measurement of this application's previous revision is abandoned.
    pub(super) fn write(&self, key: Key) -> u64 {
        let mut book = self.book.lock();
        book.last_revision += 1;
        let revision = book.last_revision;
        let progress = Progress { revision, written: Instant::now(), delivered: false, returned: false };
        let before = book.applications.insert(key, progress);
        if before.is_none_or(|before| before.returned) {
            self.unsettled.send_modify(|count| *count += 1);
        }
        revision
    }

    /// Records the time that a revision took to the cluster. Repeated calls, and any revision but the newest, are ignored.
    pub(super) fn delivered(&self, key: &Key, revision: u64) {
        let book = &mut *self.book.lock();
        if let Some(progress) = book.applications.get_mut(key)
            && progress.revision == revision
            && !progress.delivered
        {
            progress.delivered = true;
            record(&mut book.deliveries, progress.written);
        }
    }

    /// Records the time until the status for a revision was back at the control plane, with which the application has converged.
    /// Repeated calls, and any revision but the newest, are ignored.
    pub(super) fn returned(&self, key: &Key, revision: u64) {
        let book = &mut *self.book.lock();
        if let Some(progress) = book.applications.get_mut(key)
            && progress.revision == revision
            && !progress.returned
        {
            progress.returned = true;
            record(&mut book.round_trips, progress.written);
            self.unsettled.send_modify(|count| *count -= 1);
        }
    }

    /// Records whether an application is degraded at the control plane. `None` means that it has no status.
    pub(super) fn observed(&self, key: Key, is_degraded: Option<bool>) {
        self.book.lock().observed.insert(key, is_degraded);
    }

    /// Stops tracking an application that was deleted at the control plane.
    pub(super) fn forget(&self, key: &Key) {
        let mut book = self.book.lock();
        book.observed.remove(key);
        if book.applications.remove(key).is_some_and(|progress| !progress.returned) {
            self.unsettled.send_modify(|count| *count -= 1);
        }
    }

    /// Waits until the status of every application's newest revision arrived at the control plane.
    pub(super) async fn converged(&self) {
        // This cannot fail, because `self` owns the sender.
        let _ = self.unsettled.subscribe().wait_for(|count| *count == 0).await;
    }

    /// Returns a line for each application whose newest revision has not arrived on its cluster, or whose status is not back.
    pub(super) fn outstanding(&self) -> Vec<String> {
        let book = self.book.lock();
        let open = book.applications.iter().filter(|(_, progress)| !progress.returned);
        open.map(|((agent, name), progress)| {
            let what = if progress.delivered { "its status has not come back" } else { "it has not arrived" };
            format!("{agent}/{name}: {what} (revision {})", progress.revision)
        })
        .collect()
    }

    pub(super) fn keys(&self) -> Vec<Key> {
        self.book.lock().applications.keys().cloned().collect()
    }

    /// Counts the applications at the control plane for each agent.
    pub(super) fn counts(&self) -> BTreeMap<String, Counts> {
        let mut counts: BTreeMap<String, Counts> = BTreeMap::new();
        let book = self.book.lock();
        for (key @ (agent, name), is_degraded) in &book.observed {
            let entry = counts.entry(agent.clone()).or_default();
            entry.applications += 1;
            let is_returned = match book.applications.get(key) {
                Some(progress) => progress.returned,
                // The demo does not change this application, so any status is current.
                None => is_degraded.is_some(),
            };
            entry.returned += usize::from(is_returned);
            if *is_degraded == Some(true) {
                entry.degraded.push(name.clone());
            }
        }
        counts
    }

    /// Returns the percentiles of two times from a write at the control plane: to its arrival on the cluster, and to the arrival
    /// of its status at the control plane.
    pub(super) fn delivery_and_round_trip(&self) -> (Percentiles, Percentiles) {
        let book = self.book.lock();
        (percentiles(&book.deliveries), percentiles(&book.round_trips))
    }
}

fn record(histogram: &mut Histogram<u64>, written: Instant) {
    let took = written.elapsed().as_micros();
    histogram.saturating_record(u64::try_from(took).unwrap_or(u64::MAX).max(1));
}

fn percentiles(histogram: &Histogram<u64>) -> Percentiles {
    let milliseconds = |microseconds: u64| microseconds as f64 / 1000.0;
    Percentiles {
        p50: milliseconds(histogram.value_at_quantile(0.5)),
        p99: milliseconds(histogram.value_at_quantile(0.99)),
        max: milliseconds(histogram.max()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        ("cluster-1".to_owned(), name.to_owned())
    }

    #[tokio::test]
    async fn ledger_converges_after_newest_revision_returns() {
        let ledger = Ledger::new().unwrap();
        ledger.converged().await;
        let first = ledger.write(key("a"));
        let second = ledger.write(key("a"));
        let other = ledger.write(key("b"));
        ledger.delivered(&key("a"), first);
        ledger.returned(&key("a"), first);
        ledger.returned(&key("b"), other);
        assert_eq!(ledger.outstanding(), ["cluster-1/a: it has not arrived (revision 2)"]);
        ledger.delivered(&key("a"), second);
        ledger.delivered(&key("a"), second);
        for (name, is_degraded) in [("a", Some(false)), ("b", Some(false)), ("c", Some(true)), ("d", None)] {
            ledger.observed(key(name), is_degraded);
        }
        assert_eq!(
            ledger.counts()["cluster-1"],
            Counts { applications: 4, returned: 2, degraded: vec!["c".to_owned()] },
            "a has the status of an old revision, and d has none"
        );
        let waiting = tokio::spawn(async move {
            ledger.converged().await;
            ledger
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        waiting.abort();
    }

    #[tokio::test]
    async fn deleted_application_is_not_awaited() {
        let ledger = Ledger::new().unwrap();
        ledger.write(key("a"));
        ledger.forget(&key("a"));
        ledger.forget(&key("a"));
        ledger.converged().await;
        assert!(ledger.keys().is_empty());
    }
}
