//! The memory that clients and other clusters can make the catalog use, as shares of the process' limit.
//!
//! | share | use | if it is used up |
//! |---|---|---|
//! | 1/2 | keys and registrations (at most half of it), imports (at most a third), connections and open requests | refused at once |
//! | 3/16 | bodies of requests and large answers, while they are on their way | they wait |
//! | the rest | the binary, the cluster's Services and pods, pages of lists, probes, the allocator | |
//!
//! The cluster's own keys and registrations are always read, also above their share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Memory of an open request, and of a connection whose buffers have not grown, in bytes.
const REQUEST: usize = 4 << 10;
pub(crate) const CONNECTION: usize = 8 << 10;
/// Requests that are served even if stored objects take the whole share.
const MIN_REQUESTS: usize = 256;
/// Bytes of a cluster's own keys. One answer can have all of them.
pub(crate) const MAX_VALUES: usize = 32 << 20;
const ROOM_TIMEOUT: Duration = Duration::from_secs(30);

/// Estimated memory of the index, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stored {
    /// Keys, also fleet-wide ones, and registrations.
    pub(crate) own: usize,
    pub(crate) imports: usize,
}

pub(crate) struct Budget {
    limit: usize,
    /// Bytes of the open requests and connections.
    requests: AtomicUsize,
    /// In KiB.
    transit: Arc<Semaphore>,
}

/// A part of the share for bodies and answers. It is given back when it is dropped.
pub(crate) struct Room(OwnedSemaphorePermit);

impl Room {
    pub(crate) fn bytes(&self) -> usize {
        self.0.num_permits() << 10
    }
}

/// Counts a request until it is dropped.
pub(crate) struct Open<'a>(&'a Budget, usize);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(self.1, Ordering::Relaxed);
    }
}

/// Counts a connection until it is dropped.
pub(crate) struct Held(Arc<Budget>, usize);

impl Held {
    pub(crate) fn new(budget: Arc<Budget>) -> Self {
        Self(budget, 0)
    }

    /// False if there is no room. Connections have more than requests, so that clients get an answer that says so.
    pub(crate) fn grow_to(&mut self, bytes: usize, stored: impl FnOnce() -> Stored) -> bool {
        let Some(more) = bytes.checked_sub(self.1).filter(|more| *more > 0) else { return true };
        self.1 = bytes;
        self.0.requests.fetch_add(more, Ordering::Relaxed) + more
            <= self.0.for_requests(stored()) + self.0.limit / 16
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.0.requests.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl Budget {
    /// `limit` is that of the process, in bytes.
    pub(crate) fn new(limit: usize) -> Self {
        let transit = Arc::new(Semaphore::new(Self::transit_of(limit) >> 10));
        Self { limit, requests: AtomicUsize::new(0), transit }
    }

    fn transit_of(limit: usize) -> usize {
        limit / 16 * 3
    }

    pub(crate) fn shares(&self) -> Stored {
        Stored { own: self.limit / 4, imports: self.limit / 6 }
    }

    /// The longest answer.
    pub(crate) fn transit(&self) -> usize {
        Self::transit_of(self.limit)
    }

    /// The bytes by which each kind can still grow.
    pub(crate) fn free(&self, stored: Stored) -> Stored {
        let used = stored.own + stored.imports + self.requests.load(Ordering::Relaxed);
        let (free, shares) = ((self.limit / 2).saturating_sub(used), self.shares());
        Stored {
            own: shares.own.saturating_sub(stored.own).min(free),
            imports: shares.imports.saturating_sub(stored.imports).min(free),
        }
    }

    /// `head` is the length of the request's URL and headers, which hyper and the handler both keep.
    pub(crate) fn open(&self, head: usize, stored: Stored) -> Option<Open<'_>> {
        let bytes = REQUEST + 2 * head;
        let (others, open) = (self.requests.fetch_add(bytes, Ordering::Relaxed), Open(self, bytes));
        (others + bytes <= self.for_requests(stored)).then_some(open)
    }

    fn for_requests(&self, stored: Stored) -> usize {
        (self.limit / 2)
            .saturating_sub(stored.own + stored.imports)
            .max(MIN_REQUESTS * (REQUEST + CONNECTION))
    }

    /// `None` if others have it at the moment.
    pub(crate) fn try_room(&self, bytes: usize) -> Option<Room> {
        Arc::clone(&self.transit).try_acquire_many_owned(self.permits(bytes)).ok().map(Room)
    }

    /// `None` if others keep it for too long.
    pub(crate) async fn room(&self, bytes: usize) -> Option<Room> {
        let acquired = Arc::clone(&self.transit).acquire_many_owned(self.permits(bytes));
        tokio::time::timeout(ROOM_TIMEOUT, acquired).await.ok()?.ok().map(Room)
    }

    fn permits(&self, bytes: usize) -> u32 {
        u32::try_from(bytes.div_ceil(1 << 10).min(self.transit() >> 10)).unwrap_or(u32::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_and_stored_objects_take_from_one_share() {
        let budget = Arc::new(Budget::new(256 << 20));
        let call = |stored| {
            let mut connection = Held::new(Arc::clone(&budget));
            assert!(connection.grow_to(CONNECTION, || stored));
            Some((connection, budget.open(0, stored)?))
        };
        let count = |stored| std::iter::from_fn(|| call(stored)).collect::<Vec<_>>().len();
        assert!(!Held::new(Arc::clone(&budget)).grow_to(38 << 20, || budget.shares()));
        assert!(count(Stored::default()) >= 10_000);
        assert!((1000..2000).contains(&count(budget.shares())));
        assert_eq!(count(Stored { own: 1 << 30, imports: 0 }), MIN_REQUESTS);
        assert_eq!(budget.free(Stored::default()), budget.shares());
        let _all: Vec<_> = std::iter::from_fn(|| budget.open(0, Stored::default())).collect();
        assert!(budget.free(Stored::default()).own < REQUEST);
    }
}
