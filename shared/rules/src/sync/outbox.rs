//! Outgoing messages to one peer.
//!
//! An entry means "the peer must see the present state of this resource", not "this happened": a newer state replaces
//! an older unsent one, so the size depends on the number of resources, not of changes. Each resource has at most one
//! message in flight. It is removed by an acknowledgement with its event ID or by a newer one that overtakes it, and otherwise
//! sent again after a delay, or at once on the next stream. The order for one resource is delete, state, end of an operation, start of one: a
//! waiting delete refers to an earlier object of the same name, an operation needs its resource, and the one before it must
//! have ended.
//!
//! No I/O: the caller passes the time and sends the messages.

mod entry;

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use tiphys_model::{EventId, ResourceKey, Target};

use self::entry::{InFlight, PendingMessages, UnsentState};

/// Delay before an unacknowledged message is sent again. Each further delay is [`RESEND_FACTOR`] times longer.
const RESEND_FIRST: Duration = Duration::from_secs(5);
/// Growth of the delay between two attempts.
const RESEND_FACTOR: u32 = 4;
/// Maximum delay between two attempts.
const RESEND_MAX: Duration = Duration::from_secs(120);
/// Maximum number of unacknowledged messages. Limits the load on a slow peer, and keeps a burst from being sent again
/// while the peer still handles it.
pub const WINDOW: usize = 512;

/// The peer's queries and reports add no entries while the outbox has this many, so that a faulty peer cannot exhaust
/// the memory. The next comparison finds the differences that are left out.
const MAX_PEER_ENTRIES: usize = 32 * 1024;
/// The peer's queries and reports add no entries while the outbox has this many requests, as with [`MAX_PEER_ENTRIES`].
const MAX_PEER_REQUESTS: usize = 1024;

/// Identifies an entry of the outbox. Each key has at most one message in flight.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// A resource, by its name on the sender's side.
    Resource(ResourceKey),
    /// A state that belongs to no resource, by a name that its topic chooses. It survives the end of its stream, and is sent
    /// before other entries, even while `WINDOW` messages are unacknowledged.
    State { target: Target, name: String },
    /// A request, by a name that the sender chooses. It is dropped when its stream ends.
    Request(String),
}

impl Key {
    /// Returns the target that the messages are about, or `None` for requests, which name their own.
    pub fn target(&self) -> Option<Target> {
        match self {
            Self::Resource(key) => Some(key.kind.target()),
            Self::State { target, .. } => Some(target.clone()),
            Self::Request(_) => None,
        }
    }
}

/// One message that the outbox hands out for sending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item<T> {
    /// The resource is gone; `T` is its last state.
    Delete(T),
    /// Present state of the resource.
    State {
        value: T,
        /// True if the resource is new: as far as this process knows, the peer has not acknowledged any state of it.
        created: bool,
    },
    /// Asks the peer to start an operation.
    Operation(T),
    /// Asks the peer to stop the running operation.
    Terminate(T),
    /// Asks the peer to remove an operation that users no longer request.
    Withdraw(T),
    /// A request, or the state of a topic.
    Request(T),
}

impl<T> Item<T> {
    /// Returns the name of this sort of message in metric labels.
    pub fn label(&self) -> &'static str {
        match self {
            Self::Delete(_) => "delete",
            Self::State { created: true, .. } => "create",
            Self::State { .. } => "update",
            Self::Operation(_) => "set-operation",
            Self::Terminate(_) => "terminate-operation",
            Self::Withdraw(_) => "withdraw-operation",
            Self::Request(_) => "request",
        }
    }

    pub fn value(&self) -> &T {
        match self {
            Self::Delete(value)
            | Self::State { value, .. }
            | Self::Operation(value)
            | Self::Terminate(value)
            | Self::Withdraw(value)
            | Self::Request(value) => value,
        }
    }
}

/// A message that the peer has acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Acked<T> {
    pub key: Key,
    pub item: Item<T>,
    /// Time of the oldest change in the message; `None` if [`Outbox::set_now`] was never called.
    pub since: Option<Instant>,
}

