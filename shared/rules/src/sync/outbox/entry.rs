//! The messages that the outbox has for one key.

use std::time::Instant;

use tiphys_model::EventId;

use super::Item;

/// A message that was sent and has not been acknowledged.
#[derive(Debug)]
pub(super) struct InFlight<T> {
    pub(super) id: EventId,
    pub(super) item: Item<T>,
    /// Time of the oldest change in the message.
    pub(super) since: Option<Instant>,
    /// How often the message was sent on this stream.
    pub(super) attempts: u32,
    /// When the message is to be sent again.
    pub(super) due: Instant,
}

impl<T> InFlight<T> {
    /// Returns true if this is the start of an operation that the peer has left unacknowledged before.
    fn is_repeated_operation(&self) -> bool {
        matches!(self.item, Item::Operation(_)) && self.attempts > 1
    }
}

/// The newest state of a resource, while it waits to be sent.
#[derive(Debug)]
pub(super) struct UnsentState<T> {
    pub(super) value: T,
    /// True if the peer has not acknowledged any state of the resource.
    pub(super) created: bool,
}

/// The messages for one key. The unsent ones are sent in the order of the fields.
#[derive(Debug)]
pub(super) struct PendingMessages<T> {
    pub(super) delete: Option<T>,
    pub(super) state: Option<UnsentState<T>>,
    pub(super) withdraw: Option<T>,
    pub(super) terminate: Option<T>,
    pub(super) operation: Option<T>,
    pub(super) request: Option<T>,
    pub(super) in_flight: Option<InFlight<T>>,
    /// Time of the oldest unsent change.
    pub(super) since: Option<Instant>,
    /// How often the next message was sent before without an acknowledgement.
    pub(super) attempts: u32,
    /// True while the key is in the outbox's queue of ready or of parked entries.
    pub(super) queued: bool,
}

impl<T> Default for PendingMessages<T> {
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

impl<T> PendingMessages<T> {
    pub(super) fn has_unsent_creation(&self) -> bool {
        self.state.as_ref().is_some_and(|state| state.created)
    }

    /// Returns the time of the oldest change that is unsent or in flight.
    pub(super) fn oldest_change(&self) -> Option<Instant> {
        let in_flight_since = self.in_flight.as_ref().and_then(|flight| flight.since);
        self.since.into_iter().chain(in_flight_since).min()
    }

    pub(super) fn has_unsent(&self) -> bool {
        self.delete.is_some()
            || self.state.is_some()
            || self.has_ending()
            || self.operation.is_some()
            || self.request.is_some()
    }

    /// Returns true if the withdrawal or termination of an operation is unsent. That operation is an earlier one than
    /// that of an unsent start.
    pub(super) fn has_ending(&self) -> bool {
        self.withdraw.is_some() || self.terminate.is_some()
    }

    /// Returns true if the peer has left the start of an operation unacknowledged before, and no state or delete waits behind that.
    pub(super) fn only_repeats_operation(&self) -> bool {
        let is_repeated = self.in_flight.as_ref().is_some_and(InFlight::is_repeated_operation);
        is_repeated && self.state.is_none() && self.delete.is_none()
    }

    /// Takes the message in flight if it is the start of an operation that the peer has left unacknowledged before.
    pub(super) fn take_repeated_operation(&mut self) -> Option<InFlight<T>> {
        self.in_flight.take_if(|flight| flight.is_repeated_operation())
    }

    /// Takes the message in flight if it is an update or a request, and the next message is a newer one of its sort.
    pub(super) fn take_outdated_flight(&mut self) -> Option<InFlight<T>> {
        let is_outdated = match self.in_flight.as_ref()?.item {
            Item::State { created: false, .. } => {
                self.delete.is_none() && self.state.as_ref().is_some_and(|state| !state.created)
            }
            Item::Request(_) => self.request.is_some(),
            Item::State { created: true, .. }
            | Item::Delete(_)
            | Item::Operation(_)
            | Item::Terminate(_)
            | Item::Withdraw(_) => false,
        };
        self.in_flight.take_if(|_| is_outdated)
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

    /// Takes the unsent message that has to be sent first.
    pub(super) fn take(&mut self) -> Option<Item<T>> {
        let delete = self.delete.take().map(Item::Delete);
        delete
            .or_else(|| {
                self.state.take().map(|UnsentState { value, created }| Item::State { value, created })
            })
            .or_else(|| self.take_ending())
            .or_else(|| self.operation.take().map(Item::Operation))
            .or_else(|| self.request.take().map(Item::Request))
    }

    /// Restores an unacknowledged message, unless a newer one replaces it.
    pub(super) fn put_back(&mut self, flight: InFlight<T>) {
        self.since = flight.since.into_iter().chain(self.since).min();
        match flight.item {
            Item::Delete(value) => fill_if_empty(&mut self.delete, value),
            Item::State { value, created } => match &mut self.state {
                // The newer state must create the resource if the older one was not acknowledged.
                Some(newer) => newer.created |= created,
                // The resource was deleted since, so the peer does not need its earlier state.
                None if self.delete.is_some() => {}
                None => self.state = Some(UnsentState { value, created }),
            },
            // The peer does not need the operations of a deleted resource either.
            Item::Operation(_) | Item::Terminate(_) | Item::Withdraw(_) if self.delete.is_some() => {}
            // The operation was terminated or withdrawn since, so it must not start.
            Item::Operation(_) if self.has_ending() => {}
            Item::Operation(value) => fill_if_empty(&mut self.operation, value),
            Item::Terminate(value) => fill_if_empty(&mut self.terminate, value),
            Item::Withdraw(value) => fill_if_empty(&mut self.withdraw, value),
            Item::Request(value) => fill_if_empty(&mut self.request, value),
        }
    }
}

fn fill_if_empty<T>(slot: &mut Option<T>, value: T) {
    if slot.is_none() {
        *slot = Some(value);
    }
}
