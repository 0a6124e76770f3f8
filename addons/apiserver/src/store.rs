//! The state of a cluster: one revision counter, one ordered map of objects, and per resource a window of past changes.
//!
//! Clones of the map share its content, so readers list without holding the lock. An older state is computed by undoing
//! the changes in the window. This keeps paged lists consistent without stored snapshots.

pub(crate) mod disk;
mod journal;

use self::disk::{Disk, Loaded};
use crate::fields::Managed;
use crate::json::{self, parse_own};
use bytes::Bytes;
use imbl::OrdMap;
use journal::{Journal, Staged, Step};
pub(crate) use journal::{Ticket, Trouble};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use tokio::sync::{Notify, mpsc, watch};

/// Path of an object: `storage/namespace/name`, or `storage/name` for cluster-wide kinds.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    path: Arc<str>,
    storage_end: u32,
    name_start: u32,
}

impl Key {
    pub(crate) fn new(storage: &str, namespace: &str, name: &str) -> Self {
        let mut path = String::with_capacity(storage.len() + namespace.len() + name.len() + 2);
        path.push_str(storage);
        path.push('/');
        if !namespace.is_empty() {
            path.push_str(namespace);
            path.push('/');
        }
        let name_start = path.len() as u32;
        path.push_str(name);
        Self { path: path.into(), storage_end: storage.len() as u32, name_start }
    }

    /// Lists are sorted by this path.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    pub(crate) fn storage(&self) -> &str {
        &self.path[..self.storage_end as usize]
    }

    /// Empty for cluster-wide kinds.
    pub(crate) fn namespace(&self) -> &str {
        let from = self.storage_end as usize + 1;
        let to = self.name_start as usize;
        if to > from { &self.path[from..to - 1] } else { "" }
    }

    pub(crate) fn name(&self) -> &str {
        &self.path[self.name_start as usize..]
    }
}

/// One object at one revision.
///
/// The content excludes type and resource version. They are written when the object is sent, so all versions of a kind
/// and the deletion event share the same bytes.
#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) key: Key,
    pub(crate) revision: u64,
    pub(crate) content: Content,
}

#[derive(Debug, Clone)]
pub(crate) struct Content {
    labels: BTreeMap<String, String>,
    /// The rest of the object's JSON after `"metadata":{"resourceVersion":"…","managedFields":…,`.
    tail: Bytes,
    managed: Managed,
}

impl Content {
    /// Drops type, resource version and managed fields.
    pub(crate) fn from_value(value: &Value) -> Self {
        let empty = Map::new();
        let object = value.as_object().unwrap_or(&empty);
        let mut tail = Vec::with_capacity(2048);
        let mut labels = BTreeMap::new();
        if let Some(metadata) = object.get("metadata").and_then(Value::as_object) {
            let mut first = true;
            let own = |key: &str| key == "resourceVersion" || key == "managedFields";
            for (key, value) in metadata.iter().filter(|(key, _)| !own(key)) {
                if !first {
                    tail.push(b',');
                }
                first = false;
                push_member(&mut tail, key, value);
            }
            if let Some(map) = metadata.get("labels").and_then(Value::as_object) {
                labels = map.iter().filter_map(|(k, v)| Some((k.clone(), v.as_str()?.to_owned()))).collect();
            }
        }
        tail.push(b'}');
        for (key, value) in
            object.iter().filter(|(k, _)| !matches!(k.as_str(), "metadata" | "kind" | "apiVersion"))
        {
            tail.push(b',');
            push_member(&mut tail, key, value);
        }
        tail.push(b'}');
        tail.shrink_to_fit();
        Self { labels, tail: Bytes::from(tail), managed: Managed::default() }
    }

    /// Adds a top-level field whose value is JSON text already.
    pub(crate) fn with_field(self, name: &str, value: &str) -> Self {
        let open = self.tail.strip_suffix(b"}").unwrap_or(&self.tail);
        let tail = [open, format!(",\"{name}\":").as_bytes(), value.as_bytes(), b"}"].concat();
        Self { tail: tail.into(), ..self }
    }

