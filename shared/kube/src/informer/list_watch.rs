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
use http::StatusCode;
use http::header::{ACCEPT, HeaderValue};
use kube::api::{ListParams, WatchParams};
use kube::runtime::watcher::{self, Error, Event};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tiphys_core::process::backoff::{Backoff, Schedule};
use tiphys_model::Object;
use tiphys_model::object::ObjectExt as _;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::has_status;
use crate::lists::{self, Item, Parse, WatchEvent};

/// The API server is asked to end each watch after this many seconds. This also limits the time until a dead connection
/// is noticed.
pub const WATCH_SECONDS: u32 = 30;
/// A connection counts as dead if it is silent for this much longer than [`WATCH_SECONDS`].
const LATE_END_MARGIN: Duration = Duration::from_secs(5);
/// A watch that ends up to this much before [`WATCH_SECONDS`] is not an interruption, because clocks and servers round.
const EARLY_END_MARGIN: Duration = Duration::from_secs(1);
/// The delays between retries of a failed list or watch.
const BACKOFF: Schedule = Schedule::between(Duration::from_millis(75), Duration::from_secs(15));
/// After a watch that lasted this long, the delays between retries are short again.
const STABLE: Duration = Duration::from_secs(1);
/// After a watch or a request has failed, a new list is read if the last one is at least this old, or older still for a large
/// list. Healthy watches cause no periodic lists. A restored API server may already have passed the old version, by its own
/// writes at the start or by `etcdctl snapshot restore --bump-revision`, and only a list shows that.
const BETWEEN_LISTS: Duration = Duration::from_secs(60);
/// A large list is repeated less often than [`BETWEEN_LISTS`]: after this time for each of its objects. 10,000
/// Applications are 100 MB, which must not be read every minute if a proxy ends each watch after 20 s.
const BETWEEN_LISTS_PER_OBJECT: Duration = Duration::from_millis(60);
/// The shortest time between lists that are requested because another process has seen newer changes.
const BETWEEN_REQUESTED_LISTS: Duration = Duration::from_secs(5);
/// If the resource version jumps by more than this, the API server was restored with `etcdctl snapshot restore
/// --bump-revision`. Real changes are far fewer, even during a long interruption of the watch.
const SKIPPED_VERSIONS: u64 = 500_000_000;
/// Resource versions below this limit count changes. Higher ones are something else, such as the time in nanoseconds on
/// GKE, so a jump between them means nothing.
pub const COUNTED_VERSIONS: u64 = 1 << 42;
/// The largest number of objects that is requested in one page of a list.
const MAX_PAGE_OBJECTS: u32 = 500;
/// A page with more bytes than this is requested again with fewer objects. A page is in memory twice while it is parsed,
/// and 500 ConfigMaps can have 500 MiB.
const MAX_PAGE_BYTES: u64 = 8 << 20;
/// The number of objects in a page shrinks and grows by this factor.
const PAGE_STEP: u32 = 4;
/// The media type that asks the API server for a list in the form of a table.
const TABLE: &str = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";

/// Delivers the resources of one kind as [`Event`]s: first a list, then the changes, and another list whenever changes
/// may have been missed.
pub struct ListWatch<K> {
    api: Api<K>,
    /// The name of the kind in log lines.
    kind: String,
    labels: Option<String>,
    fields: Option<String>,
    /// The function that parses the object in each event of a watch.
    parse: Parse<K>,
    phase: Phase<K>,
    /// The newest resource version that the API server has reported.
    version: String,
    /// When the last list began.
    listed_at: Instant,
    /// The number of objects in the last list.
    list_size: u32,
    /// The number of objects to request in the next page.
    page_size: u32,
    /// True if a watch or a request has failed since the last list.
    was_interrupted: bool,
    /// True if `version` must be compared with the API server's before the next watch.
    must_check_version: bool,
    pub(super) status: Arc<WatchStatus>,
    /// True once the log says that the current list comes from a restored API server.
    has_logged_restore: bool,
    /// True after a failure, so that the next request is delayed.
    must_back_off: bool,
    backoff: Backoff,
}

