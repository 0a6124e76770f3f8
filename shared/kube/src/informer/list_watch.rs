//! Lists resources, watches them from there on, and detects that the API server was restored from an older state.
//!
//! kube's own `watcher` resumes every watch from the last resource version that it has seen. A kube-apiserver whose
//! etcd was restored counts from a lower version and sends no events to such a watch, so its clients keep an outdated
//! state. A restore stops the API server and thereby interrupts its watches. Therefore a watch that lasted its full
//! time is resumed directly, and after an interruption the version is compared first:
//!
//! ```text
//! List ─▶ Page ─▶ Objects ─▶ Resume ─▶ Watch
//!  ▲        ▲────────┘        │  ▲───────┘
//!  └──────────────────────────┘ version too old, version lower, or the last list too long ago
//! ```

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{AsyncBufReadExt as _, StreamExt as _};
use http::header::{ACCEPT, HeaderValue};
use kube::api::{ListParams, WatchParams};
use kube::runtime::watcher::{self, Error, Event};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tiphys_core::model::Object;
use tiphys_core::model::object::ObjectExt as _;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::lists::{self, Item, Parse, WatchEvent};

/// Timeout of a watch, in seconds. This also limits the time until a dead connection is noticed.
pub const WATCH_SECONDS: u32 = 30;
/// The connection counts as dead if the end of a watch arrives this much later than that.
const LATE: Duration = Duration::from_secs(5);
/// A watch that ends this much earlier still lasted its full time, because clocks and servers round.
const EARLY: Duration = Duration::from_secs(1);
/// Pauses between retries.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(75), Duration::from_secs(15));
/// After a watch that lasted this long, the pauses between retries are short again.
const STABLE: Duration = Duration::from_secs(1);
/// After an interruption, a new list is read if the last one is this old. A restored API server may already have passed
/// the old version, by its own writes at the start or by `etcdctl snapshot restore --bump-revision`. Only a list shows
/// that.
const BETWEEN_LISTS: Duration = Duration::from_secs(60);
/// The same for each object on the list, if that is longer. 10,000 Applications are 100 MB, which must not be read
/// every minute if a proxy ends each watch after 20 s.
const FOR_EACH_OBJECT: Duration = Duration::from_millis(60);
/// Shortest time between lists that are requested because another process has seen newer changes.
const BETWEEN_REQUESTED_LISTS: Duration = Duration::from_secs(5);
/// An API server that is restored with `etcdctl snapshot restore --bump-revision` skips more versions than changes happen
/// while nobody watches it.
const SKIPPED_VERSIONS: u64 = 500_000_000;
/// Higher resource versions count no changes. Those of GKE are the time in nanoseconds.
pub const COUNTED_VERSIONS: u64 = 1 << 42;
/// Most objects in a page of a list.
const PAGE: u32 = 500;
/// A longer page is asked for again with fewer objects: it is in memory twice, and 500 ConfigMaps can have 500 MiB.
const PAGE_BYTES: u64 = 8 << 20;
/// The number of objects in a page shrinks and grows by this factor.
const PAGE_STEP: u32 = 4;
/// Media type of a list as a table.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Resources of one kind, as [`Event`]s: a list, then changes, and another list whenever the changes may have a gap.
pub struct ListWatch<K> {
    api: Api<K>,
    /// For the log.
    kind: String,
    labels: Option<String>,
    fields: Option<String>,
    /// Reads the objects of a watch.
    parse: Parse<K>,
    state: State<K>,
    /// The newest resource version that the API server has reported.
    version: String,
    /// Start of the last list.
    listed: Instant,
    /// Number of objects on it.
    size: u32,
    /// Number of objects in the next page.
    page: u32,
    /// A watch or a request has failed since the last list.
    interrupted: bool,
    /// `version` must be compared with the API server's before the next watch.
    unchecked: bool,
    pub(super) status: Arc<WatchStatus>,
    /// The log already reports that this list is of a restored API server.
    restored: bool,
    /// Pause before the next request.
    failed: bool,
    backoff: Backoff,
}