/// A summary of the messages that the outbox keeps back, as during a pause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Held {
    /// Number of resources with an unsent state, not counting states that announce a deletion.
    pub changes: usize,
    /// The resources with an unsent delete, or an unsent state that announces their deletion.
    pub deletions: Vec<ResourceKey>,
    /// Number of operations whose start is unsent.
    pub operations: usize,
}

#[derive(Debug)]
pub struct Outbox<T> {
    entries: BTreeMap<Key, PendingMessages<T>>,
    /// Entries that have something to send, in the order of sending.
    ready: VecDeque<Key>,
    /// Targets whose messages are kept back.
    held: BTreeSet<Target>,
    /// Resources whose messages are never kept back.
    exempt: BTreeSet<ResourceKey>,
    /// Entries whose turn came while their target was held. They become ready again when it is released.
    parked: VecDeque<Key>,
    /// The entry of each unacknowledged message.
    in_flight: HashMap<EventId, Key>,
    /// When each unacknowledged message is to be sent again.
    due: BTreeSet<(Instant, Key)>,
    /// The time that new changes get. See [`Self::set_now`].
    now: Option<Instant>,
}

impl<T> Default for Outbox<T> {
    fn default() -> Self {
        Self {
            entries: BTreeMap::new(),
            ready: VecDeque::new(),
            held: BTreeSet::new(),
            exempt: BTreeSet::new(),
            parked: VecDeque::new(),
            in_flight: HashMap::new(),
            due: BTreeSet::new(),
            now: None,
        }
    }
}

impl<T: Clone> Outbox<T> {
    /// Sets the time of the changes that follow.
    pub fn set_now(&mut self, now: Instant) {
        self.now = Some(now);
    }

    /// Queues the state of a resource, in place of an unsent one. `created` means that the resource is new.
    pub fn put(&mut self, key: ResourceKey, value: T, created: bool) {
        self.change(Key::Resource(key), |entry| {
            let created = created || entry.has_unsent_creation();
            entry.state = Some(UnsentState { value, created });
        });
    }

    /// Sends the unsent update or request of `key` without waiting for the acknowledgement of the one before, which no longer
    /// counts. The peer must handle the messages of a key in their order. Nothing overtakes a creation, a delete or an operation.
    pub fn overtake(&mut self, key: Key) {
        let Some(entry) = self.entries.get_mut(&key) else { return };
        let Some(flight) = entry.take_outdated_flight() else { return };
        // The newer message is no repetition, so its backoff begins anew.
        self.requeue(key, InFlight { attempts: 0, ..flight });
    }

    /// Ends the delay before the start of an operation is repeated. Call it when the peer reports a change of the resource.
    ///
    /// The peer leaves a start unacknowledged for as long as something is in its way, such as a copy that it cannot create. So the
    /// delay can have grown to minutes when the way is free.
    pub fn repeat_operation(&mut self, key: &ResourceKey) {
        self.end_delay_of_operation(&Key::Resource(key.clone()));
    }

    fn end_delay_of_operation(&mut self, key: &Key) {
        if let Some(flight) = self.entries.get_mut(key).and_then(PendingMessages::take_repeated_operation) {
            self.requeue(key.clone(), flight);
        }
    }

    /// Drops an unsent delete of an object that exists again, or that the peer must have again. `is_same` gets the last state
    /// in the delete, and says whether that is this object, and not an earlier one of its name.
    pub fn cancel_deletion(&mut self, key: &ResourceKey, is_same: impl Fn(&T) -> bool) {
        if let Some(entry) = self.entries.get_mut(&Key::Resource(key.clone())) {
            entry.delete.take_if(|last| is_same(last));
        }
    }