/// State that a [`ListWatch`] shares with the users of its resources.
#[derive(Debug, Default)]
pub(super) struct WatchStatus {
    /// True if the API server is known to continue from the last version, and so not to have been restored. It is false
    /// before the first list, and after an interruption until the version has been compared or a new list has been read.
    pub(super) is_current: AtomicBool,
    /// True if the API server has been seen with an older state than before at least once.
    pub(super) was_restored: AtomicBool,
    /// All changes up to this resource version have been returned, and the caller has handled them.
    pub(super) reached: AtomicU64,
    /// `Store::request_list` notifies this to request another list.
    pub(super) outdated: Notify,
}

/// The next step of a [`ListWatch`]. The documentation of this module has a diagram of the transitions.
#[derive(Default)]
enum Phase<K> {
    /// Start a list.
    #[default]
    List,
    /// Read the page of the list that this continue token names. The first page has no token.
    Page(Option<String>),
    /// Return the objects of a page one by one. Then read the page of the continue token, or without one, start a watch.
    Objects(VecDeque<Item<K>>, Option<String>),
    /// Start a watch at the last resource version, up to which all changes have been returned.
    Resume,
    /// Read the next line of a running watch, which began at the given time.
    Watch(BoxStream<'static, io::Result<String>>, Instant),
}

impl ListWatch<Object> {
    /// Like [`Self::new`], but faster for watches: an object's status is kept as text, without being parsed.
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
    /// Prepares to list and watch the resources that the label and field selectors select. `kind` names them in the log.
    pub fn new(api: Api<K>, kind: String, labels: Option<String>, fields: Option<String>) -> Self {
        Self {
            api,
            kind,
            labels,
            fields,
            parse: |text| serde_json::from_str(text),
            phase: Phase::List,
            version: String::new(),
            listed_at: Instant::now(),
            list_size: 0,
            page_size: MAX_PAGE_OBJECTS,
            was_interrupted: false,
            must_check_version: false,
            status: Arc::default(),
            has_logged_restore: false,
            must_back_off: false,
            backoff: Backoff::random(BACKOFF),
        }
    }