/// State that a [`ListWatch`] shares with the users of its resources.
#[derive(Debug, Default)]
pub(super) struct WatchStatus {
    /// False from an interruption until the API server is known to continue from the last version, or was listed.
    pub(super) is_current: AtomicBool,
    /// The API server had an older state than before at least once.
    pub(super) was_restored: AtomicBool,
    /// All changes up to this resource version have been returned, and the caller has handled them.
    pub(super) reached: AtomicU64,
    /// Notified to read another list.
    pub(super) outdated: Notify,
}

#[derive(Default)]
enum State<K> {
    /// Start a list.
    #[default]
    List,
    /// Read the next page of the list; the first page has no token.
    Page(Option<String>),
    /// Return the objects of a page one by one. Then read the page of the token, or start a watch.
    Objects(VecDeque<Item<K>>, Option<String>),
    /// All changes up to `version` were returned. Start a watch there.
    Resume,
    /// The lines of a running watch, and its start.
    Watch(BoxStream<'static, io::Result<String>>, Instant),
}

impl ListWatch<Object> {
    /// Like [`Self::new`], but does not parse the ordinary statuses of a watch.
    pub fn of_objects(
        api: Api<Object>,
        kind: String,
        labels: Option<String>,
        fields: Option<String>,
    ) -> Self {
        Self { parse: Object::from_json, ..Self::new(api, kind, labels, fields) }
    }
}

impl<K> ListWatch<K>
where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    /// `kind` is for the log.
    pub fn new(api: Api<K>, kind: String, labels: Option<String>, fields: Option<String>) -> Self {
        Self {
            api,
            kind,
            labels,
            fields,
            parse: |text| serde_json::from_str(text),
            state: State::List,
            version: String::new(),
            listed: Instant::now(),
            size: 0,
            page: PAGE,
            interrupted: false,
            unchecked: false,
            status: Arc::default(),
            restored: false,
            failed: false,
            backoff: Backoff::random(BACKOFF),
        }
    }

    /// Waits for the next event. After an error, call it again; it pauses first.
    pub async fn next_event(&mut self) -> watcher::Result<Event<Item<K>>> {
        loop {
            if std::mem::take(&mut self.failed) {
                sleep(self.backoff.next_delay(Duration::ZERO)).await;
            }
            match self.step().await {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => {}
                Err(error) => {
                    self.interrupt();
                    return Err(error);
                }
            }
        }
    }

    /// The newest resource version that the API server has reported.
    pub fn version(&self) -> u64 {
        number(&self.version)
    }

    /// Logs, once for each list, that the API server has an older state than before.
    pub(super) fn note_restored(&mut self) {
        self.status.was_restored.store(true, Ordering::Release);
        if !std::mem::replace(&mut self.restored, true) {
            let kind = &self.kind;
            tracing::warn!(%kind, "the API server was restored from an older state; listing it again");
        }
    }

    fn interrupt(&mut self) {
        (self.failed, self.interrupted, self.unchecked) = (true, true, true);
        self.status.is_current.store(false, Ordering::Release);
    }

    async fn step(&mut self) -> watcher::Result<Option<Event<Item<K>>>> {
        if matches!(self.state, State::Resume | State::Watch(..)) {
            self.status.reached.store(number(&self.version), Ordering::Release);
        }
        match std::mem::take(&mut self.state) {
            State::List => {
                (self.listed, self.size) = (Instant::now(), 0);
                (self.interrupted, self.unchecked, self.restored) = (false, false, false);
                self.state = State::Page(None);
                return Ok(Some(Event::Init));
            }
            State::Page(token) => self.read_page(token).await?,
            State::Objects(mut objects, next) => {
                if let Some(object) = objects.pop_front() {
                    self.state = State::Objects(objects, next);
                    return Ok(Some(Event::InitApply(object)));
                }
                if next.is_none() {
                    self.state = State::Resume;
                    self.status.is_current.store(true, Ordering::Release);
                    return Ok(Some(Event::InitDone));
                }
                self.state = State::Page(next);
            }
            State::Resume => {
                self.state = State::Resume;
                if self.needs_list().await? {
                    self.state = State::List;
                } else {
                    self.resume().await?;
                }
            }
            State::Watch(events, began) => return self.watch(events, began).await,
        }
        Ok(None)
    }