    /// Reports the deletion of a resource; `last` is its last state.
    ///
    /// Unsent messages about the resource are dropped. If a delete is already unsent or in flight, that one stays and no second
    /// one is queued, because it refers to the earlier object that the peer knows.
    pub fn remove(&mut self, key: ResourceKey, last: T) {
        self.change(Key::Resource(key), |entry| {
            entry.clear();
            if !matches!(entry.in_flight, Some(InFlight { item: Item::Delete(_), .. })) {
                entry.delete.get_or_insert(last);
            }
        });
    }

    /// Drops the unsent messages about a new resource that the peer has not heard of (see `is_unsent_creation`), except for a
    /// delete. Does nothing for any other resource. The caller may still send a delete.
    pub fn retract(&mut self, key: &ResourceKey) {
        if !self.is_unsent_creation(key) {
            return;
        }
        let key = Key::Resource(key.clone());
        if let Some(entry) = self.entries.get_mut(&key) {
            entry.clear();
            self.requeue_or_remove(key);
        }
    }

    /// Reports to the owner that its resource was deleted here. Replaces an unsent report about an older UID.
    ///
    /// The owner waits only for the deletion of the last UID. A report in flight is followed by this one, unless both
    /// have the same UID.
    pub fn report_gone(&mut self, key: ResourceKey, last: T, same_uid: impl Fn(&T, &T) -> bool) {
        self.change(Key::Resource(key), |entry| {
            entry.clear();
            let is_in_flight = matches!(
                &entry.in_flight,
                Some(InFlight { item: Item::Delete(reported), .. }) if same_uid(reported, &last)
            );
            entry.delete = (!is_in_flight).then_some(last);
        });
    }

    /// Queues the start of an operation. Later states do not replace this message, which has its own acknowledgement.
    pub fn start_operation(&mut self, key: ResourceKey, value: T) {
        self.change(Key::Resource(key), |entry| entry.operation = Some(value));
    }

    /// Queues the termination of the running operation, and drops the unsent start of another. A termination is sent even
    /// while its target is held.
    pub fn terminate(&mut self, key: ResourceKey, value: T) {
        self.change(Key::Resource(key), |entry| {
            entry.operation = None;
            entry.terminate = Some(value);
        });
    }

    /// Drops the unsent start of an operation that is no longer requested. If the peer may have started the operation,
    /// pass `started`: the peer is then told to remove it, even while the target is held.
    pub fn withdraw(&mut self, key: ResourceKey, started: Option<T>) {
        let key = Key::Resource(key);
        let entry = self.entries.entry(key.clone()).or_default();
        // An unsent start follows an unsent withdrawal, which is still needed.
        let is_unsent = entry.operation.take().is_some();
        let older = entry.withdraw.take();
        entry.withdraw = if is_unsent { older.or(started) } else { started.or(older) };
        if entry.withdraw.is_some() {
            self.end_delay_of_operation(&key);
        }
        self.requeue_or_remove(key);
    }

    /// Tells the peer to remove an operation that it has from an earlier request. Unlike with [`Self::withdraw`], the start of the
    /// present one stays, and follows the withdrawal.
    pub fn withdraw_earlier(&mut self, key: ResourceKey, earlier: T) {
        self.change(Key::Resource(key), |entry| {
            // A start in flight is not repeated while a withdrawal is unsent, so it is queued again.
            if !entry.has_ending()
                && entry.operation.is_none()
                && let Some(InFlight { item: Item::Operation(present), .. }) = &entry.in_flight
            {
                entry.operation = Some(present.clone());
            }
            entry.withdraw.get_or_insert(earlier);
        });
    }

    /// Returns true from the withdrawal of an operation until the peer has acknowledged it.
    pub fn is_withdrawing(&self, key: &ResourceKey) -> bool {
        self.entries.get(&Key::Resource(key.clone())).is_some_and(|entry| {
            entry.withdraw.is_some()
                || matches!(entry.in_flight, Some(InFlight { item: Item::Withdraw(_), .. }))
        })
    }

    /// Queues a request, in place of an unsent one of the same name.
    pub fn request(&mut self, name: impl Into<String>, value: T) {
        self.change(Key::Request(name.into()), |entry| entry.request = Some(value));
    }