    /// Waits for the next event. After an error it can be called again at once, because it backs off by itself.
    pub async fn next_event(&mut self) -> watcher::Result<Event<Item<K>>> {
        loop {
            if self.must_back_off {
                self.must_back_off = false;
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

    /// Returns the resource version of the last list, change or bookmark, or 0 before the first list or if that is no number.
    /// It sends no request.
    pub fn version(&self) -> u64 {
        number(&self.version)
    }

    /// Records for `Store::was_restored` that the API server has an older state than before, and logs that once for each
    /// list. It does not start a new list.
    pub(super) fn note_restored(&mut self) {
        self.status.was_restored.store(true, Ordering::Release);
        if !self.has_logged_restore {
            self.has_logged_restore = true;
            let kind = &self.kind;
            tracing::warn!(%kind, "the API server was restored from an older state; listing it again");
        }
    }

    /// Records that a request or a watch has failed, so that the API server may have been restored unnoticed. The next
    /// request is delayed, and the cache does not count as current until that is ruled out.
    fn interrupt(&mut self) {
        self.must_back_off = true;
        self.was_interrupted = true;
        self.must_check_version = true;
        self.status.is_current.store(false, Ordering::Release);
    }

    /// Carries out the current [`Phase`], and sets the next one. Returns an event if this step has produced one.
    async fn step(&mut self) -> watcher::Result<Option<Event<Item<K>>>> {
        // The caller asks for another event, so it has handled all earlier ones.
        if matches!(self.phase, Phase::Resume | Phase::Watch(..)) {
            self.status.reached.store(number(&self.version), Ordering::Release);
        }
        // This leaves `Phase::List` behind, so a step that fails without setting a phase leads to a new list.
        match std::mem::take(&mut self.phase) {
            Phase::List => {
                self.begin_list();
                Ok(Some(Event::Init))
            }
            Phase::Page(token) => {
                self.read_page(token).await?;
                Ok(None)
            }
            Phase::Objects(objects, next_page) => Ok(self.next_of_page(objects, next_page)),
            Phase::Resume => {
                // If one of the requests fails, this phase is tried again.
                self.phase = Phase::Resume;
                if self.needs_list().await? {
                    self.phase = Phase::List;
                } else {
                    self.resume().await?;
                }
                Ok(None)
            }
            Phase::Watch(lines, began) => self.watch(lines, began).await,
        }
    }

    fn begin_list(&mut self) {
        self.listed_at = Instant::now();
        self.list_size = 0;
        self.was_interrupted = false;
        self.must_check_version = false;
        self.has_logged_restore = false;
        self.phase = Phase::Page(None);
    }

    /// Returns the event for the next object of a page. After the last one, it goes on to the next page, or ends the list.
    fn next_of_page(
        &mut self,
        mut objects: VecDeque<Item<K>>,
        next_page: Option<String>,
    ) -> Option<Event<Item<K>>> {
        if let Some(object) = objects.pop_front() {
            self.phase = Phase::Objects(objects, next_page);
            return Some(Event::InitApply(object));
        }
        if next_page.is_some() {
            self.phase = Phase::Page(next_page);
            return None;
        }
        self.phase = Phase::Resume;
        self.status.is_current.store(true, Ordering::Release);
        Some(Event::InitDone)
    }

    /// Requests one page of the list. If it is too large, the same page is scheduled again with fewer objects.
    async fn read_page(&mut self, token: Option<String>) -> watcher::Result<()> {
        let is_first = token.is_none();
        let params = ListParams { continue_token: token, ..self.list_params(self.page_size) };
        // A page of one object cannot be made smaller, so it may have any size.
        let max_bytes = if self.page_size > 1 { MAX_PAGE_BYTES } else { u64::MAX };
        let read = lists::request_bounded_page(&self.api, &params, max_bytes, self.parse).await;
        let Some((page, bytes)) = read.map_err(Error::InitialListFailed)? else {
            self.page_size = self.page_size.div_ceil(PAGE_STEP);
            self.phase = Phase::Page(params.continue_token);
            return Ok(());
        };
        let could_be_larger = bytes * u64::from(PAGE_STEP) < MAX_PAGE_BYTES;
        if could_be_larger {
            self.page_size = MAX_PAGE_OBJECTS.min(self.page_size * PAGE_STEP);
        }

        // All pages of a list show the state at the resource version of the first one.
        if is_first {
            let version = page.metadata.resource_version.filter(|version| !version.is_empty());
            let version = version.ok_or(Error::NoResourceVersion)?;
            if is_restored(number(&self.version), number(&version)) {
                self.note_restored();
            }
            self.version = version;
        }

        self.list_size = self.list_size.saturating_add(u32::try_from(page.items.len()).unwrap_or(u32::MAX));
        let next_page = page.metadata.continue_.filter(|token| !token.is_empty());
        self.phase = Phase::Objects(page.items.into(), next_page);
        Ok(())
    }

    /// Returns true if a new list must be read instead of resuming the watch: because the API server was restored, or
    /// because only a list can rule that out.
    async fn needs_list(&mut self) -> watcher::Result<bool> {
        let between_lists = BETWEEN_LISTS.max(BETWEEN_LISTS_PER_OBJECT * self.list_size);
        if self.was_interrupted && self.listed_at.elapsed() >= between_lists {
            return Ok(true);
        }
        if self.must_check_version {
            let current = current_version(&self.api, &self.list_params(1)).await;
            let current = current.map_err(Error::WatchStartFailed)?;
            if current < number(&self.version) {
                return Ok(true);
            }
            self.must_check_version = false;
            self.status.is_current.store(true, Ordering::Release);
        }
        Ok(false)
    }

    /// Starts a watch at the last resource version. If that is too old for the API server (410), a list comes next.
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
            Ok(body) => self.phase = Phase::Watch(body.lines().boxed(), Instant::now()),
            Err(error) => {
                if has_status(&error, StatusCode::GONE) {
                    self.phase = Phase::List;
                }
                return Err(Error::WatchStartFailed(error));
            }
        }
        Ok(())
    }

    /// Waits for the next line of a running watch, and returns its event. The watch is given up if `Store::request_list` asks
    /// for a new list, and resumed if it ends, breaks or stays silent for too long. In those cases the result is `None`.
    async fn watch(
        &mut self,
        mut lines: BoxStream<'static, io::Result<String>>,
        began: Instant,
    ) -> watcher::Result<Option<Event<Item<K>>>> {
        let full_duration = Duration::from_secs(WATCH_SECONDS.into());
        let list_requested = async {
            sleep_until(self.listed_at + BETWEEN_REQUESTED_LISTS).await;
            self.status.outdated.notified().await;
        };
        let next = tokio::select! {
            biased;
            () = list_requested => {
                self.phase = Phase::List;
                return Ok(None);
            }
            next = timeout(full_duration + LATE_END_MARGIN, lines.next()) => next,
        };

        let is_timed_out = next.is_err();
        match next {
            Ok(Some(Ok(line))) => {
                // The watch goes on even if this line cannot be parsed, so that it does not hide the events after it.
                self.phase = Phase::Watch(lines, began);
                return self.handle_line(&line);
            }
            Ok(Some(Err(error))) => tracing::debug!(kind = self.kind, %error, "a watch broke"),
            Ok(None) | Err(_) => {}
        }

        self.phase = Phase::Resume;
        if began.elapsed() >= STABLE {
            self.backoff.reset();
        }
        let has_ended_early = began.elapsed() + EARLY_END_MARGIN < full_duration;
        if is_timed_out || has_ended_early {
            self.interrupt();
        }
        Ok(None)
    }

    /// Parses one line of a watch, and remembers its resource version. Returns its event, or `None` for a bookmark or an
    /// incomplete line. An error that the API server reports in the line ends the watch.
    fn handle_line(&mut self, line: &str) -> watcher::Result<Option<Event<Item<K>>>> {
        let event = match lists::event(line, self.parse) {
            Ok(event) => event,
            // The connection broke in the middle of this line.
            Err(error) if error.is_eof() => return Ok(None),
            Err(error) => return Err(Error::WatchFailed(kube::Error::SerdeError(error))),
        };
        let (version, event) = match event {
            WatchEvent::Applied(item) => (version(&item), Some(Event::Apply(item))),
            WatchEvent::Deleted(item) => (version(&item), Some(Event::Delete(item))),
            WatchEvent::Bookmark(version) => (Some(version), None),
            WatchEvent::Error(status) => {
                self.phase = if status.code == StatusCode::GONE { Phase::List } else { Phase::Resume };
                return Err(Error::WatchError(status));
            }
        };
        self.version = version.filter(|version| !version.is_empty()).ok_or(Error::NoResourceVersion)?;
        Ok(event)
    }

    /// Like [`Self::next_event`], but an object that cannot be parsed is an error, after which a new list begins. If such
    /// an object were just skipped, it would seem to be deleted.
    async fn next_readable(&mut self) -> watcher::Result<Event<K>> {
        let item = match self.next_event().await? {
            Event::Init => return Ok(Event::Init),
            Event::InitDone => return Ok(Event::InitDone),
            Event::InitApply(Ok(object)) => return Ok(Event::InitApply(object)),
            Event::Apply(Ok(object)) => return Ok(Event::Apply(object)),
            Event::Delete(Ok(object)) => return Ok(Event::Delete(object)),
            Event::InitApply(Err(item)) | Event::Apply(Err(item)) | Event::Delete(Err(item)) => item,
        };
        self.phase = Phase::List;
        self.interrupt();
        let reason = format!("{}: {}", item.object.name(), item.reason);
        Err(Error::InitialListFailed(kube::Error::SerdeError(serde::de::Error::custom(reason))))
    }

    /// Turns this into a stream of events. An object that cannot be parsed is an error, after which a new list follows.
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

/// Asks the API server for its current resource version.
///
/// # Errors
/// Fails if the API server is unavailable or refuses.
pub async fn current_resource_version<K: Resource + Clone>(api: &Api<K>) -> Result<u64, kube::Error> {
    current_version(api, &ListParams::default().limit(1)).await
}

/// Asks the API server for its current resource version. To keep the response small, it requests the list `one`, which
/// is limited to one object, as a table without the object itself.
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

/// Parses a resource version as a number, which grows with each change. Any other text gives 0, the oldest version.
pub fn number(version: &str) -> u64 {
    version.parse().unwrap_or(0)
}

/// Returns true if the API server was restored between the resource versions `known` and `present`: its version has
/// fallen, or has jumped further than real changes can explain. `known` is 0 if no version was seen before.
pub fn is_restored(known: u64, present: u64) -> bool {
    if known == 0 {
        return false;
    }
    if present < known {
        return true;
    }
    present - known > SKIPPED_VERSIONS && present < COUNTED_VERSIONS
}

#[cfg(test)]
mod tests;