    pub(crate) fn managed_by(mut self, managed: Managed) -> Self {
        self.managed = managed;
        self
    }

    /// Searches the object's JSON as text, without parsing it.
    pub(crate) fn mentions(&self, word: &str) -> bool {
        str::from_utf8(&self.tail).is_ok_and(|text| text.contains(word))
    }

    pub(crate) fn managed(&self) -> &Managed {
        &self.managed
    }

    pub(crate) fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    /// `prefix` comes from [`type_prefix`](crate::resource::type_prefix); `{` leaves out the type.
    pub(crate) fn write(&self, out: &mut Vec<u8>, prefix: &str, revision: Option<u64>) {
        self.write_with(out, prefix, revision, &self.managed);
    }

    fn write_with(&self, out: &mut Vec<u8>, prefix: &str, revision: Option<u64>, managed: &Managed) {
        out.reserve(prefix.len() + self.tail.len() + managed.text_len() + 64);
        out.extend_from_slice(prefix.as_bytes());
        out.extend_from_slice(b"\"metadata\":{");
        if let Some(revision) = revision {
            out.extend_from_slice(b"\"resourceVersion\":\"");
            out.extend_from_slice(revision.to_string().as_bytes());
            out.extend_from_slice(b"\",");
        }
        managed.write(out);
        if self.tail.first() == Some(&b'}') && out.last() == Some(&b',') {
            out.pop();
        }
        out.extend_from_slice(&self.tail);
    }

    /// The object without type and managed fields. Parsing cannot fail, because `from_value` wrote the text.
    pub(crate) fn to_value(&self, revision: Option<u64>) -> Value {
        let mut text = Vec::new();
        self.write_with(&mut text, "{", revision, &Managed::default());
        parse_own(&text).unwrap_or_default()
    }

    /// The object with its managed fields, but without its type.
    pub(crate) fn to_whole(&self, revision: Option<u64>) -> Value {
        let mut value = self.to_value(revision);
        if !self.managed.is_empty() {
            value["metadata"]["managedFields"] = self.managed.to_value();
        }
        value
    }

    /// Approximate size in bytes.
    pub(crate) fn len(&self) -> usize {
        self.tail.len() + self.managed.len()
    }
}

fn push_member(out: &mut Vec<u8>, key: &str, value: &Value) {
    json::push(out, key);
    out.push(b':');
    json::push(out, value);
}

impl Stored {
    pub(crate) fn to_value(&self) -> Value {
        self.content.to_value(Some(self.revision))
    }
}

/// `before` is `None` for a creation, `after` for a deletion.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    pub(crate) revision: u64,
    pub(crate) before: Option<Arc<Stored>>,
    pub(crate) after: Option<Arc<Stored>>,
}

impl Change {
    fn size(&self) -> usize {
        self.after.as_ref().map_or(0, |stored| stored.content.len())
    }

    fn key(&self) -> Option<&Key> {
        self.after.as_ref().or(self.before.as_ref()).map(|s| &s.key)
    }
}

struct Ring {
    changes: VecDeque<Change>,
    /// Total size of the objects in `changes`, in bytes.
    size: usize,
    /// Changes up to and including this revision were dropped.
    floor: u64,
    /// Incremented to end all watches of the resource.
    epoch: u64,
    /// Wakes tasks in the order in which they wait: test runs with the same random seed are repeatable.
    notify: Arc<Notify>,
}

impl Ring {
    fn new(floor: u64) -> Self {
        Self { changes: VecDeque::new(), size: 0, floor, epoch: 0, notify: Arc::default() }
    }

    /// Adds a change and drops the oldest ones outside the window.
    fn push(&mut self, change: Change, window: Window) {
        self.size += change.size();
        self.changes.push_back(change);
        while self.changes.len() > window.changes
            || (self.size > window.bytes && self.changes.len() > FEWEST_CHANGES.min(window.changes))
        {
            let Some(oldest) = self.changes.pop_front() else { return };
            self.size -= oldest.size();
            self.floor = oldest.revision;
        }
        self.notify.notify_waiters();
    }
}