    /// Queues the state of a topic, in place of an unsent one of the same name. Unlike a request, it survives a reconnect.
    pub fn set_state(&mut self, target: Target, name: impl Into<String>, value: T) {
        self.change(Key::State { target, name: name.into() }, |entry| entry.request = Some(value));
    }

    /// Keeps back the messages about a target until `release`, as during a pause. Newer states still replace older ones.
    ///
    /// Requests, terminations and withdrawals of operations, and messages about exempt resources are still sent.
    pub fn hold(&mut self, target: Target) {
        self.held.insert(target);
    }

    /// Ends the hold on a target. Its messages are sent in the order in which they were added.
    pub fn release(&mut self, target: &Target) {
        self.held.remove(target);
        self.ready.extend(self.parked.drain(..));
    }

    /// Sends the messages about these resources, even while their target is held. The set replaces the previous one.
    pub fn exempt(&mut self, resources: BTreeSet<ResourceKey>) {
        self.exempt = resources;
        self.ready.extend(self.parked.drain(..));
    }

    pub fn exemptions(&self) -> &BTreeSet<ResourceKey> {
        &self.exempt
    }

    /// Counts the messages that are kept back. `is_deletion` tells whether a state announces a deletion.
    pub fn held(&self, is_deletion: impl Fn(&T) -> bool) -> Held {
        let mut held = Held::default();
        for (key, entry) in self.entries.iter().filter(|(key, _)| self.is_held(key)) {
            let Key::Resource(key) = key else { continue };
            let is_deleting = entry.state.as_ref().is_some_and(|state| is_deletion(&state.value));
            if entry.delete.is_some() || is_deleting {
                held.deletions.push(key.clone());
            }
            held.changes += usize::from(entry.state.is_some() && !is_deleting);
            held.operations += usize::from(entry.operation.is_some());
        }
        held
    }

    /// Returns true if messages about this target are kept back.
    pub fn holds(&self, target: &Target) -> bool {
        self.held.contains(target)
    }

    fn is_held(&self, key: &Key) -> bool {
        !self.held.is_empty()
            && key.target().is_some_and(|target| self.held.contains(&target))
            && !matches!(key, Key::Resource(key) if self.exempt.contains(key))
    }

    /// Takes the next message out of the outbox, or returns `None` if none may be sent now. The caller must then call
    /// [`sent`](Self::sent), or [`skip`](Self::skip) if the message is no longer needed or awaits no acknowledgement.
    pub fn next(&mut self, now: Instant) -> Option<(Key, Item<T>)> {
        self.requeue_overdue(now);
        // While the window is full, only the states of topics are sent.
        let is_full = self.in_flight.len() >= WINDOW;
        while let Some(key) = self.ready.pop_front_if(|key| !is_full || matches!(key, Key::State { .. })) {
            let is_held = self.is_held(&key);
            let Some(entry) = self.entries.get_mut(&key) else { continue };
            if is_held {
                // A held entry sends only the termination or withdrawal of an operation.
                let ending = if entry.in_flight.is_none() { entry.take_ending() } else { None };
                self.parked.push_back(key.clone());
                match ending {
                    Some(item) => return Some((key, item)),
                    None => continue,
                }
            }
            entry.queued = false;
            if entry.in_flight.is_some() {
                continue;
            }
            if let Some(item) = entry.take() {
                return Some((key, item));
            }
            self.entries.remove(&key);
        }
        None
    }

    /// Queues the messages again whose acknowledgement has not arrived in time.
    fn requeue_overdue(&mut self, now: Instant) {
        while self.due.first().is_some_and(|(due, _)| *due <= now) {
            let Some((_, key)) = self.due.pop_first() else { break };
            if let Some(flight) = self.entries.get_mut(&key).and_then(|entry| entry.in_flight.take()) {
                self.requeue(key, flight);
            }
        }
    }

