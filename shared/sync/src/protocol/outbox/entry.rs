use std::time::Instant;

use tiphys_core::model::EventId;

use super::Item;

#[derive(Debug)]
pub(super) struct InFlight<T> {
    pub(super) id: EventId,
    pub(super) item: Item<T>,
    pub(super) since: Option<Instant>,
    pub(super) attempts: u32,
    pub(super) due: Instant,
}

/// Messages about one resource, in the order in which they are sent.
#[derive(Debug)]
pub(super) struct Entry<T> {
    pub(super) delete: Option<T>,
    pub(super) state: Option<(T, bool)>,
    pub(super) withdraw: Option<T>,
    pub(super) terminate: Option<T>,
    pub(super) operation: Option<T>,
    pub(super) request: Option<T>,
    pub(super) in_flight: Option<InFlight<T>>,
    /// Time of the oldest unsent change.
    pub(super) since: Option<Instant>,
    pub(super) attempts: u32,
    pub(super) queued: bool,
}

impl<T> Default for Entry<T> {
    fn default() -> Self {
        Self {
            delete: None,
            state: None,
            withdraw: None,
            terminate: None,
            operation: None,
            request: None,
            in_flight: None,
            since: None,
            attempts: 0,
            queued: false,
        }
    }
}

impl<T> Entry<T> {
    pub(super) fn has_unsent(&self) -> bool {
        self.delete.is_some()
            || self.state.is_some()
            || self.has_ending()
            || self.operation.is_some()
            || self.request.is_some()
    }

    /// The peer has yet to end an operation. It is an earlier one than an unsent start.
    pub(super) fn has_ending(&self) -> bool {
        self.withdraw.is_some() || self.terminate.is_some()
    }

    pub(super) fn take_ending(&mut self) -> Option<Item<T>> {
        self.withdraw.take().map(Item::Withdraw).or_else(|| self.terminate.take().map(Item::Terminate))
    }

    /// Drops the unsent messages, except for a delete.
    pub(super) fn clear(&mut self) {
        self.state = None;
        self.withdraw = None;
        self.terminate = None;
        self.operation = None;
    }

    pub(super) fn take(&mut self) -> Option<Item<T>> {
        let delete = self.delete.take().map(Item::Delete);
        delete
            .or_else(|| self.state.take().map(|(value, created)| Item::State { value, created }))
            .or_else(|| self.take_ending())
            .or_else(|| self.operation.take().map(Item::Operation))
            .or_else(|| self.request.take().map(Item::Request))
    }

    /// Restores an unacknowledged message, unless a newer one replaces it.
    pub(super) fn put_back(&mut self, flight: InFlight<T>) {
        self.since = flight.since.into_iter().chain(self.since).min();
        match flight.item {
            Item::Delete(value) => _ = self.delete.get_or_insert(value),
            Item::State { value, created } => match &mut self.state {
                // The newer state must create the resource if the older one was not acknowledged.
                Some((_, newer_created)) => *newer_created |= created,
                // The resource was deleted since, so the peer does not need its earlier state.
                None if self.delete.is_some() => {}
                None => self.state = Some((value, created)),
            },
            // Nor its operations.
            Item::Operation(_) | Item::Terminate(_) | Item::Withdraw(_) if self.delete.is_some() => {}
            // It was ended since.
            Item::Operation(_) if self.has_ending() => {}
            Item::Operation(value) => _ = self.operation.get_or_insert(value),
            Item::Terminate(value) => _ = self.terminate.get_or_insert(value),
            Item::Withdraw(value) => _ = self.withdraw.get_or_insert(value),
            Item::Request(value) => _ = self.request.get_or_insert(value),
        }
    }
}
