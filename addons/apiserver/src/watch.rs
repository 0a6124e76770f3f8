//! Watches. Each watcher keeps a revision as its position, and reads from the store's window when it is notified.
//!
//! Events are not queued per watcher, so slow clients use no memory. If a watcher's position has left the window, the
//! client gets an `Expired` error and has to list again.

use crate::Inner;
use crate::present::{Form, Presenter};
use crate::resource::Resource;
use crate::selector::Filter;
use crate::status::Failure;
use crate::store::{Change, Content, Pull, Stored};
use bytes::Bytes;
use futures::Stream;
use serde_json::json;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Interval between bookmark events.
const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of changes read from the window at a time.
const BATCH: usize = 128;
/// Approximate size of response chunks, in bytes.
const CHUNK: usize = 64 * 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Added,
    Modified,
    Deleted,
}

impl Kind {
    fn word(self) -> &'static str {
        match self {
            Self::Added => "ADDED",
            Self::Modified => "MODIFIED",
            Self::Deleted => "DELETED",
        }
    }
}

pub(crate) struct Watch {
    pub(crate) server: Arc<Inner>,
    pub(crate) resource: Arc<Resource>,
    /// Only objects whose path starts with this are watched.
    pub(crate) prefix: String,
    pub(crate) filter: Filter,
    /// Existing objects, sent first as `ADDED` events.
    pub(crate) initial: VecDeque<Arc<Stored>>,
    /// Send a bookmark after the initial objects.
    pub(crate) mark_initial: bool,
    /// Changes after this revision are sent.
    pub(crate) position: u64,
    pub(crate) bookmarks: bool,
    pub(crate) timeout: Duration,
    pub(crate) form: Form,
    /// Ends the watch when the server shuts down.
    pub(crate) shutdown: CancellationToken,
}

/// The event for a change as seen through `filter`. Objects that start or stop matching appear as added or deleted.
pub(crate) fn transition<'a>(change: &'a Change, filter: &Filter) -> Option<(Kind, &'a Content)> {
    let before = change.before.as_ref().filter(|s| filter.matches(s));
    let after = change.after.as_ref().filter(|s| filter.matches(s));
    match (before, after) {
        (None, Some(after)) => Some((Kind::Added, &after.content)),
        (Some(_), Some(after)) => Some((Kind::Modified, &after.content)),
        (Some(before), None) => Some((Kind::Deleted, &before.content)),
        (None, None) => None,
    }
}

struct Cursor {
    watch: Watch,
    presenter: Presenter,
    signal: Arc<Notify>,
    epoch: u64,
    deadline: Instant,
    next_bookmark: Instant,
    ended: bool,
}

/// Events as JSON lines. Events that are available together share a chunk.
pub(crate) fn stream(watch: Watch) -> impl Stream<Item = Bytes> + Send {
    let (signal, epoch) = watch.server.store.subscribe(&watch.resource.storage);
    let now = Instant::now();
    let presenter = Presenter::new(watch.resource.clone(), watch.form, watch.server.now().as_second());
    let cursor = Cursor {
        deadline: now + watch.timeout,
        next_bookmark: now + BOOKMARK_PERIOD,
        ended: false,
        watch,
        presenter,
        signal,
        epoch,
    };
    futures::stream::unfold(cursor, |mut cursor| async move {
        let chunk = cursor.next().await?;
        Some((chunk, cursor))
    })
}

impl Cursor {
    async fn next(&mut self) -> Option<Bytes> {
        if self.ended {
            return None;
        }
        let mut out = Vec::new();
        self.presenter.set_now(self.watch.server.now().as_second());
        while let Some(stored) = self.watch.initial.pop_front() {
            self.presenter.event(&mut out, Kind::Added.word(), &stored.content, stored.revision);
            if out.len() >= CHUNK {
                return Some(out.into());
            }
        }
        if std::mem::take(&mut self.watch.mark_initial) {
            self.bookmark(&mut out, true);
        }
        let signal = Arc::clone(&self.signal);
        loop {
            // A watch that always has changes must end, too.
            let is_late = Instant::now() >= self.deadline;
            if is_late || self.watch.shutdown.is_cancelled() {
                self.ended = true;
                if is_late {
                    self.bookmark(&mut out, false);
                }
                return (!out.is_empty()).then(|| out.into());
            }
            // Register before reading the window: changes in between would be missed otherwise.
            let changed = signal.notified();
            let storage = &self.watch.resource.storage;
            match self.watch.server.store.changes_after(storage, self.watch.position, self.epoch, BATCH) {
                Pull::Changes(changes, seen) => {
                    self.presenter.set_now(self.watch.server.now().as_second());
                    let more = !changes.is_empty();
                    self.watch.position = seen;
                    for change in &changes {
                        self.tell(change, &mut out);
                    }
                    if more && out.len() < CHUNK {
                        continue;
                    }
                }
                Pull::Expired { oldest } => {
                    self.ended = true;
                    let failure = Failure::expired(self.watch.position, oldest);
                    self.presenter.error(&mut out, &failure);
                    return Some(out.into());
                }
                Pull::Closed => {
                    self.ended = true;
                    return (!out.is_empty()).then(|| out.into());
                }
            }
            if !out.is_empty() {
                return Some(out.into());
            }
            tokio::select! {
                biased;
                () = self.watch.shutdown.cancelled() => {}
                () = changed => {}
                () = sleep_until(self.deadline) => {}
                () = sleep_until(self.next_bookmark), if self.watch.bookmarks => {
                    self.next_bookmark = Instant::now() + BOOKMARK_PERIOD;
                    self.bookmark(&mut out, false);
                }
            }
        }
    }

    fn tell(&mut self, change: &Change, out: &mut Vec<u8>) {
        let key = change.after.as_ref().or(change.before.as_ref()).map(|s| &s.key);
        if !key.is_some_and(|key| key.path().starts_with(&self.watch.prefix)) {
            return;
        }
        if let Some((kind, content)) = transition(change, &self.watch.filter) {
            self.presenter.event(out, kind.word(), content, change.revision);
        }
    }

    fn bookmark(&mut self, out: &mut Vec<u8>, initial_end: bool) {
        if !self.watch.bookmarks {
            return;
        }
        let resource = &self.watch.resource;
        let mut metadata = json!({
            "resourceVersion": self.watch.position.to_string(),
            "creationTimestamp": null,
        });
        if initial_end {
            metadata["annotations"] = json!({"k8s.io/initial-events-end": "true"});
        }
        let object = json!({
            "kind": resource.kind,
            "apiVersion": resource.api_version(),
            "metadata": metadata,
        });
        self.presenter.bookmark(out, &object);
    }
}