    /// Stops waiting for the acknowledgement of `flight`, and queues its message again unless a newer one replaces it.
    fn requeue(&mut self, key: Key, flight: InFlight<T>) {
        self.in_flight.remove(&flight.id);
        self.due.remove(&(flight.due, key.clone()));
        let entry = self.entries.entry(key.clone()).or_default();
        entry.attempts = flight.attempts;
        entry.put_back(flight);
        self.enqueue(key);
    }

    /// Call when the message was passed to the stream. It is in flight from now on, and is sent again unless an acknowledgement
    /// with this `id` arrives in time. Returns the time of the oldest change in it.
    pub fn sent(&mut self, key: Key, item: Item<T>, id: EventId, now: Instant) -> Option<Instant> {
        let entry = self.entries.entry(key.clone()).or_default();
        let attempts = entry.attempts.saturating_add(1);
        entry.attempts = 0;
        let due = now + resend_after(attempts);
        self.due.insert((due, key.clone()));
        if let Some(older) = self.in_flight.insert(id.clone(), key) {
            // The acknowledgement counts for the newer entry. The older one is sent again when it is due.
            tracing::debug!(event_id = %id, key = ?older, "event id in flight twice");
        }
        let since = if entry.has_unsent() { entry.since } else { entry.since.take() };
        entry.in_flight = Some(InFlight { id, item, since, attempts, due });
        since
    }

    /// Call in the place of `sent` to forget the message that [`next`](Self::next) returned. That is final: the outbox awaits
    /// no acknowledgement, and never repeats the message. Other unsent messages of the same key stay, and are queued for
    /// sending.
    ///
    /// This does not keep the caller from sending the message once, as the pump does with heartbeats.
    pub fn skip(&mut self, key: Key) {
        self.requeue_or_remove(key);
    }

    /// Removes the message that the peer has acknowledged and returns it, or `None` if it was not in flight.
    pub fn acked(&mut self, id: &EventId) -> Option<Acked<T>> {
        let key = self.in_flight.remove(id)?;
        let entry = self.entries.get_mut(&key)?;
        let flight = entry.in_flight.take_if(|flight| flight.id == *id)?;
        self.due.remove(&(flight.due, key.clone()));
        if let (Item::State { .. }, Some(unsent)) = (&flight.item, &mut entry.state) {
            // The peer knows the resource now.
            unsent.created = false;
        }
        self.requeue_or_remove(key.clone());
        Some(Acked { key, item: flight.item, since: flight.since })
    }

    /// Call for each new stream. Unacknowledged messages are sent again at once, and requests of the old stream are
    /// dropped.
    pub fn reconnected(&mut self) {
        self.in_flight.clear();
        self.due.clear();
        self.entries.retain(|key, _| !matches!(key, Key::Request(_)));
        let keys: Vec<Key> = self.entries.keys().cloned().collect();
        for key in keys {
            if let Some(entry) = self.entries.get_mut(&key) {
                entry.attempts = 0;
                if let Some(flight) = entry.in_flight.take() {
                    entry.put_back(flight);
                }
            }
            self.enqueue(key);
        }
        self.ready.retain(|key| self.entries.contains_key(key));
        self.parked.retain(|key| self.entries.contains_key(key));
    }

    /// Returns the time at which the next unacknowledged message is sent again.
    pub fn next_due(&self) -> Option<Instant> {
        self.due.first().map(|(due, _)| *due)
    }

    /// True while the peer has messages that it has not acknowledged.
    pub fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// True while a message about the resource is unsent or unacknowledged.
    pub fn is_pending(&self, key: &ResourceKey) -> bool {
        self.has_message(&Key::Resource(key.clone()))
    }