pub(crate) enum Write {
    Put(Content),
    Remove,
}

/// The object was changed since the writer read it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Clash;

type Objects = OrdMap<Arc<str>, Arc<Stored>>;

/// A consistent view at one revision.
pub(crate) struct Snapshot {
    pub(crate) revision: u64,
    objects: Objects,
}

impl Snapshot {
    /// Objects whose path starts with `prefix`, in order, beginning at `start`.
    pub(crate) fn range<'a>(
        &'a self,
        prefix: &'a str,
        start: Option<&'a str>,
    ) -> impl Iterator<Item = &'a Arc<Stored>> + 'a {
        let from = start.filter(|s| *s > prefix).unwrap_or(prefix);
        self.objects
            .range::<_, str>((Bound::Included(from), Bound::Unbounded))
            .map(|(_, stored)| stored)
            .take_while(move |stored| stored.key.path().starts_with(prefix))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum OutOfRange {
    /// No longer in the window. `oldest` is the oldest revision still available.
    Old { oldest: u64 },
    /// Higher than the current revision.
    Future { current: u64 },
}

/// Result of [`Store::changes_after`].
pub(crate) enum Pull {
    /// Changes after the watcher's position, and its new position.
    Changes(Vec<Change>, u64),
    Expired {
        oldest: u64,
    },
    /// Ended by [`Store::close`].
    Closed,
}

struct State {
    revision: u64,
    objects: Objects,
    rings: BTreeMap<Box<str>, Ring>,
    /// `Ring::floor` of rings that are created later.
    floor: u64,
    /// Receivers of every change; the controllers use this.
    observers: Vec<mpsc::UnboundedSender<Change>>,
    /// State ahead of the disk. `None` for stores in memory.
    staged: Option<Box<Staged>>,
}

impl State {
    fn new(revision: u64) -> Self {
        let revision = revision.max(1);
        Self {
            revision,
            objects: OrdMap::new(),
            rings: BTreeMap::new(),
            floor: if revision > 1 { revision } else { 0 },
            observers: Vec::new(),
            staged: None,
        }
    }

    /// Publishes a change to watchers and observers.
    fn tell(&mut self, change: Change, window: Window) {
        let Some(storage) = change.key().map(Key::storage) else { return };
        if !self.rings.contains_key(storage) {
            self.rings.insert(storage.into(), Ring::new(self.floor));
        }
        if let Some(ring) = self.rings.get_mut(storage) {
            ring.push(change.clone(), window);
        }
        self.observers.retain(|observer| observer.send(change.clone()).is_ok());
    }

    fn close(&mut self, storage: &str) {
        if let Some(ring) = self.rings.get_mut(storage) {
            ring.epoch += 1;
            ring.notify.notify_waiters();
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Window {
    pub(crate) changes: usize,
    /// Above this size of objects in bytes, only the last `FEWEST_CHANGES` changes are kept.
    pub(crate) bytes: usize,
}

impl Window {
    fn at_least_one(self) -> Self {
        Self { changes: self.changes.max(1), ..self }
    }
}

/// Number of changes that are kept regardless of their size.
const FEWEST_CHANGES: usize = 16;

/// Every operation is short and takes one lock.
pub(crate) struct Store {
    window: Window,
    state: Arc<Mutex<State>>,
    journal: Option<Journal>,
}

impl Store {
    /// An empty store whose next change gets a revision above `revision`.
    pub(crate) fn new(window: Window, revision: u64) -> Self {
        let state = Arc::new(Mutex::new(State::new(revision)));
        Self { window: window.at_least_one(), state, journal: None }
    }

    /// A store with the objects of a snapshot. New revisions are above `revision` and above the snapshot's revision.
    pub(crate) fn restored(window: Window, revision: u64, snapshot: &Snapshot) -> Self {
        let mut state = State::new(revision.max(snapshot.revision));
        state.objects = snapshot.objects.clone();
        Self { window: window.at_least_one(), state: Arc::new(Mutex::new(state)), journal: None }
    }

    /// A store on disk. `on_loss` is called after a failed disk write, when the unwritten changes have been dropped.
    pub(crate) fn kept(
        window: Window,
        disk: Disk,
        loaded: Loaded,
        on_loss: impl Fn() + Send + 'static,
    ) -> std::io::Result<Self> {
        let window = window.at_least_one();
        let state = Arc::new(Mutex::new(State::loaded(loaded.revision, loaded.objects.into_iter())));
        let journal = Some(Journal::start(state.clone(), window, disk, on_loss)?);
        Ok(Self { window, state, journal })
    }

    pub(crate) fn revision(&self) -> u64 {
        self.state.lock().revision
    }

    /// The published state of an object. With a disk, this is the state on disk.
    pub(crate) fn read(&self, key: &Key) -> Option<Arc<Stored>> {
        self.state.lock().objects.get(key.path()).cloned()
    }

    /// The newest state of an object, possibly not on disk yet. Writers start from it, and call [`Store::settled`]
    /// before they answer.
    pub(crate) fn get(&self, key: &Key) -> Option<Arc<Stored>> {
        let state = self.state.lock();
        state.staged.as_ref().map_or(&state.objects, |staged| &staged.objects).get(key.path()).cloned()
    }

    /// The newest state of all objects, possibly not on disk yet.
    pub(crate) fn newest(&self) -> Snapshot {
        let state = self.state.lock();
        match &state.staged {
            None => Snapshot { revision: state.revision, objects: state.objects.clone() },
            Some(staged) => Snapshot { revision: staged.revision, objects: staged.objects.clone() },
        }
    }

    /// Taken before a write, for the call of [`Store::settled`] after it. `None` for stores in memory.
    pub(crate) fn ticket(&self) -> Option<Ticket> {
        self.journal.as_ref().map(Journal::ticket)
    }

    /// Waits until all changes committed so far are on disk.
    ///
    /// # Errors
    /// The disk error, if changes were dropped since the ticket was taken.
    pub(crate) async fn settled(&self, since: Option<Ticket>) -> Result<(), Trouble> {
        match (&self.journal, since) {
            (Some(journal), Some(since)) => journal.settled(since).await,
            _ => Ok(()),
        }
    }

    /// Notified after each write or probe of the disk. `None` for stores in memory.
    pub(crate) fn decisions(&self) -> Option<watch::Receiver<()>> {
        self.journal.as_ref().map(Journal::decisions)
    }

    /// The current disk error. Changes fail until the disk recovers.
    pub(crate) fn trouble(&self) -> Option<Trouble> {
        self.journal.as_ref()?.trouble()
    }

    /// Puts or removes an object if its current revision is `expected` (`None`: it does not exist).
    pub(crate) fn commit(&self, key: &Key, expected: Option<u64>, write: Write) -> Result<Change, Clash> {
        let mut state = self.state.lock();
        let state = &mut *state;
        let Some(staged) = &mut state.staged else {
            let change = put(&mut state.objects, &mut state.revision, key, expected, write)?;
            state.tell(change.clone(), self.window);
            return Ok(change);
        };
        let change = put(&mut staged.objects, &mut staged.revision, key, expected, write)?;
        staged.steps.push(Step::Change(change.clone()));
        self.wake();
        Ok(change)
    }

    fn wake(&self) {
        if let Some(journal) = &self.journal {
            journal.wake();
        }
    }

    /// The current state, and a channel with all later changes.
    pub(crate) fn observe(&self) -> (Snapshot, mpsc::UnboundedReceiver<Change>) {
        let (sender, changes) = mpsc::unbounded_channel();
        let mut state = self.state.lock();
        state.observers.push(sender);
        (Snapshot { revision: state.revision, objects: state.objects.clone() }, changes)
    }

    /// The current state, or an earlier one. An earlier state is correct only for the objects of `storage`.
    pub(crate) fn snapshot(&self, storage: &str, at: Option<u64>) -> Result<Snapshot, OutOfRange> {
        let state = self.state.lock();
        let mut objects = state.objects.clone();
        let Some(at) = at else { return Ok(Snapshot { revision: state.revision, objects }) };
        if at > state.revision {
            return Err(OutOfRange::Future { current: state.revision });
        }
        let Some(ring) = state.rings.get(storage) else {
            if at < state.floor {
                return Err(OutOfRange::Old { oldest: state.floor });
            }
            return Ok(Snapshot { revision: at, objects });
        };
        if at < ring.floor {
            return Err(OutOfRange::Old { oldest: ring.floor });
        }
        let undo: Vec<Change> = ring.changes.iter().rev().take_while(|c| c.revision > at).cloned().collect();
        drop(state);
        for change in undo {
            match (&change.before, change.key()) {
                (Some(before), _) => {
                    objects.insert(before.key.path.clone(), before.clone());
                }
                (None, Some(key)) => {
                    objects.remove(key.path());
                }
                (None, None) => {}
            }
        }
        Ok(Snapshot { revision: at, objects })
    }

    /// The signal for changes of `storage`, and its current epoch for [`Store::changes_after`].
    pub(crate) fn subscribe(&self, storage: &str) -> (Arc<Notify>, u64) {
        let mut state = self.state.lock();
        let floor = state.floor;
        let ring = state.rings.entry(storage.into()).or_insert_with(|| Ring::new(floor));
        (Arc::clone(&ring.notify), ring.epoch)
    }

    /// At most `limit` changes of `storage` after `position`.
    pub(crate) fn changes_after(&self, storage: &str, position: u64, epoch: u64, limit: usize) -> Pull {
        let state = self.state.lock();
        let Some(ring) = state.rings.get(storage) else {
            return Pull::Changes(Vec::new(), state.revision.max(position));
        };
        if position < ring.floor {
            return Pull::Expired { oldest: ring.floor };
        }
        let from = ring.changes.partition_point(|c| c.revision <= position);
        let changes: Vec<Change> = ring.changes.range(from..).take(limit).cloned().collect();
        if changes.is_empty() && ring.epoch != epoch {
            return Pull::Closed;
        }
        let seen = match changes.last() {
            Some(last) if from + changes.len() < ring.changes.len() => last.revision,
            _ => state.revision.max(position),
        };
        Pull::Changes(changes, seen)
    }

    /// Ends all watches of `storage` after they have received the changes made so far.
    pub(crate) fn close(&self, storage: &str) {
        let mut state = self.state.lock();
        match &mut state.staged {
            None => state.close(storage),
            Some(staged) => {
                staged.steps.push(Step::Close(storage.into()));
                self.wake();
            }
        }
    }

    /// Drops the history of `storage`, or of all resources.
    pub(crate) fn compact(&self, storage: Option<&str>) {
        let mut state = self.state.lock();
        let revision = state.revision;
        if storage.is_none() {
            state.floor = revision;
        }
        for (_, ring) in state.rings.iter_mut().filter(|(name, _)| storage.is_none_or(|s| s == name.as_ref()))
        {
            ring.changes.clear();
            ring.size = 0;
            ring.floor = revision;
        }
    }
}

fn put(
    objects: &mut Objects,
    revision: &mut u64,
    key: &Key,
    expected: Option<u64>,
    write: Write,
) -> Result<Change, Clash> {
    let before = objects.get(key.path()).cloned();
    if before.as_ref().map(|b| b.revision) != expected {
        return Err(Clash);
    }
    *revision += 1;
    let revision = *revision;
    let after = match write {
        Write::Put(content) => {
            // All revisions of an object share the text of its first key.
            let key = before.as_ref().map_or_else(|| key.clone(), |b| b.key.clone());
            let stored = Arc::new(Stored { key, revision, content });
            objects.insert(stored.key.path.clone(), stored.clone());
            Some(stored)
        }
        Write::Remove => {
            objects.remove(key.path());
            None
        }
    };
    Ok(Change { revision, before, after })
}