    async fn read_page(&mut self, token: Option<String>) -> watcher::Result<()> {
        let is_first = token.is_none();
        let params = ListParams { continue_token: token, ..self.list_params(self.page) };
        let max_bytes = if self.page > 1 { PAGE_BYTES } else { u64::MAX };
        let read = lists::request_bounded_page(&self.api, &params, max_bytes).await;
        let Some((page, bytes)) = read.map_err(Error::InitialListFailed)? else {
            (self.page, self.state) = (self.page.div_ceil(PAGE_STEP), State::Page(params.continue_token));
            return Ok(());
        };
        if bytes * u64::from(PAGE_STEP) < PAGE_BYTES {
            self.page = PAGE.min(self.page * PAGE_STEP);
        }
        // All pages show the state of the first one.
        if is_first {
            let version = page.metadata.resource_version.filter(|version| !version.is_empty());
            let version = version.ok_or(Error::NoResourceVersion)?;
            if is_restored(number(&self.version), number(&version)) {
                self.note_restored();
            }
            self.version = version;
        }
        self.size = self.size.saturating_add(u32::try_from(page.items.len()).unwrap_or(u32::MAX));
        let next = page.metadata.continue_.filter(|token| !token.is_empty());
        self.state = State::Objects(page.items.into(), next);
        Ok(())
    }

    /// True if the API server was restored, or if only a list can rule that out.
    async fn needs_list(&mut self) -> watcher::Result<bool> {
        if self.interrupted && self.listed.elapsed() >= BETWEEN_LISTS.max(FOR_EACH_OBJECT * self.size) {
            return Ok(true);
        }
        if self.unchecked {
            let now = current_version(&self.api, &self.list_params(1)).await;
            let now = now.map_err(Error::WatchStartFailed)?;
            if now < number(&self.version) {
                return Ok(true);
            }
            self.unchecked = false;
            self.status.is_current.store(true, Ordering::Release);
        }
        Ok(false)
    }