    /// True while a message of this key is unsent or unacknowledged.
    pub fn has_message(&self, key: &Key) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.in_flight.is_some() || entry.has_unsent())
    }

    /// True while messages about this target are on their way to the peer. The start of an operation does not count once it
    /// is being repeated: the peer puts that off until the previous operation has ended, which can take any time.
    pub fn is_delivering(&self, target: &Target) -> bool {
        let is_of_target = |key: &Key| key.target().as_ref() == Some(target);
        self.entries.iter().any(|(key, entry)| is_of_target(key) && !entry.only_repeats_operation())
    }

    /// True if the resource is new and, as far as this process knows, the peer has received no message about it. A delete
    /// in flight is about an earlier object.
    pub fn is_unsent_creation(&self, key: &ResourceKey) -> bool {
        self.entries.get(&Key::Resource(key.clone())).is_some_and(|entry| {
            entry.has_unsent_creation()
                && matches!(entry.in_flight, None | Some(InFlight { item: Item::Delete(_), .. }))
        })
    }

    /// Returns the resources for which the start of an operation has not been sent yet.
    pub fn operations(&self) -> Vec<ResourceKey> {
        let resources = self.entries.iter().filter_map(|(key, entry)| match key {
            Key::Resource(key) if entry.operation.is_some() => Some(key.clone()),
            _ => None,
        });
        resources.collect()
    }

    /// Returns true if the outbox is so large that the peer's queries and reports should add nothing more to it.
    pub fn is_crowded(&self) -> bool {
        let mut requests = self.entries.range(Key::Request(String::new())..);
        self.entries.len() >= MAX_PEER_ENTRIES || requests.nth(MAX_PEER_REQUESTS - 1).is_some()
    }

    /// Returns the number of entries: resources, states of topics and requests. An entry may have several messages.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Time of the oldest change that the peer has not acknowledged.
    pub fn oldest(&self) -> Option<Instant> {
        self.pending().filter_map(|(_, since)| since).min()
    }

    /// Returns the key of each entry, with the time of its oldest change that the peer has not acknowledged.
    pub fn pending(&self) -> impl Iterator<Item = (&Key, Option<Instant>)> {
        self.entries.iter().map(|(key, entry)| (key, entry.oldest_change()))
    }

    fn change(&mut self, key: Key, change: impl FnOnce(&mut PendingMessages<T>)) {
        let entry = self.entries.entry(key.clone()).or_default();
        change(entry);
        // The new message may be the very one that clears the way for the operation, so it must not wait behind it.
        match entry.take_repeated_operation() {
            Some(flight) => self.requeue(key, flight),
            None => self.enqueue(key),
        }
    }

    /// Queues an entry that has more to send, and removes one that has nothing unsent or in flight.
    fn requeue_or_remove(&mut self, key: Key) {
        match self.entries.get(&key) {
            Some(entry) if entry.in_flight.is_none() && !entry.has_unsent() => {
                self.entries.remove(&key);
            }
            Some(_) => self.enqueue(key),
            None => {}
        }
        // An empty map keeps its memory, and most agents are idle.
        if self.entries.is_empty() {
            self.entries = BTreeMap::new();
            self.due = BTreeSet::new();
        }
    }

    /// Adds an entry to `ready` if it has an unsent message, has none in flight, and is not queued already.
    fn enqueue(&mut self, key: Key) {
        let Some(entry) = self.entries.get_mut(&key).filter(|entry| entry.has_unsent()) else { return };
        entry.since = entry.since.or(self.now);
        // The end of an operation is sent even if its entry is parked.
        let may_be_parked = entry.has_ending() && !self.held.is_empty();
        if (!entry.queued || may_be_parked) && entry.in_flight.is_none() {
            entry.queued = true;
            // States go first, because a pause must overtake the burst of changes that it stops.
            match key {
                Key::State { .. } => self.ready.push_front(key),
                Key::Resource(_) | Key::Request(_) => self.ready.push_back(key),
            }
        }
    }
}

fn resend_after(attempts: u32) -> Duration {
    let factor = RESEND_FACTOR.saturating_pow(attempts.saturating_sub(1));
    RESEND_FIRST.saturating_mul(factor).min(RESEND_MAX)
}

#[cfg(test)]
mod tests;
