//! Decides how many records a publisher writes at once.
//!
//! Kafka refuses a whole batch if it exceeds the topic's `max.message.bytes`, or if one of its records is invalid. Reading that
//! limit would need a further ACL, so the publisher finds it by trying. Only a record that is refused alone is dropped.

/// The largest number of records that are handed to the client library at once.
const MAX_RECORDS: usize = 5000;
/// A refused batch is divided by this number. The client library has tried its halves and quarters already.
const DIVISOR: usize = 8;

/// The number of records that the next batch of a topic may have.
///
/// It begins at one and grows, so that the first refused batch is small. Kafka may take the end of a long batch after it has
/// refused its beginning, and consumers then see those records early, and again in their order.
#[derive(Debug)]
pub(super) struct BatchSize {
    records: usize,
    /// False once a batch of several records was refused, unless a single record has turned out to be the cause.
    is_growing: bool,
}

/// The fate of the records that Kafka has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// They are written again, in smaller batches.
    Resend,
    /// The batch had only one record, which Kafka will never take.
    Drop,
}

impl BatchSize {
    pub(super) fn new() -> Self {
        Self { records: 1, is_growing: true }
    }

    pub(super) fn records(&self) -> usize {
        self.records
    }

    /// Notes that Kafka has taken a batch of `count` records. Only a full batch shows that the present size works.
    pub(super) fn on_accepted(&mut self, count: usize) {
        if self.is_growing && count == self.records {
            self.records = MAX_RECORDS.min(2 * count);
        }
    }

    /// Notes that Kafka has refused a batch of `count` records, or a part of it, for its size or its content.
    pub(super) fn on_refused(&mut self, count: usize) -> Refusal {
        let is_single = count == 1;
        self.records = (count / DIVISOR).max(1);
        self.is_growing = is_single;
        if is_single { Refusal::Drop } else { Refusal::Resend }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKLOG: usize = 10_000;

    #[derive(Debug)]
    struct Outcome {
        dropped: Vec<usize>,
        refusals: usize,
        last_size: usize,
    }

    /// Writes a backlog to a topic that takes at most `limit` records at once, and no batch with the record `bad`.
    fn write_backlog(limit: usize, bad: Option<usize>) -> Outcome {
        let mut size = BatchSize::new();
        let mut dropped = Vec::new();
        let mut refusals = 0;
        let mut next = 0;
        while next < BACKLOG {
            let batch = next..BACKLOG.min(next + size.records());
            if batch.len() <= limit && bad.is_none_or(|bad| !batch.contains(&bad)) {
                size.on_accepted(batch.len());
                next = batch.end;
                continue;
            }
            refusals += 1;
            if size.on_refused(batch.len()) == Refusal::Drop {
                dropped.push(next);
                next += 1;
            }
        }
        Outcome { dropped, refusals, last_size: size.records() }
    }

    #[test]
    fn small_topic_limit_is_found_once_and_drops_nothing() {
        for (limit, last_size) in [(1, 1), (3, 1), (100, 16), (1000, 128)] {
            let outcome = write_backlog(limit, None);
            assert!(outcome.dropped.is_empty(), "{limit}: {outcome:?}");
            assert_eq!((outcome.refusals, outcome.last_size), (1, last_size), "{limit}");
        }
    }

    #[test]
    fn bad_record_is_dropped_alone_and_batches_grow_again() {
        for bad in [0, 1, 700, 1500] {
            let outcome = write_backlog(usize::MAX, Some(bad));
            assert_eq!(outcome.dropped, [bad]);
            assert_eq!(outcome.last_size, MAX_RECORDS, "{bad}");
        }
    }

    #[test]
    fn topic_that_takes_nothing_is_asked_once_per_record() {
        let outcome = write_backlog(0, None);
        assert_eq!((outcome.dropped.len(), outcome.refusals), (BACKLOG, BACKLOG));
    }

    #[test]
    fn batch_that_is_not_full_keeps_the_size() {
        let mut size = BatchSize::new();
        for count in [1, 1, 1] {
            size.on_accepted(count);
        }
        assert_eq!(size.records(), 2);
    }
}