    async fn resume(&mut self) -> watcher::Result<()> {
        let params = WatchParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            timeout: Some(WATCH_SECONDS),
            bookmarks: true,
            send_initial_events: false,
        };
        let request = kube::core::Request::new(self.api.resource_url()).watch(&params, &self.version);
        let request = request.map_err(|error| Error::WatchStartFailed(kube::Error::BuildRequest(error)))?;
        match self.api.clone().into_client().request_stream(request).await {
            Ok(body) => self.state = State::Watch(body.lines().boxed(), Instant::now()),
            Err(error) => {
                if matches!(&error, kube::Error::Api(status) if status.code == 410) {
                    self.state = State::List;
                }
                return Err(Error::WatchStartFailed(error));
            }
        }
        Ok(())
    }

    async fn watch(
        &mut self,
        mut lines: BoxStream<'static, io::Result<String>>,
        began: Instant,
    ) -> watcher::Result<Option<Event<Item<K>>>> {
        let full = Duration::from_secs(WATCH_SECONDS.into());
        let outdated = async {
            sleep_until(self.listed + BETWEEN_REQUESTED_LISTS).await;
            self.status.outdated.notified().await;
        };
        let next = tokio::select! {
            biased;
            () = outdated => {
                self.state = State::List;
                return Ok(None);
            }
            next = timeout(full + LATE, lines.next()) => next,
        };
        let line = match next {
            Ok(Some(Ok(line))) => line,
            end => {
                if let Ok(Some(Err(error))) = &end {
                    tracing::debug!(kind = self.kind, %error, "a watch broke");
                }
                self.state = State::Resume;
                if began.elapsed() >= STABLE {
                    self.backoff.reset();
                }
                if end.is_err() || began.elapsed() + EARLY < full {
                    self.interrupt();
                }
                return Ok(None);
            }
        };
        // An event that cannot be read must not hide those after it.
        self.state = State::Watch(lines, began);
        let event = match lists::event(&line, self.parse) {
            Ok(event) => event,
            // The connection broke in this line.
            Err(error) if error.is_eof() => return Ok(None),
            Err(error) => return Err(Error::WatchFailed(kube::Error::SerdeError(error))),
        };
        let (version, event) = match event {
            WatchEvent::Applied(item) => (version(&item), Some(Event::Apply(item))),
            WatchEvent::Deleted(item) => (version(&item), Some(Event::Delete(item))),
            WatchEvent::Bookmark(version) => (Some(version), None),
            WatchEvent::Error(status) => {
                self.state = if status.code == 410 { State::List } else { State::Resume };
                return Err(Error::WatchError(status));
            }
        };
        self.version = version.filter(|version| !version.is_empty()).ok_or(Error::NoResourceVersion)?;
        Ok(event)
    }

    /// As [`Self::next_event`], but starts again with a list if an object cannot be read: without that object, it would
    /// seem to be deleted.
    async fn next_readable(&mut self) -> watcher::Result<Event<K>> {
        let item = match self.next_event().await? {
            Event::Init => return Ok(Event::Init),
            Event::InitDone => return Ok(Event::InitDone),
            Event::InitApply(Ok(object)) => return Ok(Event::InitApply(object)),
            Event::Apply(Ok(object)) => return Ok(Event::Apply(object)),
            Event::Delete(Ok(object)) => return Ok(Event::Delete(object)),
            Event::InitApply(Err(item)) | Event::Apply(Err(item)) | Event::Delete(Err(item)) => item,
        };
        self.state = State::List;
        self.interrupt();
        let reason = format!("{}: {}", item.object.name(), item.reason);
        Err(Error::InitialListFailed(kube::Error::SerdeError(serde::de::Error::custom(reason))))
    }

    /// The events of [`Self::next_event`]. An object that cannot be read is an error, after which a new list follows.
    pub fn into_stream(self) -> BoxStream<'static, watcher::Result<Event<K>>> {
        futures::stream::unfold(self, |mut source| async {
            let event = source.next_readable().await;
            Some((event, source))
        })
        .boxed()
    }

    fn list_params(&self, limit: u32) -> ListParams {
        ListParams {
            label_selector: self.labels.clone(),
            field_selector: self.fields.clone(),
            limit: Some(limit),
            ..ListParams::default()
        }
    }
}

/// The API server's current resource version.
///
/// # Errors
/// If the API server is unavailable or refuses.
pub async fn current_resource_version<K: Resource + Clone>(api: &Api<K>) -> Result<u64, kube::Error> {
    current_version(api, &ListParams::default().limit(1)).await
}

/// The API server's current version, from the smallest response that has it: a table of one row, without the object.
async fn current_version<K: Resource + Clone>(api: &Api<K>, one: &ListParams) -> Result<u64, kube::Error> {
    let request = kube::core::Request::new(api.resource_url()).list(one);
    let (mut head, body) = request.map_err(kube::Error::BuildRequest)?.into_parts();
    let uri = format!("{}&includeObject=None", head.uri).parse();
    head.uri = uri.map_err(|error: http::uri::InvalidUri| kube::Error::HttpError(error.into()))?;
    head.headers.insert(ACCEPT, HeaderValue::from_static(TABLE));
    let client = api.clone().into_client();
    let table: serde_json::Value = client.request(http::Request::from_parts(head, body)).await?;
    Ok(table["metadata"]["resourceVersion"].as_str().map_or(0, number))
}

fn version<K: Resource>(item: &Item<K>) -> Option<String> {
    let metadata = item.as_ref().map_or_else(|unreadable| &unreadable.object.metadata, K::meta);
    metadata.resource_version.clone()
}

/// Resource versions of one kind are increasing numbers. Anything else counts as the oldest.
pub fn number(version: &str) -> u64 {
    version.parse().unwrap_or(0)
}

/// True if an API server whose `known` resource version was seen, or 0 for none, was restored since.
pub fn is_restored(known: u64, present: u64) -> bool {
    known > 0 && (present < known || (present - known > SKIPPED_VERSIONS && present < COUNTED_VERSIONS))
}

#[cfg(test)]
mod tests;
